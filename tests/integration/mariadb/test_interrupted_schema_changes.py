"""A replica that crashes within a schema change can still apply its relay log and be promoted."""

import asyncio
import os
import subprocess
from itertools import count

import pytest
from tests import servers
from tests.integration.mariadb.comparing import contents, in_one_session, saved_files
from tests.integration.mariadb.conftest import WITHIN_S, A, B
from tests.integration.mariadb.schema_changes import CHANGES, SCHEMA, logged

from primacy.engines.mariadb.binlog.files import binary_logs, relay_logs
from primacy.engines.mariadb.connection import rows
from primacy.engines.mariadb.lifecycle import Lifecycle
from primacy.engines.mariadb.recovery import catalog_watch
from primacy.model import Epoch

NOT_REPEATABLE = {
    "exchange_partition": "EXCHANGE PARTITION",
    "create_procedure": "accounts or routines",
    "create_user": "accounts or routines",
    "revoke": "accounts or routines",
    "alter_sequence": "sequences",
}
"""If these leave other data, the node must report damage in these words, and so get a new copy."""
WAITING = "SELECT TID FROM information_schema.PROCESSLIST WHERE STATE = 'Waiting for backup lock'"


async def crash_while_applying(node, sync_number):
    """Kill the server when the applier begins that sync, or with 0, when it writes to its log.

    Return False if the applier has finished first.
    """
    await node.engine.start(as_primary=True)
    await node.sql("SET GLOBAL slave_parallel_threads = 0")  # Only one thread is traced.
    holder = node.session()
    await holder.run(lambda it: rows(it, "FLUSH TABLES WITH READ LOCK"), within_s=WITHIN_S)
    applying = asyncio.create_task(node.engine.salvage())
    while not (waiting := await node.sql(WAITING)):
        assert not applying.done(), applying.result()
    options = [f"--inject=fsync,fdatasync:signal=KILL:when={sync_number}"]
    if not sync_number:
        log = binary_logs(node.settings.layout.data)[-1]
        options = ["--inject=write,pwrite64:signal=KILL", "-P", log]
    argv = [servers.program("strace", "strace"), "-o/dev/null", f"-p{waiting[0]['TID']}", *options]
    tracer = await asyncio.create_subprocess_exec(*argv, stderr=subprocess.PIPE)
    assert b"attached" in await tracer.stderr.readline()
    holder.reset()
    (error,) = await asyncio.gather(applying, return_exceptions=True)
    await node.engine.kill()
    await tracer.communicate()
    return error is not None


@pytest.mark.soak_on("at_each_sync", *CHANGES.keys() - {"drop_tables", "swap_columns"})
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("moment", ["before_logging", "at_each_sync"])
async def test_replica_has_the_primarys_data_and_log_after_a_crash(pair, moment, change):
    a, b = pair[A], pair[B]
    async with pair:
        await pair.up()
        await in_one_session(a, *SCHEMA)
        await pair.caught_up(A, B)
        await b.sql("STOP SLAVE SQL_THREAD")
        await in_one_session(a, *CHANGES[change].split("; "), "INSERT INTO t VALUES (1, 1)")
        end = (await a.engine.observe()).received
        await b.engine.kill()
        restore = saved_files(b)
        for number in count(1) if moment == "at_each_sync" else [0]:
            restore()
            if not await crash_while_applying(b, number):
                assert number > 1
                break
            b.restart_agent()
            sealed = await b.engine.seal(Epoch(2))
            assert (sealed.replication.error, sealed.applied) == (None, end), number
            if change in NOT_REPEATABLE and await contents(b) != await contents(a):
                assert NOT_REPEATABLE[change] in b.engine.damage.finding
            else:
                assert await contents(b) == await contents(a), number
            assert await logged(b) == await logged(a), number
            await b.engine.kill()


@pytest.mark.soak
@pytest.mark.release_on("mariadb")
@pytest.mark.parametrize(
    ("statement", "is_relay_log_cut", "named"),
    [
        (CHANGES["truncate"], True, "shop.u"),
        ("CREATE TABLE n SELECT * FROM u", True, "shop.n"),
        (CHANGES["truncate"], False, ""),
    ],
)
async def test_replica_is_marked_if_a_power_cut_leaves_an_empty_table_that_no_log_explains(
    pair, monkeypatch, statement, is_relay_log_cut, named
):
    a, b = pair[A], pair[B]
    async with pair:
        await pair.up()
        await in_one_session(a, *SCHEMA)
        await pair.caught_up(A, B)
        await b.engine.catalog.renew()
        await in_one_session(a, "CREATE TABLE unused (id INT)")
        await pair.caught_up(A, B)
        await b.sql("STOP SLAVE SQL_THREAD")
        before = relay_logs(b.settings.layout.data)[-1]
        synced_bytes = before.stat().st_size
        await in_one_session(a, statement)
        await b.engine.kill()
        assert await crash_while_applying(b, 0)
        if is_relay_log_cut:
            os.truncate(before, synced_bytes)
        monkeypatch.setattr(catalog_watch, "boot_id", lambda: b"another boot")
        b.restart_agent()
        await b.engine.seal(Epoch(2))
        finding = b.engine.damage.finding
        assert f"TRUNCATE or CREATE TABLE of {named}," in finding if named else not finding


