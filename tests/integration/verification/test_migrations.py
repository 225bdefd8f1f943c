"""The comparison that follows schema changes on MariaDB and MySQL."""

import asyncio
import getpass
import json
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pymysql
import pytest
from tests.integration.postgresql.conftest import command
from tests.integration.sessions.mysql_support import as_root, mysql_cluster, opened, root_of, rows
from tests.integration.sessions.support import succeed
from tests.polling import until

from primacy.coordination.records import read_prefix
from primacy.engines.mariadb import failed_changes
from primacy.engines.mariadb.schema_watch import INHERITED_S, LogScanner
from primacy.errors import Conflict
from primacy.node.store.access import store_of
from primacy.operations.verify.copies import reader_for
from primacy.verification.migrations import Due
from primacy.verification.model import DEFINITIONS, Digest, Range, key_of
from primacy.verification.records import DUE_PREFIX

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

ADD_KEY = "ALTER TABLE app.names ADD id int AUTO_INCREMENT PRIMARY KEY"
EARLIER_HASHES = {
    "mariadb": "5a1729c4dfedb33eb29b5e1b43559f3b",
    "mysql": "bb5eef2fc1066bf5e36f8f236d0a8f48",
}
SLOW_WITH_A_DELAYED_REPLICA = {
    "verify": {"mb_s": 1},
    "nodes": {"c": {"delay_s": 3600}},
}


def status(cluster):
    return json.loads(command(cluster, "status", "--json").stdout)


def settled(cluster, *statements):
    """Run the statements, and return the problems once all that is due has been compared."""
    before = status(cluster)["migration"]
    with root_of(cluster, database="app") as connection:
        for each in statements:
            rows(connection, each)

    def result():
        answer = status(cluster)
        migration = answer["migration"]
        is_new = migration and (not before or migration["changed_at_s"] > before["changed_at_s"])
        return is_new and (not migration["is_due"] or migration["obstacle"]) and answer

    answer = until(result, "the comparison has ended")
    return "\n".join([*answer["problems"], answer["migration"]["obstacle"]]).strip()


def fill_out_of_order(cluster):
    """The replicas store the rows of a table without a key in the order of their commits."""
    with root_of(cluster, database="app") as first:
        for each in ("CREATE TABLE names (name char(3))", "BEGIN", "INSERT names VALUES ('ann')"):
            rows(first, each)
        as_root(cluster, "INSERT app.names VALUES ('bob')")
        rows(first, "COMMIT")


def number_differently(cluster):
    """Return the primary and its rows, to which the replicas have given other numbers."""
    origin = cluster.primary
    fill_out_of_order(cluster)
    return origin, as_root(cluster, ADD_KEY, "SELECT * FROM app.names")


def await_comparison_of_the_survivors(cluster):
    until(lambda: (status(cluster)["migration"] or {}).get("obstacle"), "b and c are compared")


def on_node(cluster, node, *statements):
    """Change one server behind the back of replication."""
    socket = str(cluster.config.state_dir(node) / "run" / "db.sock")
    login = {"user": getpass.getuser(), "database": "app", "ssl_disabled": True}
    with pymysql.connect(unix_socket=socket, autocommit=True, **login) as connection:
        for each in ("SET sql_log_bin = 0", *statements):
            rows(connection, each)


def kill_between_heartbeats(cluster, node):
    """Kill the primary while a replica has all of its log.

    After a heartbeat that no replica has received, a MySQL node would be cloned when it returns.
    """
    running = (
        "SELECT ID FROM information_schema.PROCESSLIST"
        " WHERE COMMAND = 'Query' AND USER <> 'system user' AND ID <> CONNECTION_ID()"
    )
    cluster.processes.signal_part(node, "agent", signal.SIGSTOP)
    with root_of(cluster, node) as connection:
        until(lambda: not rows(connection, running), "the last heartbeat is acknowledged")
    cluster.kill(node)


