"""A replica that starts keeps every complete transaction of its relay log."""

import pytest
from tests.integration.mariadb.comparing import in_one_session
from tests.integration.mariadb.conftest import A, B, Trio, folder_for_all, patient_with_guards
from tests.integration.mysql.conftest import SMALL, mysql_settings

from primacy.engines.mariadb.binlog.files import relay_logs
from primacy.engines.mysql.gtids import GtidNotes, parse_set
from primacy.errors import Unavailable
from primacy.model import Epoch

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]

FILL = "INSERT INTO big (body) SELECT REPEAT('x', 9000) FROM (VALUES ROW(1), ROW(2), ROW(3)) AS v"


@pytest.fixture
def pair(mysql_template):
    """Relay logs rotate as often as the server allows."""
    further = {**SMALL, "max_relay_log_size": "4096"}
    with folder_for_all() as root, patient_with_guards():
        yield Trio(root, mysql_template, (A, B), further=further, make_settings=mysql_settings)


def xa(statement, *ending):
    return ["XA START 'job'", statement, "XA END 'job'", "XA PREPARE 'job'", *ending]


async def crash_with_backlog(pair, *statements):
    """Let b acknowledge the statements without applying them. Return the primary's position."""
    await pair[B].engine.follow(A, Epoch(1), acknowledge=True)
    await pair.caught_up(A, B)
    await pair[B].sql("STOP REPLICA SQL_THREAD")
    await in_one_session(pair[A], *statements)
    await pair[B].engine.kill()
    return (await pair[A].engine.observe()).received


async def restart(node):
    """Start twice, so that the second start meets what the first has left."""
    await node.engine.start(as_primary=True)
    await node.engine.kill()
    await node.engine.start(as_primary=True)
    await node.engine.drain()
    return (await node.engine.observe()).applied


def lose_from(node, text, *, keeps_size):
    """Imitate a power cut that takes the relay log from the last occurrence of `text` on."""
    for path in reversed(relay_logs(node.settings.layout.data)):
        content = path.read_bytes()
        kept = content.rpartition(text)[0]
        path.write_bytes(kept.ljust(len(content), b"\0") if keeps_size else kept)
        if kept:
            return


async def test_every_kind_of_last_transaction_survives_a_start(pair):
    backlogs = {
        "reused XA name": [
            *xa("INSERT INTO t VALUES (1, 0)", "XA COMMIT 'job'"),
            *xa("INSERT INTO t VALUES (2, 0)", "XA COMMIT 'job'"),
            "INSERT INTO t VALUES (3, 0)",
        ],
        "XA PREPARE after a rotation": [FILL, *xa("INSERT INTO t VALUES (4, 0)")],
        "its commit": ["XA COMMIT 'job'"],
        "schema change that is not atomic": [FILL, "ANALYZE TABLE t"],
        "table with rows": ["CREATE TABLE copy AS SELECT * FROM t", "INSERT INTO t VALUES (5, 0)"],
        "tagged GTID": ["SET gtid_next = 'AUTOMATIC:tag'", FILL],
        "compressed": ["SET binlog_transaction_compression = ON", FILL],
    }
    async with pair:
        await pair.up()
        await pair[A].sql("CREATE TABLE shop.big (id SERIAL PRIMARY KEY, body BLOB)")
        lost = []
        for name, statements in backlogs.items():
            end = await crash_with_backlog(pair, *statements)
            if await restart(pair[B]) != end:
                lost.append(name)
        assert lost == []
        assert await pair[B].number("SELECT COUNT(*) FROM shop.t") == 5
        assert await pair[B].number("SELECT COUNT(*) FROM shop.big") == 12


async def test_only_a_torn_transaction_is_removed(pair):
    node = pair[B]
    async with pair:
        await pair.up()
        await pair[A].sql("CREATE TABLE shop.big (id SERIAL PRIMARY KEY, body BLOB)")
        end = await crash_with_backlog(pair, "INSERT INTO t VALUES (1, 0)", *xa(FILL))
        lose_from(node, b"XA END", keeps_size=False)
        assert (await restart(node)).sequence == end.sequence - 1
        assert await node.number("SELECT COUNT(*) FROM shop.t") == 1

        end = await crash_with_backlog(pair, "XA COMMIT 'job'", FILL)
        lose_from(node, b"xxxx", keeps_size=True)
        assert (await restart(node)).sequence == end.sequence - 1
        await node.engine.follow(A, Epoch(1), acknowledge=True)
        await pair.caught_up(A, B)
        assert await node.number("SELECT COUNT(*) FROM shop.big") == 6


async def test_no_seal_below_what_the_relay_log_had_at_a_start(pair):
    node = pair[B]
    async with pair:
        await pair.up()
        end = await crash_with_backlog(pair, "CREATE TABLE kept (id INT PRIMARY KEY)")
        await node.engine.start(as_primary=True)
        await node.sql("RESET REPLICA ALL")
        with pytest.raises(Unavailable, match="before the server started"):
            await node.engine.seal(Epoch(2))
        await node.engine.follow(A, Epoch(2), acknowledge=False)
        await pair.caught_up(A, B)
        assert (await node.engine.seal(Epoch(3))).received == end

        layout = node.settings.layout
        GtidNotes.update(layout, relayed=f"{GtidNotes.load(layout).uuid}:99")
        await pair[A].engine.disable_writes()
        await pair[A].engine.demote()
        await pair[A].engine.begin_epoch(Epoch(4), A)
        await node.engine.follow(A, Epoch(4), acknowledge=False)
        assert not parse_set(GtidNotes.load(layout).relayed)
