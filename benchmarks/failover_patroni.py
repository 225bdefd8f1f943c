"""Compares the write outage of primacy and Patroni. Run `failover.py --peer patroni`.

Both manage three servers of the same PostgreSQL installation with one synchronous standby, one
after the other. The same clients write to both, without a proxy (see `outage_clients.py`).
Patroni gets the shortest timing that it accepts, and its etcd server never fails. Its
synchronous mode is strict, because otherwise a new primary commits without any standby.
"""

import http.client
import json
import os
import random
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count, pairwise
from pathlib import Path

from outage_clients import (
    HOST,
    fill,
    primary_of,
    query,
    saturating,
    wait_for,
    wait_for_replay,
    writing,
)

import primacy
from primacy.engines.postgresql.programs import find_bin_dir
from primacy.local.processes import send
from primacy.runtime.ports import PortBlocks
from primacy.runtime.processes import ProcessName, family, process_start_time

FAULTS = ("switchover", "crash", "host")
LOAD_S = 10
"""How long pgbench runs before each fault."""
SHARED_BUFFERS = "256MB"
IN_NAMESPACE = "PRIMACY_BENCHMARK_NAMESPACE"
INSTALLER = Path(__file__).parents[1] / "scripts/install_servers.py"
USER = "postgres" if os.geteuid() == 0 else None
PATRONI_TIMING = {"ttl": 20, "loop_wait": 1, "retry_timeout": 3, "primary_start_timeout": 0}


def enter_own_network():
    """Restart this program in a new network namespace, whose firewall it may change."""
    if os.geteuid() != 0:
        sys.exit("a dead host is simulated with nftables, which needs root")
    if not os.environ.get(IN_NAMESPACE):
        os.environ[IN_NAMESPACE] = "1"
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.orig_argv[1:]])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


@contextmanager
def dead_host(processes, ports):
    """Suspend a node and drop its packets. Killed processes would answer with resets."""
    listed = "{ " + ", ".join(map(str, ports)) + " }"
    rules = f"type filter hook input priority 0; tcp dport {listed} drop; tcp sport {listed} drop;"
    subprocess.run(
        ["nft", f"add table inet dead; add chain inet dead input {{ {rules} }}"], check=True
    )
    try:
        send(processes, signal.SIGSTOP)
        yield
    finally:
        send(processes, signal.SIGKILL)
        subprocess.run(["nft", "delete table inet dead"], check=True)


def tree(pid):
    return family(ProcessName(pid, process_start_time(pid) or 0))