def kill_with_an_unreplicated_write(cluster, statement):
    """Kill a MySQL primary once it has logged a write that its frozen replicas cannot receive."""
    node, replicas = cluster.primary, cluster.replicas
    senders = "SELECT ID FROM information_schema.PROCESSLIST WHERE COMMAND LIKE 'Binlog Dump%'"
    with root_of(cluster) as watcher, root_of(cluster) as writer, ThreadPoolExecutor() as pool:
        for each in replicas:
            cluster.processes.signal_part(each, "database", signal.SIGSTOP)
        for (sender,) in rows(watcher, senders):
            rows(watcher, f"KILL {sender}")
        until(lambda: not rows(watcher, senders), "nothing is sent any more")
        before = rows(watcher, "SHOW BINARY LOGS")
        pool.submit(rows, writer, statement)
        try:
            until(lambda: rows(watcher, "SHOW BINARY LOGS") != before, "a write is logged")
        finally:
            cluster.kill(node)
    for each in replicas:
        cluster.processes.signal_part(each, "database", signal.SIGCONT)


def uncompared(cluster):
    return [it for it in status(cluster)["diverged"] if "became primary" in it["why_replaced"]]


def dues(cluster):
    async def read():
        async with store_of(cluster.config) as store:
            return await read_prefix(store, DUE_PREFIX, Due)

    return list(asyncio.run(read()).values())


def saved_key(cluster):
    """Return how far the comparison of some table has come."""
    return next((each.after for each in dues(cluster) if each.after), None)


@pytest.mark.release
@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_what_is_due_outlasts_the_primary_and_the_remedy_keeps_its_rows(server):
    with mysql_cluster(server) as cluster:
        origin, seen = number_differently(cluster)
        kill_between_heartbeats(cluster, origin)
        await_comparison_of_the_survivors(cluster)
        assert "after a schema change is due" in command(cluster, "switchover").stdout
        cluster.start(origin)
        until(lambda: "app.names differ" in str(status(cluster)["problems"]), "it is compared")
        assert f"clients have seen the data of {origin}" in str(status(cluster)["problems"])
        cluster.switchover(origin)
        for node in cluster.replicas:
            succeed(cluster, "reinit", node, "--yes")
        for entry in uncompared(cluster):
            succeed(cluster, "diverged", "dismiss", entry["id"])
        until(lambda: not status(cluster)["problems"], "the status is healthy")
        cluster.switchover()
        assert as_root(cluster, "SELECT * FROM app.names") == seen


@pytest.mark.release
def test_a_primary_that_is_cloned_before_the_comparison_keeps_its_data():
    with mysql_cluster("mysql") as cluster:
        origin, _ = number_differently(cluster)
        kill_with_an_unreplicated_write(cluster, "INSERT app.names (name) VALUES ('cid')")
        await_comparison_of_the_survivors(cluster)
        cluster.start(origin)
        (entry,) = until(lambda: [it for it in status(cluster)["diverged"] if "-data-" in it["id"]])
        assert entry["why_replaced"].endswith("may have had other rows in app.names")
        assert list(Path(entry["path"]).rglob("names.ibd"))
        assert "Save what you need" in command(cluster, "status").stdout


@pytest.mark.release
def test_a_difference_that_the_new_primary_overwrites_is_reported():
    with mysql_cluster("mariadb") as cluster:
        origin, _ = number_differently(cluster)
        kill_between_heartbeats(cluster, origin)
        await_comparison_of_the_survivors(cluster)
        as_root(cluster, "UPDATE app.names SET name = UPPER(name)")
        cluster.start(origin)
        until(lambda: not status(cluster)["migration"]["is_due"], "the copies are compared")
        (entry,) = uncompared(cluster)
        assert (entry["node"], entry["tables"]) == (origin, ["app.names"])
        assert "clients may have seen other values in app.names" in str(status(cluster)["problems"])
        assert "may have differed" in succeed(cluster, "diverged", "list")


def test_a_large_table_is_compared_at_the_limited_rate_and_small_ones_go_first():
    with mysql_cluster("mariadb", nodes=3, sections=SLOW_WITH_A_DELAYED_REPLICA) as cluster:
        large = "CREATE TABLE large (id int PRIMARY KEY, day date, body text)"
        filled = "INSERT large SELECT seq, NULL, REPEAT('x', 1000) FROM seq_1_to_40000"
        assert (
            settled(cluster, large, filled, "INSERT large VALUES (40001, '2021-01-01', '')") == ""
        )
        added = "ALTER TABLE app.large ADD week int DEFAULT (WEEK(day))"
        as_root(cluster, "SET default_week_format = 3", added)
        until(lambda: saved_key(cluster), "a part of the table has been compared")
        fill_out_of_order(cluster)
        as_root(cluster, ADD_KEY)
        assert "app.large" not in until(lambda: "".join(status(cluster)["problems"]))
        assert saved_key(cluster)
        cluster.switchover(force=True)
        until(lambda: "app.large differ" in str(status(cluster)["problems"]), within_s=180)


