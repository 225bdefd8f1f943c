"""Backups of real SQLite clusters, through the command line."""

import io
import json
import random
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path
from unittest import mock

import pytest
from tests.integration.backup.object_stores import azurite, minio
from tests.integration.backup.sqlite_clusters import cluster_of, column, sql, state
from tests.polling import until

from primacy.cli.main import exit_code_of
from primacy.config.backup import Backup
from primacy.errors import Rejected
from primacy.operations.backup.access import storage_of

pytestmark = pytest.mark.integration

BLOBS = """INSERT INTO blobs
WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {})
SELECT zeroblob(1000000) FROM n"""


@pytest.fixture
def run(capsys, tmp_path, monkeypatch):
    """Run a command. Return its JSON, or its error output if it is expected to fail."""
    monkeypatch.chdir(tmp_path)

    def command(*words, on=None, code=0):
        config = ["--config", on.config_path] if on else []
        status = exit_code_of([*map(str, [*words, *config]), "--json"])
        out, err = capsys.readouterr()
        assert status == code, out + err
        return err if code else json.loads(out)

    handler = signal.getsignal(signal.SIGTERM)
    yield command
    signal.signal(signal.SIGTERM, handler)


def fetch(cluster, path):
    with urllib.request.urlopen(f"http://{cluster.config.api_address('a')}{path}") as response:
        return response.read().decode()


@pytest.mark.servers
@pytest.mark.parametrize("server", [minio, pytest.param(azurite, marks=pytest.mark.soak)])
def test_restore_to_before_a_drop_after_a_failover_and_the_loss_of_all_nodes(server, run, tmp_path):
    key = tmp_path / "key"
    key.touch(mode=0o600)
    key.write_text("k" * 32)
    with server(tmp_path) as (url, credentials):
        tuning = {"credentials_file": str(credentials), "key_file": str(key)}
        with cluster_of(backup=url, tuning=tuning, tls=True) as cluster:
            sql(cluster, "CREATE TABLE t (x)", "INSERT INTO t VALUES (1)")
            run("user", "add", "reports", on=cluster)
            until(lambda: len(storage_of(cluster.config.backup, tmp_path).list("keys/")) > 1)
            old_primary = cluster.kill()
            cluster.wait_until_ready()
            sql(cluster, "INSERT INTO t VALUES (2)", 'drop  table "t"')
            cluster.wait_until_archived()
        archive = [url, "--credentials-file", credentials]
        assert "is encrypted" in run("backup", "list", *archive, code=2)
        archive += ["--key-file", key]
        listed = run("backup", "list", *archive)
        assert len(listed["ranges"]) == 1
        assert listed["backups"][0]["node"] != old_primary
        (match,) = run("backup", "find", "DROP TABLE t;", *archive)["matches"]
        result = run("restore", *archive, "--to-position", match["before"], "-o", "before.db")
        assert "reports" in result["warnings"][0]
        assert column("before.db") == [1, 2]
        assert "_primacy" not in str(column("before.db", "SELECT name FROM sqlite_master"))
        assert run("backup", "verify", *archive)["check"].startswith("0 tables")

        storage, large = storage_of(Backup(url=url, **tuning), tmp_path), random.randbytes(33 << 20)
        storage.put("large", io.BytesIO(large))
        storage.put("large", io.BytesIO(b"second"), replace=False)
        with storage.get("large") as file:
            assert file.read() == large


