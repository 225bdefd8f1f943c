"""Versioned tables, which the binary log does not always describe exactly."""

import pytest
from tests.integration.mariadb.conftest import A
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