@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_changes_that_convert_no_value_leave_a_large_table_unread(server):
    """At 1 MB a second, a comparison of its rows would outlast the wait for it."""
    with mysql_cluster(server, witness="c", sections={"verify": {"mb_s": 1}}) as cluster:
        settled(
            cluster,
            "CREATE TABLE large (id int PRIMARY KEY, name varchar(9), body longtext)"
            " PARTITION BY RANGE (id) (PARTITION p0 VALUES LESS THAN (1000))",
            *(f"INSERT large VALUES ({n}, '', REPEAT('x', 8 << 20))" for n in range(70)),
            "ANALYZE TABLE large",
        )
        problems = settled(
            cluster,
            "ALTER TABLE large ADD PARTITION (PARTITION p1 VALUES LESS THAN (2000))",
            "ALTER TABLE large DROP PARTITION p1",
            "ALTER TABLE large MODIFY name varchar(20)",
            "ALTER TABLE large ADD n int DEFAULT -1, ADD at datetime DEFAULT CURRENT_TIMESTAMP",
            "RENAME TABLE large TO renamed",
        )
        assert (problems, dues(cluster)) == ("", [])


def test_a_crashed_primary_is_compared_on_its_accounts_in_a_pair_with_a_witness():
    with mysql_cluster("mariadb", witness="c") as cluster:
        origin = cluster.primary
        # An unlogged CREATE USER would be taken for a failed one, and be compared before the crash.
        on_node(cluster, origin, "INSERT INTO mysql.global_priv VALUES ('%', 'unlogged', '{}')")
        # Meanwhile the record of the catalog takes the account in, so that it shows no damage.
        assert settled(cluster, "CREATE TABLE t (id int)") == ""
        cluster.kill(origin)
        cluster.start(origin)
        problems = until(lambda: str(status(cluster)["problems"]).partition("clients have")[2])
        assert problems.startswith(f" seen the data of {origin}")
        assert "'unlogged'@'%' differs after a crash of the primary" in problems


def test_what_a_failed_statement_has_dropped_is_reported():
    with mysql_cluster("mariadb", witness="c") as cluster:
        child = """CREATE TABLE child (id int PRIMARY KEY, a int, b int, KEY a (a), KEY b (b),
            FOREIGN KEY (a) REFERENCES parent (id), CONSTRAINT lost FOREIGN KEY (b)
            REFERENCES parent (id))"""
        made = ("CREATE USER clerk", "CREATE TABLE parent (id int PRIMARY KEY)", child)
        assert settled(cluster, *made, "/*!40000 ALTER TABLE child DISABLE KEYS */") == ""
        before = status(cluster)["migration"]
        time.sleep(3 * failed_changes.EVERY_S)
        assert status(cluster)["migration"] == before
        dropping = "DROP FOREIGN KEY lost, DROP INDEX a"
        for sql, name in (
            (f"ALTER TABLE app.child {dropping}, ALGORITHM = COPY", "app.child"),
            ("CREATE OR REPLACE USER clerk IDENTIFIED VIA missing", "'clerk'@'%'"),
        ):
            with pytest.raises(pymysql.Error, match=r"errno: 150|not loaded"):
                as_root(cluster, sql)
            report = f"{name} differs after a change of a table or an account that failed"
            until(lambda report=report: report in "".join(status(cluster)["problems"]), report)


# The remaining tests share a cluster, which lasts until the end of the module.


@pytest.fixture(scope="module", params=["mariadb", "mysql"])
def cluster(request):
    with mysql_cluster(request.param) as made:
        yield made


@pytest.fixture
def clean(cluster):
    yield cluster
    settled(cluster, "DROP DATABASE app", "CREATE DATABASE app")
    if status(cluster)["problems"]:
        succeed(cluster, "verify")


