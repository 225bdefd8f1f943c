"""A receiver that reconnects within an XA transaction needs no new copy, and loses nothing."""

import asyncio

import pytest
from tests.integration.mariadb.conftest import A, B, C

from primacy.engines.mariadb.accounts import Login
from primacy.engines.mariadb.connection import rows
from primacy.model import Epoch

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.release]

ROWS = 100


def replica_status(connection):
    return rows(connection, "SHOW REPLICA STATUS")[0]


async def write_overlapping(primary):
    """Commit a row within a large XA transaction, so that a replica applies both at once."""
    session = primary.session(Login("app", "app"))

    async def run(*statements):
        await session.run(lambda it: [rows(it, each) for each in statements], within_s=120)

    inserts = ["INSERT INTO shop.big (body) VALUES (REPEAT('x', 500000))"] * (ROWS - 1)
    # After its start, an applier runs nothing in parallel until one transaction has committed.
    await run("INSERT INTO shop.big (body) VALUES ('')")
    await run("XA START 'x'", *inserts, "XA END 'x'")
    await primary.app("INSERT INTO shop.t VALUES (1, 0)")
    await run("XA PREPARE 'x'", "XA COMMIT 'x'")
    session.reset()


async def receive_a_part(trio):
    """Let b's receiver reconnect, and stop it as soon as it has a megabyte more."""
    before = (await trio[B].sql("SHOW REPLICA STATUS"))[0]["Relay_Log_Space"]
    start = trio[B].engine._follower._start_options(A)  # noqa: SLF001 - the credentials.

    def interrupt(connection):
        rows(connection, f"START REPLICA IO_THREAD{start}")
        while replica_status(connection)["Relay_Log_Space"] < before + 1_000_000:
            pass
        rows(connection, "STOP REPLICA IO_THREAD")

    session = trio[B].session()
    await session.run(interrupt, within_s=120)
    session.reset()
    return start


@pytest.mark.parametrize("then", ["follows", "is promoted", "restarts", "is held up"])
async def test_applier_passes_the_parts_of_an_xa_transaction(trio, then):
    async with trio:
        await trio.up()
        await trio[A].sql("CREATE TABLE shop.big (id SERIAL PRIMARY KEY, body LONGBLOB)")
        await trio.caught_up(A, B)
        await trio[B].sql("STOP REPLICA IO_THREAD")
        await trio[B].sql("STOP REPLICA SQL_THREAD")
        await write_overlapping(trio[A])
        await trio[A].app("INSERT INTO shop.t VALUES (2, 0)")
        end = (await trio[A].engine.observe()).received
        await receive_a_part(trio)
        options = await receive_a_part(trio)
        reader = trio[B].session()
        if then == "is held up":  # The transaction before the parts cannot end.
            await reader.run(lambda it: rows(it, "LOCK TABLES shop.t READ"), within_s=60)
        await trio[B].sql(f"START REPLICA{options}")
        async with asyncio.timeout(120):
            while (await trio[B].sql("SHOW REPLICA STATUS"))[0]["Last_SQL_Errno"] != 1399:
                await asyncio.sleep(0.05)
        seen = await trio[B].until(lambda seen: seen.received >= end)
        assert (seen.replication.error, seen.replication.upstream) == (None, None)
        reader.reset()

        if then == "restarts":
            await trio[B].engine.kill()
            await trio[B].engine.start(as_primary=True)
        if then == "is promoted":
            await trio[A].engine.kill()
            await trio.lead(B, 2, C)
            await trio[B].app("INSERT INTO shop.t VALUES (3, 0)")
        else:
            await trio[B].engine.follow(A, Epoch(1), acknowledge=True)
            await trio[A].app("INSERT INTO shop.t VALUES (3, 0)")
            await trio.caught_up(A, B)
        assert await trio[B].number("SELECT COUNT(*) FROM shop.big") == ROWS
        assert await trio[B].number("SELECT COUNT(*) FROM shop.t") == 3
        assert not (await trio[B].engine.observe()).is_errant
