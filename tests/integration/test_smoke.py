"""The one real cluster of `make test`, which goes through the tasks that most users need."""

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

import primacy

pytestmark = pytest.mark.integration

PRIMACY = [sys.executable, "-m", "primacy.cli.main"]
STEPS = "SELECT name FROM steps ORDER BY rowid"
LOCK_IS_TAKEN = 42


def run(*words, code=0):
    done = subprocess.run([*PRIMACY, *map(str, words)], capture_output=True, text=True, timeout=300)
    assert done.returncode == code, done.stdout + done.stderr


def sql(cluster, statement):
    with closing(primacy.connect(cluster.url, isolation_level=None)) as db:
        return db.execute(statement).fetchall()


def test_crash_switchover_backup_restore_and_lock(tmp_path):
    archive, output = tmp_path / "archive", tmp_path / "restored.db"
    expected = [("start",), ("crash",), ("switchover",), ("backup",)]
    options = {"backup": str(archive), "settings": {"cluster": {"lease_ttl_s": 10}}}
    with primacy.local_cluster(partitions=False, timeout_s=240, **options) as cluster:
        config = ("--config", cluster.config_path)
        sql(cluster, "CREATE TABLE steps (name text)")
        sql(cluster, "INSERT INTO steps VALUES ('start')")

        crashed = cluster.kill()
        assert cluster.wait_until_ready() != crashed
        sql(cluster, "INSERT INTO steps VALUES ('crash')")

        cluster.start(crashed)
        assert cluster.switchover(crashed) == crashed
        sql(cluster, "INSERT INTO steps VALUES ('switchover')")

        run("backup", "create", *config)
        sql(cluster, "INSERT INTO steps VALUES ('backup')")
        assert sql(cluster, STEPS) == expected
        cluster.wait_until_archived()

        contender = ("lock", *config, "--no-wait", "-E", LOCK_IS_TAKEN, "--ttl", 30, "report")
        with primacy.lock(cluster.store_url, "report", ttl_s=30):
            run(*contender, "--", "true", code=LOCK_IS_TAKEN)
        run(*contender, "--", "true")

    run("restore", archive, "--output", output)
    with closing(sqlite3.connect(output)) as restored:
        assert restored.execute(STEPS).fetchall() == expected
