"""The wheel works outside the checkout, with the dependencies that users get without the lock file.

`make test-install` runs the cases with the newest dependencies, and `make soak PART=install` all.
"""

import json
import os
import subprocess
import sys
from functools import cache

import pytest
from tests import servers
from tests.integration.manual import wheels
from tests.integration.mariadb.conftest import folder_for_all
from tests.polling import until
from tests.releases import REPOSITORY

pytestmark = [pytest.mark.integration, pytest.mark.servers]

ENGINES = ("sqlite", "postgresql", "mariadb", "mysql")
EXTRAS = ("postgresql", "mariadb", "mysql")
RESOLUTIONS = {
    "newest": ("--upgrade",),
    "lowest": (*wheels.OLDEST, *(f"--extra={each}" for each in EXTRAS)),
}
CASES = [
    *(("newest", each) for each in ENGINES),
    *(pytest.param("lowest", each, marks=pytest.mark.soak) for each in ENGINES),
    *(pytest.param("newest", f"postgresql-{n}", marks=pytest.mark.soak) for n in (16, 17, 18)),
]
WITHIN_S = 900


@pytest.fixture(scope="module")
def installation():
    """Returns the virtual environment for one of `RESOLUTIONS`, or "git" for the last commit."""
    with folder_for_all() as root:

        @cache
        def install(resolution):
            (root / resolution).mkdir()
            extras = f"[{','.join(EXTRAS)}]"
            if resolution != "git":
                return wheels.install(root / resolution, *RESOLUTIONS[resolution], extras=extras)
            venv = root / resolution / "venv"
            subprocess.run([sys.executable, "-m", "venv", venv], check=True)
            requirement = f"primacy{extras} @ git+{REPOSITORY.as_uri()}"
            subprocess.run([venv / "bin/pip", "install", "--quiet", requirement], check=True)
            return venv

        yield install


@pytest.fixture
def home():
    with folder_for_all() as root:
        yield root


def output_of(*command, cwd, path=()):
    environment = {"PATH": os.pathsep.join([*map(str, path), *os.get_exec_path()]), "HOME": cwd}
    done = subprocess.run(
        command, cwd=cwd, env=environment, capture_output=True, text=True, timeout=WITHIN_S
    )
    assert done.returncode == 0, done.stdout[-6000:] + done.stderr[-6000:]
    return done.stdout


@pytest.mark.parametrize(("resolution", "server"), CASES)
def test_cluster_fails_over_and_is_restored(installation, resolution, server, home):
    engine, _, version = server.partition("-")
    program = installation(resolution) / "bin/primacy"
    path = [] if engine == "sqlite" else [servers.directory(server) / "bin"]

    def primacy(*words, cluster="first"):
        return output_of(program, *words, "--dir", cluster, cwd=home, path=path)

    create = ("up", "--engine", engine, "--set", "cluster.lease_ttl_s=8", "--json")
    create += ("--set", "router.hold_s=60")
    try:
        primary = json.loads(primacy(*create, "--backup", home / "archive"))["primary"]
        primacy("sql", "-c", "CREATE TABLE t (x int PRIMARY KEY); INSERT INTO t VALUES (1200)")
        if version:
            assert f"PostgreSQL {version}." in primacy("sql", "-c", "SELECT version()")
        primacy("down", "--node", primary, "--kill")
        wait_for_another_primary(program, home / "first", primary)
        primacy("up")
        primacy("sql", "-c", "INSERT INTO t VALUES (34)")
        primacy("backup", "create")
        primacy("down", "--kill")
        output_of(program, "restore", "./archive", "--output", "restored", cwd=home, path=path)
        primacy(*create, "--nodes", "1", "--from", "restored", cluster="second")
        assert "1234" in primacy("sql", "-c", "SELECT sum(x) FROM t", cluster="second").split()
    finally:
        for config in home.glob("*/primacy.toml"):
            primacy("down", "--kill", cluster=config.parent)
        for log in home.glob("*/*/agent.log"):
            print(log, log.read_text()[-2000:])  # noqa: T201 - shown on failure.


def wait_for_another_primary(program, cluster, old):
    def primary():
        command = [program, "status", "--json", "--dir", cluster]
        answer = subprocess.run(command, capture_output=True, timeout=WITHIN_S).stdout
        return json.loads(answer or "{}").get("primary")

    until(lambda: primary() not in (None, old), "another node becomes the primary")


@pytest.mark.soak
@pytest.mark.release_on("git")
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("source", ["newest", "git"])
def test_demo_loses_no_write(installation, source, engine, home):
    path = [] if engine == "sqlite" else [servers.directory(engine) / "bin"]
    demo = ("demo", "--engine", engine, "--profile", "wan", "--json")
    output = output_of(installation(source) / "bin/primacy", *demo, cwd=home, path=path)
    assert [each["lost"] for each in json.loads(output)["results"]] == [0] * 4