class Patroni:
    """Three Patroni nodes and their etcd on loopback."""

    def __init__(self, stack, etcd_members=1):
        installed = subprocess.check_output([sys.executable, INSTALLER, "patroni"], text=True)
        self._program = Path(installed.strip()) / "bin/patroni"
        self.root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="patroni-")))
        if USER:
            shutil.chown(self.root, USER)
        ports = stack.enter_context(closing(PortBlocks(random.Random()))).take(6 + 2 * etcd_members)
        self.url, self.ports = "user=postgres password=bench dbname=postgres", ports[:3]
        self._api, self._etcd, self._running = ports[3:6], ports[6], {}
        urls = [f"http://{HOST}:{port}" for port in ports[6:]]
        peers = {f"etcd{number}": url for number, url in enumerate(urls[etcd_members:])}
        for client, (name, peer) in zip(urls[:etcd_members], peers.items(), strict=True):
            etcd = self._spawn(
                *("etcd", "--name", name, "--data-dir", self.root / name),
                *("--listen-client-urls", client, "--advertise-client-urls", client),
                *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
                *("--initial-cluster", ",".join(map("=".join, peers.items()))),
            )
            stack.callback(etcd.wait)
            stack.callback(etcd.kill)
        for node in range(3):
            stack.callback(self._kill, node)
        wait_for(lambda: self._request(self._etcd, "GET", "/health"), "etcd")

    def heal(self):
        for node in set(range(3)) - set(self._running):
            path = self.root / f"{node}.yml"
            path.write_text(json.dumps(self._config(node)))
            self._running[node] = self._spawn(self._program, path)
        wait_for(self._roles, "a healthy Patroni cluster")

    def inject(self, fault, stack):
        roles = wait_for(self._roles, "a healthy Patroni cluster")
        leader = int(roles["leader"][1:])
        if fault == "switchover":
            body = json.dumps({"leader": roles["leader"], "candidate": roles["sync_standby"]})
            if not self._request(self._api[leader], "POST", "/switchover", body):
                raise RuntimeError("Patroni refused the switchover")
        elif fault == "crash":
            os.kill(self._postmaster(leader), signal.SIGKILL)
        else:
            processes = tree(self._running[leader].pid) + tree(self._postmaster(leader))
            stack.callback(self._kill, leader)
            stack.enter_context(dead_host(processes, [self.ports[leader], self._api[leader]]))

    def _roles(self):
        answer = self._request(self._api[0], "GET", "/cluster")
        members = json.loads(answer)["members"] if answer else []
        roles = {
            each["role"]: each["name"]
            for each in members
            if each["state"] == ("running" if each["role"] == "leader" else "streaming")
        }
        return roles if len(roles) == 3 else None

    def _postmaster(self, node):
        pid = int((self.root / f"n{node}/postmaster.pid").read_text().split()[0])
        if pid < 0 or bytes(self.root) not in Path(f"/proc/{pid}/cmdline").read_bytes():
            raise ProcessLookupError(pid)
        return pid

    def _kill(self, node):
        if process := self._running.pop(node, None):
            send(tree(process.pid), signal.SIGKILL)
            process.wait()
            with suppress(OSError):
                send(tree(self._postmaster(node)), signal.SIGKILL)

    def _spawn(self, *argv):
        with (self.root / "log").open("ab") as log:
            environment = {"PATH": os.defpath, "HOME": str(self.root), "LC_ALL": "C.UTF-8"}
            return subprocess.Popen(
                argv, stdout=log, stderr=log, cwd=self.root, user=USER, env=environment
            )

    def _request(self, port, method, path, body=None):
        with suppress(OSError), closing(http.client.HTTPConnection(HOST, port, 60)) as connection:
            connection.request(method, path, body)
            response = connection.getresponse()
            return response.read() if response.status == 200 else None

    def _config(self, node):
        api, database = f"{HOST}:{self._api[node]}", f"{HOST}:{self.ports[node]}"
        parameters = {"shared_buffers": SHARED_BUFFERS, "dynamic_shared_memory_type": "mmap"}
        parameters |= {"unix_socket_directories": "", "wal_retrieve_retry_interval": "500ms"}
        return {
            "scope": "bench",
            "name": f"n{node}",
            "etcd3": {"host": f"{HOST}:{self._etcd}"},
            "restapi": {"listen": api, "connect_address": api},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": {
                    **PATRONI_TIMING,
                    "maximum_lag_on_failover": 1 << 40,
                    "synchronous_mode": True,
                    "synchronous_mode_strict": True,
                },
                "initdb": ["data-checksums"],
            },
            "postgresql": {
                "listen": database,
                "connect_address": database,
                "bin_dir": str(find_bin_dir()),
                "data_dir": str(self.root / f"n{node}"),
                "pgpass": str(self.root / f"n{node}.pgpass"),
                "use_pg_rewind": True,
                "basebackup": {"checkpoint": "fast"},
                "parameters": parameters,
                "pg_hba": [f"host all,replication all {HOST}/32 scram-sha-256"],
                "authentication": {
                    "superuser": {"username": "postgres", "password": "bench"},
                    "replication": {"username": "replicator", "password": "bench"},
                },
            },
        }


