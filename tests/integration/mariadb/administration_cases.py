"""Cases of what an administrator does to single servers, which run on MariaDB and on MySQL."""

import asyncio
import socket

import pytest
from tests.integration.mariadb.conftest import SECRET, A, B, C
from tests.integration.mariadb.reconfiguring import configure, warns

from primacy.engines.api import ServerState
from primacy.engines.mariadb import account_repair, accounts, directory, follower
from primacy.engines.mariadb.accounts import login, replication_account
from primacy.engines.mariadb.connection import rows
from primacy.engines.mariadb.log_retention import hold_log
from primacy.errors import Conflict, PrimacyError, Rejected
from primacy.model import Epoch


def is_mysql(trio):
    return trio[A].settings.dialect.engine == "mysql"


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


async def test_replication_passwords_are_renewed(trio, monkeypatch):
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

    for module in (accounts, account_repair, directory, follower):
        monkeypatch.setattr(module, "PASSWORD_VERSIONS", (1, 2))
    async with trio:
        await trio.start(A, B)
        await trio.lead(A, 1, B)
        primary, replica = trio[A], trio[B]
        assert await is_accepted(1)
        monkeypatch.undo()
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
