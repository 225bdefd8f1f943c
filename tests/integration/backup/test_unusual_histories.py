"""Restores after outages, lost tails, prepared transactions and foreign GTIDs, on real servers."""

import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pymysql
import pytest
from tests.integration.backup.server_clusters import (
    admin,
    cli,
    execute,
    find,
    sql,
    start,
    superuser_session,
)
from tests.polling import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.soak,
    pytest.mark.filterwarnings("ignore:.*not taken over"),
]
ROWS = "SELECT x FROM t ORDER BY x"


def insert(value):
    return f"INSERT INTO t VALUES ({value})"


def prepare(cluster, name, value):
    """Leave a transaction prepared, and return the statement that commits it."""
    if cluster.config.cluster.engine == "postgresql":
        sql(cluster, "BEGIN", insert(value), f"PREPARE TRANSACTION '{name}'")
        return f"COMMIT PREPARED '{name}'"
    sql(cluster, f"XA START '{name}'", insert(value), f"XA END '{name}'", f"XA PREPARE '{name}'")
    return f"XA COMMIT '{name}'"


def test_prepared_transactions_survive_a_backup_and_a_restore(engine, tmp_path):
    archive, output = tmp_path / "archive", tmp_path / "restored"
    with start(engine, backup=archive, nodes=1) as cluster:
        sql(cluster, "CREATE TABLE t (x int PRIMARY KEY)")
        commit, *undecided = prepare(cluster, "decided", 1), prepare(cluster, "early", 2)
        cli("backup", "create", "--config", cluster.config_path)
        sql(cluster, commit)
        undecided.append(prepare(cluster, "late", 3))
        cluster.wait_until_archived()
    assert "1 table" in cli("backup", "verify", archive)["check"]
    result = cli("restore", archive, "--output", output)
    with start(engine, source=output, nodes=2) as restored:
        assert sql(restored, ROWS) == [1]
        sql(restored, *undecided)
        restored.switchover()
        assert sql(restored, ROWS) == [1, 2, 3]
    assert "early, late" in result["warnings"][0]


def test_replica_supplies_the_log_that_a_cloned_primary_lacks(engine, tmp_path):
    archive, output = tmp_path / "archive", tmp_path / "restored"
    with start(engine, backup=archive) as cluster:
        label = (archive / "archive.json").rename(tmp_path / "label")
        sql(cluster, "CREATE TABLE t (x int)")
        time.sleep(1 - time.time() % 1)  # MariaDB logs the same second for both rows.
        sql(cluster, insert(1))
        time.sleep(0.5)
        moment = time.time()
        time.sleep(0.1)
        sql(cluster, insert(2))
        cloned = cluster.replicas[0]
        cli("reinit", cloned, "--yes", "--config", cluster.config_path)
        cluster.wait_until_ready()
        cluster.switchover(cloned)
        label.rename(archive / "archive.json")
        cluster.wait_until_archived()
    listed = cli("backup", "list", archive)
    assert (len(listed["backups"]), listed["gaps"]) == (1, [])
    cli("backup", "verify", archive)
    cli("restore", archive, "--to-time", moment, "--output", output)
    with start(engine, source=output, nodes=1) as restored:
        assert sql(restored, ROWS) == [1]


def test_archived_tail_that_a_failover_discards_is_not_restored(engine, tmp_path):
    archive, output = tmp_path / "archive", tmp_path / "restored"
    durability = {"acks": 0, "absent_failover": "lossy"}
    with start(engine, more={"durability": durability}, backup=archive) as cluster:
        sql(cluster, "CREATE TABLE t (x int)", insert(1))
        cluster.wait_until_archived()
        primary, (survivor, other) = cluster.primary, cluster.replicas
        cluster.stop(survivor)
        sql(cluster, insert(2))
        cli("backup", "create", "--config", cluster.config_path)
        cluster.kill(primary)
        cluster.kill(other)
        (cluster.config.state_dir(other) / "data").rename(tmp_path / "lost")
        for node in (survivor, other):
            cluster.start(node, wait=False)
        cluster.wait_until_ready()
        assert sql(cluster, insert(3), ROWS) == [1, 3]
        cluster.wait_until_archived()
    listed = cli("backup", "list", archive)
    assert (len(listed["backups"]), listed["gaps"]) == (1, [])
    cli("restore", archive, "--output", output)
    with start(engine, source=output, nodes=1) as restored:
        assert sql(restored, ROWS) == [1, 3]


@pytest.mark.release_on("mysql")
@pytest.mark.parametrize("engine", ["mysql", "mysql-newest"], indirect=True)
def test_log_that_continues_with_a_lower_logical_clock_is_restored(engine, tmp_path):
    """The new primary's file counts from a lower number, and then passes the previous file's.

    In between, the applier's circular queue of 512 transactions must wrap around, and a slow
    transaction must give it time for a checkpoint.
    """
    archive, output = tmp_path / "archive", tmp_path / "restored"
    increment = "UPDATE t SET x = x + 1"
    slow = (
        "INSERT INTO later WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n"
        " WHERE i < 600) SELECT a.i FROM n a, n b"
    )
    with start(engine, backup=archive, nodes=2) as cluster:
        cluster.wait_until_archived()
        sql(cluster, "CREATE TABLE t (x int PRIMARY KEY)", insert(0), *[increment] * 330)
        socket = cluster.config.state_dir(cluster.replicas[0]) / "run/db.sock"
        with pymysql.connect(unix_socket=str(socket), database="app", autocommit=True) as replica:
            until(lambda: execute(replica, [ROWS]) == [330], "the replica's last row")
            execute(replica, ["FLUSH LOCAL BINARY LOGS"])
        sql(cluster, "CREATE TABLE later (x int)", *[increment] * 10)
        cluster.wait_until_archived()
        cluster.switchover()
        sql(cluster, *[increment] * 250, slow, *[increment] * 250)
        cluster.wait_until_archived()
    cli("restore", archive, "--output", output)
    with start(engine, source=output, nodes=1) as restored:
        assert sql(restored, ROWS) == [840]


