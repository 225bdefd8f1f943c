"""The files that a command has written are the same after a power cut that follows it at once."""

import io
import shlex
import sqlite3
import sys
import zipfile
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest
from tests.integration.power.commands import cut_before, run
from tests.power import cut_power

import primacy
from primacy.deploy import remote, remote_files
from primacy.local.processes import processes_under
from primacy.operations.config_sync import replace_config

pytestmark = [pytest.mark.integration, pytest.mark.servers]

UNITS = "-c new/primacy.toml --node a --unit-dir units"
WITHOUT_CLUSTER = [
    "init --name shop --tls -c new/primacy.toml --node a=127.0.0.1 --user app --from source.db",
    "certs issue -c new/primacy.toml --user reader",
    "certs issue -c new/primacy.toml --node a",
    f"service install {UNITS}",
    f"service uninstall {UNITS}",
]
WITH_CLUSTER = [
    "token add probe --output token",
    "export export.db",
    "sql -c '.once rows.txt\nSELECT 1;'",
    "report --output report.tar.gz",
    "restore --output restored/copy.db",
]
ON_DEPLOYED_HOST = [
    lambda at: remote_files.put(directory=f"{at}/etc", files=[("tls/key", 0o600, 3)]),
    lambda at: remote_files.replace(directory=f"{at}/etc", public=[], files=[("file", 0o600, 3)]),
    lambda at: remote_files.write_pem(path=f"{at}/etc/tls/ca.crt", pem="certificate"),
    lambda at: remote_files.restore(path=f"{at}/etc/file", text="restored"),
    lambda at: replace_config(at / "etc/file", "applied"),
]
UP = ("up", "--dir", "cluster", "--nodes", 1, "--set", "cluster.lease_ttl_s=10")


def files(directory, pattern="**/*"):
    paths = (each for each in directory.glob(pattern) if each.is_file())
    return {each: (each.stat().st_mode, each.read_bytes()) for each in paths}


def check_durable(disk, write, *arguments):
    before = files(disk.place)
    disk.sync()
    write(*arguments)
    written = files(disk.place)
    assert written != before, arguments
    cut_power([disk])
    assert files(disk.place) == written, arguments


@pytest.fixture
def source(disk):
    with closing(sqlite3.connect(disk.place / "source.db")) as database:
        database.execute("CREATE TABLE t AS SELECT 4711 AS x")
    disk.sync()
    return "source.db"


@pytest.mark.usefixtures("source")
def test_commands_that_need_no_cluster(disk):
    (disk.place / "units").mkdir()
    for command in WITHOUT_CLUSTER:
        check_durable(disk, run, disk, *shlex.split(command))


@pytest.mark.soak
def test_commands_that_read_a_cluster(disk, tmp_path):
    options = {"nodes": 1, "tls": True, "backup": str(tmp_path / "archive")}
    with primacy.local_cluster(partitions=False, timeout_s=240, **options) as cluster:
        for command in WITH_CLUSTER:
            check_durable(disk, run, disk, *shlex.split(command), "--config", cluster.config_path)


def test_operations_on_a_deployed_host(disk, monkeypatch):
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(b"keyold")))
    for operation in ON_DEPLOYED_HOST:
        check_durable(disk, operation, disk.place)


@pytest.mark.soak
def test_installation_on_a_deployed_host(disk, monkeypatch):
    name, wheel = "example-1-py3-none-any.whl", io.BytesIO()
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("example.py", "VALUE = 1\n")
        archive.writestr("example-1.dist-info/METADATA", "Name: example\nVersion: 1\n")
        archive.writestr("example-1.dist-info/WHEEL", "Wheel-Version: 1.0\n")
        archive.writestr("example-1.dist-info/RECORD", "")
    sent = [(name, 0o644, len(wheel.getvalue())), ("constraints.txt", 0o644, 0)]
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(wheel.getvalue())))
    monkeypatch.setattr(remote, "RELEASES", disk.place / "releases")
    install = partial(remote.install, python=sys.executable, release="new", is_offline=True)
    check_durable(disk, partial(install, requirement=name, files=sent))
    assert "example-1" in (remote.RELEASES / "new" / remote.COMPLETE).read_text()


@pytest.mark.soak
def test_import_is_repeated_after_a_cut_and_its_cluster_survives_the_next(disk, source):
    directory = disk.place / "cluster"
    try:
        cut_before(disk, r"^open .*/primacy\.toml", *UP, "--from", source)
        assert "was interrupted" in run(disk, *UP, code=2)
        run(disk, *UP, "--from", source)
        written = files(directory, "*")
        cut_power([disk], lambda: processes_under(directory))
        assert files(directory, "*") == written
        assert (directory / ".gitignore").read_text() == "*\n"
        run(disk, *UP)
        assert "4711" in run(disk, "sql", "--dir", directory, "-c", "SELECT x FROM t")
    finally:
        cut_power([disk], lambda: processes_under(directory))


@pytest.mark.soak
def test_file_that_has_taken_the_place_of_an_interrupted_import_is_kept(disk, source):
    cut_before(disk, r"^open .*/primacy\.toml", *UP, "--from", source)
    (disk.place / "cluster/primacy.seed").write_text("the user's")
    assert "never overwritten" in run(disk, *UP, "--from", source, code=2)


@pytest.mark.soak
@pytest.mark.usefixtures("source")
def test_empty_units_are_replaced(disk):
    (units := disk.place / "units").mkdir()
    run(disk, *WITHOUT_CLUSTER[0].split())
    run(disk, "service", "install", *UNITS.split())
    written = files(units)
    assert len(written) == 2
    for path in written:
        path.write_text("")
    run(disk, "service", "install", *UNITS.split())
    assert files(units) == written
