"""Clusters whose nodes know each other by name, with the resolver's default time limits."""

import json
import subprocess
import sys
import tempfile
import time
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import wraps
from pathlib import Path

import pytest
from tests import servers
from tests.integration.crash.dialects import DIALECTS, query
from tests.integration.crash.report import Report
from tests.integration.crash.run import play
from tests.integration.crash.schedule import draw_round_with_names
from tests.integration.crash.short_rounds import SETUP
from tests.integration.multiprimary import mariadb_sql, sites
from tests.integration.partial import clients
from tests.integration.partial.testbed import NODES, configured
from tests.loops import why_no_loop
from tests.name_servers import NamedNamespaces, NameServers, isolated
from tests.polling import until
from tests.resolver import forget_names

from primacy.clock import SystemClock
from primacy.errors import PrimacyError
from primacy.local.cluster import Cluster, run_blocking
from primacy.local.network import why_no_namespaces
from primacy.local.programs import run
from primacy.local.readiness import cluster_problems, read_view
from primacy.node.store.access import store_of

pytestmark = [pytest.mark.integration, pytest.mark.servers]

ENGINES = ["sqlite", "postgresql", "mariadb", "mysql"]
LEASE_S = 6.0
PRIMACY = [sys.executable, "-m", "primacy.cli.main"]


def in_namespaces(test):
    @wraps(test)
    def wrapper(*arguments, **options):
        if reason := why_no_namespaces():
            pytest.skip(f"unavailable: {reason}")
        isolated(lambda: test(*arguments, **options))

    return wrapper


class Ipv6Namespaces(NamedNamespaces):
    """The names have only IPv6 addresses."""

    def _publish(self):
        run(["ip", "address", "add", "fd00::fe/64", "dev", self._tag, "nodad"])
        for node, number in self._numbers.items():
            self.name_servers.addresses[self.host(node)] = address = f"fd00::{number}"
            run(
                self.inside(node, ["ip", "address", "add", f"{address}/64", "dev", "eth0", "nodad"])
            )


class Bed:
    def __init__(self, processes):
        self.processes, self.cluster = processes, Cluster(processes)
        self.config, self.name_servers = self.cluster.config, processes.network.name_servers
        self.row_count = 0

    def start_nodes(self):
        """Start the nodes that are down, and wait until all are in sync."""
        since_s = time.time()
        self.processes.start_all()

        async def is_ready():
            with suppress(PrimacyError):
                async with store_of(self.config) as store:
                    view = await read_view(store, SystemClock())
                return not cluster_problems(self.config, view, NODES, since_s)
            return False

        until(lambda: run_blocking(is_ready()), "all nodes are in sync", within_s=300)

    def start(self):
        self.start_nodes()
        DIALECTS[self.config.cluster.engine].create_user(self.config, self.cluster.primary)
        self.execute(NODES[0], "CREATE TABLE t (id INTEGER PRIMARY KEY)")

    def execute(self, node, statement):
        with closing(clients.connect(self.config, [self.config.node(node).rw])) as connection:
            return query(connection, statement)

    def write_through(self, *nodes):
        """A write is confirmed only once a replica has reached the primary too."""

        def write(node):
            self.row_count += 1
            with suppress(*clients.ERRORS):
                self.execute(node, f"INSERT INTO t VALUES ({self.row_count})")
                return True
            return False

        for node in nodes:
            until(lambda node=node: write(node), f"a write through {node}")

    def command(self, *arguments, node=NODES[0]):
        """Run it on a node's host, whose look-ups are not spared."""
        words = self.processes.network.inside(node, [*PRIMACY, *map(str, arguments)])
        return subprocess.run(
            words, cwd=self.processes.root, capture_output=True, text=True, check=False
        )


@contextmanager
def cluster_of(engine, network=NamedNamespaces, settings=None, **options):
    settings = {"cluster": {"lease_ttl_s": LEASE_S}, **(settings or {})}
    settings[engine] = DIALECTS[engine].settings(engine, None)
    with (
        tempfile.TemporaryDirectory(prefix="primacy-names-") as root,
        pytest.MonkeyPatch.context() as patch,
    ):
        forget_names(patch)  # Earlier clusters had the same names.
        Path(root).chmod(0o755)
        with configured(Path(root), engine, settings, network_type=network, **options) as processes:
            try:
                yield Bed(processes)
            except BaseException as error:
                for node in processes.nodes.values():
                    error.add_note(node.log.read_text()[-3000:] if node.log.exists() else "")
                raise


@pytest.mark.soak_on("postgresql", "mariadb", "mysql")
@pytest.mark.release_on("postgresql")
@pytest.mark.release_on("mariadb")
@pytest.mark.parametrize("engine", ENGINES)
@in_namespaces
def test_failover_and_restart_need_no_name_server(engine):
    with cluster_of(engine) as bed:
        bed.start()
        with bed.name_servers.troubled("both-silent"):
            former = bed.cluster.kill()
            bed.write_through(*(node for node in NODES if node != former))
            bed.start_nodes()
            bed.write_through(former)


