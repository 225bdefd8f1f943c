"""Nodes with TLS, sessions and backups, each with its own network namespace and disk."""

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from tests.integration.crash import contention
from tests.integration.crash.dialects import DIALECTS, column, query
from tests.integration.crash.etcd import Etcd, store_url
from tests.integration.crash.ledger import COMMITS, Ledger, Table
from tests.integration.crash.logs import Logs
from tests.integration.crash.numbers import Numbers
from tests.integration.crash.report import Report, say
from tests.integration.crash.schedule import Setup
from tests.integration.crash.shapes import SHAPES
from tests.integration.partial import clients
from tests.integration.partial.testbed import SPARE, configured
from tests.name_servers import NamedNamespaces
from tests.power import Disk

from primacy.clock import SystemClock
from primacy.cluster.view import StoreView
from primacy.errors import Unavailable
from primacy.local.cluster import Cluster, run_blocking
from primacy.local.network import Namespaces
from primacy.local.nodes import LocalCluster
from primacy.local.options import Settings, merged
from primacy.local.readiness import cluster_problems, read_view
from primacy.node.adapter import adapter_for
from primacy.node.store.access import store_of

WITHIN_S = 150.0
MIGRATION_S = 120
POLL_S = 0.2
INTERNAL_ERROR = 70


class Bed:
    """Runs commands and waits. A subclass has `root`, `config_path`, `logs` and `watch`."""

    def say(self, text: str) -> None:
        self.logs.note(text)
        say(text)

    @contextmanager
    def command(self, *arguments: object) -> Iterator[subprocess.Popen]:
        """Run a command of primacy in the background, at most until the block ends."""
        words = [sys.executable, "-m", "primacy.cli.main", *map(str, arguments)]
        with (
            (self.root / "logs/commands.log").open("ab") as log,
            subprocess.Popen(
                [*words, "--config", self.config_path],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            ) as process,
        ):
            try:
                yield process
            finally:
                process.kill()

    def exit_code(self, process: subprocess.Popen, within_s: float = 2 * WITHIN_S) -> int:
        self.wait(lambda: process.poll() is not None, f"{process.args[3]} ends", within_s)
        assert process.returncode != INTERNAL_ERROR, f"{process.args[3]} has crashed"
        return process.returncode

    def run(self, *arguments: object) -> None:
        self.say(f"  primacy {' '.join(map(str, arguments))}")
        with self.command(*arguments) as process:
            assert self.exit_code(process) == 0, f"{arguments[0]} has failed; see commands.log"

    def answer(self, *arguments: str):
        words = [sys.executable, "-m", "primacy.cli.main", *arguments, "--json"]
        done = subprocess.run(
            [*words, "--config", self.config_path], capture_output=True, timeout=WITHIN_S
        )
        return json.loads(done.stdout)

    def wait(self, condition: Callable[[], object], what: str, within_s: float = WITHIN_S):
        """Return the first true value of `condition()`. Errors of connections count as false."""
        deadline_s, reason = time.monotonic() + within_s, ""
        while time.monotonic() < deadline_s:
            self.watch()
            try:
                if value := condition():
                    return value
            except clients.ERRORS as error:
                if reason != f" ({error!r})":
                    self.logs.note(f"waiting until {what}: {error!r}")
                reason = f" ({error!r})"
            time.sleep(POLL_S)
        raise AssertionError(f"not within {within_s:.0f} s: {what}{reason}")


