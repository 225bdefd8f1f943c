"""What an administrator does to single servers. `tests/integration/administrator` has clusters."""

import asyncio
import shutil
import socket
from dataclasses import replace

import pytest
from tests.integration.mariadb.conftest import SECRET, STEADY, TIMING, A, B, C
from tests.integration.mariadb.reconfiguring import configure, warns

from primacy.engines.api import ServerState
from primacy.engines.mariadb import clone
from primacy.engines.mariadb.accounts import login, replication_account
from primacy.engines.mariadb.connection import rows
from primacy.engines.mariadb.log_retention import hold_log
from primacy.engines.mariadb.seed import check_contents
from primacy.errors import Conflict, PrimacyError, Rejected, Unavailable
from primacy.model import Epoch
from primacy.runtime.features import FeatureGate, Level


def is_mysql(trio):
    return trio[A].settings.dialect.engine == "mysql"


async def test_tables_outside_innodb_are_named(trio):
    async with trio:
        configure(trio, further={**STEADY, "enforce_storage_engine": ""})
        await trio.start(A)
        await trio.lead(A, 1, acks=0)
        node, elsewhere = trio[A], trio[A].settings.layout.temporary
        await node.sql("CREATE DATABASE `my-shop`")
        await node.sql("SET GLOBAL innodb_file_per_table = OFF")
        for engine in ("Aria", "InnoDB", "MEMORY", "MyISAM"):
            await node.sql(f"CREATE TABLE `my-shop`.{engine} (n INT) ENGINE={engine}")
        for engine in ("InnoDB", "MyISAM"):
            parts = f"ENGINE={engine} PARTITION BY HASH (n) PARTITIONS 2"
            await node.sql(f"CREATE TABLE `my-shop`.parts_{engine} (n INT) {parts}")
        await node.sql("CREATE VIEW `my-shop`.v AS SELECT 1")
        await node.sql("CREATE SEQUENCE `my-shop`.s")
        names = ("Aria", "MEMORY", "MyISAM", "parts_MyISAM")
        listed = "InnoDB: " + ", ".join(f"`my-shop`.{name}" for name in names)
        assert (await node.until(warns(f"{listed}."))).findings[0].is_problem
        data = node.settings.layout.data
        with pytest.raises(Rejected, match=listed):
            check_contents(data, {}, is_restored=False)
        assert listed in check_contents(data, {}, is_restored=True)[0]
        await node.sql("SET GLOBAL innodb_file_per_table = ON")
        await node.sql(f"CREATE TABLE `my-shop`.far (n INT) DATA DIRECTORY = '{elsewhere}'")
        with pytest.raises(Rejected, match=r"outside the data directory: `my-shop`\.far"):
            check_contents(data, {}, is_restored=True)


@pytest.mark.soak
async def test_server_starts_without_its_table_of_accounts(trio):
    async with trio:
        await trio.start(A)
        node = trio[A]
        await node.until(lambda _: node.settings.layout.system_tables.exists())
        await node.sql(f"DROP TABLE {node.settings.dialect.accounts_table}")
        await node.engine.kill()
        await node.engine.start(as_primary=True)
        assert (await node.until(warns("from a dump"))).state is ServerState.RUNNING
        await trio.lead(A, 1, acks=0)
        await node.sql("CREATE USER app")


@pytest.mark.soak
async def test_only_copy_goes_on_after_its_log_is_reset(trio):
    async with trio:
        await trio.start(A)
        await trio.lead(A, 1, acks=0)
        for _ in range(3):
            await trio[A].engine.beat()
        before = (await trio[A].engine.observe()).received
        await trio[A].sql("RESET BINARY LOGS AND GTIDS" if is_mysql(trio) else "RESET MASTER")
        await trio[A].until(warns("binary log was reset"))
        await trio[A].engine.beat()
        await trio[A].engine.kill()
        assert (await trio[A].engine.seal(Epoch(2))).received > before
        await trio[A].engine.start(as_primary=True)
        assert await trio.lead(A, 2, acks=0) > before.sequence


@pytest.mark.soak
async def test_replica_with_a_filter_cannot_be_promoted(trio):
    async with trio:
        await trio.up()
        statement = "SET GLOBAL replicate_ignore_db = 'shop'"
        if is_mysql(trio):
            statement = "CHANGE REPLICATION FILTER REPLICATE_IGNORE_DB = (shop)"
        for each in ("STOP REPLICA", statement, "START REPLICA"):
            await trio[C].sql(each)
        await trio[C].until(warns("replication filter was set (shop)"))
        with pytest.raises(Conflict):
            await trio[C].engine.seal(Epoch(2))


