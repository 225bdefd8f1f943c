"""The checks and repairs that follow schema changes on MariaDB and MySQL."""

import getpass
import json
import os
import shutil
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pymysql
import pytest
from tests.integration.postgresql.conftest import command
from tests.integration.sessions.mysql_support import as_root, mysql_cluster, opened, root_of, rows
from tests.integration.sessions.support import succeed
from tests.polling import until

from primacy.engines.node_state import NodeStateFile
from primacy.operations.verify.copies import reader_for
from primacy.verification.model import DEFINITIONS, Digest, Range, key_of
from primacy.verification.statements import outcomes, service
from primacy.verification.statements.pending import Subject, identify

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

ADD_KEY = "ALTER TABLE app.names ADD id int AUTO_INCREMENT PRIMARY KEY"
NAMES = "SELECT * FROM app.names ORDER BY name"
EARLIER_HASHES = {
    "mariadb": "5a1729c4dfedb33eb29b5e1b43559f3b",
    "mysql": "bb5eef2fc1066bf5e36f8f236d0a8f48",
}


def status(cluster):
    return json.loads(command(cluster, "status", "--json").stdout)


def on(cluster, node, query):
    """Return a node's answer or its error, or None while its server is down."""
    try:
        with socket.socket(socket.AF_UNIX) as sock:  # PyMySQL would leak one that is refused.
            sock.connect(str(cluster.config.state_dir(node) / "run" / "db.sock"))
        with root_of(cluster, node) as connection:
            return rows(connection, query)
    except OSError:
        return None
    except pymysql.Error as error:
        return error.args[0] if 1000 < error.args[0] < 2000 else None


def copies(cluster):
    """Return what identifies each node's data, and changes with a clone."""
    notes = (cluster.config.state_dir(each) / "notes" for each in cluster.config.data_nodes)
    return [NodeStateFile(each).notes.incarnation for each in notes]


def await_equal(cluster, query):
    """Wait until every node gives the primary's answer and is checked, and return that answer."""
    expected = on(cluster, cluster.primary, query)
    assert expected is not None

    def is_done():
        if any(on(cluster, each, query) != expected for each in cluster.config.data_nodes):
            return False
        answer = status(cluster)
        return not any(it["unchecked"] or not it["is_healthy"] for it in answer["nodes"])

    until(is_done, f"all nodes answer {query} alike", within_s=120)
    return expected


def assert_no_alarm(cluster, *statements):
    """Run the statements, and see that their checks lead to no clone."""
    before, last = copies(cluster), f"last_{time.monotonic_ns()}"
    as_root(cluster, "USE app", *statements, f"CREATE TABLE {last} (id int)")
    logged = f"SELECT 1 FROM primacy.checks WHERE id = '{identify(Subject('table', 'app', last))}'"
    until(lambda: on(cluster, cluster.primary, logged) == ((1,),), "the last check is logged")
    await_equal(cluster, logged)
    time.sleep(outcomes.CONFIRM_AFTER_S + 4 * service.EVERY_S)
    await_equal(cluster, logged)
    assert (copies(cluster), status(cluster)["problems"]) == (before, [])


def fill_out_of_order(cluster):
    """The replicas store the rows of a table without a key in the order of their commits."""
    with root_of(cluster, database="app") as first:
        for each in ("CREATE TABLE names (name char(3))", "BEGIN", "INSERT names VALUES ('ann')"):
            rows(first, each)
        as_root(cluster, "INSERT app.names VALUES ('bob')")
        rows(first, "COMMIT")


def on_node(cluster, node, *statements):
    """Change one server behind the back of replication."""
    path = str(cluster.config.state_dir(node) / "run" / "db.sock")
    login = {"user": getpass.getuser(), "database": "app", "ssl_disabled": True}
    with pymysql.connect(unix_socket=path, autocommit=True, **login) as connection:
        for each in ("SET sql_log_bin = 0", *statements):
            rows(connection, each)


@contextmanager
def number_without_a_check(cluster):
    """Number the rows while a lock keeps the primary from checking them, and yield its rows."""
    fill_out_of_order(cluster)
    with root_of(cluster) as connection:
        for each in ("LOCK TABLES app.names WRITE", ADD_KEY):
            rows(connection, each)
        for node in cluster.replicas:
            until(lambda node=node: len(on(cluster, node, NAMES)[0]) == 2, "it is applied")
        yield rows(connection, NAMES)


