"""Changes that the replicas of MariaDB and MySQL would not reproduce."""

import itertools
import json
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import msgspec
import pymysql
import pytest
from tests.integration.postgresql.conftest import command
from tests.integration.sessions.mysql_hazards import ADD_KEY, HARMLESS, KEYLESS, READ_COMMITTED
from tests.integration.sessions.mysql_support import (
    APP,
    answer_on_all_nodes,
    as_root,
    in_empty_database,
    mysql_cluster,
    opened,
    root_of,
    rows,
)
from tests.integration.sessions.mysql_wire import Wire, error_of
from tests.integration.sessions.support import succeed, url_at
from tests.polling import until

from primacy.coordination.api import Put, Txn
from primacy.engines.mariadb.audit import EVERY_S
from primacy.engines.mariadb.keyless_tables import QUIET_S
from primacy.errors import Conflict
from primacy.local.cluster import run_blocking
from primacy.node.store.access import store_of
from primacy.runtime.features import LEVEL_KEY, NEWEST_LEVEL

pytestmark = [pytest.mark.integration, pytest.mark.servers]

ALLOWED = {"unreplicated_writes": "allow"}


def problems(cluster):
    return "\n".join(json.loads(command(cluster, "status", "--json").stdout)["problems"])


def loader(cluster, url=None):
    is_mariadb = cluster.config.cluster.engine == "mariadb"
    privilege = "BINLOG ADMIN" if is_mariadb else "SESSION_VARIABLES_ADMIN"
    as_root(cluster, f"GRANT {privilege} ON *.* TO {APP}")
    connection = opened(cluster, url or cluster.url)
    rows(connection, "CREATE TABLE users (id int PRIMARY KEY)")
    rows(connection, "INSERT INTO users VALUES (1)")
    return connection


def keep_the_primary(cluster, replicas):
    for node in replicas:
        succeed(cluster, "reinit", node, "--yes")
    until(lambda: not problems(cluster), "the status is healthy")


@pytest.fixture(scope="module", params=["mariadb", pytest.param("mysql", marks=pytest.mark.soak)])
def single(request):
    with mysql_cluster(request.param, nodes=1) as cluster:
        yield cluster


@pytest.mark.only_on("mariadb")
def test_a_new_cluster_refuses_to_replace_a_table_from_a_query_and_the_remedy_works(single):
    replacing = "CREATE OR REPLACE TABLE totals SELECT 2 AS n"
    with opened(single, single.url) as client:
        rows(client, "CREATE TABLE totals SELECT 1 AS n")
        for statement in (replacing, f"PREPARE later FROM '{replacing}'"):
            with pytest.raises(pymysql.MySQLError, match="with one RENAME TABLE"):
                rows(client, statement)
        assert rows(client, "SELECT n FROM totals") == ((1,),)
        rows(client, "CREATE TABLE next SELECT 2 AS n")
        rows(client, "RENAME TABLE totals TO previous, next TO totals")
        assert rows(client, "SELECT n FROM totals") == ((2,),)


def test_a_new_cluster_refuses_them_and_the_session_goes_on(single):
    with loader(single) as client:
        wire = Wire(client)
        wire.prepare("p", "INSERT INTO users VALUES (2)")
        rows(client, "SET @saved = @@sql_log_bin, sql_log_bin = 0")
        for padding in ("", " " * (2 << 20)):
            with pytest.raises(pymysql.MySQLError, match="myloader --enable-binlog"):
                rows(client, f"INSERT INTO users VALUES {padding} (3)")
        assert error_of(wire.execute("p")) is not None
        assert rows(client, "SELECT * FROM users") == ((1,),)
        rows(client, "SET sql_log_bin = @saved")
        assert error_of(wire.execute("p")) is None


def test_a_half_upgraded_cluster_refuses_to_compute_rows_and_then_accepts_it(single):
    async def set_level(level):
        async with store_of(single.config) as store:
            await store.txn(Txn(then=(Put(LEVEL_KEY, msgspec.msgpack.encode(level)),)))

    def outcome():
        try:
            return rows(client, "ALTER TABLE t ADD id serial, ADD id int")
        except pymysql.MySQLError as error:
            return str(error)

    with in_empty_database(single) as client:
        rows(client, KEYLESS[0])
        run_blocking(set_level(9))
        try:
            until(lambda: "Finish the upgrade" in outcome(), "the router knows the level")
        finally:
            run_blocking(set_level(NEWEST_LEVEL))
        until(lambda: "Duplicate column" in outcome(), "the server gets the statement")
        rows(client, ADD_KEY)


def test_statements_that_only_resemble_a_hazard_are_accepted(single):
    with in_empty_database(single) as client:
        for statement in HARMLESS:
            rows(client, statement)
        assert rows(client, "SELECT COUNT(*) FROM few") == ((1,),)


