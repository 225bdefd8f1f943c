"""Transfers to MinIO through a proxy that adds errors and hangs."""

import base64
import hashlib
import io
import os
import random
import signal
import subprocess
import sys
import time
from contextlib import ExitStack

import msgspec
import pytest
from tests.integration.backup.buckets import bucket as bucket
from tests.integration.backup.buckets import server as server
from tests.integration.backup.object_stores import SECRET
from tests.integration.backup.server_clusters import admin, cli, sql, start
from tests.integration.postgresql.conftest import eventually

from primacy.backup.bucket import SINGLE_UPLOAD_BYTES_MAX
from primacy.backup.restoring import partial_directory
from primacy.backup.segments import Segment
from primacy.backup.sharing import read_index
from primacy.backup.workspace import read_progress
from primacy.config.backup import Backup
from primacy.errors import Unavailable
from primacy.operations.backup.access import open_archive, storage_of

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.filterwarnings("ignore:.*not taken over"),
]


def fail_with(proxy, *faults):
    waiting = list(faults)
    proxy.fault = lambda *_: waiting.pop(0) if waiting else None
    return waiting


@pytest.mark.parametrize("fault", [503, 429, "drop", "lose-reply", "cut", "hang"])
def test_every_request_outlasts_passing_faults(bucket, fault, monkeypatch):
    monkeypatch.setattr("primacy.backup.storage.SMALL_TIMEOUT_S", 0.1)
    monkeypatch.setattr("primacy.backup.storage.PAUSE_MIN_S", 0.01)
    monkeypatch.setattr("primacy.backup.bucket._RETRIES", {"max_retries": 0})
    storage, data, found = bucket.storage, random.randbytes(100_000), io.BytesIO()
    for request in (
        lambda: storage.put("log/x", io.BytesIO(data), replace=False),
        lambda: storage.download("log/x", found),
        lambda: storage.list("log/")["log/x"],
        lambda: storage.delete("log/x"),
    ):
        fail_with(bucket, *[fault] * (1 if fault == "hang" else 3))
        request()
    assert (found.getvalue(), storage.list()) == (data, {})


def test_refused_look_at_an_object_has_the_reason_of_the_storage(server, tmp_path):
    (tmp_path / "wrong").write_text("AWS_ACCESS_KEY_ID=test\nAWS_SECRET_ACCESS_KEY=wrong\n")
    storage = storage_of(Backup(url=server[0], credentials_file="wrong"), tmp_path)
    with pytest.raises(Unavailable, match="SignatureDoesNotMatch") as raised:
        storage.exists("archive.json")
    assert "space" not in raised.value.hint


def test_refusal_is_not_retried_and_an_outage_ends_with_its_reason(bucket):
    left = fail_with(bucket, 403, 403)
    with pytest.raises(Unavailable, match="403"):
        bucket.storage.list()
    assert left
    bucket.fault, bucket.storage.retry_for_s = (lambda *_: 503), 0.1
    with pytest.raises(Unavailable, match="503 Service Unavailable: SlowDown"):
        bucket.storage.list()


def test_objects_are_deleted_in_bulk(bucket):
    for name in (names := [f"parts/id/{each}" for each in range(20)]):
        bucket.storage.put(name, io.BytesIO())
    assert bucket.storage.folders("parts/") == ["id"]
    bucket.requests.clear()
    bucket.storage.delete_all([*names, "parts/id/absent"])
    assert len(bucket.requests) == 1
    assert not bucket.storage.list()


def test_bucket_with_object_lock_holds_an_archive(server, tmp_path):
    endpoint = server[0].partition("endpoint=")[2]
    rule = "<DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention>"
    lock = f"<ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>{rule}</Rule>"
    put_signed(f"{endpoint}/locked", "", "x-amz-bucket-object-lock-enabled: true")
    put_signed(
        f"{endpoint}/locked?object-lock=",
        f"<ObjectLockConfiguration>{lock}</ObjectLockConfiguration>",
    )
    url = server[0].replace("backups", "locked")
    for size in (10, SINGLE_UPLOAD_BYTES_MAX + 1):
        storage = storage_of(Backup(url=url, credentials_file=str(server[1])), tmp_path)
        storage.put("log/x", io.BytesIO(bytes(size)))
        storage.put("log/x", io.BytesIO(), replace=False)
        assert storage.stat("log/x").size_bytes == size
        storage.delete_all(["log/x", "log/absent"])
        assert not storage.list()


def put_signed(url, body, *headers):
    digest = base64.b64encode(hashlib.md5(body.encode()).digest()).decode()
    headers += (
        f"Content-MD5: {digest}",
        f"x-amz-content-sha256: {hashlib.sha256(body.encode()).hexdigest()}",
    )
    argv = ["curl", "--silent", "--fail-with-body", "--noproxy", "*", "--request", "PUT", url]
    argv += ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"test:{SECRET}", "--data-raw", body]
    subprocess.run([*argv, *(word for each in headers for word in ("--header", each))], check=True)