class Testbed(Bed):
    __test__ = False
    promises_retries = True

    def __init__(self, processes: LocalCluster, server: str, setup: Setup, report: Report) -> None:
        self.processes = processes
        self.cluster = Cluster(processes)
        self.root, self.config_path = processes.root, self.cluster.config_path
        self.config = self.cluster.config
        self.nodes = self.cluster.nodes
        self.server = server
        self.setup = setup
        self.report = report
        self.dialect = DIALECTS[self.config.cluster.engine]
        self.adapter = adapter_for(self.config)
        """Imported early, since pytest on Python 3.11 can fail to import in two threads."""
        self.ledger = Ledger()
        self.numbers = Numbers(self.dialect)
        self.disks: dict[str, Disk] = {}
        state_dirs = {name: node.state_dir for name, node in processes.nodes.items()}
        self.logs = Logs(state_dirs, processes.root / "logs")
        members = self.nodes if SHAPES[setup.shape].has_etcd else ()
        self.etcd = Etcd(processes.root, processes.network, members)

    def start(self, nodes: Iterable[str]) -> None:
        for node in nodes:
            self.etcd.start(node)
            self.processes.start(node)

    def add_disk(self, node: str) -> None:
        self.logs.state_dirs[node] = state_dir = self.processes.nodes[node].state_dir
        self.disks[node] = Disk(self.processes.root / f"{node}.image", state_dir)

    def view(self) -> StoreView:
        async def read() -> StoreView:
            async with store_of(self.config) as store:
                return await read_view(store, SystemClock())

        return run_blocking(read())

    def routed(self, first: str = "", *, migrates: bool = False):
        """Connect as an application does, trying the router of `first` before the others.

        On MariaDB and MySQL, the reply to a migration waits until a replica has applied the bulk
        work that precedes it, so such a client needs a longer timeout.
        """
        order = sorted(self.nodes, key=lambda node: node != first)
        addresses = [self.config.node(each).rw for each in order]
        return closing(clients.connect(self.config, addresses, read_s=migrates * MIGRATION_S))

    def direct(self, node: str):
        address = self.config.node(node).database_address
        return closing(clients.connect(self.config, [address], is_direct=True))

    def watch(self) -> None:
        """Fail if a server has panicked, or an agent or a command has crashed."""
        self.logs.follow()
        assert not self.logs.alarms, self.logs.alarms[0]
        try:
            self.processes.check_agents()
        except Unavailable as error:
            if f"node {SPARE} was removed from the cluster" not in error.what:
                raise
            self.processes.reap(SPARE)

    def wait_until_healed(self, *, but_for_marks: bool = False) -> None:
        """Wait until the agents report that all is well. The checks do not take their word."""
        since_s, problems = time.time(), []

        def is_healed() -> bool:
            view = self.view()
            problems[:] = cluster_problems(self.config, view, self.nodes, since_s)
            problems.extend(f"{node} is suspected" for node in view.suspects if not but_for_marks)
            problems.extend(f"{k}: {it.unchecked}" for k, it in view.nodes.items() if it.unchecked)
            if view.durability and view.durability.acks != self.config.acks:
                problems.append(f"writes wait for {view.durability.acks} replica(s)")
            return not problems

        try:
            self.wait(is_healed, "the cluster heals")
        except AssertionError as error:
            raise AssertionError("; ".join([str(error), *problems])) from None
        self.watch()

    def prepare(self) -> None:
        self.start(self.nodes)
        self.wait_until_healed()
        self.dialect.create_user(self.config, self.logs.primary)
        with self.routed() as connection, self.ledger.changing({"report": Table()}):
            query(connection, *self.dialect.create(COMMITS), *self.dialect.create("report"))
            if "sequences" in self.setup.work:
                self.numbers.create(connection)
            if "contention" in self.setup.work:
                contention.create(connection)
            self.say(f"{self.server} {column(connection, self.dialect.version)[0]}, {self.setup}")
        self.cluster.wait_until_archived()
        self.watch()
        self.logs.decisions.clear()


@contextmanager
def running(
    root: Path,
    server: str,
    setup: Setup,
    report: Report,
    lease_s: float,
    reconfigure: Callable[[Path, Settings], None] = lambda _path, _settings: None,
) -> Iterator[Testbed]:
    """Run a cluster in `root`, where its logs and the images of its disks remain afterwards.

    `reconfigure` may replace the configuration file and the certificates before the first start.
    """
    engine = server.partition("-")[0]
    backup = {"url": str(root / "archive"), "every_s": setup.backup_every_s, "prove_every_s": 0}
    settings = {
        "cluster": {"lease_ttl_s": lease_s},
        "backup": backup,
        "router": {"processes": setup.router_processes},
        "verify": {"every_s": 0},  # A comparison would repair a wrong copy before it is checked.
        engine: DIALECTS[engine].settings(server, setup.log_file_bytes),
    }
    if not setup.has_reply_gate:
        settings["router"]["interrupted_commits"] = "allow"
    shape = SHAPES[setup.shape]
    settings = merged(settings, shape.settings(engine))

    def store(network) -> str | None:
        return store_url(network, shape.names) if shape.has_etcd else None

    network = NamedNamespaces if setup.has_names else Namespaces
    if setup.has_names and setup.seed % 2:  # As in containers. The others bind their names.
        settings = merged(settings, {"nodes": {n: {"listen": "0.0.0.0"} for n in shape.names}})
    with (
        ExitStack() as disks,
        configured(root, engine, settings, shape.names, store, network) as processes,
    ):
        reconfigure(processes.config_path, settings)
        bed = Testbed(processes, server, setup, report)
        disks.callback(bed.etcd.close)
        disks.callback(lambda: [disk.unmount() for disk in bed.disks.values()])
        for node in bed.nodes:
            bed.add_disk(node)
        disks.callback(bed.logs.follow)
        try:
            bed.prepare()
            yield bed
        except Exception as error:
            bed.logs.note(f"FAILED: {error!r}")
            with bed.command("status") as status, suppress(subprocess.TimeoutExpired):
                status.wait(lease_s * 4)
            raise
