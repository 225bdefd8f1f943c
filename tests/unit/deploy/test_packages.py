"""The checks of a host's packages, on scripts that print what the distributions' servers do."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from primacy.deploy import remote
from primacy.deploy.release import CONSTRAINTS, untested_note
from primacy.engines.postgresql.programs import PROGRAMS, find_bin_dir
from primacy.errors import Rejected
from primacy.local.options import ClusterOptions
from primacy.local.setup import planned_config
from primacy.node.adapter import adapter_for

PIN = re.compile(r"^([\w.-]+)==(\S+)", re.MULTILINE)


@pytest.fixture
def root():
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        yield Path(directory)


def install(directory, names, script):
    directory.mkdir(exist_ok=True)
    for name in names:
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o755)


def server_in(root):
    return remote.server(patterns=[f"{root}/*/postgres"], beside=PROGRAMS, user="nobody")


@pytest.mark.servers
def test_newest_complete_server_is_asked_for_its_version_and_not_by_root(root):
    assert server_in(root) is None
    install(root / "17", PROGRAMS[:-1], "echo 17")
    assert server_in(root)["lacks"] == ["pg_waldump"]
    install(root / "9.6", PROGRAMS, "echo 9.6")
    install(root / "16", PROGRAMS, "echo 16 $(id -u)")
    assert server_in(root)["version"].split() == ["16", str(os.geteuid() or 65534)]


def test_broken_server_and_its_profile_are_reported(root, monkeypatch):
    install(root / "16", PROGRAMS, "echo libicu.so.72 not found; exit 127")
    (root / "loaded").write_text("man (enforce)\npostgres (enforce)\n")
    monkeypatch.setattr(remote, "APPARMOR_PROFILES", root / "loaded")
    assert "libicu.so.72" in server_in(root)["error"]
    assert server_in(root)["profile"] == "postgres"


def test_missing_program_of_postgresql_is_named(root):
    install(root, PROGRAMS[:-1], "")
    with pytest.raises(Rejected, match=r"but not pg_waldump.*postgresql-contrib"):
        find_bin_dir(str(root))


def test_old_postgresql_is_refused_before_a_cluster_is_created(root):
    install(root, PROGRAMS, "echo 'postgres (PostgreSQL) 14.19 (Ubuntu 14.19-0ubuntu0.22.04.1)'")
    settings = {"postgresql": {"bin_dir": str(root), "user": "nobody"}}
    with pytest.raises(Rejected, match=r"PostgreSQL 14\.19 is not supported"):
        planned_config(root, ClusterOptions(engine="postgresql", settings=settings))


@pytest.mark.parametrize(
    ("error", "code", "attempts"),
    [("E: Could not get lock /var/lib/apt/lists/lock", 0, 3), ("E: Malformed entry", 1, 1)],
)
def test_update_of_the_package_lists_is_repeated_only_for_a_lock(root, error, code, attempts):
    apt = f'echo >>"$0.calls"; [ $(wc -l <"$0.calls") = 3 ] && exit; echo {error} >&2; exit 100'
    install(root, ["apt-get"], apt)
    install(root, ["sleep"], "")
    done = subprocess.run(["sh", "-c", remote.APT_UPDATE], env={"PATH": f"{root}:{remote.PATH}"})
    assert (done.returncode, len((root / "apt-get.calls").read_text())) == (code, attempts)


def test_constraints_are_the_versions_of_the_lock_file():
    locked = PIN.findall((Path(__file__).parents[3] / "requirements.lock").read_text())
    assert set(PIN.findall(CONSTRAINTS.read_text())) <= set(locked), "Run `make lock`."


def test_only_untested_versions_are_named():
    tested = dict(PIN.findall(CONSTRAINTS.read_text()))
    assert untested_note(tested) == ""
    note = untested_note(tested | {"uvloop": "99.0"})
    assert f"tested ones:\n  uvloop 99.0 (tested: {tested['uvloop']})\nTo" in note
    assert note.endswith("constraints.txt uvloop")


def test_remedy_uses_uv_in_an_environment_without_pip(root, monkeypatch):
    install(root, ["uv"], "")
    monkeypatch.setenv("PATH", str(root))
    monkeypatch.setitem(sys.modules, "pip", None)
    assert "run: uv pip install --python " in untested_note({"uvloop": "99.0"})


@pytest.mark.parametrize(("engine", "key"), [("postgresql", "bin_dir"), ("mysql", "server")])
def test_server_that_cannot_run_is_refused_with_its_error(root, engine, key):
    install(root, [*PROGRAMS, "mysqld", "mysqlbinlog"], "echo no libaio.so.1 >&2; exit 127")
    section = {key: str(root / "mysqld" if engine == "mysql" else root), "user": "nobody"}
    with pytest.raises(Rejected, match=r"does not run: no libaio\.so\.1"):
        planned_config(root, ClusterOptions(engine=engine, settings={engine: section}))


@pytest.mark.parametrize(("version", "count"), [("15.4", 1), ("18.1", 0)])
def test_imported_data_of_another_major_version_is_pointed_out(root, version, count):
    install(root / "bin", PROGRAMS, f"echo 'postgres (PostgreSQL) {version}'")
    settings = {"postgresql": {"bin_dir": str(root / "bin"), "user": "nobody"}}
    config = planned_config(root, ClusterOptions(engine="postgresql", settings=settings))
    (root / "data").mkdir()
    (root / "data/PG_VERSION").write_text("18\n")
    notes = adapter_for(config).copy_seed(config, root / "data", root / "copy", lambda _: None)
    assert sum("Install version 18" in each for each in notes) == count
