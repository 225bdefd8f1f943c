"""Replicas prove backups by restoring them, and `status` reports what they find."""

import json
import re
import sqlite3
import subprocess
import time
from contextlib import closing

import pytest
from tests import servers
from tests.integration.backup import clusters as in_place
from tests.integration.backup.clusters import command, run, sql, start, status
from tests.integration.backup.proving import change_backup, fill, problems
from tests.integration.backup.sqlite_clusters import state
from tests.integration.membership.hosts import wait_for
from tests.polling import until

pytestmark = pytest.mark.integration
engine = in_place.engine
OFTEN = {"backup": {"log_every_s": 0.2, "prove_every_s": 1}}
SERVERS = [
    pytest.param(each, marks=[pytest.mark.servers, pytest.mark.soak])
    for each in ("postgresql", "mariadb", "mysql")
]


def proof_of(cluster, backup):
    """The proof of an earlier backup may be in progress, and both run at low priority."""

    def is_proven():
        proof = state(cluster).proofs.success
        return proof and proof.backup == backup

    until(is_proven, within_s=600)
    return status(cluster)["backup_proof"]


@pytest.mark.parametrize("engine", ["sqlite", *SERVERS], indirect=True)
def test_failed_proof_leads_to_a_proven_backup_from_another_node(engine, tmp_path):
    with start(tmp_path, engine, OFTEN) as cluster:
        taken = fill(cluster)
        proof = proof_of(cluster, taken["id"])
        assert proof["node"] in set(cluster.replicas) - {taken["node"]}
        assert proof["covered_bytes"] > 0
        text = subprocess.run(command(cluster, "status")[:-1], capture_output=True, text=True)
        assert "last proven restore: " in text.stdout

        change_backup(cluster, taken["id"], b"walnut", b"peanut")
        until(lambda: state(cluster).newest_backup not in ("", taken["id"]), within_s=600)
        *_, failed, newest = run(cluster, "backup", "list")["backups"]
        assert failed["doubt"] == f"the last verification of backup {taken['id']} failed"
        if engine == "sqlite":
            logs = "".join(each.read_text() for each in cluster.directory.glob("*/*.log"))
            assert re.search(r"orders, [^:]+: its rows have other values", logs)
        proof_of(cluster, newest["id"])
        wait_for(lambda: not problems(cluster))
        assert newest["node"] != taken["node"]


@pytest.mark.soak
def test_failed_verify_shows_in_status_and_a_restore_avoids_the_backup(tmp_path):
    with start(tmp_path, nodes=1) as cluster:
        assert cluster.config.backup.prove_every_s == 7 * 86_400
        sql(cluster, "CREATE TABLE orders (note)", "CREATE INDEX notes ON orders (upper(note))")
        sql(cluster, "INSERT INTO orders VALUES ('walnut')")
        taken = run(cluster, "backup", "create")
        change_backup(cluster, taken["id"], b"walnut", b"peanut")
        assert "integrity_check" in run(cluster, "backup", "verify", code=2)
        wait_for(lambda: f"verification of backup {taken['id']} failed" in problems(cluster))
        position = ("--to-position", taken["position"])
        assert run(cluster, "restore", *position, "-o", tmp_path / "copy")["backup"] != taken["id"]
        with closing(sqlite3.connect(tmp_path / "copy")) as copy:
            assert copy.execute("SELECT note FROM orders").fetchall() == [("walnut",)]

        wait_for(lambda: run(cluster, "backup", "list")["backups"][-1]["id"] != taken["id"])
        run(cluster, "backup", "verify")
        wait_for(lambda: not problems(cluster))