def test_a_hazard_is_judged_when_it_runs_however_it_is_sent(single):
    copying = "CREATE TABLE copy LIKE t"
    with in_empty_database(single, autocommit=False) as client:
        wire = Wire(client)
        for statement in (READ_COMMITTED, KEYLESS[0], f"PREPARE later FROM '{copying}'"):
            rows(client, statement)
        wire.prepare("p", copying)
        with pytest.raises(pymysql.MySQLError, match="1674"):
            rows(client, "XA START 'x'; DELETE FROM t; XA END 'x'; XA PREPARE 'x'")
        as_root(single, "SET lock_wait_timeout = 5", "TRUNCATE hazards.t")  # No lock was kept.
        rows(client, "CREATE TEMPORARY TABLE t (n int)")
        assert error_of(wire.execute("p")) is not None
        for statement in ("EXECUTE later", f"USE app; USE hazards; {copying}"):
            with pytest.raises(pymysql.MySQLError, match="1674"):
                rows(client, statement)
        rows(client, "DROP TEMPORARY TABLE t")
        assert error_of(wire.execute("p")) is None


@pytest.mark.parametrize("route", ["{}", "CREATE PROCEDURE p() {}", "PREPARE p FROM '{}'"])
def test_a_failed_insert_of_a_load_undoes_only_itself(single, route):
    setting = "SET @old = @@UNIQUE_CHECKS, UNIQUE_CHECKS=0, foreign_key_checks=0"
    with in_empty_database(single) as client:
        rows(client, "CREATE TABLE t (id int PRIMARY KEY)")
        rows(client, f"/*!40014 {route.format(setting)} */")
        rows(client, {"{": "DO 0", "C": "CALL p()", "P": "EXECUTE p"}[route[0]])
        rows(client, "BEGIN")
        rows(client, "INSERT INTO t VALUES (1), (2)")
        with pytest.raises(pymysql.IntegrityError):
            rows(client, "INSERT INTO t VALUES (3), (2)")
        rows(client, "INSERT INTO t VALUES (4)")
        rows(client, "COMMIT")
        assert rows(client, "SELECT * FROM t") == ((1,), (2,), (4,))


@pytest.mark.soak
@pytest.mark.release
@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_a_table_in_use_gets_the_same_numbers_on_all_nodes(server):
    def write(number):
        """The replicas store these rows in another order, because the transactions overlap."""
        with opened(cluster, cluster.url, database="hazards") as writer:
            for count in itertools.takewhile(lambda _: not is_over.is_set(), itertools.count()):
                rows(writer, "BEGIN")
                for name in "xy":
                    rows(writer, "INSERT INTO t (n, name) VALUES (%s, %s)", count, name * number)
                rows(writer, "COMMIT")

    is_over = threading.Event()
    with mysql_cluster(server) as cluster, in_empty_database(cluster) as client:
        rows(client, KEYLESS[0])
        with ThreadPoolExecutor() as pool:
            writers = [pool.submit(write, number) for number in range(1, 5)]
            try:
                until(lambda: rows(client, "SELECT COUNT(*) FROM t")[0][0] > 400, "it has rows")
                rows(client, ADD_KEY)
            finally:
                is_over.set()
            for each in writers:
                each.result()
        answer_on_all_nodes(cluster, "SELECT * FROM t ORDER BY id")
        cluster.switchover()
        assert len(rows(client, "SELECT id FROM t")) > 400  # The session has moved.
        assert not problems(cluster)


@pytest.mark.soak
@pytest.mark.release
@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_a_table_of_many_pages_gets_the_same_numbers_on_all_nodes(server):
    """MySQL would read such a table with several threads."""
    numbers = "WITH RECURSIVE s(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM s WHERE n < 199)"
    pairs = "SELECT a.n * 200 + b.n AS n, MD5(a.n * 200 + b.n) FROM s a, s b"
    rekeying = "ALTER TABLE t DROP PRIMARY KEY, ADD id serial, ADD PRIMARY KEY (name, n)"
    with mysql_cluster(server) as cluster:
        for key, numbering in (("", ADD_KEY), ("PRIMARY KEY", rekeying)):
            with in_empty_database(cluster) as client:
                rows(client, f"CREATE TABLE t (n int {key}, name char(32) NOT NULL)")
                rows(client, f"INSERT INTO t {numbers} {pairs}")
                rows(client, numbering)
            checksum = "SELECT COUNT(*), SUM(CRC32(CONCAT(id, name))) FROM t"
            assert answer_on_all_nodes(cluster, checksum)[0][0] == 40_000