@pytest.mark.release
@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_an_unchecked_replica_waits_for_the_former_primary_or_an_accepted_loss(server):
    with mysql_cluster(server, router={"hold_s": 5.0}) as cluster:
        origin = cluster.primary
        with number_without_a_check(cluster) as seen:
            cluster.kill(origin)
        until(lambda: "--accept-loss" in command(cluster, "status").stdout, "the cluster waits")
        answer = status(cluster)
        assert answer["primary"] is None
        assert f'the rows of app.names after "{ADD_KEY}"' in str(answer["nodes"])
        cluster.start(origin)
        assert await_equal(cluster, NAMES) == seen

        origin = cluster.primary
        as_root(cluster, "DROP TABLE app.names")
        with number_without_a_check(cluster) as seen:
            cluster.kill(origin)
        until(lambda: "--accept-loss" in command(cluster, "status").stdout, "the cluster waits")
        succeed(cluster, "failover", "--accept-loss", origin)
        cluster.start(origin)
        assert await_equal(cluster, NAMES) != seen


@pytest.mark.release
@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_a_write_that_stops_the_unchecked_replicas_leads_to_clones_and_no_dispute(server):
    with mysql_cluster(server) as cluster:
        as_root(cluster, "CREATE TABLE app.names (id int AUTO_INCREMENT KEY, name char(3) UNIQUE)")
        as_root(cluster, *(f"INSERT IGNORE app.names SET name = '{it}'" for it in "abcab"))
        widen = "MODIFY id int, DROP PRIMARY KEY, ADD wide bigint AUTO_INCREMENT PRIMARY KEY"
        with root_of(cluster, database="app") as connection:
            rows(connection, "LOCK TABLES names WRITE")
            rows(connection, f"ALTER TABLE names {widen}")
            rows(connection, "DELETE FROM names WHERE name = 'c'")
            seen = rows(connection, "SELECT * FROM names ORDER BY name")
        for node in cluster.config.data_nodes:
            until(lambda node=node: on(cluster, node, NAMES) == seen, within_s=180)
        until(lambda: not status(cluster)["problems"], "the cluster is healthy", within_s=120)


def test_a_cascading_replica_is_checked_and_repaired_on_its_own_rows():
    sections = {"nodes": {"d": {"upstream": "a"}}}
    with mysql_cluster("mariadb", nodes=4, sections=sections) as cluster:

        def upstream():
            return next(it["upstream"] for it in status(cluster)["nodes"] if it["node"] == "d")

        if cluster.primary == "a":
            cluster.switchover("b")
        as_root(cluster, "CREATE TABLE app.names (name char(3) KEY, n int)")
        as_root(cluster, "INSERT app.names VALUES ('ann', 1)")
        await_equal(cluster, NAMES)
        until(lambda: upstream() == "a")
        before = copies(cluster)
        on_node(cluster, "d", "UPDATE names SET n = 2")
        as_root(cluster, "ALTER TABLE app.names MODIFY n bigint")
        assert await_equal(cluster, NAMES) == (("ann", 1),)
        until(lambda: upstream() == "a")
        assert copies(cluster) == before


@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_writes_are_enabled_although_the_only_member_was_cloned_meanwhile(server):
    with mysql_cluster(server, witness="a") as cluster:
        (successor,), former = cluster.replicas, cluster.kill()
        log = cluster.config.state_dir(successor) / "agent.log"
        until(lambda: "epoch-begun" in log.read_text(), "the successor is elected", within_s=120)
        cluster.start(former, wait=False)
        until(lambda: "action=Swap" in log.read_text(), within_s=120)
        cluster.kill(former)
        shutil.rmtree(cluster.config.state_dir(former) / "data")
        cluster.start(former)
        with opened(cluster, cluster.url) as client:
            rows(client, "CREATE TABLE t (n int PRIMARY KEY)")
            rows(client, "INSERT t SET n = 1")
            assert rows(client, "SELECT n FROM t") == ((1,),)


def test_a_crashed_primary_is_compared_on_its_accounts_in_a_pair_with_a_witness():
    with mysql_cluster("mariadb", witness="c") as cluster:
        origin = cluster.primary
        # An unlogged CREATE USER would be taken for a failed one, and be compared before the crash.
        on_node(cluster, origin, "INSERT INTO mysql.global_priv VALUES ('%', 'unlogged', '{}')")
        # Meanwhile the record of the catalog takes the account in, so that it shows no damage.
        assert_no_alarm(cluster)
        cluster.kill(origin)
        cluster.start(origin)
        until(lambda: "after a crash of the primary" in str(status(cluster)["problems"]))


