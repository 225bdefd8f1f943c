"""Three nodes with TLS, sessions and backups, each with its own network namespace and disk."""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from tests.integration.crash.dialects import DIALECTS, column, query
from tests.integration.crash.ledger import COMMITS, Ledger, Table
from tests.integration.crash.logs import Logs
from tests.integration.crash.numbers import Numbers
from tests.integration.crash.report import Report, say
from tests.integration.crash.schedule import Setup
from tests.integration.partial import clients
from tests.integration.partial.testbed import configured
from tests.power import Disk

from primacy.clock import SystemClock
from primacy.daemon.store.access import store_of
from primacy.local.cluster import Cluster, run_blocking
from primacy.local.nodes import LocalCluster
from primacy.local.options import Settings
from primacy.local.readiness import cluster_problems, read_view

WITHIN_S = 150.0
POLL_S = 0.2


class Testbed:
    __test__ = False

    def __init__(self, processes: LocalCluster, server: str, setup: Setup, report: Report) -> None:
        self.processes = processes
        self.cluster = Cluster(processes)
        self.config = self.cluster.config
        self.nodes = self.cluster.nodes
        self.server = server
        self.setup = setup
        self.report = report
        self.dialect = DIALECTS[self.config.cluster.engine]
        self.ledger = Ledger()
        self.numbers = Numbers(self.dialect)
        self.disks: dict[str, Disk] = {}
        state_dirs = {name: node.state_dir for name, node in processes.nodes.items()}
        self.logs = Logs(state_dirs, processes.root / "logs")

    def say(self, text: str) -> None:
        self.logs.note(text)
        say(text)

    def routed(self, first: str = ""):
        """Connect as an application does, trying the router of `first` before the others."""
        order = sorted(self.nodes, key=lambda node: node != first)
        return closing(clients.connect(self.config, [self.config.node(n).rw for n in order]))

    def direct(self, node: str):
        address = self.config.node(node).database_address
        return closing(clients.connect(self.config, [address], is_direct=True))

    @contextmanager
    def command(self, *arguments: object) -> Iterator[subprocess.Popen]:
        """Run a command of primacy in the background, at most until the block ends."""
        words = [sys.executable, "-m", "primacy.cli.main", *map(str, arguments)]
        with (
            (self.processes.root / "logs/commands.log").open("ab") as log,
            subprocess.Popen(
                [*words, "--config", self.cluster.config_path],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            ) as process,
        ):
            try:
                yield process
            finally:
                process.kill()

    def watch(self) -> None:
        """Fail if a server has panicked or an agent has crashed."""
        self.logs.follow()
        assert not self.logs.alarms, self.logs.alarms[0]
        self.processes.check_agents()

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

    def wait_until_healed(self) -> None:
        """Wait until the agents report that all is well. The checks do not take their word."""
        since_s, problems = time.time(), []

        async def is_healed() -> bool:
            async with store_of(self.config) as store:
                view = await read_view(store, SystemClock())
            problems[:] = cluster_problems(self.config, view, self.nodes, since_s)
            problems.extend(f"{node} is suspected" for node in view.suspects)
            return not problems

        try:
            self.wait(lambda: run_blocking(is_healed()), "the cluster heals")
        except AssertionError as error:
            raise AssertionError("; ".join([str(error), *problems])) from None
        self.watch()

    def prepare(self) -> None:
        self.processes.start_all()
        self.wait_until_healed()
        self.dialect.create_user(self.config, self.logs.primary)
        with self.routed() as connection, self.ledger.changing({"report": Table()}):
            query(connection, *self.dialect.create(COMMITS), *self.dialect.create("report"))
            if "sequences" in self.setup.work:
                self.numbers.create(connection)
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
        "verify": {"every_s": 0},  # A comparison would repair a wrong copy before it is checked.
        engine: DIALECTS[engine].settings(server, setup.log_file_bytes),
    }
    with ExitStack() as disks, configured(root, engine, settings) as processes:
        reconfigure(processes.config_path, settings)
        bed = Testbed(processes, server, setup, report)
        for node in bed.nodes:
            bed.disks[node] = disk = Disk(root / f"{node}.image", bed.config.state_dir(node))
            disks.callback(disk.unmount)
        disks.callback(bed.logs.follow)
        try:
            bed.prepare()
            yield bed
        except Exception as error:
            bed.logs.note(f"FAILED: {error!r}")
            with bed.command("status") as status, suppress(subprocess.TimeoutExpired):
                status.wait(lease_s * 4)
            raise
