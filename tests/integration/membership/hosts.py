"""A cluster operated as the manual describes: one directory per host, and only the command line."""

import itertools
import json
import os
import random
import secrets
import shutil
import subprocess
import sys
import threading
import time
from contextlib import closing, contextmanager, suppress

import tomlkit

import primacy
from primacy.clock import SystemClock
from primacy.config import load
from primacy.config.sections import PORT_OFFSETS, PORTS_PER_NODE
from primacy.errors import Unavailable
from primacy.local.cluster import run_blocking
from primacy.local.network import Loopback
from primacy.local.processes import kill_all, processes_under
from primacy.local.readiness import cluster_problems, read_view
from primacy.node.store.access import store_of
from primacy.runtime.ports import PortBlocks

TIMEOUT_S = 120
PRIMACY = [sys.executable, "-P", "-m", "primacy.cli.main"]


def wait_for(condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {condition}"
        time.sleep(0.2)
    return result


class Hosts:
    def __init__(self, root, network=None):
        self.root = root
        self.admin = root / "admin"
        self.admin.mkdir()
        self.network = network or Loopback()
        self.agents = {}
        self.agent_program = PRIMACY
        self._ports = PortBlocks(random.Random())

    @property
    def config(self):
        return load(self.admin / "primacy.toml")

    @property
    def url(self):
        return f"primacy://{','.join(str(node.rw) for node in self.config.nodes.values())}/db"

    def base_port(self):
        return self._ports.take_range(PORTS_PER_NODE)

    def node_table(self):
        ports = zip(PORT_OFFSETS[:9], itertools.count(self.base_port()), strict=False)
        return {"host": "127.0.0.1", **dict(ports)}

    def configure(self, names):
        """Give every host a file that release 0.1.0 accepts too."""
        cluster = {"name": "shop", "engine": "sqlite", "state_dir": "state", "lease_ttl_s": 8.0}
        tree = {"cluster": cluster, "nodes": {name: self.node_table() for name in names}}
        (self.admin / "primacy.toml").write_text(tomlkit.dumps(tree))
        (self.admin / "primacy.secret").write_text(secrets.token_hex(32))
        (self.admin / "primacy.secret").chmod(0o600)
        for name in names:
            shutil.copytree(self.admin, self.root / name)

    def run(self, *arguments, on="admin", status=0):
        done = subprocess.run(
            [*PRIMACY, *map(str, arguments)],
            cwd=self.root / on,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=2 * TIMEOUT_S,
        )
        assert status in (None, done.returncode), done.stdout + done.stderr
        return done.stdout if "--json" in arguments else done.stdout + done.stderr

    def json(self, *arguments, **options):
        return json.loads(self.run(*arguments, "--json", **options))

    def start(self, *names):
        """Start agents. A host's `release` directory, if there is one, holds its installation."""
        for name in names:
            host = self.root / name
            command = [
                *self.agent_program,
                "run",
                "--config",
                str(host / "primacy.toml"),
                "--node",
                name,
            ]
            with (host / "agent.log").open("ab") as log:
                self.agents[name] = subprocess.Popen(
                    self.network.inside(name, command),
                    env=os.environ | {"PYTHONPATH": str(host / "release")},
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )

    def install(self, *names):
        for name in names:
            shutil.copytree(self.admin / "bundles" / name, self.root / name, dirs_exist_ok=True)
        self.start(*names)

    def change(self, *arguments, install=()):
        """Run `primacy node ...`, and start the given hosts from the bundles that it writes."""
        if install:
            self.run("node", *arguments, "--no-wait")
            self.install(*install)
        job = self.json("jobs")[-1]["id"] if install else None
        return self.run(*(("jobs", "resume", job) if job else ("node", *arguments)))

    def processes(self, name):
        return processes_under(self.root / name)

    def kill(self, *names):
        for name in names:
            agent = self.agents.pop(name)
            agent.kill()
            agent.wait()
            run_blocking(kill_all(lambda name=name: self.processes(name), SystemClock()))

    def last_output(self, name):
        """Wait until the node has left the cluster by itself, and return its last message."""
        assert self.agents[name].wait(TIMEOUT_S) == 78
        wait_for(lambda: not self.processes(name))
        return (self.root / name / "agent.log").read_text().splitlines()[-1]

    def wait_until_healthy(self):
        """Return the primary once all nodes are healthy and the sync set is complete."""
        since_s = time.time()

        async def primary():
            async with store_of(self.config) as store:
                view = await read_view(store, SystemClock())
            problems = cluster_problems(self.config, view, self.config.members, since_s)
            return None if problems else view.primary.node

        def attempt():
            assert all(self.agents[name].poll() is None for name in self.config.members)
            with suppress(Unavailable):
                return run_blocking(primary())

        return wait_for(attempt)

    def close(self):
        for name in self.agents:
            print(name, (self.root / name / "agent.log").read_text()[-2000:])  # noqa: T201 - shown on failure.
        self.kill(*list(self.agents))
        self._ports.close()


class Ledger:
    """Inserts numbered rows and remembers those that were acknowledged."""

    def __init__(self, connect):
        self.acknowledged = set()
        self._connect = connect
        self._numbers = itertools.count()
        with closing(connect()) as connection:
            connection.cursor().execute(
                "CREATE TABLE IF NOT EXISTS ledger (id INTEGER PRIMARY KEY)"
            )
            connection.commit()

    @contextmanager
    def writing(self):
        stop = threading.Event()
        writer = threading.Thread(target=self._write, args=(stop,))
        writer.start()
        try:
            yield
            self.wait_for_writes()
        finally:
            stop.set()
            writer.join()
        self.check()

    def wait_for_writes(self):
        count = len(self.acknowledged)
        wait_for(lambda: len(self.acknowledged) > count + 3)

    def check(self):
        with closing(self._connect()) as connection:
            cursor = connection.cursor()
            cursor.execute("SELECT id FROM ledger")
            assert self.acknowledged - {row[0] for row in cursor.fetchall()} == set()

    def _write(self, stop):
        while not stop.wait(0.1):
            with suppress(Exception), closing(self._connect()) as connection:
                while not stop.wait(0.05):
                    number = next(self._numbers)
                    connection.cursor().execute(f"INSERT INTO ledger VALUES ({number})")
                    connection.commit()
                    self.acknowledged.add(number)


def ledger_of(hosts):
    return Ledger(lambda: primacy.connect(hosts.url))