@pytest.mark.soak
async def test_held_log_does_not_expire_until_it_is_released(trio):
    async with trio:
        configure(trio, further={**trio[A].settings.further, "binlog_expire_logs_seconds": "1"})
        await trio.start(A)
        node = trio[A]
        first = (await node.sql("SHOW BINARY LOGS"))[0]["Log_name"]
        await hold_log(node.settings, is_held=True)
        await node.engine.stop()
        await asyncio.sleep(2)
        await node.engine.start(as_primary=True)
        await node.sql("FLUSH LOCAL BINARY LOGS")
        assert (await node.sql("SHOW BINARY LOGS"))[0]["Log_name"] == first
        await hold_log(node.settings, is_held=False)
        await node.sql("FLUSH LOCAL BINARY LOGS")
        assert (await node.sql("SHOW BINARY LOGS"))[0]["Log_name"] != first


@pytest.mark.soak
async def test_port_in_use_is_no_reason_for_a_copy(trio):
    async with trio:
        trio.make(A)
        with (
            socket.create_server(("127.0.0.1", trio[A].settings.port)),
            pytest.raises(Rejected),
        ):
            await trio[A].engine.start(as_primary=True)
        seen = await trio[A].engine.observe()
        assert seen.is_copy_useless
        assert "in use" in seen.findings[0].message
        await trio[A].engine.start(as_primary=True)
        assert not (await trio[A].engine.observe()).is_copy_useless


@pytest.mark.soak
async def test_configured_init_file_runs_beside_the_agents(trio):
    async with trio:
        script = trio[A].settings.state_dir.with_name("init.sql")
        script.write_text("SET GLOBAL max_heap_table_size = 32768;\n")
        configure(trio, further={**STEADY, "init_file": str(script)})
        await trio.start(A)
        await trio[A].sql("DROP USER primacy_admin@localhost")
        await trio[A].engine.kill()
        await trio[A].engine.start(as_primary=True)
        assert await trio[A].number("SELECT @@global.max_heap_table_size") == 32768


@pytest.mark.soak
async def test_copy_outlasts_a_silent_backup(trio):
    async with trio:
        slow = trio[A].settings.state_dir.with_name("slow-backup")
        slow.write_text(f'#!/bin/sh\nsleep 7\nexec {shutil.which("mariadb-backup")} "$@"\n')
        slow.chmod(0o755)
        configure(trio, timing=replace(TIMING, clone_silence_s=3.0))
        programs = replace(trio[A].settings.programs, backup=str(slow))
        trio[A].settings = replace(trio[A].settings, programs=programs)
        trio[A].restart_agent()
        await trio.start(A)
        await trio.lead(A, 1, acks=0)
        FeatureGate(trio[A].settings.state_dir).record(Level.V4)
        shown = []
        async with trio[A].engine.serve():
            await trio[B].engine.clone(A, shown.append)
        await trio[B].engine.start(as_primary=True)
        assert (await trio[B].engine.observe()).received.epoch == 1
        assert shown[0].label == "waiting for the backup on a"


@pytest.mark.soak
async def test_accounts_are_restored_without_a_restart(trio):
    async with asyncio.timeout(60), trio:
        await trio.start(A)
        await trio.lead(A, 1, acks=0)
        node, pid = trio[A], trio[A].pid
        table = node.settings.dialect.accounts_table
        accounts = f"FROM {table} WHERE User LIKE 'primacy%' AND User <> 'primacy_maintenance'"
        await node.until(lambda _: node.settings.layout.system_tables.exists())
        await node.engine.exclude(C)
        for statements in (
            [f"DELETE {accounts}", "FLUSH PRIVILEGES"],
            [f"DELETE {accounts}"],
            ["DROP USER primacy_admin@localhost, primacy_repl_b, primacy_repl_c"],
        ):
            for each in statements:
                await node.sql(each)
            while await node.number(f"SELECT COUNT(*) {accounts}") < 4:
                await node.engine.observe()
                await asyncio.sleep(0.1)
            await node.until(lambda seen: seen.sending.excluded == {C})
        await node.sql("ALTER USER primacy_repl_a PASSWORD EXPIRE")
        await node.until(warns("primacy_repl_a had been changed"))
        assert node.pid == pid


