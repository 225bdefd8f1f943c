"""A record that no replica can apply leads to a gap, a problem and one new base backup."""

import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from tests.integration.backup import clusters
from tests.integration.backup.clusters import run, sql, start
from tests.integration.backup.server_clusters import admin
from tests.integration.backup.sqlite_clusters import state
from tests.integration.membership.hosts import wait_for

import primacy

pytestmark = [pytest.mark.integration, pytest.mark.soak]

engine = clusters.engine

FUNCTION = """
import os, time
from primacy.replication.log.log import Log

def sync_after_the_replicas_have_failed(log, sync=Log.sync):
    Log.sync = sync
    time.sleep(0.5)
    return sync(log)

def in_process(pid):
    assert pid == os.getpid()
    Log.sync = sync_after_the_replicas_have_failed

def register(connection):
    connection.create_function("pid", 0, os.getpid)
    connection.create_function("in_process", 1, in_process, deterministic=True)
"""


@pytest.fixture
def module():
    """The server's user must be able to read it."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        (path := Path(directory, "functions.py")).write_text(FUNCTION)
        yield path


def test_one_new_backup_follows_a_record_that_only_the_primary_can_run(tmp_path, module):
    with (
        start(tmp_path, more={"sqlite": {"functions": [str(module)]}}) as cluster,
        closing(primacy.connect(cluster.url, isolation_level=None, timeout=60)) as db,
    ):
        db.execute("CREATE TABLE t AS SELECT pid() AS v")
        cluster.wait_until_archived()
        db.batch([("CREATE INDEX i ON t (in_process(v))", ()), ("DROP INDEX i", ())])
        wait_for(lambda: "cannot be replayed" in state(cluster).error)
        db.execute("INSERT INTO t VALUES (0)")
        wait_for(lambda: state(cluster).backups == 2 and not state(cluster).error)
        cluster.wait_until_archived()
        listed = run(cluster, "backup", "list")
        assert (len(listed["backups"]), len(listed["ranges"]), listed["problems"]) == (2, 2, [])
        assert "cannot be replayed" in listed["gaps"][0]
        run(cluster, "restore", "--output", tmp_path / "copy.db")
    with closing(sqlite3.connect(tmp_path / "copy.db")) as copy:
        assert copy.execute("SELECT count(*), min(v) FROM t").fetchall() == [(2, 0)]


def test_remedy_in_status_releases_a_commit_that_waits_to_be_applied(tmp_path, module):
    more = {"sqlite": {"functions": [str(module)]}, "durability": {"ack_on": "applied"}}
    with (
        start(tmp_path, more=more) as cluster,
        closing(primacy.connect(cluster.url, isolation_level=None, timeout=60)) as db,
    ):
        db.execute("CREATE TABLE t AS SELECT pid() AS v")
        with pytest.raises(primacy.driver.OutcomeUnknown):
            db.batch([("CREATE INDEX i ON t (in_process(v))", ()), ("DROP INDEX i", ())])
        assert "durability set --on-timeout degrade" in str(clusters.status(cluster))
        run(cluster, "durability", "set", "--on-timeout", "degrade")
        db.execute("INSERT INTO t VALUES (0)")
        for node in cluster.replicas:
            run(cluster, "reinit", node, "--yes")
        run(cluster, "durability", "reset")
        db.execute("INSERT INTO t VALUES (1)")
        assert db.execute("SELECT count(*) FROM t").fetchall() == [(3,)]


def break_the_replicas(cluster):
    """Give the primary something that the next record needs and that no other node has."""
    if cluster.config.cluster.engine != "postgresql":
        admin(cluster, "SET sql_log_bin = 0", "CREATE TABLE t (n int PRIMARY KEY)")
        admin(cluster, "ALTER TABLE t ADD m int")
        return
    admin(cluster, "CREATE DATABASE source")
    [oid] = sql(cluster, "SELECT oid FROM pg_database WHERE datname = 'source'")
    for node in cluster.replicas:
        folder = wait_for(
            lambda node=node: next(cluster.config.state_dir(node).glob(f"data/**/base/{oid}"), None)
        )
        wait_for((folder / "PG_VERSION").exists)
        (folder / "unreadable").touch(0)
    admin(cluster, "CREATE DATABASE copy TEMPLATE source STRATEGY FILE_COPY")


@pytest.mark.servers
@pytest.mark.parametrize("engine", ["mariadb", "postgresql"], indirect=True)
def test_new_backup_follows_a_record_that_stops_the_replicas_of_a_server(tmp_path, engine):
    with start(tmp_path, engine) as cluster:
        cluster.wait_until_archived()
        break_the_replicas(cluster)
        wait_for(lambda: state(cluster).backups == 2 and not state(cluster).error)
        listed = run(cluster, "backup", "list")
        assert len(listed["ranges"]) == 2
        assert "cannot be replayed" in listed["gaps"][0]
