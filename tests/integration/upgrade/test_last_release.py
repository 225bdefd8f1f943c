"""A cluster that release 0.2.0 created is upgraded as the guide says, while a client writes."""

import json
import os
import shutil
import sqlite3
import subprocess
import tempfile
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pymysql
import pytest
import tomlkit
from tests import servers
from tests.integration.membership.hosts import PRIMACY, Ledger
from tests.polling import until

import primacy
from primacy.clock import SystemClock
from primacy.config import load
from primacy.local.cluster import run_blocking
from primacy.local.processes import kill_all, node_processes
from primacy.runtime.features import NEWEST_LEVEL

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

RELEASE = "5772d46e"
RELEASE_LEVEL = 3
REPOSITORY = Path(__file__).parents[3]
WITHIN_S = 400
MYSQL = ("user=nobody", "settings.innodb_redo_log_capacity=8M", "settings.performance_schema=OFF")


class Machine:
    """One installation of the package, and a directory in which its commands run."""

    def __init__(self, home):
        self.home = home
        self.config_path = home / ".primacy/primacy.toml"

    def upgrade(self):
        """Replace the files under the running processes, as pip does."""
        shutil.copytree(REPOSITORY / "src", self.home / "new")
        (self.home / "src").rename(self.home / "old")
        (self.home / "new").rename(self.home / "src")

    def run(self, *words, code=0):
        done = subprocess.run(
            [*PRIMACY, *map(str, words), "--json"],
            cwd=self.home,
            env=os.environ | {"PYTHONPATH": str(self.home / "src")},
            input="",
            text=True,
            capture_output=True,
            timeout=WITHIN_S,
        )
        assert code in (None, done.returncode), done.stdout + done.stderr
        return json.loads(done.stdout or "null")

    def up(self, engine, *options):
        settings = ["cluster.lease_ttl_s=10"]
        if engine == "mysql":
            settings += [f"mysql.{each}" for each in MYSQL]
        options += tuple(f"--set={each}" for each in settings)
        return self.run("up", "--engine", engine, "--timeout", WITHIN_S, *options)

    def level(self):
        return self.run("node", "list")["feature_level"]

    def crash(self, node):
        state_dir = load(self.config_path).state_dir(node)
        path = self.config_path
        run_blocking(kill_all(lambda: node_processes(state_dir, node, path), SystemClock()))


@pytest.fixture
def machine():
    command = ["git", "-C", REPOSITORY, "archive", RELEASE, "src"]
    if (archive := subprocess.run(command, capture_output=True)).returncode:
        pytest.skip(f"this checkout does not have commit {RELEASE}")
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        home.chmod(0o755)  # The servers run as other users.
        subprocess.run(["tar", "-x", "-C", home], input=archive.stdout, check=True)
        made = Machine(home)
        try:
            yield made
        finally:
            for name in (".primacy", "restored"):
                made.run("down", "--kill", "--dir", name, code=None)
            for log in sorted(home.glob(".primacy/**/agent.log")):
                print(log, log.read_text()[-6000:])  # noqa: T201 - shown on failure.


def connect(url):
    parts = urlsplit(url)
    if parts.scheme == "primacy":
        return primacy.connect(url)
    if parts.scheme == "postgresql":
        return psycopg.connect(url, connect_timeout=60)
    login = {"user": parts.username, "password": parts.password}
    return pymysql.connect(host=parts.hostname, port=parts.port, database="app", **login)


def rows(connection):
    cursor = connection.cursor()
    cursor.execute("SELECT id FROM ledger")
    found = {number for (number,) in cursor.fetchall()}
    connection.commit()
    return found


def switch_to_session_mode(machine, url):
    tree = tomlkit.parse(machine.config_path.read_text())
    tree.setdefault("router", {})["mode"] = "session"
    copy = machine.config_path.with_name("new.toml")
    copy.write_text(tomlkit.dumps(tree))
    machine.run("config", "apply", copy)
    with closing(connect(url)) as session:
        before = rows(session)
        machine.run("switchover")
        assert before <= rows(session)


@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb", "mysql"])
def test_upgrade_under_load_loses_no_write(engine, machine, monkeypatch):
    if engine != "sqlite":
        monkeypatch.setenv("PATH", str(servers.directory(engine) / "bin"), prepend=os.pathsep)
    archive = machine.home / "archive"
    url = machine.up(engine, "--backup", archive)["url"]
    ledger = Ledger(lambda: connect(url))
    with ledger.writing():
        base = machine.run("backup", "create")["id"]
        assert machine.level() == RELEASE_LEVEL
        machine.upgrade()
        machine.run("restart", "--rolling", "--agents", "--databases")
        until(lambda: machine.level() == NEWEST_LEVEL, "the newest feature level")

    with ledger.writing():
        crashed = machine.run("status", code=None)["primary"]
        machine.crash(crashed)
        until(lambda: machine.run("status", code=None)["primary"] not in (None, crashed))
        machine.run("up", "--timeout", WITHIN_S)

    if engine != "sqlite":
        with ledger.writing():
            switch_to_session_mode(machine, url)

    until(lambda: not machine.run("status", code=None)["problems"], "the former primary's return")
    machine.run("down")
    output = machine.home / "output"
    assert not machine.run("restore", archive, "--backup", base, "--output", output)["warnings"]
    if engine == "sqlite":
        restored = sqlite3.connect(output)
    else:
        started = machine.up(engine, "--from", output, "--nodes", 1, "--dir", "restored")
        restored = connect(started["url"])
    with closing(restored):
        assert ledger.acknowledged - rows(restored) == set()


def test_postgresql_shards_get_a_gateway_once_they_share_a_password(machine):
    options = ("--shards", 2, "--nodes", 1)
    before = machine.up("postgresql", *options)
    machine.run("shard", "table", "ledger", "--key", "id", "--by", "hash")
    ledger = Ledger(lambda: primacy.connect(before["url"]))
    with ledger.writing():
        machine.upgrade()
    machine.run("down")
    assert machine.run("up")["postgres_url"] is None

    first, second = (machine.home / ".primacy" / name for name in ("s1", "s2"))
    password = (first / "app.password").read_text().strip()
    with connect(before["shards"]["s2"]["url"]) as connection:
        connection.execute(f"ALTER ROLE app PASSWORD '{password}'")
    shutil.copy(first / "app.password", second)
    machine.run("shard", "add", "s2", second / "primacy.toml", "--single-node")

    with closing(connect(machine.run("up")["postgres_url"])) as gateway:
        assert ledger.acknowledged <= rows(gateway)
    with ledger.writing():
        machine.run("shard", "status")