@pytest.mark.soak
async def test_copy_has_an_imported_tablespace_or_fails(trio, monkeypatch):
    def import_table(connection):
        folder = trio[A].settings.layout.data / "shop"
        for each in (
            *("CREATE DATABASE shop", "CREATE TABLE shop.old AS SELECT 7 AS n"),
            *("CREATE TABLE shop.new LIKE shop.old", "ALTER TABLE shop.new DISCARD TABLESPACE"),
            "FLUSH TABLES shop.old FOR EXPORT",
        ):
            rows(connection, each)
        shutil.copy(folder / "old.ibd", folder / "new.ibd")
        (folder / "new.ibd").chmod(0o666)
        rows(connection, "UNLOCK TABLES")
        rows(connection, "ALTER TABLE shop.new IMPORT TABLESPACE")

    async with trio:
        await trio.start(A)
        await trio.lead(A, 1, acks=0)
        session = trio[A].session()
        await session.run(import_table, within_s=60)
        session.reset()
        async with trio[A].engine.serve():
            with monkeypatch.context() as older_server:
                older_server.setattr(clone, "make_checkpoint", lambda _: None)
                with pytest.raises(Unavailable, match=r"imported tablespace .*new\.ibd"):
                    await trio[B].engine.clone(A, lambda _: None)
            await trio[B].engine.clone(A, lambda _: None)
        await trio[B].engine.start(as_primary=True)
        assert await trio[B].number("SELECT n FROM shop.new") == 7


@pytest.mark.soak
async def test_replica_that_is_ahead_of_an_unready_primary_has_not_diverged(trio):
    async with trio:
        await trio.up()
        await trio[B].sql("STOP REPLICA SQL_THREAD")
        await trio[A].app("INSERT INTO shop.t VALUES (1, 1)")
        await trio.caught_up(A, C)
        await trio[C].engine.seal(Epoch(2))
        with pytest.raises(Unavailable, match="has not begun"):
            await trio[C].engine.follow(B, Epoch(2), acknowledge=False)
        assert not (await trio[C].engine.observe()).replication.is_diverged


@pytest.mark.soak
async def test_failing_init_connect_is_reported(trio):
    async with trio:
        await trio.start(A)
        await trio.lead(A, 1, acks=0)
        await trio[A].sql("CREATE USER app IDENTIFIED BY 'app'")
        await trio[A].sql("SET GLOBAL init_connect = 'selec'")
        while not warns("init_connect fails")(await trio[A].engine.observe()):
            with pytest.raises(PrimacyError):
                await trio[A].app("SELECT 1")
            await asyncio.sleep(0.5)
        await trio[A].sql("SET GLOBAL init_connect = ''")
        await trio[A].until(lambda seen: not seen.findings)


@pytest.mark.soak
async def test_replication_passwords_are_renewed(trio):
    def password(version):
        return login(SECRET, replication_account(B), version)

    async def is_accepted(version):
        session = trio[A].session(password(version))
        try:
            return bool(await session.run(lambda c: rows(c, "SELECT 1"), within_s=60))
        except Rejected:
            return False
        finally:
            session.reset()

    async with trio:
        await trio.start(A, B)
        await trio.lead(A, 1, B)
        primary, replica = trio[A], trio[B]
        assert await is_accepted(1)
        FeatureGate(primary.settings.state_dir).record(Level.V5)  # B has not heard of it yet.
        async with asyncio.timeout(60):
            while await is_accepted(1):
                await primary.engine.observe()
                await asyncio.sleep(0.1)
        assert await is_accepted(2)
        await primary.sql("CREATE DATABASE before_reconnecting")

        dumps = "SELECT ID FROM information_schema.PROCESSLIST WHERE COMMAND LIKE 'Binlog Dump%'"
        await primary.sql(f"KILL {await primary.number(dumps)}")
        await replica.until(lambda seen: seen.replication.upstream is None)
        for acknowledge in (False, True):
            await replica.engine.follow(A, Epoch(1), acknowledge=acknowledge)
            await replica.until(lambda seen: seen.replication.is_receiving)
        await primary.until(lambda seen: seen.sending.acknowledging_count == 1)
        await primary.sql("CREATE DATABASE after_reconnecting")
        await trio.caught_up(A, B)
        if is_mysql(trio):
            [stored] = await replica.sql("SELECT User_password FROM mysql.slave_master_info")
            assert not stored["User_password"]
