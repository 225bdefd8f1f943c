"""An installation of an earlier release that can be upgraded, and connections to its cluster."""

import json
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pymysql
import pytest
from tests import releases
from tests.integration.membership.hosts import PRIMACY
from tests.integration.upgrade.support import wait_until_loaded
from tests.polling import until

import primacy
from primacy.clock import SystemClock
from primacy.config import load
from primacy.local.cluster import run_blocking
from primacy.local.processes import kill_all, node_processes

REPOSITORY = Path(__file__).parents[3]
WITHIN_S = 400
MYSQL = ("user=nobody", "settings.innodb_redo_log_capacity=8M", "settings.performance_schema=OFF")


class Machine:
    """One installation of the package, and a directory in which its commands run."""

    def __init__(self, home):
        self.home = home
        self.config_path = home / ".primacy/primacy.toml"
        self.crashed = set()
        self.agents = []

    def upgrade(self):
        """Replace the files under the running processes, as pip does."""
        shutil.copytree(REPOSITORY / "src", self.home / "new")
        (self.home / "src").rename(self.home / "old")
        (self.home / "new").rename(self.home / "src")

    def wait_until_loaded(self):
        wait_until_loaded(load(self.config_path))

    def run(self, *words, code=0, is_new=False):
        """With `is_new`, use this release from another installation."""
        done = subprocess.run(
            [*PRIMACY, *map(str, words), "--json"],
            cwd=self.home,
            env=os.environ | {"PYTHONPATH": str((REPOSITORY if is_new else self.home) / "src")},
            input="",
            text=True,
            capture_output=True,
            timeout=WITHIN_S,
        )
        self.last_errors = done.stderr
        assert code in (None, done.returncode), done.stdout + done.stderr
        return json.loads(done.stdout or "null")

    def up(self, engine, *options):
        settings = ["cluster.lease_ttl_s=10"]
        if engine == "mysql":
            settings += [f"mysql.{each}" for each in MYSQL]
        options += tuple(f"--set={each}" for each in settings)
        return self.run("up", "--engine", engine, "--timeout", WITHIN_S, *options)

    def start(self, node):
        """Start one node by itself, which `primacy down` stops again."""
        self.agents.append(
            subprocess.Popen(
                [*PRIMACY, "run", "--config", self.config_path, "--node", node],
                env=os.environ | {"PYTHONPATH": str(self.home / "src")},
            )
        )

    def level(self):
        return self.run("node", "list")["feature_level"]

    def healthy_primary(self):
        def primary():
            status = self.run("status", code=None)
            self.dismiss_unacknowledged(status)
            return not status["problems"] and status["primary"]

        try:
            return until(primary, "a healthy cluster", within_s=WITHIN_S)
        except AssertionError as error:
            error.add_note(str(self.run("status", code=None)["problems"]))
            raise

    def dismiss_unacknowledged(self, status):
        """A primary that crashes during a commit saves it, which `status` reports as a problem."""
        remedy = r"Reapply what you need, then run `primacy diverged dismiss ((\w)-\S+)`"
        for ident, node in re.findall(remedy, str(status["findings"])):
            assert node in self.crashed
            self.run("diverged", "dismiss", ident)

    def crash(self, node):
        self.crashed.add(node)
        state_dir = load(self.config_path).state_dir(node)
        path = self.config_path
        run_blocking(kill_all(lambda: node_processes(state_dir, node, path), SystemClock()))


@pytest.fixture
def machine(release):
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        home.chmod(0o755)  # The servers run as other users.
        releases.unpack(release, home)
        made = Machine(home)
        try:
            yield made
        finally:
            for name in (".primacy", "restored"):
                made.run("down", "--kill", "--dir", name, code=None)
            for agent in made.agents:
                agent.kill()
                agent.wait()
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
