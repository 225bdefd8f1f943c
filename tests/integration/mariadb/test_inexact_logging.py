"""Sequences and versioned tables, which the binary log does not always describe exactly."""

import asyncio

import pytest
from tests.integration.mariadb.conftest import A, B
from tests.integration.mariadb.reconfiguring import warns

from primacy.engines.mariadb.connection import rows
from primacy.errors import PrimacyError

pytestmark = pytest.mark.soak


async def test_tables_that_are_versioned_by_transaction_are_named_while_empty(pair):
    async with pair:
        await pair.up()
        for name, kind in (("by_time", "TIMESTAMP(6)"), ("by_id", "BIGINT UNSIGNED")):
            await pair[A].sql(
                f"CREATE TABLE shop.{name} (n INT, s {kind} AS ROW START, e {kind} AS ROW END,"
                " PERIOD FOR SYSTEM_TIME (s, e)) WITH SYSTEM VERSIONING"
            )
        await pair[A].until(warns("by transaction ID: shop.by_id. "))
        await pair[A].sql("DROP TABLE shop.by_id")
        await pair[A].until(lambda seen: not seen.findings)


async def test_sequences_are_named_until_they_have_no_cache(pair):
    async with pair:
        await pair.up()
        await pair[A].sql("CREATE TABLE shop.a SELECT 5 AS cache_size")
        await pair[A].sql("CREATE SEQUENCE shop.b CACHE 1")
        await pair[A].sql("CREATE SEQUENCE shop.`é``/#%s`")
        await pair[A].until(warns("have a cache: shop.é`/#%s. "))
        await pair[A].sql("ALTER SEQUENCE shop.`é``/#%s` NOCACHE")
        await pair[A].until(lambda seen: not seen.findings)


async def test_only_a_sequence_with_a_cache_repeats_committed_values(pair):
    """The first value goes to a statement that fails, ends after a later one, or never ends."""
    a, b = pair[A], pair[B]
    names = [f"{end}_{size}" for end in ("failed", "late", "running") for size in (0, 1, 1000)]
    holder, taken, tasks = a.session(), {}, {}
    async with pair:
        await pair.up()
        for name in names:
            end, size = name.split("_")
            await a.sql(f"CREATE SEQUENCE shop.{name} CACHE {size}")
            if end == "failed":
                query = f"SELECT 1 k, NEXTVAL(shop.{name}) v FROM shop.seq_1_to_3"
                with pytest.raises(PrimacyError, match="Duplicate"):
                    await a.sql(f"CREATE TABLE shop.x (k INT PRIMARY KEY) {query}")
            else:
                lock = f"GET_LOCK('{name}', 60)"
                await holder.run(lambda c, lock=lock: rows(c, f"DO {lock}"), within_s=30)
                tasks[name] = asyncio.create_task(a.sql(f"SELECT NEXTVAL(shop.{name}), {lock}"))
                while await a.number(f"SELECT next_not_cached_value FROM shop.{name}") == 1:
                    assert not tasks[name].done()
            insert = f"INSERT shop.t VALUES ({len(taken)}, NEXTVAL(shop.{name})) RETURNING v"
            taken[name] = await a.number(insert)
            if end == "late":
                await holder.run(lambda c: rows(c, "DO RELEASE_ALL_LOCKS()"), within_s=30)
                await tasks[name]
        await a.engine.kill()
        holder.reset()
        await asyncio.gather(*tasks.values(), return_exceptions=True)
        await pair.lead(B, 2, acks=0)
        assert await b.number("SELECT COUNT(*) FROM shop.t") == len(names)
        repeated = [it for it in names if await b.number(f"SELECT NEXTVAL(shop.{it})") <= taken[it]]
        assert repeated == ["failed_1000", "running_1000"]
