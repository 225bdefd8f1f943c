"""Behaviour of the code that MariaDB and MySQL share, on each of them."""

import asyncio
import errno
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest.mock import patch

import pymysql
import pytest
from tests.integration.mariadb.conftest import (
    STEADY,
    A,
    B,
    C,
    Trio,
    folder_for_all,
    patient_with_guards,
    run,
)
from tests.integration.mariadb.gates import gated, statements_wait_for_the_agent
from tests.integration.mariadb.reconfiguring import warns
from tests.integration.partial.syncs import SyncFault, Syncs

from primacy.engines.api import Branch, ServerState
from primacy.engines.mariadb import event_scheduler
from primacy.engines.mariadb.accounts import MAINTENANCE, login
from primacy.engines.mariadb.binlog.events import FLAGS_OFFSET, MAGIC
from primacy.engines.mariadb.binlog.files import (
    binary_logs,
    has_crashed,
    mark_interrupted_shutdown,
    relay_logs,
)
from primacy.engines.mariadb.blockers import kill
from primacy.engines.mariadb.connection import rows
from primacy.engines.mariadb.relay_control import RelayControl
from primacy.engines.mariadb.seed import check_directory
from primacy.errors import Rejected, Unavailable
from primacy.model import Epoch

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]

WAITING = "SELECT ID FROM information_schema.PROCESSLIST WHERE STATE LIKE '%semi-sync ACK%'"


def client(node, charset):
    account = login(node.settings.cluster_secret, MAINTENANCE)
    return closing(
        pymysql.connect(
            unix_socket=str(node.settings.layout.socket),
            user=account.user,
            password=account.password,
            database="shop",
            charset=charset,
            autocommit=True,
        )
    )


def is_mariadb(node):
    return node.settings.dialect.engine == "mariadb"


async def test_uuid_short_differs_between_nodes_and_fits_a_signed_column(nodes):
    async with nodes:
        await nodes.start()
        await nodes[C].engine.stop()
        await nodes[C].engine.start(as_primary=False)
        highest_bytes = [await nodes[it].number("SELECT UUID_SHORT() >> 56") for it in (A, B, C)]
        assert highest_bytes == [1, 2, 3]


async def test_change_of_primary_leaves_the_definitions_of_events_alone(nodes):
    schedule = "ON SCHEDULE EVERY 1 DAY STARTS '2037-01-01' ON COMPLETION PRESERVE"
    async with nodes:
        await nodes.up()
        await nodes[A].sql("CREATE ROLE owner")
        with client(nodes[A], "latin1") as db:
            db.query("SET collation_connection = latin1_german1_ci, time_zone = '+03:00'")
            db.query("SET sql_mode = 'PIPES_AS_CONCAT'")
            db.query(f"CREATE EVENT `für 5%` {schedule} COMMENT 'süß' DO SELECT 'ä' || 'ö'")
        with client(nodes[A], "sjis") as db:
            db.query(f"CREATE EVENT 表 {schedule} DISABLE DO SELECT '表'")
            if is_mariadb(nodes[A]):  # In quotes, the server misreads this name's second byte.
                db.query(f"CREATE EVENT チ表 {schedule} DISABLE DO SELECT 1")
        with client(nodes[A], "utf8mb4") as db:
            db.query("SET NAMES utf8mb4 COLLATE utf8mb4_bin")
            db.query(f"CREATE DEFINER = owner EVENT exact {schedule} DO SELECT 'a' = 'A'")
            db.query("ALTER DATABASE shop COLLATE latin1_bin")

        async def definitions(node, *left_out):
            found = await node.sql("SELECT * FROM information_schema.EVENTS ORDER BY EVENT_NAME")
            left_out += ("CREATED", "LAST_ALTERED", "ORIGINATOR")
            return [{k: v for k, v in row.items() if k not in left_out} for row in found]

        before, without_status = await definitions(nodes[A]), await definitions(nodes[A], "STATUS")
        await nodes[A].engine.beat()
        await nodes.caught_up(A, B, C)
        await nodes[A].engine.kill()
        await nodes.lead(B, 2, C)
        assert await definitions(nodes[B]) == before
        await nodes.caught_up(B, C)
        assert await definitions(nodes[C], "STATUS") == without_status
        enabled = "SELECT COUNT(*) FROM information_schema.EVENTS WHERE STATUS = 'ENABLED'"
        assert await nodes[C].number(enabled) == 0
        for node in (B, C):
            assert "latin1_bin" in str(await nodes[node].sql("SHOW CREATE DATABASE shop"))


