"""A transaction that a running applier has received only in part leaves nothing behind."""

import asyncio
import math
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import pytest
from tests.integration.mariadb.blocking import blocked_applier
from tests.integration.mariadb.comparing import contents, in_one_session, saved_files
from tests.integration.mariadb.conftest import ANSWERED_WITHIN_S, A, B

from primacy.engines.mariadb.binlog.files import binary_logs, log_number, relay_logs
from primacy.errors import Conflict
from primacy.model import Address, Epoch

ROWS = "SELECT seq AS id, 5 AS v FROM seq_10_to_30000"
CREATE = f"CREATE TABLE `né``w 100%` {ROWS}"
REPLACE = f"CREATE OR REPLACE TABLE old {ROWS}"
XA = ("XA START 'x'", f"INSERT INTO t {ROWS}", "XA END 'x'", "XA PREPARE 'x'")
PART_BYTES = 100_000


class Link:
    """Carries b's connections to a, and drops what a sends beyond `left_bytes`."""

    def __init__(self, pair):
        self.pair = pair
        self.left_bytes = math.inf

    async def serve(self, from_b, to_b):
        async def forward(source, sink):
            with suppress(OSError):
                while data := await source.read(4096):
                    self.left_bytes -= len(data)
                    if self.left_bytes > 0:
                        sink.write(data)
            sink.close()

        with suppress(OSError):
            from_a, to_a = await asyncio.open_connection("127.0.0.1", self.pair[A].settings.port)
            await asyncio.gather(forward(from_a, to_b), forward(from_b, to_a))
        to_b.close()

    async def interrupt(self, *statements, is_applying=True):
        """Crash a when b has the beginning of a transaction."""
        a, b = self.pair[A], self.pair[B]
        data = b.settings.layout.data
        first = log_number(relay_logs(data)[-1])
        before = await rows_written(b)
        self.left_bytes = PART_BYTES
        await in_one_session(a, *statements)
        async with asyncio.timeout(ANSWERED_WITHIN_S):
            while log_number(relay_logs(data)[-1]) < first + 5 or (
                is_applying and await rows_written(b) < before + 2000
            ):
                await asyncio.sleep(0.15)  # InnoDB refreshes its list only after such a pause.
        await a.engine.kill()


async def rows_written(node):
    return await node.number(
        "SELECT COALESCE(SUM(trx_rows_modified), 0) FROM information_schema.INNODB_TRX"
    )


@asynccontextmanager
async def linked(pair):
    link = Link(pair)
    async with await asyncio.start_server(link.serve, "127.0.0.1", 0) as server, pair:
        peers = {**pair[B].settings.peers, A: Address(*server.sockets[0].getsockname())}
        pair[B].settings = replace(pair[B].settings, peers=peers)
        pair[B].restart_agent()
        await pair.up(acks=0)
        await in_one_session(pair[A], "CREATE TABLE old SELECT 1 AS id")
        await pair.caught_up(A, B)
        yield link


@pytest.mark.soak_on("xa", "crashed")
@pytest.mark.parametrize("replica", ["running", "crashed"])
@pytest.mark.parametrize("kind", ["create", "xa"])
async def test_promoted_replica_has_no_trace_of_an_incomplete_transaction(pair, kind, replica):
    async with linked(pair) as link:
        expected, end = await contents(pair[A]), (await pair[A].engine.observe()).received
        await link.interrupt(*(XA if kind == "xa" else [CREATE]))
        if replica == "crashed":
            await pair[B].engine.kill()
        sealed = await pair[B].engine.seal(Epoch(2))
        assert (sealed.received, sealed.is_errant, sealed.lost_table) == (end, False, "")
        assert await pair.lead(B, 2, acks=0) == end.sequence + 1
        assert await contents(pair[B]) == expected


@pytest.mark.soak
async def test_applier_that_is_behind_does_not_begin_an_incomplete_replacement(pair):
    async with linked(pair) as link:
        async with blocked_applier(pair[B]):
            await in_one_session(pair[A], "INSERT INTO t VALUES (1, 1)")
            expected = await contents(pair[A])
            await link.interrupt(REPLACE, is_applying=False)
            assert (await pair[B].engine.seal(Epoch(2))).lost_table == ""
        assert await contents(pair[B]) == expected


@pytest.mark.soak_on("running", "crashed", "applier stopped")
@pytest.mark.parametrize("replica", ["running", "crashed", "shut down", "applier stopped"])
async def test_lost_table_is_reported_until_its_transaction_arrives(pair, replica):
    async with linked(pair) as link:
        await link.interrupt(REPLACE)
        if replica == "crashed":
            await pair[B].engine.kill()
        elif replica == "shut down":
            await pair[B].engine.stop()
        elif replica == "applier stopped":
            await in_one_session(pair[B], "STOP SLAVE", "FLUSH LOCAL BINARY LOGS")
        assert (await pair[B].engine.seal(Epoch(2))).lost_table == "shop.old"
        await pair[B].engine.kill()
        pair[B].restart_agent()
        assert (await pair[B].engine.observe()).lost_table == "shop.old"
        link.left_bytes = math.inf
        await pair[A].engine.start(as_primary=True)
        await pair.lead(A, 2, B, acks=0)
        await pair.caught_up(A, B)
        seen = await pair[B].engine.observe()
        assert (seen.lost_table, seen.is_torn) == ("", False)
        assert await contents(pair[B]) == await contents(pair[A])


@pytest.mark.soak
async def test_replica_needs_a_copy_if_the_primary_has_kept_the_old_table(pair):
    async with linked(pair) as link:
        await pair[A].engine.kill()
        restore = saved_files(pair[A])
        await pair[A].engine.start(as_primary=True)
        await pair.lead(A, 2, B, acks=0)
        await link.interrupt(REPLACE)
        link.left_bytes = math.inf
        await pair[B].engine.seal(Epoch(3))
        restore()
        await pair[A].engine.start(as_primary=True)
        await pair.lead(A, 2, acks=0)
        await pair[A].engine.kill()  # The next transaction must have another server ID.
        await pair[A].engine.start(as_primary=True)
        with pytest.raises(Conflict, match="lacks the transaction"):
            await pair.lead(A, 3, B, acks=0)
        seen = await pair[B].until(lambda seen: seen.is_torn)
        assert seen.lost_table == "shop.old"


@pytest.mark.soak
async def test_accepted_loss_of_a_table_is_logged_and_reported(pair):
    async with linked(pair) as link:
        await link.interrupt(REPLACE)
        await pair.lead(B, 2, acks=0)
        seen = await pair[B].engine.observe()
        assert (seen.lost_table, seen.is_torn) == ("", False)
        assert any("without the table shop.old" in each.message for each in seen.findings)
        assert await pair[B].sql("SHOW TABLES FROM shop LIKE 'old'") == []
        log = binary_logs(pair[B].settings.layout.data)[-1].read_bytes()
        assert b"DROP TABLE IF EXISTS `shop`.`old`" in log