@pytest.mark.soak
@pytest.mark.parametrize("engine", ENGINES)
@in_namespaces
def test_names_with_only_ipv6_addresses_work_and_lookups_do_not_grow_with_connections(engine):
    with cluster_of(engine, Ipv6Namespaces) as bed:
        bed.start()
        bed.cluster.kill()
        bed.start_nodes()
        bed.write_through(*NODES)

        # Each look-up is two queries. PostgreSQL's and MySQL's clients would add their own.
        primary, replica = bed.config.node(bed.cluster.primary).host, bed.cluster.replicas[0]
        before, began_s = bed.name_servers.queries[primary], time.monotonic()
        for _ in range(200):
            bed.execute(replica, "SELECT 1")
        lookups = (bed.name_servers.queries[primary] - before) / 2
        assert lookups <= 4 * (time.monotonic() - began_s) + 12


@pytest.mark.soak
@pytest.mark.release
@in_namespaces
def test_commands_work_with_one_silent_name_server_and_name_the_cause():
    with cluster_of("sqlite") as bed:
        bed.start()
        (bed.processes.root / "password").write_text(clients.PASSWORD)
        (bed.processes.root / "password").chmod(0o600)
        login = ("--user", clients.USER, "--password-file", "password")
        with bed.name_servers.troubled("first-silent"):
            status = json.loads(bed.command("status", "--json").stdout)
            assert status["problems"] == []
            assert "the look-up of n2.nodes.test is slow" in str(status["notes"])
            for words in (("sql", *login, "-c", "SELECT 1"), ("lock", "report", "--", "true")):
                done = bed.command(*words)
                assert done.returncode == 0, done.stderr
        with bed.name_servers.troubled("both-fail"):
            for name in ("status", "doctor"):
                done = bed.command(name)
                assert done.returncode == 1
                assert "n2.nodes.test fails" in " ".join(done.stdout.split())
            spared = [*PRIMACY, "status", "--json", "--config", bed.processes.config_path]
            until(
                lambda: (
                    b"on n1, n2, n3"
                    in subprocess.run(spared, capture_output=True, check=False).stdout
                )
            )


@pytest.mark.soak
@in_namespaces
def test_no_lease_on_an_outside_store_is_lost():
    """The lock's holder must open new connections, because etcd is restarted."""
    with tempfile.TemporaryDirectory() as data, cluster_of("sqlite") as bed:
        network = bed.processes.network
        url = f"http://{network.clients_host}:2379"
        bed.name_servers.addresses["etcd.test"] = network.clients_host
        etcd = [servers.program("etcd-newest", "etcd"), f"--data-dir={data}", "--log-level=error"]
        etcd += [f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
        held, done = Path(data, "held"), Path(data, "done")
        lock = [*PRIMACY, "lock", "--store", "etcd://etcd.test:2379", "--ttl", "8", "report", "--"]
        lock += ["sh", "-c", f"touch {held}; until [ -e {done} ]; do sleep 0.1; done"]
        server = subprocess.Popen(etcd)
        try:
            with bed.name_servers.troubled("first-silent"):
                holder = subprocess.Popen(network.inside(NODES[0], lock))
                until(lambda: held.exists() or holder.poll() is not None)
            with bed.name_servers.troubled("both-silent"):
                time.sleep(11)  # This outlasts the HTTP client's own cache.
                server.kill()
                server.wait()
                server = subprocess.Popen(etcd)
                time.sleep(12)
        finally:
            done.touch()
            code = holder.wait()
            server.kill()
            server.wait()
        assert code == 0


@pytest.mark.soak
@in_namespaces
def test_mariadb_link_connects_again_without_a_name_server():
    with (
        closing(NameServers()) as name_servers,
        sites.single_mariadb("east") as east,
        sites.single_mariadb("west") as west,
    ):
        name_servers.addresses["east.test"] = "127.0.0.1"
        sites.command(east, "link", "add", "west", west.config_path)
        url = sites.command(east, "link", "url")["url"].replace("127.0.0.1", "east.test")
        sites.command(west, "link", "add", "east", url)
        mariadb_sql.run(east, "CREATE TABLE t(id INT PRIMARY KEY, v VARCHAR(20))")
        sites.verify(west)
        with name_servers.troubled("both-fail"):
            east.kill()
            east.start()
            mariadb_sql.run(east, "INSERT INTO t VALUES (1, 'a')")
            sites.wait_for(lambda: mariadb_sql.values(west), ["a"])


@pytest.mark.soak
@in_namespaces
def test_remedy_for_an_own_name_on_loopback_forms_the_cluster():
    with cluster_of("sqlite") as bed:
        bed.name_servers.own_address = "127.0.1.1"
        done = bed.command("run", "--node", NODES[0])
        assert done.returncode != 0
        assert "Set the node's `listen` to 0.0.0.0" in " ".join(done.stderr.split())
    listening = {"nodes": {node: {"listen": "0.0.0.0"} for node in NODES}}
    with cluster_of("sqlite", settings=listening) as bed:
        bed.name_servers.own_address = "127.0.1.1"
        bed.start()
        former = bed.cluster.kill()
        bed.write_through(*(node for node in NODES if node != former))


@pytest.mark.soak
@pytest.mark.release_on("postgresql")
@pytest.mark.parametrize("engine", ENGINES)
@in_namespaces
def test_crashes_with_trouble_and_exchanged_addresses_lose_nothing(engine):
    if reason := why_no_loop():
        pytest.skip(f"unavailable: {reason}")
    report, rounds = Report(), [draw_round_with_names(1, number) for number in (1, 2, 4)]
    play(engine, replace(SETUP, has_names=True), rounds, report, 10.0, restores=False)
    assert report.counts["Faults"]["exchange of addresses"] == 2