@pytest.mark.soak
@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_a_replica_that_would_wait_for_a_prepared_transaction_for_ever_goes_on(server):
    with mysql_cluster(server, router=ALLOWED) as cluster:
        nodes = (cluster.primary, *cluster.replicas)
        with in_empty_database(cluster) as first, opened(cluster, cluster.url) as second:
            for client in (first, second):
                rows(client, READ_COMMITTED)
            for statement in (KEYLESS[0], "INSERT INTO t (name) VALUES ('a'), ('b')"):
                rows(first, statement)
            for statement in ("XA START 'x'", "UPDATE t SET n = 1 WHERE name = 'a'"):
                rows(first, statement)
            rows(first, "XA END 'x'")
            rows(first, "XA PREPARE 'x'")
            rows(second, "UPDATE hazards.t SET n = 2 WHERE name = 'b'")
            rows(first, "XA COMMIT 'x'")

        def has_applied(node):
            """PyMySQL would leak the socket of a failed attempt, so this opens its own."""
            with socket.socket(socket.AF_UNIX) as own, suppress(OSError, pymysql.MySQLError):
                own.connect(str(cluster.config.state_dir(node) / "run" / "db.sock"))
                replica = root_of(cluster, node, defer_connect=True)
                replica.connect(own)
                with replica:
                    return rows(replica, "SELECT SUM(n) FROM hazards.t") == ((3,),)
            return False

        until(lambda: all(map(has_applied, nodes)), "all nodes have both changes", within_s=300)


@pytest.mark.soak
def test_doctor_names_the_tables_without_a_key_after_a_migration(single):
    def advice(check):
        found = json.loads(command(single, "doctor", "--json").stdout)["checks"]
        return " ".join(it["message"] for it in found if it["name"] == check and it["remedy"])

    with in_empty_database(single) as client:
        rows(client, "CREATE TABLE `a-ü` (n int, UNIQUE (n)) PARTITION BY HASH (n) PARTITIONS 2")
        rows(client, "CREATE TABLE `a-keyed` (n int NOT NULL UNIQUE, body text, FULLTEXT (body))")
        rows(client, "CREATE VIEW `a-view` AS SELECT 1 AS n")
        rows(client, "/*M! CREATE SEQUENCE `a-sequence` NOCACHE */ /*!80000 DO 0 */")
        rows(client, "CREATE TABLE `a-passing` (n int)")
        began_s = time.monotonic()
        while time.monotonic() - began_s < QUIET_S + EVERY_S:
            rows(client, "ALTER TABLE `a-passing` COMMENT 'migrating'")
            time.sleep(0.5)
        assert "a-passing" not in advice("table-keys")
        rows(client, "ALTER TABLE `a-passing` ADD PRIMARY KEY (n)")
        until(lambda: "hazards.a-ü" in advice("table-keys"), "the table is named")
        assert advice("table-keys").count("hazards.") == 1
        assert (problems(single), advice("address-rules")) == ("", "")
        rows(client, "ALTER TABLE `a-ü` ADD PRIMARY KEY (n)")
        until(lambda: "hazards." not in advice("table-keys"), "the remedy is noticed")


@pytest.mark.soak
@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_an_unlogged_load_replaces_no_copy_until_the_operator_keeps_it(server):
    with mysql_cluster(server, router=ALLOWED) as cluster:
        primary, replicas = cluster.primary, cluster.replicas
        with loader(cluster, url_at(cluster, replicas[0])) as client:
            rows(client, "SET sql_log_bin = 0")
            rows(client, "CREATE TABLE orders (id int PRIMARY KEY)")
            rows(client, "INSERT INTO orders VALUES (1)")
        assert "app.orders was written with sql_log_bin = 0" in problems(cluster)
        with pytest.raises(Conflict, match=r"app\.orders"):
            cluster.switchover()
        assert command(cluster, "verify").returncode != 0
        as_root(cluster, "INSERT INTO app.orders VALUES (2)")  # It stops both replicas.

        def are_both_held():
            nodes = json.loads(command(cluster, "status", "--json").stdout)["nodes"]
            return sum("only `primacy reinit`" in each["doing"] for each in nodes) == 2

        until(are_both_held, "the replicas wait for the operator")
        assert f"clients have seen the data of {primary}" in problems(cluster)
        keep_the_primary(cluster, replicas)
        cluster.switchover()
        assert as_root(cluster, "SELECT * FROM app.orders") == ((1,), (2,))


@pytest.mark.soak
def test_the_operator_can_go_back_to_an_unlogged_write_or_discard_it():
    with mysql_cluster("mariadb", router=ALLOWED) as cluster:
        origin = cluster.primary
        with loader(cluster) as client:
            rows(client, "SET STATEMENT sql_log_bin = 0 FOR INSERT INTO users VALUES (2)")
        assert "left behind: unreplicated" in command(cluster, "switchover", "--force").stdout
        assert f"clients have seen the data of {origin}" in problems(cluster)
        assert cluster.switchover() == origin
        assert as_root(cluster, "SELECT * FROM app.users") == ((1,), (2,))
        succeed(cluster, "reinit", origin, "--yes")
        assert "clients have seen" not in problems(cluster)
        assert as_root(cluster, "SELECT * FROM app.users") == ((1,),)
