"""What works on an administrator's laptop, under the imitation of macOS and Windows."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import primacy
from primacy.cli.main import COMMANDS
from primacy.cli.systems import LINUX_COMMANDS

pytestmark = pytest.mark.integration

RUN_COMMANDS = """
import contextlib, json, shlex, sys, tempfile
from primacy.cli.main import exit_code_of
results = {}
for line in sys.argv[1:]:
    with tempfile.TemporaryFile("w+") as output:
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
            code = exit_code_of(shlex.split(line))
        output.seek(0)
        results[line] = code, output.read().strip()
print(json.dumps(results))
"""
APPLICATION = """
import asyncio, pydoc, sys, primacy, primacy.recipes
assert "local_cluster" in pydoc.render_doc(primacy)
url, store_url = sys.argv[1:]
with primacy.lock(store_url, "report") as lock, primacy.connect(url) as db:
    lock.check()
    db.execute(f"CREATE TABLE {sys.platform} AS SELECT 42 AS x")

async def read():
    db = await primacy.connect_async(url)
    print(await (await db.execute(f"SELECT x FROM {sys.platform}")).fetchall())
    await db.close()

asyncio.run(read())
try:
    primacy.local_cluster()
except primacy.errors.Rejected as error:
    print(error)
"""


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run_on(platform, program, *arguments):
    imitation = {"PYTHONPATH": Path(__file__).with_name("imitation"), "IMITATED_PLATFORM": platform}
    command = [sys.executable, "-c", program, *arguments]
    return subprocess.check_output(command, env=os.environ | imitation, text=True, timeout=600)


def commands_on(platform, lines):
    """Return the exit code and the output of each command line."""
    return json.loads(run_on(platform, RUN_COMMANDS, *lines))


def failures_on(platform, lines):
    return {line: output for line, (code, output) in commands_on(platform, lines).items() if code}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    archive = str(tmp_path_factory.mktemp("archive"))
    settings = {"cluster": {"lease_ttl_s": 20.0}, "backup": {"url": archive}}
    with primacy.local_cluster(tls=True, partitions=False, settings=settings) as running:
        yield running


@pytest.mark.parametrize("platform", ["darwin", "win32"])
def test_driver_and_locks_work(platform, cluster):
    rows, refusal = run_on(platform, APPLICATION, cluster.url, cluster.store_url).splitlines()
    assert rows == "[(42,)]"
    assert refusal.startswith("a local cluster needs Linux")


def test_commands_that_talk_to_a_cluster_work_on_macos(cluster):
    lines = [
        *("sql -c 'CREATE TABLE t (x)'", "backup create", "backup list", "status", "doctor"),
        *("history", "why", "sessions", "jobs", "node list", "certs show", "user add ann"),
        *("token list", "kv put k v", "locks list", "registry list", "durability show"),
        *("diverged list", "app-router list", "export copy.db", "restore --output old.db"),
        *("report", "verify", "pause", "resume", "switchover"),
    ]
    without_nodes = shutil.ignore_patterns(*cluster.config.members, "*.sock")
    shutil.copytree(Path(cluster.config_path).parent, "admin", ignore=without_nodes)
    before = cluster.primary
    assert failures_on("darwin", [f"{each} --config admin" for each in lines]) == {}
    assert cluster.primary != before


def test_command_runs_under_a_lock_on_macos(cluster):
    line = f"lock --config {cluster.config_path} job -- sh -c 'exit 7'"
    assert commands_on("darwin", [line])[line][0] == 7


def test_every_command_is_imported_on_macos():
    assert failures_on("darwin", [f"{name} --help" for name in COMMANDS]) == {}


@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb", "mysql"])
def test_deployment_gets_as_far_as_ssh_on_macos(engine, tmp_path, monkeypatch):
    (tmp_path / "ssh").write_text("#!/bin/sh\necho stand-in for ssh >&2; exit 255\n")
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    nodes = " ".join(f"--node {name}={name}.invalid" for name in "abc")
    deploy = "deploy --check --config primacy.toml"
    failures = failures_on(
        "darwin", [f"init --name shop --engine {engine} --user app {nodes}", deploy]
    )
    assert list(failures) == [deploy]
    assert failures[deploy].count("stand-in for ssh") == 3


@pytest.mark.parametrize(
    ("platform", "commands", "place"),
    [("darwin", LINUX_COMMANDS, ""), ("win32", COMMANDS, "in WSL or ")],
)
def test_command_that_needs_linux_says_so(platform, commands, place, tmp_path):
    assert commands_on(platform, commands) == {
        each: [2, f"primacy: `primacy {each}` needs Linux, so run it {place}on a Linux host."]
        for each in commands
    }
    assert list(tmp_path.iterdir()) == []
    assert failures_on(platform, ["--version", "--help"]) == {}


@pytest.mark.parametrize(
    ("step", "code"), [("os.O_PATH", 2), ("open('/proc/self/stat')", 2), ("None.attribute", 70)]
)
def test_step_that_needs_linux_is_not_called_a_bug(step, code, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    fault = f"import os, primacy.cli.main as main; main.application = lambda _: {step}"
    result = json.loads(run_on("darwin", fault + RUN_COMMANDS, "logs"))["logs"]
    assert (result[0], "needs Linux" in result[1]) == (code, code == 2)