async def interrupt_start(node, monkeypatch, step):
    """End the agent when its start reaches that step, and let a new one take the server over."""

    async def interrupt(_):
        raise InterruptedError

    with monkeypatch.context() as patch:
        patch.setattr(Lifecycle, step, interrupt)
        with pytest.raises(InterruptedError):
            await node.engine.start(as_primary=True)
    node.restart_agent()
    await node.engine.attach()


@pytest.mark.soak
@pytest.mark.parametrize("change", CHANGES)
async def test_a_restart_of_the_agent_during_recovery_changes_nothing(pair, monkeypatch, change):
    b = pair[B]
    async with pair:
        await pair.up()
        await in_one_session(pair[A], *SCHEMA)
        await pair.caught_up(A, B)
        await b.sql("STOP SLAVE SQL_THREAD")
        await in_one_session(pair[A], *CHANGES[change].split("; "), "INSERT INTO t VALUES (1, 1)")
        await b.engine.kill()
        is_undone_after_logging = change in ("create_user", "alter_sequence")
        assert await crash_while_applying(b, 1 if is_undone_after_logging else 0)
        restore, results = saved_files(b), []
        for step in (None, "_ready", "_complete_upgrade"):  # Just launched, and fully started.
            restore()
            if step is not None:
                await interrupt_start(b, monkeypatch, step)
            applied = (await b.engine.seal(Epoch(2))).applied
            results.append((applied, b.engine.damage.finding, await contents(b), await logged(b)))
            await b.engine.kill()
        _, finding, data, _ = results[0]
        assert data == await contents(pair[A]) or NOT_REPEATABLE[change] in finding
        assert results[1:] == [results[0]] * 2


@pytest.mark.soak
@pytest.mark.release
async def test_damage_is_reported_by_each_agent_until_it_is_stored(pair, monkeypatch):
    b = pair[B]
    async with pair:
        await pair.up()
        await in_one_session(pair[A], *SCHEMA)
        await pair.caught_up(A, B)
        await b.sql("STOP SLAVE SQL_THREAD")
        await in_one_session(pair[A], CHANGES["exchange_partition"])
        await b.engine.kill()
        assert await crash_while_applying(b, 0)
        await interrupt_start(b, monkeypatch, "_complete_upgrade")
        await b.engine.salvage()
        b.restart_agent()
        await b.engine.attach()
        assert "EXCHANGE PARTITION" in b.engine.damage.finding
        b.engine.damage.finding = ""  # The agent does this once the store has the mark.
        await b.engine.observe()
        b.restart_agent()
        await b.engine.attach()
        assert not b.engine.damage.finding


@pytest.mark.soak
async def test_crash_after_a_complete_change_of_accounts_is_no_damage(pair):
    a, b = pair[A], pair[B]
    async with pair:
        await pair.up()
        await a.sql("CREATE USER n")
        (row,) = await a.sql("SELECT @@gtid_binlog_pos AS gtid")
        assert await b.number(f"SELECT MASTER_GTID_WAIT('{row['gtid']}', 50)") == 0
        await b.engine.kill()
        await b.engine.start(as_primary=True)
        assert await contents(b) == await contents(a)
        assert not b.engine.damage.finding


@pytest.mark.soak
async def test_new_agent_still_notices_an_interrupted_change_of_accounts(pair):
    b = pair[B]
    async with pair:
        await pair.up()
        await b.sql("STOP SLAVE SQL_THREAD")
        await pair[A].sql("CREATE USER n")
        await b.engine.kill()
        assert await crash_while_applying(b, 1)
        await b.engine.start(as_primary=True)
        b.restart_agent()
        assert await b.engine.attach()
        await b.engine.observe()
        assert "accounts or routines" in b.engine.damage.finding


@pytest.mark.soak
async def test_partitions_that_recovery_cannot_find_do_not_stop_the_applier(pair):
    a, b = pair[A], pair[B]
    async with pair:
        await pair.up()
        await b.sql("STOP SLAVE SQL_THREAD")
        create = "CREATE TABLE `n é` (id INT) PARTITION BY HASH (id) PARTITIONS 2"
        await in_one_session(a, create, "INSERT INTO `n é` VALUES (1), (2)")
        await b.engine.kill()
        assert await crash_while_applying(b, 0)
        (definition,) = b.settings.layout.data.glob("shop/*.par")
        definition.unlink()
        b.restart_agent()
        assert (await b.engine.seal(Epoch(2))).replication.error is None
        assert await contents(b) == await contents(a)
        assert await logged(b) == await logged(a)
