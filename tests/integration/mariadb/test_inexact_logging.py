"""Versioned tables, which the binary log does not always describe exactly."""

import pytest
from tests.integration.mariadb.conftest import A, B
from tests.integration.mariadb.reconfiguring import warns

pytestmark = pytest.mark.soak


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