def test_single_node_through_an_outage_to_a_restored_cluster(run):
    with cluster_of(backup="archive", nodes=1) as cluster:
        revision = run("kv", "put", "colour", "blue", on=cluster)["revision"]
        until(lambda: len(list(Path("archive/keys").iterdir())) > 1)
        Path("archive/archive.json").rename("label")  # As on an unmounted volume.
        sql(cluster, "CREATE TABLE t (x)", "CREATE TABLE blobs (b)", "INSERT INTO t VALUES (1)")
        until(lambda: 'backup_failing{cluster="local",node="a"} 1' in fetch(cluster, "/metrics"))
        trigger = "CREATE TRIGGER s AFTER INSERT ON blobs BEGIN INSERT INTO sizes VALUES (1); END"
        sql(cluster, "CREATE TABLE sizes (n)", trigger, BLOBS.format(20))
        before_s = time.time()
        sql(cluster, "DELETE FROM t")
        run("kv", "put", "colour", "red", on=cluster)
        Path("label").rename("archive/archive.json")
        cluster.wait_until_archived()
        newest = run("backup", "create", on=cluster)
        shown = dict(json.loads(fetch(cluster, "/dashboard/api/backups"))[0]["rows"])
    run("restore", "archive", "--to-time", shown["Recoverable from"], "-o", "oldest.db")
    with mock.patch("primacy.engines.sqlite.backup.restorer._prepared", side_effect=OSError):
        run("restore", "archive", "--to-time", before_s, "-o", "copy.db", code=1)
    unpacked = Path(".copy.db.partial/data").stat().st_ino
    with Path(".copy.db.partial/data").open():  # Keeps the inode's number from being reused.
        result = run("restore", "archive", "--to-time", before_s, "-o", "copy.db")
    assert Path("copy.db").stat().st_ino == unpacked
    assert result["position"] != run("backup", "list", "archive")["backups"][0]["position"]
    assert "never overwritten" in run("restore", "archive", "-o", "copy.db", code=2)
    assert column("copy.db", "SELECT count(*) FROM blobs") == [20]
    (large,) = run("backup", "find", "insert into blobs", "archive")["matches"]
    assert large["statements"] == ["INSERT INTO blobs (20 rows)", "INSERT INTO sizes (20 rows)"]
    inside = int(large["before"].split("/")[1]) + 5
    run("restore", "archive", "--to-position", inside, "-o", "part.db")
    assert column("part.db", "SELECT count(*) FROM blobs") == [0]

    with pytest.raises(Rejected, match="another cluster"), cluster_of(backup="archive"):
        pass
    with cluster_of(source="copy.db", nodes=1) as copy:
        assert sql(copy, "SELECT x FROM t") == [(1,)]
        item = run("kv", "get", "colour", on=copy)
        assert item["value"] == "blue"
        assert item["mod"] > revision + 10**9
        assert copy.config.cluster.id
        assert run("status", on=copy)["epoch"] > 10**6

    run("backup", "prune", "archive", "--retention-days", 0)
    assert [each["id"] for each in run("backup", "list", "archive")["backups"]] == [newest["id"]]
    Path(f"archive/blocks/{newest['id']}/part.000001").write_bytes(b"damaged")
    for command in (("backup", "verify", "archive"), ("restore", "archive", "-o", "out/x.db")):
        assert f"{newest['id']}/part.000001" in run(*command, code=2)
    assert not list(Path("out").iterdir())


@pytest.mark.soak
def test_replica_supplies_the_log_that_a_cloned_primary_lacks(run):
    with cluster_of(backup="archive") as cluster:
        Path("archive/archive.json").rename("label")
        sql(cluster, "CREATE TABLE t (x)", "CREATE TABLE blobs (b)", BLOBS.format(10))
        sql(cluster, "INSERT INTO t VALUES (1)")
        cloned = cluster.replicas[0]
        run("reinit", cloned, "--yes", on=cluster)
        cluster.wait_until_ready()
        cluster.switchover(cloned)
        sql(cluster, "INSERT INTO t VALUES (2)")
        Path("label").rename("archive/archive.json")
        cluster.wait_until_archived()
    listed = run("backup", "list", "archive")
    assert (len(listed["backups"]), listed["gaps"]) == (1, [])
    run("restore", "archive", "-o", "latest.db")
    assert column("latest.db") == [1, 2]


@pytest.mark.soak
def test_restored_cluster_grows_and_its_archive_follows_a_lossy_recovery(run):
    with cluster_of(backup="first", nodes=1) as cluster:
        sql(cluster, "CREATE TABLE t (x)", "INSERT INTO t VALUES (1)")
        cluster.wait_until_archived()
        run("restore", "-o", "copy.db", on=cluster)
    with cluster_of(source="copy.db", consensus="paxos") as cluster:
        assert sql(cluster, "SELECT x FROM t") == [(1,)]
    with cluster_of(source="copy.db", nodes=2, directory="c") as cluster:
        cluster.resize(3)
        run("up", "--dir", "c", "--backup", "archive")
        survivor = cluster.kill(cluster.replicas[0])
        sql(cluster, "INSERT INTO t VALUES (2)")
        lost = run("backup", "create", on=cluster)
    run("recover", "--node", survivor, "--yes", on=cluster)
    with cluster_of(directory="c") as cluster:
        sql(cluster, "INSERT INTO t VALUES (3)")
        cluster.wait_until_archived()
        assert run("status", on=cluster)["epoch"] > 2 * 10**6
    run("restore", "archive", "-o", "latest.db")
    assert column("latest.db") == [1, 3]
    position = ["--to-position", lost["position"]]
    assert "discarded" in run("restore", "archive", *position, "-o", "x.db", code=2)