@pytest.mark.parametrize("engine", ["mariadb"], indirect=True)
def test_log_of_a_dump_that_replaces_the_position_is_applied_and_restored(engine, tmp_path):
    """One write finds no table for its position, and the next ones find their keys taken."""
    archive, output = tmp_path / "archive", tmp_path / "restored"
    table = "mysql.gtid_slave_pos"
    with start(engine, backup=archive, nodes=2) as cluster:
        cluster.wait_until_archived()
        admin(
            cluster,
            "CREATE TABLE t (x int PRIMARY KEY)",
            f"CREATE TABLE saved LIKE {table}",
            f"DROP TABLE {table}",
            insert(1),
            f"CREATE OR REPLACE TABLE {table} LIKE saved",
            f"INSERT INTO {table} SELECT 0, seq, 7, 1000000000 FROM seq_1_to_100",
            *map(insert, (2, 3, 4)),
        )
        # This connection would not survive a new copy of the replica.
        socket = cluster.config.state_dir(cluster.replicas[0]) / "run/db.sock"
        with pymysql.connect(unix_socket=str(socket), database="app", autocommit=True) as replica:
            until(lambda: execute(replica, ["SHOW TABLES LIKE 't'"]), "the replica's table")
            until(lambda: execute(replica, [ROWS]) == [1, 2, 3, 4], "the replica's last row")
        cluster.wait_until_ready()
        cluster.switchover()
        sql(cluster, insert(5))
        assert sql(cluster, ROWS) == [1, 2, 3, 4, 5]
        cluster.wait_until_archived()
    cli("restore", archive, "--output", output)
    with start(engine, source=output, nodes=1) as restored:
        assert sql(restored, ROWS) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("engine", ["mariadb"], indirect=True)
def test_events_and_routines_work_after_a_dump_of_the_system_tables(engine, tmp_path):
    archive, output = tmp_path / "archive", tmp_path / "restored"
    enabled = "SELECT EVENT_NAME FROM information_schema.EVENTS WHERE STATUS = 'ENABLED'"

    def client(name, *arguments, **options):
        socket = cluster.config.state_dir(cluster.primary) / "run/db.sock"
        argv = [name, "--no-defaults", f"--socket={socket}", *arguments]
        return subprocess.run(argv, capture_output=True, check=False, **options)

    def dumps_routines():
        done = client("mariadb-dump", "--single-transaction", "--routines", "app")
        return not done.returncode and b"PROCEDURE `p`" in done.stdout

    with start(engine, backup=archive, nodes=2) as cluster:
        cluster.wait_until_archived()
        sql(cluster, "CREATE TABLE t (x int PRIMARY KEY)")
        admin(cluster, "CREATE USER low", "CREATE DEFINER = low PROCEDURE p() SELECT 1")
        dump = client("mariadb-dump", "--all-databases", "--single-transaction").stdout
        assert b"CREATE TABLE `event`" in dump
        client("mariadb", input=dump).check_returncode()
        until(dumps_routines)
        admin(cluster, "CREATE DEFINER = low PROCEDURE q() SELECT 1")
        sql(cluster, "CREATE EVENT e ON SCHEDULE EVERY 1 DAY DO DO 1", "ALTER EVENT e RENAME TO f")
        cluster.wait_until_archived()
        cluster.wait_until_ready()
        cluster.switchover()
        until(dumps_routines)
        with superuser_session(cluster) as session:
            assert execute(session, ["SELECT COUNT(*) FROM mysql.procs_priv"]) == [0]
        sql(cluster, "ALTER EVENT f ENABLE")
        cluster.wait_until_archived()
    cli("restore", archive, "--output", output)
    with start(engine, source=output, isolate=False, nodes=1) as cluster:
        assert sql(cluster, enabled) == ["f"]
        assert dumps_routines()


@pytest.mark.parametrize("engine", ["mariadb"], indirect=True)
def test_writes_in_another_gtid_domain_are_restored_exactly_once(engine, tmp_path):
    archive, output, stop = tmp_path / "archive", tmp_path / "restored", threading.Event()
    domain = "SET gtid_domain_id = 7"

    def write():
        with superuser_session(cluster) as connection:
            while not stop.wait(0.01):
                execute(connection, [domain, insert(1)])

    with start(engine, backup=archive, nodes=1) as cluster, ThreadPoolExecutor() as pool:
        sql(cluster, "CREATE TABLE t (x int)")
        writing = pool.submit(write)
        try:
            cli("backup", "create", "--config", cluster.config_path)
        finally:
            stop.set()
            writing.result()
        cluster.wait_until_archived()
        admin(cluster, domain, insert(2), "FLUSH LOCAL BINARY LOGS", insert(3), "DO SLEEP(0.2)")
        expected, moment = sql(cluster, ROWS), time.time()
        admin(cluster, "DO SLEEP(0.1)", domain, "DROP TABLE t")
        before = find(archive, "drop table t")["before"]
    cli("restore", archive, "--to-time", moment, "--output", output)
    with start(engine, source=output, nodes=1) as restored:
        assert sql(restored, ROWS) == expected
    result = cli("restore", archive, "--to-position", before, "--output", tmp_path / "other")
    assert "other domains" in result["warnings"][0]
