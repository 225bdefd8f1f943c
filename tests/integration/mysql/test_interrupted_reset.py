"""A crash within RESET REPLICA ALL can leave the applier's position without its relay log."""

import pytest
from tests.integration.mariadb.conftest import A, B

from primacy.engines.mariadb.connection import rows
from primacy.model import Epoch

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]


def reset_all_but_the_position(connection):
    for statement in (
        *("STOP REPLICA", "SET GLOBAL super_read_only = OFF", "SET sql_log_bin = 0"),
        "CREATE TEMPORARY TABLE shop.saved SELECT * FROM mysql.slave_relay_log_info",
        "UPDATE shop.saved SET Relay_log_name = './relay.000099'",
        "RESET REPLICA ALL",
        "INSERT INTO mysql.slave_relay_log_info SELECT * FROM shop.saved",
    ):
        rows(connection, statement)


async def test_the_node_follows_without_a_new_copy(trio):
    async with trio:
        await trio.up()
        await trio[A].app("INSERT INTO shop.t VALUES (1, 0)")
        await trio.caught_up(A, B)
        session = trio[B].session()
        await session.run(reset_all_but_the_position, within_s=60)
        session.reset()
        await trio[B].engine.kill()
        await trio[B].engine.start(as_primary=True)

        await trio[B].engine.follow(A, Epoch(1), acknowledge=True)
        await trio[A].app("INSERT INTO shop.t VALUES (2, 0)")
        await trio.caught_up(A, B)
        assert await trio[B].number("SELECT COUNT(*) FROM shop.t") == 2