@pytest.mark.soak
async def test_a_successor_restores_a_default_that_was_lent_to_an_event(trio, monkeypatch):
    def crash(*_):
        raise Unavailable("crashed", hint="")

    async with trio:
        await trio.up()
        await trio[A].sql("CREATE EVENT shop.e ON SCHEDULE EVERY 1 DAY DO DO 1")
        await trio[A].sql("ALTER DATABASE shop COLLATE latin1_bin")
        own = "SELECT DATABASE_COLLATION FROM information_schema.EVENTS"
        before = await trio[A].sql(own)
        await trio.caught_up(A, B, C)
        await trio[A].engine.kill()
        with monkeypatch.context() as patched:
            patched.setattr(event_scheduler, "_run_in", crash)
            with pytest.raises(Unavailable, match="crashed"):
                await trio.lead(B, 2, C)
        await trio.caught_up(B, C)
        assert "latin1_bin" not in str(await trio[C].sql("SHOW CREATE DATABASE shop"))
        await trio[B].engine.kill()
        await trio.lead(C, 3, acks=0)
        assert "latin1_bin" in str(await trio[C].sql("SHOW CREATE DATABASE shop"))
        assert await trio[C].sql(own) == before
        assert not await trio[C].sql("SHOW TABLES FROM mysql LIKE 'primacy%'")


async def test_binary_text_in_a_replication_error_is_reported(nodes):
    async with nodes:
        await nodes.up()
        with client(nodes[B], "latin1") as db:
            db.query("SET sql_log_bin = 0")
            db.query("ALTER TABLE t ADD `größe` INT")
        with client(nodes[A], "latin1") as db:
            db.query(b"ALTER TABLE t ADD `gr\xf6\xdfe` VARBINARY(9) DEFAULT '\x89PNG\xff'")
        seen = await nodes[B].until(lambda seen: seen.replication.error)
        assert "1060" in seen.replication.error
        (table,) = await nodes[A].sql("SHOW CREATE TABLE shop.t")
        assert "89504e47ff" in table["Create Table"].lower()


async def blocked_commit(nodes, key):
    for node in (B, C):
        await nodes[A].engine.exclude(node)
    commit = asyncio.create_task(nodes[A].app(f"INSERT INTO shop.t VALUES ({key}, 0)"))
    while not (waiting := await nodes[A].sql(WAITING)):
        assert not commit.done()
    return commit, waiting[0]["ID"]


@pytest.mark.parametrize("only_query", [True, False])
async def test_kill_by_the_agent_confirms_no_waiting_commit(nodes, only_query):
    async with nodes:
        await nodes.up()
        commit, thread = await blocked_commit(nodes, 1)
        session = nodes[A].session()
        await session.run(lambda c: kill(c, thread, only_query=only_query), within_s=30)
        await session.run(lambda c: rows(c, "DO SLEEP(1)"), within_s=30)
        session.reset()
        assert await nodes[A].number("SELECT COUNT(*) FROM shop.t") == 0
        assert not commit.done() or commit.exception()
        commit.cancel()


async def test_reply_to_a_statement_waits_for_the_agent_on_mysql(trio):
    async with trio:
        del trio.nodes[C]
        await trio.up()
        async with gated(trio[A]) as router:
            await statements_wait_for_the_agent(trio[A], router)


async def up_with_b_bypassing_its_relay(nodes):
    await nodes.up()
    with patch.object(RelayControl, "address", None):
        await nodes[B].sql("STOP REPLICA IO_THREAD")
        await nodes[B].engine.follow(A, Epoch(1), acknowledge=True)
    assert await nodes[B].number("SELECT @@sync_relay_log") == 1
    await nodes[A].app("INSERT INTO shop.t VALUES (1, 0)")
    await nodes.caught_up(A, B)


def test_sync_that_fails_in_a_mysql_server_itself_stops_it(trio):
    nodes = trio
    syncs, b = Syncs(), nodes[B]

    async def scenario():
        async with nodes:
            await up_with_b_bypassing_its_relay(nodes)
            syncs.fault = SyncFault(relay_logs(b.settings.layout.data)[-1], errno=errno.EIO)
            await nodes[A].app("INSERT INTO shop.t VALUES (2, 0)")
            while not (await b.sql("SHOW REPLICA STATUS"))[0]["Last_IO_Errno"]:
                await asyncio.sleep(0.05)
            syncs.fault = None  # The kernel reports an error only once.
            seen = await b.until(lambda seen: seen.state is ServerState.STOPPED, within_s=20)
            assert "could not write or sync its relay log" in seen.detail

    with ThreadPoolExecutor(1, initializer=syncs.intercept) as thread:
        thread.submit(run, scenario()).result()


async def test_replicas_accept_a_table_that_only_strict_mode_refuses(nodes):
    columns = ", ".join(f"c{n} VARCHAR(10)" for n in range(220))

    def create_wide_table(node, name):
        with client(node, "utf8mb4") as db:
            with pytest.raises(pymysql.MySQLError, match="Row size too large"):
                db.query(f"CREATE TABLE {name} ({columns})")
            db.query("SET innodb_strict_mode = OFF")
            db.query(f"CREATE TABLE {name} ({columns})")

    async with nodes:
        await nodes.up()
        create_wide_table(nodes[A], "first")
        await nodes.caught_up(A, B, C)
        await nodes[A].engine.disable_writes()
        await nodes.caught_up(A, B, C)
        await nodes.lead(B, 2, A, C)
        create_wide_table(nodes[B], "second")
        await nodes.caught_up(B, A, C)