def test_what_a_failed_statement_has_dropped_is_dropped_on_the_only_replica_too():
    with mysql_cluster("mariadb", witness="c") as cluster:
        child = """CREATE TABLE child (id int PRIMARY KEY, a int, b int, KEY a (a), KEY b (b),
            FOREIGN KEY (a) REFERENCES parent (id), CONSTRAINT lost FOREIGN KEY (b)
            REFERENCES parent (id))"""
        assert_no_alarm(cluster, "CREATE TABLE parent (id int PRIMARY KEY)", child)
        dropping = "DROP FOREIGN KEY lost, DROP INDEX a"
        with pytest.raises(pymysql.Error, match="errno: 150"):
            as_root(cluster, f"ALTER TABLE app.child {dropping}, ALGORITHM = COPY")
        assert "lost" not in str(await_equal(cluster, "SHOW CREATE TABLE app.child"))
        (kept,) = until(lambda: status(cluster)["diverged"])
        assert "that failed" in kept["why_replaced"]


# The remaining tests share a cluster, which lasts until the end of the module.


@pytest.fixture(scope="module", params=["mariadb", "mysql"])
def cluster(request):
    with mysql_cluster(request.param) as made:
        yield made


@pytest.fixture
def clean(cluster):
    yield cluster
    as_root(cluster, "DROP DATABASE app", "CREATE DATABASE app")


@contextmanager
def writing(cluster, statement):
    stop = threading.Event()

    def write():
        with root_of(cluster) as connection:
            while not stop.wait(0.005):
                rows(connection, statement)

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        writer.result()


def fill(cluster, table, count):
    numbers = "WITH RECURSIVE n(i) AS (SELECT 0 UNION SELECT i + 1 FROM n WHERE i < 999)"
    many = f"SELECT a.i * 1000 + b.i, 0 FROM n a, n b WHERE a.i < {count // 1000}"
    as_root(
        cluster,
        f"CREATE TABLE app.{table} (id int PRIMARY KEY, n int)",
        f"INSERT app.{table} {numbers} {many}",
    )


def test_ordinary_migrations_of_tables_in_use_raise_no_alarm(clean):
    fill(clean, "busy", 30_000)
    with writing(clean, "UPDATE app.busy SET n = 1 - n WHERE id IN (1, 14500, 29000)"):
        assert_no_alarm(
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
            "CREATE TABLE parent (id int PRIMARY KEY)",
            "CREATE TABLE child (id int, FOREIGN KEY (id) REFERENCES parent (id))",
            "RENAME TABLE parent TO mother",
            "CREATE USER IF NOT EXISTS clerk IDENTIFIED BY 'secret'",
            "OPTIMIZE TABLE child",
        )
    assert "table-repaired" not in (clean.config.state_dir(clean.primary) / "agent.log").read_text()
    succeed(clean, "verify")


@pytest.mark.parametrize("cluster", ["mysql"], indirect=True)
def test_a_table_with_only_virtual_columns_is_checked(clean):
    made = ("CREATE TABLE bare (a int AS (1))", "INSERT bare VALUES (), ()")
    assert_no_alarm(clean, *made, "ALTER TABLE bare MODIFY a bigint AS (1)")
    succeed(clean, "verify")


def test_a_reply_waits_until_a_replica_has_the_primarys_rows(clean):
    before = copies(clean)
    fill_out_of_order(clean)
    with opened(clean, clean.url, autocommit=True) as connection:
        rows(connection, ADD_KEY)
        seen = rows(connection, NAMES)
        assert seen in [on(clean, each, NAMES) for each in clean.replicas]
    clean.switchover()
    assert (await_equal(clean, NAMES), copies(clean)) == (seen, before)


def test_a_reply_does_not_wait_for_the_replicas_to_alter_an_empty_table(clean):
    as_root(clean, "CREATE TABLE app.names (name char(3))")
    await_equal(clean, NAMES)
    with ExitStack() as stack:
        for node in clean.replicas:
            rows(stack.enter_context(root_of(clean, node)), "LOCK TABLES app.names READ")
        rows(stack.enter_context(opened(clean, clean.url, read_timeout=10)), ADD_KEY)
    assert_no_alarm(clean, "INSERT names (name) VALUES ('ann')")


