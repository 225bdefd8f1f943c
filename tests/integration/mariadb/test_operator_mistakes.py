"""Statements and settings of operators and clients that must not harm a cluster."""

import asyncio
import subprocess
from dataclasses import replace

import pytest
from tests.integration.mariadb.client_programs import program
from tests.integration.mariadb.conftest import STEADY, TIMING, A, B, C, Trio
from tests.integration.mariadb.reconfiguring import configure, warns

from primacy.engines.api import Branch, ServerState
from primacy.engines.mariadb.accounts import ADMIN, Login
from primacy.engines.mariadb.config_file import NEVER_MS
from primacy.engines.mariadb.connection import rows
from primacy.engines.mariadb.installation import rejected_options
from primacy.model import Epoch, NodeId


async def observed(trio, work):
    """Await `work` while every node is observed, as by its agent."""
    task = asyncio.ensure_future(work)
    while not task.done():
        for node in trio.nodes.values():
            await node.engine.observe()
        await asyncio.wait([task], timeout=0.1)
    return task.result()


async def drift_is_repaired(trio):
    assert (await trio[A].engine.observe()).findings == ()
    await trio[A].sql("SET GLOBAL rpl_semi_sync_master_timeout = 1000, GLOBAL sync_binlog = 0")
    await trio[A].until(warns("rpl_semi_sync_master_timeout was changed to '1000'"))
    assert await trio[A].number("SELECT @@rpl_semi_sync_master_timeout") == NEVER_MS
    assert await trio[A].number("SELECT @@sync_binlog") == 1


async def flush_on_every_node_costs_no_restart(trio):
    pids = [node.pid for node in trio.nodes.values()]
    for row in (1, 2):
        for node in trio.nodes.values():
            await node.sql("FLUSH PRIVILEGES")
        await trio[A].app(f"INSERT INTO shop.t VALUES ({row}, 0)")
        await trio.caught_up(A, B, C)
        for node in (B, C):
            end = (await trio[A].engine.observe()).position_text
            await trio[node].until(lambda seen, end=end: seen.position_text == end)
            assert not (await trio[node].until(warns("FLUSH LOCAL"))).is_errant
            assert await trio[node].number("SELECT COUNT(*) FROM shop.t") == row
    assert [node.pid for node in trio.nodes.values()] == pids


async def dump_cannot_drop_the_system_database(trio):
    dump = program(trio[A], "mariadb-dump", "--all-databases", "--add-drop-database")
    with pytest.raises(subprocess.CalledProcessError) as failure:
        await observed(trio, asyncio.to_thread(program, trio[A], "mariadb", text=dump))
    assert "interrupted" in failure.value.stderr
    await trio[A].until(warns("--add-drop-database"))
    await observed(trio, trio[A].sql("TRUNCATE mysql.transaction_registry"))
    await trio.caught_up(A, B, C)


async def accounts_follow_the_nodes(trio):
    peers, added = trio[A].settings.peers, NodeId("d")
    peers[added] = peers[C]
    while not await trio[A].sql("SELECT 1 FROM mysql.user WHERE User = 'primacy_repl_d'"):
        await trio[A].engine.observe()
    del peers[added]
    await trio[A].until(lambda seen: added in seen.sending.excluded)
    await trio[A].engine.exclude(added)


async def test_running_cluster_survives_operator_statements(trio: Trio):
    async with trio:
        await trio.up()
        await drift_is_repaired(trio)
        await flush_on_every_node_costs_no_restart(trio)
        await dump_cannot_drop_the_system_database(trio)
        await accounts_follow_the_nodes(trio)


async def test_failover_ends_blocking_clients_and_keeps_event_states(trio: Trio):
    async with trio:
        configure(trio, timing=replace(TIMING, lock_wait_s=0.2))
        await trio.up()
        await trio[A].sql("GRANT RELOAD ON *.* TO app@'%'")
        create = "CREATE EVENT shop.{} ON SCHEDULE EVERY 1 DAY {} DO DELETE FROM t".format
        for name, state in (("kept", ""), ("never", "DISABLE"), ("late_off", "")):
            await trio[A].sql(create(name, state))
        await trio[A].engine.beat()
        await trio[A].sql("ALTER EVENT shop.late_off DISABLE")
        await trio[A].sql(create("late_on", ""))
        await trio.caught_up(A, B, C)
        reader, backup = (trio[node].session(Login("app", "app")) for node in (B, C))
        await reader.run(lambda c: (c.begin(), rows(c, "SELECT * FROM shop.t")), within_s=60)
        await backup.run(lambda c: rows(c, "FLUSH TABLES WITH READ LOCK"), within_s=60)
        await trio[A].sql("ALTER TABLE shop.t ADD COLUMN w INT")
        end = (await trio[A].engine.observe()).received
        await trio[B].until(lambda seen: seen.received >= end)
        await trio[A].engine.kill()
        await observed(trio, trio.lead(B, 2, C))
        await trio.caught_up(B, C)
        for node, session in ((B, reader), (C, backup)):
            await trio[node].until(warns("disconnected app@"))
            session.reset()
        found = await trio[B].sql("SHOW EVENTS FROM shop WHERE status = 'ENABLED'")
        assert {row["Name"] for row in found} == {"kept", "late_on"}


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
async def test_cascade_reattaches_in_every_log_format(trio: Trio, binlog_format):
    async with trio:
        configure(trio, binlog_format=binlog_format)
        await trio.up(acks=0)
        await trio[C].engine.follow(A, Epoch(1), acknowledge=False, upstream=B)
        await trio[A].app("INSERT INTO shop.t VALUES (1, 1)")
        await trio[A].engine.beat()
        await trio.caught_up(A, C)
        assert (await trio[C].engine.observe()).replication.upstream == B
        await trio[B].engine.kill()
        await trio[A].app("INSERT INTO shop.t VALUES (2, 2)")
        await trio[C].engine.follow(A, Epoch(1), acknowledge=False)
        await trio.caught_up(A, C)
        await trio[A].engine.exclude(C)
        await trio[A].app("INSERT INTO shop.t VALUES (3, 3)")
        await trio[A].engine.kill()
        first = await trio.lead(C, 2, acks=0)
        assert await trio[C].number("SELECT SUM(id) FROM shop.t") == 3
        branch = Branch(epoch=Epoch(2), node=C, first_sequence=first)
        found = await trio[A].engine.save_diverged([branch])
        assert (found.count, found.own_count, found.is_reversible) == (1, 0, False)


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
