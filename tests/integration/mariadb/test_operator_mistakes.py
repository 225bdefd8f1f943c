"""Statements and settings of operators and clients that must not harm a cluster."""

import asyncio
import subprocess

import pytest
from tests.integration.mariadb import mistake_cases as cases
from tests.integration.mariadb.client_programs import program
from tests.integration.mariadb.conftest import STEADY, A, B, C, Trio
from tests.integration.mariadb.mistake_cases import (
    accounts_follow_the_nodes,
    flush_on_every_node_costs_no_restart,
    observed,
)
from tests.integration.mariadb.reconfiguring import configure, warns

from primacy.engines.api import ServerState
from primacy.engines.mariadb.accounts import ADMIN
from primacy.engines.mariadb.config_file import NEVER_MS
from primacy.engines.mariadb.installation import rejected_options


async def drift_is_repaired(trio):
    assert (await trio[A].engine.observe()).findings == ()
    await trio[A].sql("SET GLOBAL rpl_semi_sync_master_timeout = 1000, GLOBAL sync_binlog = 0")
    await trio[A].until(warns("rpl_semi_sync_master_timeout was changed to '1000'"))
    assert await trio[A].number("SELECT @@rpl_semi_sync_master_timeout") == NEVER_MS
    assert await trio[A].number("SELECT @@sync_binlog") == 1


async def dump_cannot_drop_the_system_database(trio):
    dump = program(trio[A], "mariadb-dump", "--all-databases", "--add-drop-database")
    with pytest.raises(subprocess.CalledProcessError) as failure:
        await observed(trio, asyncio.to_thread(program, trio[A], "mariadb", text=dump))
    assert "interrupted" in failure.value.stderr
    await trio[A].until(warns("--add-drop-database"))
    await observed(trio, trio[A].sql("TRUNCATE mysql.general_log"))
    await trio.caught_up(A, B, C)


async def test_running_cluster_survives_operator_statements(trio: Trio):
    async with trio:
        await trio.up()
        await drift_is_repaired(trio)
        await flush_on_every_node_costs_no_restart(trio)
        await dump_cannot_drop_the_system_database(trio)
        await accounts_follow_the_nodes(trio)


async def test_failover_ends_blocking_clients_and_keeps_event_states(trio):
    await cases.test_failover_ends_blocking_clients_and_keeps_event_states(trio)


async def test_server_falls_back_to_settings_that_started(trio: Trio):
    async with trio:
        configure(trio, state_dir=trio[A].settings.state_dir.with_name("o'b#1é"))
        await trio[A].engine.initialise()
        for further in (STEADY, {**STEADY, "default_time_zone": "Nowhere"}, STEADY):
            configure(trio, further=further)
            await trio[A].engine.start(as_primary=True)
            error = (await trio[A].engine.observe()).settings_error
            assert ("Nowhere" in error) == (further != STEADY)
            await trio[A].engine.stop()


@pytest.mark.parametrize(
    ("name", "value", "is_accepted"),
    [
        ("max_connections", "800", True),
        ("loose_of_a_plugin", "1", True),
        ("max_conections", "800", False),
        ("sql_mode", "nonsense", False),
        ("slow_query_log", "ON ", False),
    ],
)
def test_server_checks_variables(name, value, is_accepted):
    found = rejected_options("mariadbd", {name: value}, ("--help", "--verbose"))
    assert found == [] if is_accepted else name in found[0]


@pytest.mark.parametrize("binlog_format", ["MIXED", "STATEMENT"])
async def test_cascade_reattaches_in_every_log_format(trio, binlog_format):
    await cases.test_cascade_reattaches_in_every_log_format(trio, binlog_format)


async def test_new_agent_repairs_an_account_that_was_changed_without_it(trio: Trio):
    account = f"'{ADMIN}'@'localhost'"
    async with trio:
        await trio.up()
        for statement in (
            f"REVOKE ALL PRIVILEGES, GRANT OPTION FROM {account}",
            f"ALTER USER {account} IDENTIFIED BY 'other'",
            f"DROP USER {account}",
        ):
            for node in (trio[A], trio[B]):
                await node.sql(f"SET STATEMENT sql_log_bin = 0 FOR {statement}")
                pid = node.pid
                node.restart_agent()
                assert await node.engine.attach()
                assert (await node.engine.observe()).state is ServerState.RUNNING
                assert node.pid == pid