def test_a_definition_whose_commit_waits_for_the_replicas_raises_no_alarm(clean):
    before = copies(clean)
    servers = [clean.processes.pids(each)["database"] for each in clean.replicas]
    with ThreadPoolExecutor() as pool, ExitStack() as frozen:
        for pid in servers:
            os.kill(pid, signal.SIGSTOP)
            frozen.callback(os.kill, pid, signal.SIGCONT)
        creation = pool.submit(as_root, clean, "CREATE TABLE app.slow (n int CHECK (n > 0))")
        time.sleep(4 * service.EVERY_S)
        assert not creation.done()
    creation.result()
    assert_no_alarm(clean)
    assert copies(clean) == before


def test_a_reply_does_not_wait_for_the_sessions_own_locks(clean):
    fill_out_of_order(clean)
    with opened(clean, clean.url, autocommit=True, read_timeout=30) as connection:
        rows(connection, "LOCK TABLES app.names WRITE")
        rows(connection, ADD_KEY)
        seen = rows(connection, NAMES)
    assert await_equal(clean, NAMES) == seen


def test_one_differing_row_in_any_range_is_repaired_with_its_foreign_keys(clean):
    before, (first, second) = copies(clean), clean.replicas
    fill(clean, "large", 30_000)
    child = "(id int, FOREIGN KEY (id) REFERENCES app.large (id) ON DELETE CASCADE)"
    as_root(clean, f"CREATE TABLE app.child {child}", "INSERT app.child VALUES (7)")
    question = "SELECT COUNT(*), SUM(n), (SELECT COUNT(*) FROM app.child) FROM app.large"
    expected = await_equal(clean, question)
    on_node(clean, first, "UPDATE large SET n = 1 WHERE id = 20000")
    on_node(clean, second, "INSERT large VALUES (1000000, 5)")
    as_root(clean, "ALTER TABLE app.large MODIFY n bigint")
    assert (await_equal(clean, question), copies(clean)) == (expected, before)


@pytest.mark.only_on("mariadb")
def test_a_value_from_a_setting_of_the_session_is_repaired_after_a_rename(clean):
    before = copies(clean)
    as_root(
        clean,
        "USE app",
        "SET NAMES latin1",
        b"CREATE TABLE d\xeda (day date PRIMARY KEY)",
        b"INSERT d\xeda VALUES ('2021-01-01')",
        "SET default_week_format = 3",
        b"ALTER TABLE d\xeda ADD week int DEFAULT (WEEK(day))",
        b"RENAME TABLE d\xeda TO d\xedas",
    )
    assert (await_equal(clean, "SELECT week FROM app.días"), copies(clean)) == (((53,),), before)


@pytest.mark.parametrize(
    "column",
    [
        "binary(2) DEFAULT 0x0001",
        "enum('?', 'it''s') DEFAULT '?'",
        "text DEFAULT (CONCAT('?', UUID()))",
    ],
)
def test_a_copied_literal_that_the_replicas_have_kept_raises_no_alarm(clean, column):
    made = f"CREATE TABLE source (id int, c {column}) CHARSET utf8mb4"
    assert_no_alarm(clean, made, "CREATE TABLE copy SELECT * FROM source")


def test_replicas_with_another_definition_are_cloned_without_an_operator(clean):
    as_root(
        clean,
        "CREATE TABLE app.source (c enum('a', '📁')) CHARSET utf8mb4",
        "CREATE TABLE app.copy SELECT * FROM app.source",
        "INSERT app.copy VALUES (2)",
    )
    assert await_equal(clean, "SELECT c FROM app.copy") == (("📁",),)
    assert status(clean)["problems"] == []


def test_work_tables_do_not_hold_up_a_switchover(clean):
    stop, counts = threading.Event(), []

    def work():
        # Unlike root on the socket, this session cannot go on writing to the former primary.
        with opened(clean, clean.url) as connection:
            while not stop.wait(0.02):
                rows(connection, f"CREATE TABLE work_{len(counts)} SELECT 1 AS n")
                rows(connection, f"DROP TABLE work_{len(counts)}")
                counts.append(1)

    with ThreadPoolExecutor() as pool:
        worker = pool.submit(work)
        try:
            until(lambda: len(counts) > 30, "many tables have come and gone")
            succeed(clean, "switchover")
            count = len(counts)
            until(lambda: len(counts) > count + 1, "the work goes on")
        finally:
            stop.set()
        worker.result()
    assert_no_alarm(clean)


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
