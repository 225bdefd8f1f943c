"""Salvaging a relay log applies every kind of transaction completely."""

from dataclasses import replace

import pytest
from tests.integration.mariadb.blocking import blocked_applier
from tests.integration.mariadb.conftest import STEADY, WITHIN_S, A, B, Node, Trio

from primacy.engines.mariadb.connection import Connection, rows
from primacy.model import Epoch

LONG_BYTES = 8 << 20


async def in_one_session(node: Node, *statements: str) -> None:
    def ask(connection: Connection) -> None:
        for statement in statements:
            rows(connection, statement)

    session = node.session()
    try:
        await session.run(ask, within_s=WITHIN_S)
    finally:
        session.reset()


async def only_in_the_relay_log(trio: Trio, *statements: str, damage=lambda: None) -> None:
    """Run the statements on a. Crash a and b after b acknowledges but before it applies them."""
    async with blocked_applier(trio[B]):
        await in_one_session(trio[A], *statements)
        end = (await trio[A].engine.observe()).received
        await trio[B].until(lambda seen: seen.received >= end)
        await trio[A].engine.kill()
        await trio[B].engine.kill()
    damage()
    sealed = await trio[B].engine.seal(Epoch(2))
    assert sealed.received == sealed.applied == end


async def test_salvage_continues_after_rollback_to_savepoint(trio: Trio) -> None:
    """The server logs the rollback as a statement when it cannot truncate its binlog cache."""

    async with trio:
        await trio.up()
        await only_in_the_relay_log(
            trio,
            "BEGIN",
            "INSERT INTO shop.t VALUES (1, 1)",
            "SAVEPOINT s",
            "CREATE TEMPORARY TABLE shop.aside (id INT)",
            "INSERT INTO shop.t VALUES (2, 2)",
            "DROP TEMPORARY TABLE shop.aside",
            "ROLLBACK TO s",
            "INSERT INTO shop.t VALUES (3, 3)",
            "COMMIT",
        )
        found = await trio[B].sql("SELECT id FROM shop.t ORDER BY id")
        assert [row["id"] for row in found] == [1, 3]


async def test_salvage_applies_row_of_maximum_size(trio: Trio) -> None:
    """The decoded log has a line four times as long as the row.

    Applying it takes a statement longer than the server accepts from other clients.
    """

    async with trio:
        limit = {"max_allowed_packet": f"{(LONG_BYTES >> 20) + 1}M"}
        for node in trio.nodes.values():
            node.settings = replace(node.settings, further={**STEADY, **limit})
            node.restart_agent()
        await trio.up()
        await trio[A].sql("CREATE TABLE shop.long (content LONGBLOB) ENGINE=InnoDB")
        await trio.caught_up(A, B)
        await only_in_the_relay_log(
            trio,
            "INSERT INTO shop.t VALUES (1, 1)",
            f"INSERT INTO shop.long VALUES (REPEAT(CHAR(0), {LONG_BYTES}))",
        )
        assert await trio[B].number("SELECT LENGTH(content) FROM shop.long") == LONG_BYTES
        limit_now = await trio[B].number("SELECT @@global.max_allowed_packet")
        assert limit_now == LONG_BYTES + (1 << 20)


STALE = b"5\n./relay.999999\n4\n\n0\n0\n"


@pytest.mark.soak_on("relay-log.info")
@pytest.mark.parametrize(
    ("name", "content"), [("master.info", b""), ("relay-log.info", b""), ("relay-log.info", STALE)]
)
async def test_replica_survives_files_that_a_power_failure_has_spoiled(trio, name, content):
    async with trio:
        await trio.up()
        path = trio[B].settings.layout.data / name
        assert path.exists()
        await trio[B].engine.kill()
        path.write_bytes(content)
        await trio[B].engine.start(as_primary=False)
        await trio[B].engine.follow(A, Epoch(1), acknowledge=True)
        await trio[B].until(lambda seen: seen.replication.is_receiving)
        await only_in_the_relay_log(
            trio, "INSERT INTO shop.t VALUES (1, 1)", damage=lambda: path.write_bytes(content)
        )
        assert await trio[B].number("SELECT count(*) FROM shop.t") == 1
