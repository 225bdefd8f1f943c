"""The next primary gives out no value of a sequence that a committed row holds."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from tests.integration.mariadb.conftest import A, B
from tests.integration.mariadb.reconfiguring import warns

from primacy.engines.mariadb import source
from primacy.engines.mariadb.connection import rows
from primacy.engines.mariadb.sequences import record
from primacy.errors import PrimacyError

pytestmark = [pytest.mark.soak, pytest.mark.release]


@pytest.fixture(autouse=True)
def time_for_a_slow_machine(monkeypatch):
    monkeypatch.setattr(source, "PROMOTION_S", 30.0)


async def run_all(node, *statements):
    session = node.session()
    try:
        await session.run(lambda c: [rows(c, it) for it in ("USE shop", *statements)], within_s=100)
    finally:
        session.reset()


@asynccontextmanager
async def unlogged_reservations(node, *names, count=1):
    """Take values in statements that do not end, so that the log lacks their reservations."""
    holder = node.session()
    await holder.run(lambda c: rows(c, "DO GET_LOCK('end', 60)"), within_s=30)
    series = f"FROM shop.seq_1_to_{count}"
    wait = f"IF(seq = {count}, GET_LOCK('end', 100), 0)"
    tasks = [
        asyncio.create_task(node.sql(f"SELECT MAX(NEXTVAL(shop.{name}) + {wait}) {series}"))
        for name in names
    ]
    waiting = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User lock'"
    while await node.number(waiting) < len(names):
        assert not any(each.done() for each in tasks), await asyncio.gather(*tasks)
    yield
    await node.engine.kill()
    holder.reset()
    await asyncio.gather(*tasks, return_exceptions=True)


async def fail_over(pair):
    await pair[A].engine.kill()
    await pair.lead(B, 2, acks=0)


async def next_value(node, name):
    return await node.number(f"SELECT NEXTVAL(shop.{name})")


async def test_columns_are_passed_without_any_record(pair):
    kinds = {
        "up": ("", "INT PRIMARY KEY", 4992),
        "down": ("INCREMENT -3", "BIGINT UNIQUE", -14974),
        "`é``/#%s`": ("INCREMENT 50 START 7", "DECIMAL(12, 2)", 249557),
    }
    async with pair:
        await pair.up()
        for at, (name, (options, column, _)) in enumerate(kinds.items()):
            table = f"CREATE TABLE t{at} (id {column} DEFAULT NEXTVAL({name}))"
            await run_all(pair[A], f"CREATE SEQUENCE {name} {options}", table)
        async with unlogged_reservations(pair[A], *kinds, count=4990):
            await run_all(pair[A], *(f"INSERT t{at} VALUES ()" for at in range(len(kinds))))
        await fail_over(pair)
        for name, (*_, expected) in kinds.items():
            assert await next_value(pair[B], name) == expected


async def test_default_that_a_trigger_draws_is_not_given_out_again(pair):
    """The server never logs these sequences. Markers far ahead of them do not exhaust them."""
    kinds = {
        "plain": ("", "INT PRIMARY KEY DEFAULT NEXTVAL(plain)", "(999999999)", 4),
        "small": ("", "SMALLINT DEFAULT NEXTVAL(small)", "(32767), (32000)", 4),
        "short": ("MAXVALUE 9999", "INT DEFAULT NEXTVAL(short)", "(9998), (9999)", 4),
        "word": ("", "VARCHAR(9) PRIMARY KEY DEFAULT NEXTVAL(word)", "('50 a'), ('x')", 4),
        "inexact": ("", "DOUBLE PRIMARY KEY DEFAULT NEXTVAL(inexact)", "(1e18)", 4),
        "round": ("CYCLE", "BIGINT DEFAULT NEXTVAL(round)", "(-1)", 4),
        "label": ("", "TEXT DEFAULT CONCAT('N', NEXTVAL(label))", "('N')", 101),
    }
    async with pair:
        await pair.up()
        for name, (options, column, markers, _) in kinds.items():
            await run_all(
                pair[A],
                f"CREATE SEQUENCE {name} NOCACHE {options}",
                f"CREATE TABLE t_{name} (id {column})",
                f"INSERT t_{name} VALUES {markers}",
                f"CREATE TRIGGER {name} AFTER INSERT ON t FOR EACH ROW INSERT t_{name} VALUES ()",
            )
        await pair[A].engine.beat()
        await run_all(pair[A], "INSERT t VALUES (1, 0), (2, 0), (3, 0)")
        await fail_over(pair)
        given = {name: await next_value(pair[B], name) for name in kinds}
        assert given == {name: expected for name, (*_, expected) in kinds.items()}


async def test_record_covers_the_caches_that_are_still_on(pair, monkeypatch):
    monkeypatch.setattr(record, "CACHES_ENDED_MAX", 0)
    a = pair[A]
    async with pair:
        await pair.up()
        await run_all(a, "CREATE SEQUENCE busy", "CREATE SEQUENCE quiet", "CREATE SEQUENCE failed")
        await run_all(a, "CREATE SEQUENCE exact NOCACHE", "DO NEXTVAL(exact)")
        await a.engine.beat()
        async with unlogged_reservations(a, "busy", count=50_000):
            await a.engine.beat()
            with pytest.raises(PrimacyError, match="Duplicate"):
                await run_all(
                    a,
                    "CREATE TABLE x (k INT PRIMARY KEY) SELECT 1 k, NEXTVAL(failed) v"
                    " FROM seq_1_to_3",
                )
            taken = {
                name: await a.number(
                    f"INSERT shop.t VALUES ({at}, NEXTVAL(shop.{name})) RETURNING v"
                )
                for at, name in enumerate(("busy", "quiet", "failed", "exact"))
            }
        await fail_over(pair)
        assert taken == {"busy": 50_001, "quiet": 1, "failed": 4, "exact": 2}
        given = {name: await next_value(pair[B], name) for name in taken}
        assert given == {"busy": 250_001, "quiet": 4001, "failed": 4001, "exact": 3}


async def test_switchover_skips_no_value_and_keeps_a_restart(pair):
    a, b = pair[A], pair[B]
    async with pair:
        await pair.up()
        await run_all(
            a,
            "CREATE SEQUENCE cached",
            "CREATE SEQUENCE tickets NOCACHE",
            "CREATE TABLE queue (ticket INT DEFAULT NEXTVAL(tickets))",
            "CREATE TRIGGER noted AFTER INSERT ON t FOR EACH ROW INSERT queue VALUES ()",
            "INSERT t SELECT seq, NEXTVAL(cached) FROM seq_1_to_9",
        )
        await a.engine.beat()
        await run_all(a, "ALTER SEQUENCE tickets RESTART", "INSERT t VALUES (10, 0)")
        end = await a.engine.disable_writes()
        assert await a.engine.disable_writes() == end
        await b.until(lambda seen: seen.received.sequence >= end)
        await a.engine.demote()
        await pair.lead(B, 2, A)
        assert (await next_value(b, "cached"), await next_value(b, "tickets")) == (10, 2)
        await b.engine.beat()
        await pair.caught_up(B, A)


async def test_record_follows_dropped_sequences_and_ignores_views(pair):
    a = pair[A]
    async with pair:
        await pair.up()
        await run_all(a, "CREATE SEQUENCE s NOCACHE", "DO SETVAL(s, 500)", "CREATE SEQUENCE v")
        await a.engine.beat()
        await run_all(
            a,
            "DROP SEQUENCE s, v",
            "CREATE FUNCTION f() RETURNS INT NO SQL SQL SECURITY INVOKER RETURN GET_LOCK('ran', 0)",
            "CREATE SQL SECURITY INVOKER VIEW v AS SELECT f() AS `nextval(`",
        )
        await a.engine.beat()
        assert await a.number("SELECT COUNT(*) FROM primacy.sequences") == 0
        assert await a.number("SELECT IS_FREE_LOCK('ran')")
        await run_all(a, "CREATE SEQUENCE s NOCACHE")
        await fail_over(pair)
        assert await next_value(pair[B], "s") == 1


async def test_column_that_takes_too_long_is_named_instead_of_delaying(pair, monkeypatch):
    monkeypatch.setattr(source, "PROMOTION_S", 0.01)
    async with pair:
        await pair.up()
        await run_all(
            pair[A],
            "CREATE SEQUENCE s",
            "CREATE TABLE large (id INT DEFAULT NEXTVAL(s))",
            "INSERT large SELECT 0 FROM seq_1_to_300000",
        )
        await fail_over(pair)
        await pair[B].until(warns("no time to search their columns: shop.s"))


async def test_a_burst_just_before_a_failure_repeats_no_value(pair):
    a = pair[A]
    async with pair:
        await pair.up()
        await run_all(a, "CREATE SEQUENCE s")
        await a.engine.beat()
        async with unlogged_reservations(a, "s", count=20_000):
            await run_all(a, "INSERT t VALUES (NEXTVAL(s), 0)")
        await fail_over(pair)
        assert await pair[B].number("SELECT id FROM shop.t") == 20_001
        assert await next_value(pair[B], "s") == 20_002


async def test_turning_a_cache_off_neither_skips_nor_repeats_a_value(pair):
    """Each has its options, the values taken before, and the next one."""
    kinds = {
        "unused": ("START 7", 0, 7),
        "short": ("MAXVALUE 100", 3, 4),
        "round": ("MAXVALUE 100 CYCLE", 203, 4),
        "down": ("INCREMENT -3", 2, -7),
        "`é``/#%s`": ("", 1500, 1501),
        "busy": ("", 1, 3),
    }
    a, holder = pair[A], pair[A].session()
    async with pair:
        await pair.up()
        for name, (options, taken, _) in kinds.items():
            draws = [f"DO NEXTVAL({name})"] * taken
            await run_all(a, f"CREATE SEQUENCE {name} {options}", *draws)
        await holder.run(lambda c: (c.begin(), rows(c, "DO NEXTVAL(shop.busy)")), within_s=30)
        await a.engine.beat()
        assert await a.number("SELECT cache_size FROM shop.busy") == 1000
        await holder.run(lambda c: c.commit(), within_s=30)
        holder.reset()
        await a.engine.beat()
        await pair.caught_up(A, B)
        for name, (*_, expected) in kinds.items():
            state = f"SELECT * FROM shop.{name}"
            assert await a.sql(state) == await pair[B].sql(state)
            assert (await a.sql(state))[0]["cache_size"] == 0
            assert await next_value(a, name) == expected
        assert await a.number("SELECT cycle_count FROM shop.round") == 2
