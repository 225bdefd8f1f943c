"""Import, large transactions, VACUUM and export, on one real cluster."""

import signal
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import primacy
from primacy.cli.main import exit_code_of
from primacy.errors import PrimacyError
from primacy.local.processes import send

pytestmark = pytest.mark.integration

SETTINGS = {"cluster": {"lease_ttl_s": 6}, "sqlite": {"transaction_idle_s": 0.2}}
MEGABYTES = (
    "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {}) SELECT zeroblob(1e6) FROM n"
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    path = tmp_path_factory.mktemp("app") / "app.db"
    with closing(sqlite3.connect(path)) as app:  # It stays open, with its rows in the WAL.
        app.executescript(
            "PRAGMA journal_mode = WAL; CREATE TABLE t(a); INSERT INTO t(rowid, a) VALUES(7, 'x')"
        )
        with primacy.local_cluster(source=path, settings=SETTINGS, partitions=False) as cluster:
            yield cluster


@pytest.fixture
def db(cluster):
    with closing(primacy.connect(cluster.url, isolation_level=None)) as db:
        db.execute("PRAGMA time_limit_s = 120")
        yield db


def eventually(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def size_of(cluster, node, pattern):
    return sum(each.stat().st_size for each in (cluster.directory / node / "data").glob(pattern))


def query(path, sql):
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True, timeout=60)) as db:
        return db.execute(sql).fetchall()


def on_all(cluster, sql):
    return [query(cluster.directory / node / "data/db.sqlite", sql) for node in cluster.nodes]


def test_export_returns_the_imported_rows_without_own_tables(cluster, tmp_path):
    command = ["export", str(tmp_path / "out.db"), f"--config={cluster.config_path}"]
    forced = [*command, "--force", f"--node={cluster.replicas[0]}"]
    assert [exit_code_of(each) for each in (command, command, forced)] == [0, 2, 0]
    (path,) = tmp_path.iterdir()
    assert query(path, "SELECT rowid, a FROM t") == [(7, "x")]
    assert query(path, "SELECT name FROM sqlite_master WHERE name LIKE '%primacy%'") == []
    assert query(path, "PRAGMA journal_mode") == [("delete",)]


def test_slow_large_migration_replicates_and_vacuum_frees_its_space(cluster, db):
    db.execute("BEGIN IMMEDIATE")
    db.execute(f"CREATE TABLE big AS {MEGABYTES.format(18)}")
    time.sleep(0.4)  # Longer than transaction_idle_s.
    db.execute("PRAGMA user_version = 1")
    db.commit()
    eventually(lambda: on_all(cluster, "PRAGMA user_version") == [[(1,)]] * 3)
    assert on_all(cluster, "SELECT count(*) FROM big") == [[(18,)]] * 3
    db.execute("DROP TABLE big")
    db.execute("VACUUM")
    eventually(lambda: all(size_of(cluster, node, "db.sqlite") < 1e6 for node in cluster.nodes))
    assert on_all(cluster, "SELECT rowid FROM t") == [[(7,)]] * 3


@pytest.mark.parametrize(
    "kill_at_mb", [5, *(pytest.param(mb, marks=pytest.mark.soak) for mb in (30, 58, 60))]
)
def test_crash_while_parts_are_logged_commits_all_or_nothing(cluster, db, kill_at_mb):
    db.execute("DROP TABLE IF EXISTS u")
    db.execute("CREATE TABLE u(a)")
    primary, replica = cluster.primary, cluster.replicas[0]
    processes = cluster.processes.all_of(primary)
    threshold = size_of(cluster, replica, "log/*.bin") + kill_at_mb * 1e6

    def crash():
        eventually(lambda: size_of(cluster, replica, "log/*.bin") > threshold)
        send(processes, signal.SIGKILL)

    with ThreadPoolExecutor(1) as pool:
        crashed = pool.submit(crash)
        try:
            allowed = {db.execute(f"INSERT INTO u {MEGABYTES.format(60)}").rowcount}
        except PrimacyError:
            allowed = {0, 60}
        crashed.result()
    cluster.kill(primary)
    cluster.wait_until_ready()
    cluster.start()
    (count,) = db.execute("SELECT count(*) FROM u").fetchone()
    assert count in allowed
    db.execute(f"PRAGMA user_version = {kill_at_mb}")
    eventually(lambda: on_all(cluster, "PRAGMA user_version") == [[(kill_at_mb,)]] * 3)
    assert on_all(cluster, "SELECT count(*) FROM u") == [[(count,)]] * 3