@pytest.mark.soak
@pytest.mark.release
def test_short_disk_leaves_a_gap_and_a_lost_archive_can_be_restarted(run):
    options = {"tuning": {"min_free_mb": 1 << 30}, "more": {"sqlite": {"log_keep_mb": 64}}}
    with cluster_of(backup="archive", nodes=1, **options) as cluster:
        log = cluster.directory / "a/data/log"
        Path("archive/archive.json").rename("label")  # As on an unmounted volume.
        sql(cluster, "CREATE TABLE blobs (b)", *[BLOBS.format(10)] * 15)
        until(lambda: not (log / "log-000000000001.bin").exists())
        Path("label").rename("archive/archive.json")
        cluster.wait_until_archived()
        assert state(cluster).last_gap_s
        assert len(run("backup", "list", on=cluster)["ranges"]) == 2
        run("backup", "verify", on=cluster)
        until(lambda: state(cluster).last_verified_s)

        shutil.rmtree(Path("archive").rename("lost"))
        assert "disappeared" in run("backup", "create", on=cluster, code=1)
        run("backup", "create", "--new-archive", on=cluster)
        run("backup", "verify", on=cluster)

        off = cluster.config_path.read_text().replace(cluster.config.backup.url, "")
        Path("off.toml").write_text(off)
        run("config", "apply", "off.toml", "--no-restart", on=cluster)
        cluster.start(cluster.stop())
        until(lambda: not (log / "archive.hold").exists() and state(cluster) is None)
        up = ["up", "--dir", cluster.directory, "--backup", "second"]
        subprocess.run([sys.executable, "-m", "primacy.cli.main", *up], check=True)
        assert len(run("backup", "list", "second")["ranges"]) == 1


@pytest.mark.soak
def test_backups_start_without_an_absent_node_and_their_remedies_work(run, capsys):
    def problems():
        exit_code_of(["status", "--config", str(cluster.config_path), "--json"])
        return " ".join(json.loads(capsys.readouterr().out)["problems"])

    key = Path("key").absolute()
    with cluster_of() as cluster:
        archive, absent = Path("archive").absolute(), cluster.stop(cluster.replicas[0])
        settings = f'[backup]\nurl = "{archive}"\nkey_file = "{key}"'
        Path("new.toml").write_text(cluster.config_path.read_text().replace("[backup]", settings))
        assert "No such file" in run("config", "apply", "new.toml", on=cluster, code=2)
        key.touch(mode=0o600)
        key.write_text("k" * 32)
        applied = run("config", "apply", "new.toml", on=cluster)
        assert (applied["detail"], applied["restarted"]) == ("in force", [])
        assert applied["warnings"][0].startswith(f"{absent} cannot be reached")
        first = run("backup", "create", on=cluster)
        cluster.start(absent)
        until(lambda: not problems())

        key.write_text("x" * 32)  # The primary still has the right key in memory.
        until(lambda: all(f"{n} cannot continue the backups" in problems() for n in cluster.nodes))
        key.write_text("k" * 32)
        until(lambda: not problems())

        (archive / f"blocks/{first['id']}/part.000000").write_bytes(b"damaged")
        run("backup", "verify", "--backup", first["id"], on=cluster, code=2)
        until(lambda: "part.000000 was found damaged" in problems())
        run("backup", "create", on=cluster)
        run("backup", "prune", "--retention-days", 0, on=cluster)
        until(lambda: not problems())

        (archive / "archive.json").unlink()
        until(lambda: "--new-archive" in problems())
        run("backup", "create", "--new-archive", on=cluster)
        until(lambda: not problems())
        run("backup", "verify", on=cluster)