async def test_a_sealed_replica_does_not_wait_for_a_prepared_transaction_for_ever(nodes):
    async with nodes:
        await nodes.up()
        with client(nodes[A], "utf8mb4") as first, client(nodes[A], "utf8mb4") as second:
            first.query("CREATE TABLE keyless SELECT 1 AS n UNION SELECT 2")
            for db in (first, second):
                db.query("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
            first.query("XA START 'x'")
            first.query("UPDATE keyless SET n = 3 WHERE n = 1")
            first.query("XA END 'x'")
            first.query("XA PREPARE 'x'")
            second.query("UPDATE keyless SET n = 4 WHERE n = 2")
            first.query("XA COMMIT 'x'")
        end = (await nodes[A].engine.observe()).received
        await nodes[B].until(lambda seen: seen.received >= end)
        await nodes[B].engine.seal(Epoch(2))
        for node in (B, C):
            await nodes[node].until(warns("waited for a prepared XA transaction"))
            seen = await nodes[node].until(lambda seen: seen.replication.error)
            assert not seen.is_copy_useless


async def test_a_shutdown_that_ends_after_closing_the_log_counts_as_a_crash(nodes):
    """InnoDB then has the last logged commit only as prepared, as it has one that is waiting."""
    node, data = nodes[A], nodes[A].settings.layout.data
    async with nodes:
        await nodes.up()
        commit, _ = await blocked_commit(nodes, 1)
        await node.engine.kill()
        await asyncio.gather(commit, return_exceptions=True)
        with binary_logs(data)[-1].open("r+b") as file:
            os.pwrite(file.fileno(), b"\0", len(MAGIC) + FLAGS_OFFSET)

        await node.engine.start(as_primary=True)
        assert await node.number("SELECT COUNT(*) FROM shop.t") == 1
        await node.engine.stop()
        mark_interrupted_shutdown(data)
        assert not has_crashed(data, last_files=1)


async def test_the_directory_of_a_crashed_server_is_not_imported(nodes):
    """Its last commits may be only prepared, and an import drops the log that decides them."""
    node, data = nodes[A], nodes[A].settings.layout.data
    engine = node.settings.dialect.engine
    async with nodes:
        await nodes.start(A)
        await node.engine.kill()
        for change in (
            lambda: None,
            lambda: (data / "ibtmp1").unlink(),  # The temporary tablespace may be elsewhere.
            lambda: (data / "xtrabackup_checkpoints").write_text("backup_type = full-prepared\n"),
        ):
            change()
            with pytest.raises(Rejected, match="was not shut down cleanly"):
                check_directory(engine, data)
        await node.engine.start(as_primary=True)
        await node.engine.stop()
        check_directory(engine, data)


async def test_a_backup_is_imported_only_after_it_has_been_prepared(template, tmp_path):
    async def run_backup(*options):
        argv = [nodes[A].settings.installed.backup, "--no-defaults", f"--target-dir={tmp_path}"]
        await asyncio.to_thread(subprocess.run, [*argv, *options], check=True, capture_output=True)

    with folder_for_all() as root, patient_with_guards():
        async with Trio(root, template, further=STEADY) as nodes:
            await nodes.start(A)
            await run_backup("--backup", f"--socket={nodes[A].settings.layout.socket}")
    with pytest.raises(Rejected, match="has not been prepared"):
        check_directory("mariadb", tmp_path)
    copied = tmp_path.with_name(f"{tmp_path.name}-copied")
    await run_backup("--copy-back", f"--datadir={copied}")
    (copied / "mysql" / "rebuilt.new").touch()  # As for a table that is altered during the backup.
    with pytest.raises(Rejected, match="has not been prepared"):
        check_directory("mariadb", copied)
    await run_backup("--prepare")
    check_directory("mariadb", tmp_path)
    (tmp_path / "ibtmp1").touch()  # XtraBackup leaves this file in a prepared backup.
    check_directory("mariadb", tmp_path)


async def test_writes_on_a_restarted_former_primary_are_errant(nodes):
    """Clients were told that they committed, unlike those that were waiting at its crash."""
    async with nodes:
        await nodes.up(acks=0)
        await nodes.caught_up(A, B)
        await nodes[B].engine.seal(Epoch(2))
        await nodes[A].app("INSERT INTO shop.t VALUES (1, 1)")
        await nodes[A].engine.kill()
        branches = [
            Branch(epoch=Epoch(1), node=A, first_sequence=1),
            Branch(epoch=Epoch(2), node=B, first_sequence=await nodes.lead(B, 2, acks=0)),
        ]
        for statement, expected in [
            ("DO 0", (1, False)),
            ("INSERT INTO shop.t VALUES (2, 2)", (2, True)),
            ("DO 0", (2, True)),
        ]:
            await nodes[A].engine.start(as_primary=True)
            await nodes[A].sql(statement)
            await nodes[A].engine.kill()
            found = await nodes[A].engine.save_diverged(branches)
            assert (found.count, found.is_errant) == expected