def test_ordinary_migrations_of_tables_in_use_raise_no_alarm(clean):
    numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n WHERE i < 900)"
    as_root(
        clean,
        "CREATE TABLE app.busy (id int PRIMARY KEY, n int)",
        f"INSERT app.busy {numbers} SELECT i, 0 FROM n",
    )
    stop = threading.Event()

    def write():
        with root_of(clean) as connection:
            while not stop.wait(0.01):
                rows(connection, "UPDATE app.busy SET n = 1 - n WHERE id IN (1, 450, 900)")

    writer = threading.Thread(target=write)
    writer.start()
    try:
        problems = settled(
            clean,
            "ALTER TABLE busy MODIFY n bigint, ADD twice bigint AS (2 * n) STORED",
            "CREATE TABLE listed SELECT * FROM information_schema.TABLES",
            "CREATE TABLE `größe` (a text CHARSET latin1, b text AS (concat(a, 'é')),"
            " CHECK (a > ''))",
            "CREATE TABLE copied SELECT * FROM `größe`",
            "RENAME TABLE copied TO renamed",
            "CREATE VIEW seen AS SELECT id FROM busy",
            "CREATE TRIGGER kept BEFORE INSERT ON busy FOR EACH ROW SET NEW.n = 0",
            "CREATE PROCEDURE nothing() DO 0",
            "CREATE EVENT daily ON SCHEDULE EVERY 1 DAY DO DO 0",
            "CREATE TABLE gone (id int)",
            "DROP TABLE gone",
            "CREATE DATABASE other",
            "DROP DATABASE other",
        )
    finally:
        stop.set()
        writer.join()
    assert problems == ""
    succeed(clean, "verify")


@pytest.mark.parametrize("cluster", ["mysql"], indirect=True)
def test_a_table_with_only_virtual_columns_is_compared(clean):
    made = ("CREATE TABLE bare (a int AS (1))", "INSERT bare VALUES (), ()")
    assert settled(clean, *made, "ALTER TABLE bare MODIFY a bigint AS (1)") == ""
    succeed(clean, "verify")


def test_an_added_key_is_reported_and_holds_up_a_switchover_at_once(clean):
    fill_out_of_order(clean)
    as_root(clean, ADD_KEY)
    with pytest.raises(Conflict, match=r"the rows of app\.names differ"):
        clean.switchover()
    (finding,) = [each for each in status(clean)["findings"] if each["is_problem"]]
    assert finding["code"] == "unreplicated-change"
    assert f'app.names differ after "{ADD_KEY}"' in finding["message"]
    for node in (clean.primary, *clean.replicas):
        assert f"`primacy reinit {node} --yes`" in finding["remedy"]


def test_a_value_from_a_setting_of_the_session_is_reported_after_a_rename(clean):
    problems = settled(
        clean,
        "SET NAMES latin1",
        b"CREATE TABLE d\xeda (day date PRIMARY KEY)",
        b"INSERT d\xeda VALUES ('2021-01-01')",
        "SET default_week_format = 3",
        b"ALTER TABLE d\xeda ADD week int DEFAULT (WEEK(day))",
        b"RENAME TABLE d\xeda TO d\xedas",
    )
    is_mariadb = (
        clean.config.cluster.engine == "mariadb"
    )  # MySQL stores the setting in the default.
    assert f"the {'rows of' if is_mariadb else 'definition of table'} app.días differ" in problems


def test_a_table_like_a_temporary_one_is_reported(clean):
    problems = settled(
        clean,
        "CREATE TEMPORARY TABLE staging (code char(3)) COLLATE utf8mb4_bin",
        "CREATE TABLE codes LIKE staging",
    )
    assert "the definition of table app.codes differs" in problems


@pytest.mark.parametrize(
    ("column", "engines"),
    [
        ("enum('a', '📁')", ("mariadb", "mysql")),
        ("set('a', '📁') NOT NULL", ("mariadb", "mysql")),
        ("varchar(8) DEFAULT '📁'", ("mariadb",)),
        ("varbinary(2) NOT NULL DEFAULT 0xFFFE", ("mariadb",)),
        ("binary(2) DEFAULT 0x0001", ()),
        ("enum('?', 'it''s') DEFAULT '?'", ()),
        ("text DEFAULT (CONCAT('?', UUID()))", ()),
    ],
)
def test_a_copied_literal_that_the_replicas_have_lost_is_reported(clean, column, engines):
    made = f"CREATE TABLE source (id int, c {column}) CHARSET utf8mb4"
    problems = settled(clean, made, "CREATE TABLE copy SELECT * FROM source")
    if clean.config.cluster.engine not in engines:
        assert problems == ""
        return
    assert "the definition of table app.copy differs" in problems
    assert "app.source" not in problems
    assert "once you have dropped what differs" in str(status(clean)["findings"])
    assert command(clean, "verify").returncode != 0
    as_root(clean, "DROP TABLE app.copy")
    succeed(clean, "verify")
    assert not status(clean)["problems"]


