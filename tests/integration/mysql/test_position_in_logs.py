"""The position that is read from a crashed primary's log counts every kind of transaction."""

import pytest
from tests.integration.mariadb.blocking import blocked_applier
from tests.integration.mariadb.comparing import in_one_session
from tests.integration.mariadb.conftest import A, B

from primacy.engines.mysql.gtids import parse_set
from primacy.engines.mysql.logs import logged_set
from primacy.model import Epoch, Position

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]


def xa(key, *endings, xid="'job'"):
    work = [f"XA START {xid}", f"INSERT INTO t VALUES ({key}, 0)", f"XA END {xid}"]
    return work + [each.format(xid) for each in endings]


KINDS = {
    "one-phase XA": xa(1, "XA COMMIT {} ONE PHASE"),
    "one-phase XA with a whole ID": xa(2, "XA COMMIT {} ONE PHASE", xid="X'ff0a', 'b', 77"),
    "empty one-phase XA": ["XA START 'e'", "XA END 'e'", "XA COMMIT 'e' ONE PHASE"],
    "XA PREPARE": xa(3, "XA PREPARE {}"),
    "XA COMMIT": ["XA COMMIT 'job'"],
    "XA ROLLBACK": xa(4, "XA PREPARE {}", "XA ROLLBACK {}"),
    "compressed": ["SET binlog_transaction_compression = ON", "INSERT INTO t VALUES (5, 0)"],
    "compressed XA": ["SET binlog_transaction_compression = ON", *xa(6, "XA COMMIT {} ONE PHASE")],
    "savepoint": ["BEGIN", "DELETE FROM t", "SAVEPOINT s", "ROLLBACK TO s", "COMMIT"],
    "tagged GTID": ["SET gtid_next = 'AUTOMATIC:tag'", "INSERT INTO t VALUES (7, 0)"],
    "table with rows": ["CREATE TABLE copy AS SELECT * FROM t"],
    "leading comment": ["# A note.\nTRUNCATE copy"],
    "version comment": ["/*!40000 ALTER TABLE t DISABLE KEYS */"],
    "routine": ["CREATE PROCEDURE p()\nBEGIN\nCOMMIT;\nEND"],
    "account": ["CREATE USER reader"],
    "statistics": ["ANALYZE TABLE t"],
}


async def test_every_kind_of_last_transaction_is_counted(trio):
    async with trio:
        await trio.up()
        overlooked = []
        for name, statements in KINDS.items():
            await in_one_session(trio[A], *statements)
            [row] = await trio[A].sql("SELECT @@global.gtid_executed AS gtids")
            if await logged_set(trio[A].settings) != parse_set(row["gtids"]):
                overlooked.append(name)
        assert overlooked == []


async def test_a_crashed_primary_seals_with_its_one_phase_commits(trio):
    async with trio:
        await trio.up()
        await in_one_session(trio[A], *KINDS["one-phase XA"])
        end = (await trio[A].engine.observe()).received
        await trio[A].engine.kill()
        assert (await trio[A].engine.seal(Epoch(2))).received == end


async def test_a_seal_sees_the_epoch_of_a_row_that_is_only_in_the_relay_log(trio):
    async with trio:
        await trio.up()
        await trio.caught_up(A, B)
        async with blocked_applier(trio[B]):
            await in_one_session(trio[A], "INSERT INTO t VALUES (1, 0)")
            first = await trio[A].engine.begin_epoch(Epoch(2), A)
            await trio[B].until(lambda seen: seen.received.sequence >= first)
            sealed = await trio[B].engine.seal(Epoch(3))
            assert (sealed.received, sealed.applied.epoch) == (Position(Epoch(2), first), 1)