@pytest.mark.soak
def test_backup_of_a_damaged_node_does_not_count(tmp_path):
    with start(tmp_path, more={"verify": {"every_s": 0}}) as cluster:
        sql(cluster, "CREATE TABLE orders (note UNIQUE)", "INSERT INTO orders VALUES ('walnut')")
        taken = run(cluster, "backup", "create")
        cluster.stop(donor := taken["node"])
        path = cluster.config.state_dir(donor) / "data/db.sqlite"
        with closing(sqlite3.connect(path)) as stopped:  # The node would repair a changed WAL.
            stopped.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        path.write_bytes(path.read_bytes().replace(b"walnut", b"peanut", 1))
        cluster.start(donor)
        assert "is damaged" in run(cluster, "backup", "create", code=1)
        wait_for(lambda: run(cluster, "backup", "list")["backups"][-1]["node"] != donor)

        def doubts():
            backups = run(cluster, "backup", "list")["backups"]
            return [each["doubt"] for each in backups if each["id"] == taken["id"]]

        wait_for(lambda: "was found damaged" in str(doubts()))


@pytest.mark.soak
@pytest.mark.servers
@pytest.mark.parametrize("engine", ["postgresql"], indirect=True)
def test_rollback_lists_what_it_discards(engine, tmp_path):
    with start(tmp_path, engine) as cluster:
        sql(cluster, "CREATE TABLE orders (id int)", "CREATE UNLOGGED TABLE cache (n int)")
        before = f"@{time.time()}"
        sql(cluster, "INSERT INTO orders VALUES (1)")
        run(cluster, "upgrade", "--bin-dir", servers.directory("postgresql-18") / "bin", "--yes")
        sql(cluster, "DELETE FROM orders")
        listed = run(cluster, "upgrade", "--rollback", code=2)
        assert "DELETE FROM orders" in listed
        assert "app.public.cache" in listed
        run(cluster, "upgrade", "--rollback", "--accept-loss")
        sql(cluster, "DROP TABLE orders")
        preview = run(cluster, "restore", "--in-place", "--to-time", before, "--dry-run")
        texts = [each["text"] for each in preview["discards"]["statements"]]
        assert [e for e in texts if "orders" in e] == ["INSERT INTO orders", "DROP TABLE orders"]


@pytest.mark.soak
def test_replica_without_room_says_so(tmp_path):
    more = {"backup": OFTEN["backup"] | {"min_free_mb": 1 << 30}}
    with start(tmp_path, more=more) as cluster:
        wait_for(lambda: "is below backup.min_free_mb" in json.dumps(status(cluster)))
        assert not problems(cluster)


@pytest.mark.soak
def test_remedy_for_a_gap_makes_the_present_restorable(tmp_path):
    more = {"backup": {"log_every_s": 0.2, "min_free_mb": 1 << 30}, "sqlite": {"log_keep_mb": 64}}
    with start(tmp_path, more=more, nodes=1) as cluster:
        label, node = tmp_path / "archive/archive.json", cluster.config.state_dir("a")
        (scratch := node / "backup-scratch").rmdir()
        scratch.touch()  # No base backup closes the gap by itself.
        label.rename(tmp_path / "label")
        rows = (
            "INSERT INTO blobs SELECT randomblob(1 << 20) FROM json_each('[1,2,3,4,5,6,7,8,9,0]')"
        )
        sql(cluster, "CREATE TABLE blobs (b)", *[rows] * 15)
        wait_for(lambda: not (node / "data/log/log-000000000001.bin").exists())
        (tmp_path / "label").rename(label)
        wait_for(lambda: "has a gap" in problems(cluster))
        [remedy] = [e["remedy"] for e in status(cluster)["findings"] if "gap" in e["message"]]
        assert "`primacy backup create`" in remedy
        assert "purged" in run(cluster, "restore", "-o", tmp_path / "copy", code=2)

        scratch.unlink()
        scratch.mkdir()
        run(cluster, "backup", "create")
        wait_for(lambda: not problems(cluster))
        run(cluster, "restore", "-o", tmp_path / "copy")
        with closing(sqlite3.connect(tmp_path / "copy")) as copy:
            assert copy.execute("SELECT count(*) FROM blobs").fetchall() == [(150,)]
