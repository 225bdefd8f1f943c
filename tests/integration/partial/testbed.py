"""Three nodes with TLS, each in its own network namespace and on its own disk image."""

import os
import random
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from tests import servers
from tests.integration.partial import clients
from tests.integration.partial.hosts import Host

from primacy.cli.access import AccessOptions
from primacy.clock import SystemClock
from primacy.cluster.control import bodies, operations
from primacy.cluster.control.answers import ClusterAnswer
from primacy.deploy.servers import server_of
from primacy.errors import Unavailable
from primacy.local.cluster import Cluster
from primacy.local.network import Namespaces
from primacy.local.nodes import LocalCluster
from primacy.local.options import ClusterOptions, Settings, merged
from primacy.security import bundles
from primacy.sqlwire.scram import SALT_BYTES, verifier_of

NODES = ("n1", "n2", "n3")  # Unlike "a", these names cannot be mistaken for a word of a message.
SPARE = "n9"
HEALTHY_WITHIN_S = 180.0
POLL_S = 1.0


class Testbed:
    """A cluster to which faults are applied. It prints a timeline, which a failed test shows."""

    __test__ = False

    def __init__(self, processes: LocalCluster, logs: Path) -> None:
        self.processes = processes
        self.network = processes.network
        self.config = Cluster(processes).config
        self.hosts = {name: Host(processes, name, logs) for name in processes.nodes}
        self.is_healthy = False
        self.acknowledged: set[int] = set()
        self._access = AccessOptions(processes.config_path, api=None, token_file=None)
        self._last_summary = ""

    def log(self, text: str) -> None:
        sys.stdout.write(f"{time.strftime('%T', time.gmtime())} {text}\n")
        sys.stdout.flush()

    def wait_for(self, unmet: Callable[[ClusterAnswer], list[str]], within_s: float) -> list[str]:
        """Read `status` until no condition is unmet. Return those that are unmet in the end."""
        deadline_s = time.monotonic() + within_s
        while True:
            try:
                remaining = unmet(self.status())
            except Unavailable as error:
                remaining = [str(error)]
            if not remaining or time.monotonic() > deadline_s:
                return remaining
            time.sleep(POLL_S)

    def status(self) -> ClusterAnswer:
        status = self._access.run(operations.STATUS, bodies.EmptyQuery())
        summary = (
            f"primary {status.primary}, store leader {status.store.leader}: {messages(status)}"
        )
        if summary != self._last_summary:
            self.log(summary)
        self._last_summary = summary
        return status

    def wait_until_healthy(self) -> ClusterAnswer:
        def unmet(status: ClusterAnswer) -> list[str]:
            replicas = [each for each in status.nodes if each.node != status.primary]
            outside = [each.node for each in replicas if not each.is_in_sync_set]
            return [*_problems(status), *(f"{name} is not in the sync set" for name in outside)]

        problems = self.wait_for(unmet, HEALTHY_WITHIN_S)
        self.is_healthy = not problems
        assert not problems, f"the cluster does not become healthy: {problems}"
        return self.status()

    def arrange(self) -> ClusterAnswer:
        """Have a replica lead the store, and clear the notes about earlier faults."""
        status = self.wait_until_healthy()
        for name, host in self.hosts.items():
            if any(note.startswith(name) and "restarted" in note for note in status.notes):
                host.power_off()
                host.boot()
                status = self.wait_until_healthy()
        while status.store.leader == status.primary:
            self._access.run(operations.SWITCHOVER, bodies.SwitchoverBody())
            status = self.wait_until_healthy()
        return status


def messages(status: ClusterAnswer) -> list[str]:
    """Return the problems, the notes and the cause of the last change of primary."""
    change = status.last_change
    cause = [f"cause of epoch {change.epoch}: {change.cause}"] if change and change.cause else []
    return [*_problems(status), *status.notes, *cause]


def _problems(status: ClusterAnswer) -> list[str]:
    """Leave out the unacknowledged writes that an old primary has saved for the operator."""
    return [each for each in status.problems if "diverged transaction(s) saved" not in each]


@contextmanager
def configured(
    root: Path,
    engine: str,
    settings: Settings,
    names: Sequence[str] = NODES,
    store_url: Callable[[Namespaces], str | None] = lambda _network: None,
    network_type: type[Namespaces] = Namespaces,
) -> Iterator[LocalCluster]:
    """Create the network, the configuration and the certificates, but start no node.

    The network also has the host `SPARE`, for a node that is added later.
    """
    if engine == "sqlite":
        settings = merged(settings, {"sqlite": {"users_file": "users"}})
        verifier = verifier_of(clients.PASSWORD, salt=os.urandom(SALT_BYTES))
        bundles.write_file(root / "users", f"{clients.USER} {verifier}\n".encode())
    bundles.create_secret(root / bundles.TOKEN_FILE)
    with closing(network_type((*names, SPARE), random.Random())) as network:
        # The checks read each server's rows without a router.
        settings = merged({"router": {"direct_clients": [network.clients_host]}}, settings)
        options = ClusterOptions(
            engine=engine, nodes=len(names), tls=True, store=store_url(network), settings=settings
        )
        processes = LocalCluster(
            root, clock=SystemClock(), names=names, settings=options.initial(), network=network
        )
        with closing(Cluster(processes)) as cluster:
            bundles.create_certificates(cluster.config)
            yield processes


@contextmanager
def running(engine: str, lease_s: float | None, logs: Path) -> Iterator[Testbed]:
    """Without `lease_s`, the cluster has the default lease."""
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="primacy-partial-")))
        root.chmod(0o755)  # The servers run as other users.
        settings = {"cluster": {} if lease_s is None else {"lease_ttl_s": lease_s}}
        if engine == "mysql":
            settings["mysql"] = {"server": servers.program("mysql", "mysqld")}
        processes = stack.enter_context(configured(root, engine, settings))
        bed = Testbed(processes, logs)
        config = bed.config
        bed.log(f"the agents' logs are in {logs}")
        for host in bed.hosts.values():
            stack.callback(host.power_off)
            host.boot()
        primary = bed.wait_until_healthy().primary
        if engine != "sqlite":
            server_of(config).create_user(config, primary, clients.USER, clients.PASSWORD)
        with closing(clients.connect(config, [config.node(primary).database_address])) as database:
            database.cursor().execute("CREATE TABLE writes (id INTEGER PRIMARY KEY, payload TEXT)")
        yield bed
