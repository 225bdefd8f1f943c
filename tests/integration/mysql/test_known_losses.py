"""The exceptions that the guarantees list for MariaDB and MySQL behave as they are described."""

import pytest
from tests.integration.mariadb.comparing import in_one_session
from tests.integration.mariadb.conftest import (
    A,
    B,
    C,
)
from tests.integration.mariadb.reconfiguring import warns
from tests.integration.verification.databases import cli, sql, started

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]


def is_mariadb(nodes):
    return nodes[A].settings.dialect.engine == "mariadb"


async def on_each(nodes, query):
    await nodes[A].engine.beat()
    await nodes.caught_up(A, B, C)
    return [await nodes[each].number(query) for each in (A, B, C)]


def test_a_generated_column_that_depends_on_the_session_is_found():
    with started("mysql") as cluster:
        sql(
            cluster,
            "CREATE TABLE parts (n INT PRIMARY KEY, third DOUBLE AS (n / 3) STORED)",
            "SET div_precision_increment = 20",
            "INSERT INTO parts (n) VALUES (1)",
        )
        code, output = cli(cluster, "verify")
        assert (code, "app.parts" in output) == (1, True), output


async def test_a_primary_that_replicates_from_outside_is_reported(nodes):
    outside = "127.0.0.1"
    async with nodes:
        await nodes.start(A)
        await nodes.lead(A, 1, acks=0)
        await nodes[A].sql(
            f"CHANGE MASTER 'old' TO MASTER_HOST = '{outside}', MASTER_USER = 'u'"
            if is_mariadb(nodes)
            else f"CHANGE REPLICATION SOURCE TO SOURCE_HOST = '{outside}', SOURCE_USER = 'u'"
            " FOR CHANNEL 'old'"
        )
        await nodes[A].until(warns(f"it replicates from {outside}"))


async def test_a_transaction_under_a_foreign_gtid_is_reported(nodes):
    setting, report = "gtid_next = '11111111-2222-3333-4444-555555555555:1'", "of another server"
    if is_mariadb(nodes):
        setting, report = "gtid_domain_id = 7", "in GTID domain 7"
    async with nodes:
        await nodes.up()
        assert not warns(report)(await nodes[A].engine.observe())
        await in_one_session(nodes[A], f"SET {setting}", "INSERT INTO t VALUES (1, 1)")
        await nodes[A].until(warns(report))
        assert await on_each(nodes, "SELECT COUNT(*) FROM shop.t") == [1, 1, 1]


async def test_create_server_and_skipped_transactions_leave_replicas_without_a_change(nodes):
    async with nodes:
        await nodes.up()
        await nodes[A].sql(
            "CREATE SERVER far FOREIGN DATA WRAPPER mysql OPTIONS (HOST 'far.invalid')"
        )
        assert await on_each(nodes, "SELECT COUNT(*) FROM mysql.servers") == [1, 0, 0]

        await nodes[C].sql("STOP REPLICA SQL_THREAD")
        await nodes[A].sql("INSERT INTO shop.t VALUES (1, 1)")
        skipping = ["SET GLOBAL sql_slave_skip_counter = 1"]
        if not is_mariadb(nodes):
            missing = "SELECT GTID_SUBTRACT('{}', @@gtid_executed) AS gtid"
            (logged,) = await nodes[A].sql("SELECT @@gtid_executed AS gtids")
            (next_one,) = await nodes[C].sql(missing.format(logged["gtids"]))
            skipping = [f"SET gtid_next = '{next_one['gtid']}'", "BEGIN", "COMMIT"]
        await in_one_session(nodes[C], *skipping)
        await nodes[C].sql("START REPLICA SQL_THREAD")
        assert await on_each(nodes, "SELECT COUNT(*) FROM shop.t") == [1, 1, 0]


async def test_a_write_carries_unnoticed_damage_to_the_replicas(nodes):
    """An unlogged update stands for a value that has changed on the primary's disk."""
    async with nodes:
        await nodes.up()
        await in_one_session(
            nodes[A],
            "CREATE TABLE accounts (id INT PRIMARY KEY, balance INT, visits INT)",
            "INSERT INTO accounts VALUES (1, 100, 0)",
            "SET sql_log_bin = 0",
            "UPDATE accounts SET balance = 36",
        )
        assert await on_each(nodes, "SELECT balance FROM shop.accounts") == [36, 100, 100]
        await nodes[A].sql("UPDATE shop.accounts SET visits = 1")
        assert await on_each(nodes, "SELECT balance FROM shop.accounts") == [36, 36, 36]
