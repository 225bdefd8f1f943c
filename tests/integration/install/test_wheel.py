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
PYTHONS = ("hosts", "python-3.12", "python-3.13", "python-3.14", "conda-python")
"""The first is the system's Python, and the last is the newest."""
DRIVER_TESTS = [
    "tests/unit/driver",
    # Three of these need an older SQLite, such as that of the system's Python.
    "tests/unit/engines/sqlite/storage/test_importing.py",
    *(
        f"tests/integration/sqlite/test_{each}.py"
        for each in ("aio", "client_failover", "connection_state", "forked_client", "redirection")
    ),
]
WITHIN_S = 900


@pytest.fixture(scope="module")
def installation():
    """Returns the virtual environment for one of `RESOLUTIONS`."""
    with folder_for_all() as root:

        @cache
        def install(resolution):
            (root / resolution).mkdir()
            extras = f"[{','.join(EXTRAS)}]"
            python = wheels.SYSTEM_PYTHON if resolution == "lowest" else sys.executable
            return wheels.install(
                root / resolution, *RESOLUTIONS[resolution], python=python, extras=extras
            )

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
@pytest.mark.release_on(PYTHONS[0])
@pytest.mark.release_on(PYTHONS[-1])
@pytest.mark.parametrize("python", PYTHONS)
def test_driver_and_demo_on_each_python(python, home):
    packages = ("--upgrade", "pytest", "pytest-timeout", "hypothesis")
    interpreter = servers.program(python, "python3")
    venv = wheels.install(home, *packages, python=interpreter, extras="[sqlalchemy]")
    demo = output_of(venv / "bin/primacy", "demo", "--profile", "wan", "--json", cwd=home)
    assert [each["lost"] for each in json.loads(demo)["results"]] == [0] * 4
    options = (
        "--tb=short",
        "-m",
        "not soak",
        "-o",
        f"pythonpath={REPOSITORY}",
        "-p",
        "no:cacheprovider",
    )
    tests = [REPOSITORY / each for each in DRIVER_TESTS]
    assert " passed" in output_of(venv / "bin/pytest", *options, *tests, cwd=home)
