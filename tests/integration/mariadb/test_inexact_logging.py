"""Versioned tables, which the binary log does not always describe exactly."""

import threading
import time

import pytest
from tests.integration.mariadb.conftest import A, B
from tests.integration.mariadb.reconfiguring import warns

from primacy.engines.mariadb import audit
from primacy.engines.mariadb.inexact_logging import of_versioning

pytestmark = pytest.mark.soak


@pytest.mark.release_on("mariadb")
async def test_tables_that_are_versioned_by_transaction_are_named_while_empty(pair):
    async with pair:
        await pair.up()
        for name, kind in (("by_time", "TIMESTAMP(6)"), ("by_id", "BIGINT UNSIGNED")):
            await pair[A].sql(
                f"CREATE TABLE shop.{name} (n INT, s {kind} AS ROW START, e {kind} AS ROW END,"
                " PERIOD FOR SYSTEM_TIME (s, e)) WITH SYSTEM VERSIONING"
            )
        await pair[A].until(warns("by transaction ID: shop.by_id. "))
        await pair[A].sql("DROP TABLE shop.by_id")
        await pair[A].until(lambda seen: not seen.findings)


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
            "CREATE TABLE past.by_id (n INT, s BIGINT UNSIGNED AS ROW START, e BIGINT UNSIGNED"
            " AS ROW END, PERIOD FOR SYSTEM_TIME (s, e)) WITH SYSTEM VERSIONING"
        )
        await trio[A].until(warns("by transaction ID: past.by_id. "), within_s=40)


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
        assert not any(each.is_problem for each in seen.findings)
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
