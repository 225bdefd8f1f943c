"""Versioned tables, which the binary log does not always describe exactly."""

import threading
import time

import pytest
from tests.integration.mariadb.comparing import in_one_session
from tests.integration.mariadb.conftest import A, B
from tests.integration.mariadb.reconfiguring import warns

from primacy.engines.mariadb import audit
from primacy.engines.mariadb.connection import rows
from primacy.engines.mariadb.inexact_logging import of_versioning
from primacy.engines.mariadb.transaction_registry import has_registry
from primacy.errors import PrimacyError
from primacy.runtime.features import FeatureGate, Level

BY_ID = (
    "CREATE TABLE shop.{} (n INT PRIMARY KEY, s BIGINT UNSIGNED AS ROW START INVISIBLE,"
    " e BIGINT UNSIGNED AS ROW END INVISIBLE, PERIOD FOR SYSTEM_TIME (s, e)) WITH SYSTEM VERSIONING"
)
REGISTRY = """CREATE TABLE mysql.transaction_registry (
  transaction_id BIGINT UNSIGNED PRIMARY KEY, commit_id BIGINT UNSIGNED NOT NULL UNIQUE,
  begin_timestamp TIMESTAMP(6) NOT NULL, commit_timestamp TIMESTAMP(6) NOT NULL,
  isolation_level ENUM('READ-UNCOMMITTED', 'READ-COMMITTED', 'REPEATABLE-READ', 'SERIALIZABLE')
  NOT NULL, KEY (begin_timestamp), KEY (commit_timestamp, transaction_id))"""
"""As an earlier release or `mariadb-upgrade` leaves it."""


async def add_registry(node):
    session = node.session()
    await session.run(lambda c: [rows(c, "SET sql_log_bin = 0"), rows(c, REGISTRY)], within_s=60)
    session.reset()


async def test_versioning_by_transaction_is_refused(trio):
    async with trio:
        await trio.start(A)
        await trio.lead(A, 1, acks=0)
        await trio[A].sql("CREATE DATABASE shop")
        with pytest.raises(PrimacyError, match="registry is disabled"):
            await trio[A].sql(BY_ID.format("by_id"))
        await trio[A].sql("CREATE TABLE shop.by_time WITH SYSTEM VERSIONING SELECT 1 AS n")
        assert not await trio[A].sql("SHOW TABLES FROM primacy LIKE 'probe'")


@pytest.mark.soak
@pytest.mark.release_on("mariadb")
async def test_an_existing_table_versioned_by_transaction_can_only_be_read_and_converted(pair):
    a, b = pair[A], pair[B]
    async with pair:
        await pair.start(A, B)
        for node in (a, b):
            await add_registry(node)
            await node.engine.stop()
            await node.engine.start(as_primary=True)
        await pair.lead(A, 1, B)
        await a.sql("CREATE DATABASE shop")
        await in_one_session(a, BY_ID.format("t"), "INSERT t VALUES (1)", "UPDATE t SET n = 2")
        for node in (a, b):
            FeatureGate(node.settings.state_dir).record(Level.V10)
        seen = await a.until(warns("so writes to them fail: shop.t"))
        assert "DROP SYSTEM VERSIONING, DROP s, DROP e" in seen.findings[0].remedy
        assert await a.number("SELECT COUNT(*) FROM mysql.former_transaction_registry") == 2
        await pair.caught_up(A, B)
        await a.engine.kill()
        await pair.lead(B, 2, acks=0)
        for statement in ("INSERT t VALUES (3)", BY_ID.format("other")):
            with pytest.raises(PrimacyError, match="registry"):
                await in_one_session(b, statement)
        assert await b.number("SELECT SUM(n) FROM shop.t FOR SYSTEM_TIME ALL") == 3
        await add_registry(b)
        await b.until(lambda _: not has_registry(b.settings))
        await in_one_session(
            b,
            "SET system_versioning_alter_history = KEEP",
            "ALTER TABLE t DROP SYSTEM VERSIONING, DROP s, DROP e",
            "ALTER TABLE t ADD SYSTEM VERSIONING",
            "INSERT t VALUES (3)",
        )
        assert await b.number("SELECT SUM(n) FROM shop.t") == 5
        await b.until(lambda seen: not seen.findings)


@pytest.mark.soak
async def test_one_slow_scan_does_not_postpone_the_report_of_a_table(trio, monkeypatch):
    has_scanned = threading.Event()

    def slow_once(connection):
        found = of_versioning(connection)
        if not has_scanned.is_set():
            has_scanned.set()
            time.sleep(1)
        return found

    monkeypatch.setattr(audit, "of_versioning", slow_once)
    async with trio:
        await trio.start(A)
        await trio.lead(A, 1, acks=0)
        await trio[A].until(lambda _: has_scanned.is_set())
        await trio[A].sql("CREATE DATABASE past")
        await trio[A].sql(
            "CREATE TABLE past.tree (id INT PRIMARY KEY, up INT,"
            " FOREIGN KEY (up) REFERENCES tree (id) ON DELETE CASCADE) WITH SYSTEM VERSIONING"
        )
        await trio[A].until(warns("SET NULL: past.tree. "), within_s=40)


@pytest.mark.soak
@pytest.mark.release_on("mariadb")
async def test_a_versioned_table_with_a_cascade_is_named_and_the_remedy_keeps_its_history(pair):
    reference = "FOREIGN KEY (t) REFERENCES shop.t (id)"
    async with pair:
        await pair.up()
        for name, kind in (("plain", ""), ("child", "WITH SYSTEM VERSIONING")):
            await pair[A].sql(
                f"CREATE TABLE shop.{name} (id INT PRIMARY KEY, t BIGINT,"
                f" CONSTRAINT {name} {reference} ON DELETE SET NULL) {kind}"
            )
        seen = await pair[A].until(warns("CASCADE or SET NULL: shop.child. "))
        assert any(each.is_problem for each in seen.findings)
        for statement in (
            "ALTER TABLE shop.child DROP FOREIGN KEY child",
            f"ALTER TABLE shop.child ADD {reference} ON DELETE RESTRICT",
            "INSERT INTO shop.t VALUES (1, 1)",
            "INSERT INTO shop.child VALUES (1, 1)",
            "UPDATE shop.child SET t = NULL",
            "DELETE FROM shop.t",
        ):
            await pair[A].sql(statement)
        await pair[A].until(lambda seen: not seen.findings)
        await pair.caught_up(A, B)
        history = "SELECT t, row_start, row_end FROM shop.child FOR SYSTEM_TIME ALL ORDER BY 3"
        assert await pair[A].sql(history) == await pair[B].sql(history)