def test_work_tables_leave_no_keys_and_do_not_hold_up_a_switchover(clean):
    stop, counts = threading.Event(), []

    def work():
        # Unlike root on the socket, this session cannot go on writing to the former primary.
        with opened(clean, clean.url) as connection:
            while not stop.wait(0.05):
                rows(connection, f"CREATE TABLE work_{len(counts)} SELECT 1 AS n")
                rows(connection, f"DROP TABLE work_{len(counts)}")
                counts.append(len(dues(clean)))

    worker = threading.Thread(target=work)
    worker.start()
    try:
        until(lambda: len(counts) > 100, "many tables have come and gone")
        assert "is due" not in succeed(clean, "switchover").splitlines()[-1]
        count = len(counts)
        until(lambda: len(counts) > count + 1, "the work goes on")
    finally:
        stop.set()
        worker.join()
    assert max(counts) <= 4
    assert settled(clean, "CREATE TABLE last (id int)") == ""


@pytest.mark.only_on("mariadb")
def test_a_table_that_only_the_replicas_have_renamed_is_reported(clean):
    problems = settled(
        clean,
        "CREATE TABLE orders (id int PRIMARY KEY)",
        "CREATE TEMPORARY TABLE orders (id int)",
        "RENAME TABLE orders TO old",
    )
    assert "table app.orders differs" in problems
    assert "table app.old differs" in problems


def test_objects_that_only_one_replica_has_are_reported_for_that_replica(clean):
    differing, equal = clean.replicas
    assert settled(clean, "CREATE TABLE t (id int)") == ""
    on_node(clean, differing, "CREATE VIEW v AS SELECT 1", "CREATE PROCEDURE p() DO 1")
    on_node(clean, differing, "CREATE EVENT e ON SCHEDULE EVERY 1 DAY DO DO 1")
    problems = settled(
        clean,
        "CREATE PROCEDURE IF NOT EXISTS p() DO 2",
        "CREATE EVENT IF NOT EXISTS e ON SCHEDULE EVERY 1 DAY DO DO 2",
        "DROP FUNCTION IF EXISTS v",
    )
    assert f"from which {differing} may differ" in problems
    assert f"also replaces the data of {equal}" in str(status(clean)["findings"])
    assert "routine app.p differs" in problems
    assert "event app.e differs" in problems
    assert "app.v" not in problems  # No statement has named the view.


def test_definitions_keep_the_digest_that_earlier_releases_and_their_samples_have(clean):
    as_root(
        clean,
        "CREATE DATABASE old COLLATE utf8mb4_bin",
        "CREATE TABLE old.t (id int PRIMARY KEY, n int CHECK (n > 0), twice int AS (2 * n))",
        "CREATE TABLE old.T (id int, CONSTRAINT f FOREIGN KEY (id) REFERENCES old.t (id))",
        "CREATE DEFINER = nobody@localhost VIEW old.v AS SELECT id FROM old.t",
    )
    ends = (key_of(["table", "old", name]) for name in ("", "z"))
    with closing(reader_for(clean.config, clean.primary)) as reader:
        digest = reader.digest(Range(DEFINITIONS, *ends))
    assert digest == Digest(3, 98304, EARLIER_HASHES[clean.config.cluster.engine])


def test_a_new_primary_finds_the_last_schema_changes_of_the_former_one(clean):
    successor = clean.replicas[0]
    data = clean.config.state_dir(successor) / "data"
    scanner = LogScanner(data, clean.config.cluster.engine, None)
    scanner.scan()
    assert settled(clean, "CREATE TABLE early (id int)") == ""
    scanner.scan(now_s=0)
    assert settled(clean, "CREATE TABLE late (id int)") == ""
    scanner.scan(now_s=INHERITED_S + 1)
    assert not scanner.unrecorded
    clean.switchover(successor)
    scanner.scan(now_s=INHERITED_S + 2)
    found = {each.named.name: each.is_own for each in scanner.unrecorded}
    found = {name: is_own for name, is_own in found.items() if name in ("early", "late")}
    assert found == {"late": False}