def test_credentials_file_replaces_the_environment_and_the_url_wins(server, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_SESSION_TOKEN", "of-another-account")
    lines = server[1].read_text() + "AWS_REGION=eu-west-1\nAWS_S3_EXPRESS=false\n"
    (tmp_path / "file").write_text(lines)
    settings = Backup(url=server[0] + "&region=us-east-1", credentials_file="file")
    assert not storage_of(settings, tmp_path).list("absent/")
    assert os.environ["AWS_SESSION_TOKEN"] == "of-another-account"


def fill(cluster, table, megabytes):
    rows = "SELECT repeat(md5(a.x + 10 * b.x), 3125) AS body FROM digits a, digits b"
    if cluster.config.cluster.engine == "postgresql":
        rows = "SELECT repeat(md5(i::text), 30) AS body FROM generate_series(1, 10000) i"
    sql(cluster, f"CREATE TABLE IF NOT EXISTS {table} (body text)".replace("text", column(cluster)))
    sql(cluster, *[f"INSERT INTO {table} {rows}"] * (megabytes // 10))


def column(cluster):
    return "text" if cluster.config.cluster.engine == "postgresql" else "longtext"


def cluster_on(bucket, engine, variables=None):
    more = {"backup": {"credentials_file": bucket.credentials}}
    return start(engine, variables, more, backup=bucket.url, nodes=1)


@pytest.mark.soak
def test_backup_outlasts_a_stall_with_much_log_and_a_killed_restore_continues(
    engine, bucket, tmp_path
):
    variables = {
        "postgresql": {"max_slot_wal_keep_size": "64MB", "wal_keep_size": 0},
        "mariadb": {"innodb_log_file_size": "48M"},
    }.get(engine)
    output, parts = tmp_path / "restored", lambda: [p for _, p in bucket.requests if "/part." in p]
    with cluster_on(bucket, engine, variables) as cluster, ExitStack() as stack:
        sql(
            cluster,
            "CREATE TABLE digits (x int)",
            *(f"INSERT INTO digits VALUES ({x})" for x in range(10)),
        )
        fill(cluster, "early", 100)
        cluster.wait_until_archived()  # The backup's checkpoint would remove this WAL.
        bucket.requests.clear()
        bucket.fault = lambda method, path: 503 if "/part." in path and method == "PUT" else None
        command = [sys.executable, "-m", "primacy.cli.main"]
        argv = [*command, "backup", "create", "--full", "--config", cluster.config_path]
        backup = stack.enter_context(subprocess.Popen(argv))
        stack.callback(backup.kill)
        eventually(parts)
        for _ in range(8):
            fill(cluster, "late", 20)
            cluster.wait_until_archived()
        if engine == "postgresql":
            admin(cluster, "CHECKPOINT", "SELECT pg_switch_wal()", "CHECKPOINT")
        fail_with(bucket)
        assert backup.wait() == 0
        counts = "SELECT count(*) FROM early UNION ALL SELECT count(*) FROM late"
        expected = sorted(sql(cluster, counts))
        cluster.wait_until_archived()
        archive = open_archive(cluster.config.backup, cluster.config.directory)
        index = read_index(archive, archive.catalog().bases[-1])
        segments = [msgspec.msgpack.decode(each, type=Segment).layers[0].name for _, each in index]

    restore = ["restore", bucket.url, "--credentials-file", bucket.credentials, "-o", output]
    bucket.fault = lambda _, path: "hang" if path.endswith(segments[10]) else None
    with subprocess.Popen([*command, *map(str, restore)]) as first:
        try:
            eventually(lambda: read_progress(partial_directory(output)).mark.done.number >= 8)
        finally:
            first.kill()
    fail_with(bucket)
    bucket.requests.clear()
    with subprocess.Popen([*command, *map(str, restore)]) as second:
        while not read_progress(partial_directory(output)).replay:
            assert second.poll() is None
            time.sleep(0.01)
        assert sum(each.endswith(tuple(segments[:8])) for each in parts()) <= 2
        if engine == "postgresql":  # The server removes this file when recovery has begun.
            while (partial_directory(output) / "data/backup_label").exists():
                time.sleep(0.01)
        second.send_signal(signal.SIGKILL)
    bucket.requests.clear()
    cli(*restore)
    assert bool(parts()) == (engine != "postgresql")
    assert not partial_directory(output).exists()
    with start(engine, source=output, nodes=1) as restored:
        assert sorted(sql(restored, counts)) == expected
