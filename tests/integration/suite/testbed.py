"""A cluster for the suite: what primacy says about it, and its restore."""

import itertools
import json
import re
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import urlsplit

import pymysql
from tests import servers
from tests.integration.suite.copies import Description, Server
from tests.polling import until

import primacy
from primacy.clock import SystemClock
from primacy.cluster.view import StoreView
from primacy.local.cluster import Cluster, run_blocking
from primacy.local.readiness import cluster_problems, read_view
from primacy.node.store.access import store_of

TIMEOUT_S = 600.0


@contextmanager
def started(engine: str, folder: Path, more_settings: dict | None = None) -> Iterator[Testbed]:
    """Start three nodes with backups and the defaults of a new cluster, but a long lease."""
    section = {}
    if engine == "mysql":
        variables = {"local_infile": "ON", "innodb_redo_log_capacity": "32M"}
        server = servers.program(engine, "mysqld")
        section = {"server": server, "user": "nobody", "settings": variables}
    settings = {"cluster": {"lease_ttl_s": 60.0}, "backup": {"prove_every_s": 0}, engine: section}
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        cluster = stack.enter_context(
            primacy.local_cluster(
                engine=engine,
                directory=folder / "cluster",
                backup=folder / "archive",
                settings=settings | (more_settings or {}),
                partitions=False,
                timeout_s=TIMEOUT_S,
            )
        )
        yield stack.enter_context(closing(Testbed(engine, cluster, folder)))


@dataclass(frozen=True)
class Kept:
    """A table that was moved to the database `kept` instead of being dropped."""

    name: str
    file: str
    at_s: float
    description: Description


class Testbed:
    __test__ = False

    def __init__(self, engine: str, cluster: Cluster, folder: Path) -> None:
        self.engine, self.cluster, self.folder = engine, cluster, folder
        self._config, self.url = cluster.config, urlsplit(cluster.url)
        self.installed = servers.directory("mariadb-suite")
        self.suite = next(self.installed.glob("usr/share/*/*-test/main")).parent
        self.primary, self.replicas = cluster.primary, cluster.replicas
        self._epoch = self._view().epoch
        self._first_copies = self.copies()
        self._sessions: list[Server] = []
        self.kept_names = map("t{}".format, itertools.count())
        self.kept: list[Kept] = []
        self.session(self.primary).rows("CREATE DATABASE kept")

    def session(self, node: str) -> Server:
        self._sessions.append(Server(self.engine, self._config.state_dir(node) / "run/db.sock"))
        return self._sessions[-1]

    def close(self) -> None:
        for each in self._sessions:
            with suppress(pymysql.Error):
                each.connection.close()

    # ---- what primacy says

    def _view(self) -> StoreView:
        async def read() -> StoreView:
            async with store_of(self._config) as store:
                return await read_view(store, SystemClock())

        return run_blocking(read())

    def disturbance(self) -> str:
        """Describe a suspected copy, a stopped replica or an election. This is a quick check."""
        view = self._view()
        found = [f"{node} is suspected: {mark.detail}" for node, mark in view.suspects.items()]
        found += [f"{node}: {each.error}" for node, each in view.nodes.items() if each.error]
        is_changed = view.primary is None or self._has_unexplained_election(view)
        return "; ".join(found + ["the primary has stepped down"] * is_changed)

    def dispute(self) -> str:
        """Describe a difference that primacy does not put down to a statement, or an election."""
        view = self._view()
        found = [
            f"{node} is {mark.cause}: {mark.detail}"
            for node, mark in view.suspects.items()
            if mark.cause in ("disputed", "outvoted")
        ]
        return "; ".join(
            found + ["the primary has stepped down"] * self._has_unexplained_election(view)
        )

    def _has_unexplained_election(self, view: StoreView) -> bool:
        """The primary restarts and is elected again if commits wait while all replicas clone."""
        if view.epoch == self._epoch:
            return False
        log = (self._config.state_dir(self.primary) / "agent.log").read_text()
        restart_count = len(re.findall(r" gave-up .* code=clone-deadlock", log))
        is_same = view.primary is None or view.primary.node == self.primary
        return not is_same or view.epoch > self._epoch + restart_count

    def unfinished(self) -> str:
        """Describe a disturbance, or a check, repair or clone that is under way."""
        view, nodes = self._view(), self.cluster.nodes
        found = [f"{node}: {each.unchecked}" for node, each in view.nodes.items() if each.unchecked]
        found += cluster_problems(self._config, view, nodes, 0.0)
        return self.disturbance() or "; ".join(found)

    def copies(self) -> set[str | None]:
        """Return the identities of the nodes' data. A clone has a new one."""
        return {each.incarnation for each in self._view().nodes.values()}

    def fatal_statement(self) -> bytes:
        """Return the statement in the primary's crash report, if its server has written one."""
        log = (self._config.state_dir(self.primary) / "server.log").read_bytes()
        found = re.search(rb"^Query \(\w+\): (.+)", log, re.M)
        return found[1] if found else b""

    def command(self, *words: object) -> subprocess.CompletedProcess[str]:
        argv = [sys.executable, "-m", "primacy.cli.main", *map(str, words)]
        argv += ["--config", str(self.cluster.config_path)]
        return subprocess.run(argv, text=True, capture_output=True, timeout=TIMEOUT_S, check=False)

    # ---- the restore

    @contextmanager
    def restored(self, until_s: float | None) -> Iterator[Server]:
        """Restore the archive up to a wall time or to its end, and start a server on the result.

        It replays the whole log, unless that has a statement which only a clone could repair.
        """
        if until_s is None:
            self.cluster.wait_until_archived()
        data = self.folder / "restored"
        listed = json.loads(self.command("backup", "list", "--json").stdout)
        first = min(each["id"] for each in listed["backups"])
        options = ["--output", data] + ["--backup", first] * (self.copies() == self._first_copies)
        if until_s is not None:  # Another lane's statement may precede it, and its check follow.
            options += [
                "--accept-loss",
                "--to-time",
                datetime.fromtimestamp(until_s, UTC).isoformat(" ", "milliseconds"),
            ]
        done = self.command("restore", *options)
        if done.returncode:
            raise RestoreFailed(" ".join(done.stderr.split()))
        program = servers.program(self.engine, "mysqld" if self.engine == "mysql" else "mariadbd")
        path = data / "suite.sock"
        argv = [program, "--no-defaults", f"--datadir={data}", f"--socket={path}"]
        argv += [f"--user={data.owner()}", "--skip-networking", "--skip-grant-tables"]
        argv += ["--mysqlx=OFF", "--skip-replica-start"] * (self.engine == "mysql")
        with subprocess.Popen(argv, stderr=subprocess.DEVNULL) as process:
            try:
                until(lambda: process.poll() is not None or _listens(path), within_s=TIMEOUT_S)
                if process.poll() is not None:
                    raise RestoreFailed("no server starts on the restored data")
                self._sessions.append(Server(self.engine, path))
                yield self._sessions[-1]
            finally:
                process.kill()

    def save_logs(self, target: Path) -> None:
        target = target / time.strftime("%H%M%S")
        target.mkdir(parents=True, exist_ok=True)
        for node in self.cluster.nodes:
            for log in self._config.state_dir(node).glob("*.log"):
                shutil.copy(log, target / f"{node}-{log.name}")


def _listens(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


class RestoreFailed(Exception):
    pass