class Primacy:
    """A local cluster, with the same WAL segment size as Patroni's."""

    def __init__(self, stack, profile):
        server = {"initdb_options": [], "settings": {"shared_buffers": SHARED_BUFFERS}}
        settings = {"cluster": {"profile": profile}, "postgresql": server}
        self._cluster = cluster = stack.enter_context(
            primacy.local_cluster(engine="postgresql", partitions=False, settings=settings)
        )
        self.url, self.heal = cluster.url, cluster.start
        self.ports = [node.database_port for node in cluster.config.nodes.values()]

    def inject(self, fault, stack):
        cluster = self._cluster
        primary = cluster.primary
        if fault == "switchover":
            cluster.switchover()
        elif fault == "crash":
            cluster.processes.signal_part(primary, "database", signal.SIGKILL)
        else:
            ports = cluster.config.ports(primary).values()
            stack.callback(cluster.kill, primary)
            stack.enter_context(dead_host(cluster.processes.all_of(primary), ports))


def one_round(system, fault, ids, *, is_loaded):
    """Return the longest pause between acknowledged writes, and how many of them were lost."""
    system.heal()
    primary = primary_of(system.url, system.ports)
    wait_for_replay(system.url, system.ports)
    with ExitStack() as stack:
        pgbench = stack.enter_context(saturating(primary)) if is_loaded else None
        acknowledged = stack.enter_context(writing(system.url, system.ports, ids))
        wait_for(lambda: acknowledged, "the first write")
        # The random part keeps it out of step with either system's timers.
        time.sleep((LOAD_S if is_loaded else 1) + random.random())
        if pgbench is not None and pgbench.poll() is not None:
            raise RuntimeError("pgbench ended before the fault")
        first, connection = len(acknowledged) - 1, acknowledged[-1][2]
        system.inject(fault, stack)
        wait_for(
            lambda: sum(each[2] != connection for each in acknowledged[first:]) > 20,
            "writes to resume",
        )
        written = sorted(acknowledged)
    present = {row for (row,) in query(primary, "SELECT id FROM writes")}
    outage_s = max(after[0] - before[0] for before, after in pairwise(written[first:]))
    return outage_s, sum(row not in present for _, row, _ in written)


def measure(name, rows, options):
    """Add one system's results to the row of each fault."""
    with ExitStack() as stack:
        system = Primacy(stack, options.profile) if name == "primacy" else Patroni(stack)
        system.heal()
        primary, ids = primary_of(system.url, system.ports), count()
        query(primary, "CREATE TABLE writes (id int PRIMARY KEY)")
        if options.scale:
            fill(primary, options.scale)
        for fault, row in rows.items():
            results = [
                one_round(system, fault, ids, is_loaded=options.scale > 0)
                for _ in range(options.rounds)
            ]
            outages = sorted(round(each, 2) for each, _ in results)
            print(name, fault, *(f"{each} s" for each in outages), file=sys.stderr)
            row[f"{name}_s"] = round(statistics.median(each for each, _ in results), 3)
            row[f"{name}_range_s"] = [outages[0], outages[-1]]
            row[f"{name}_lost"] = sum(lost for _, lost in results)


def compare(options):
    faults = FAULTS if options.fault == "all" else options.fault.split(",")
    if not set(faults) <= set(FAULTS) or options.rounds < 1:
        sys.exit(f"--peer needs at least one round of {', '.join(FAULTS)}")
    if "host" in faults:
        enter_own_network()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    rows = {fault: {"fault": fault, "rounds": options.rounds} for fault in faults}
    measure("primacy", rows, options)
    if options.peer == "patroni":
        measure("patroni", rows, options)
        for row in rows.values():
            row["ratio"] = round(row["primacy_s"] / row["patroni_s"], 2)
    run = {"profile": options.profile, "scale": options.scale, "load": round(os.getloadavg()[0], 1)}
    if options.json:
        print(json.dumps({**run, "rows": list(rows.values())}))
    else:
        for row in (run, *rows.values()):
            print(" ".join(f"{key}={value}" for key, value in row.items()))
    return int(any(row["primacy_lost"] for row in rows.values()))
