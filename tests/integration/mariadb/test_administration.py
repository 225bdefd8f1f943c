"""What an administrator does to single servers. `tests/integration/administrator` has clusters."""

import shutil
from dataclasses import replace

import pytest
from tests.integration.mariadb import administration_cases as cases
from tests.integration.mariadb.conftest import STEADY, TIMING, A, B, C
from tests.integration.mariadb.reconfiguring import configure, warns

from primacy.engines.mariadb import clone
from primacy.engines.mariadb.connection import rows
from primacy.engines.mariadb.seed import check_contents
from primacy.errors import Rejected, Unavailable
from primacy.model import Epoch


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
        assert (data / "my@002dshop" / "far.ibd").exists()
        assert not list(elsewhere.rglob("far.ibd"))


@pytest.mark.soak
async def test_an_existing_table_outside_the_data_directory_opens_and_is_named(trio):
    node, far = trio[A], trio[A].settings.layout.temporary
    async with trio:
        configure(trio, further={**STEADY, "symbolic_links": "ON"})
        await trio.start(A)
        await trio[A].sql("CREATE DATABASE shop")
        await trio[A].sql(f"CREATE TABLE shop.far DATA DIRECTORY = '{far}' SELECT 7 AS n")
        await trio[A].engine.stop()
        configure(trio, further=STEADY)
        await trio[A].engine.start(as_primary=True)
        assert await trio[A].number("SELECT n FROM shop.far") == 7
        with pytest.raises(Rejected, match=r"outside the data directory: shop\.far"):
            check_contents(node.settings.layout.data, {}, is_restored=True)


@pytest.mark.soak
async def test_server_starts_without_its_table_of_accounts(trio):
    await cases.test_server_starts_without_its_table_of_accounts(trio)


@pytest.mark.soak
async def test_only_copy_goes_on_after_its_log_is_reset(trio):
    await cases.test_only_copy_goes_on_after_its_log_is_reset(trio)


@pytest.mark.soak
async def test_replica_with_a_filter_cannot_be_promoted(trio):
    await cases.test_replica_with_a_filter_cannot_be_promoted(trio)


@pytest.mark.soak
async def test_held_log_does_not_expire_until_it_is_released(trio):
    await cases.test_held_log_does_not_expire_until_it_is_released(trio)


@pytest.mark.soak
async def test_port_in_use_is_no_reason_for_a_copy(trio):
    await cases.test_port_in_use_is_no_reason_for_a_copy(trio)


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
        shown = []
        async with trio[A].engine.serve():
            await trio[B].engine.clone(A, shown.append)
        await trio[B].engine.start(as_primary=True)
        assert (await trio[B].engine.observe()).received.epoch == 1
        assert shown[0].label == "waiting for the backup on a"


@pytest.mark.soak
async def test_accounts_are_restored_without_a_restart(trio):
    await cases.test_accounts_are_restored_without_a_restart(trio)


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
    await cases.test_failing_init_connect_is_reported(trio)


@pytest.mark.soak
async def test_replication_passwords_are_renewed(trio):
    await cases.test_replication_passwords_are_renewed(trio)
