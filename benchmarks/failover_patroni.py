"""Compares the write outage of primacy and Patroni. Run `failover.py --peer patroni`.

Both manage three servers of the same PostgreSQL installation with one synchronous standby, one
after the other. The same client writes to both with a multi-host connection string and no proxy.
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
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count, pairwise
from pathlib import Path

import psycopg

import primacy
from primacy.engines.postgresql.programs import find_bin_dir
from primacy.runtime.ports import PortBlocks
from primacy.runtime.processes import ProcessName, family, process_start_time

HOST = "127.0.0.1"
TARGETS = {"switchover": 0.3, "crash": 0.2, "host": 0.2}
INSTALLER = Path(__file__).parents[1] / "scripts/install_servers.py"
USER = "postgres" if os.geteuid() == 0 else None
PATRONI_TIMING = {"ttl": 20, "loop_wait": 1, "retry_timeout": 3, "primary_start_timeout": 0}


def wait_for(check, what):
    deadline = time.monotonic() + 120
    while not (found := check()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"gave up waiting for {what}")
        time.sleep(0.1)
    return found


def kill_tree(pid):
    for process in family(ProcessName(pid, process_start_time(pid) or 0)):
        with suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGKILL)


class Patroni:
    """Three Patroni nodes and one etcd server on loopback."""

    def __init__(self, stack):
        installed = subprocess.check_output([sys.executable, INSTALLER, "patroni"], text=True)
        self._program = Path(installed.strip()) / "bin/patroni"
        self._root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="patroni-")))
        if USER:
            shutil.chown(self._root, USER)
        ports = stack.enter_context(closing(PortBlocks(random.Random()))).take(8)
        self.url, self.ports = "user=postgres password=bench dbname=postgres", ports[:3]
        self._api, self._etcd, self._running = ports[3:6], ports[6], {}
        client, peer = (f"http://{HOST}:{port}" for port in ports[6:])
        etcd = self._spawn(
            *("etcd", "--listen-client-urls", client, "--advertise-client-urls", client),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
            *("--initial-cluster", f"default={peer}"),
        )
        stack.callback(etcd.wait)
        stack.callback(etcd.kill)
        for node in range(3):
            stack.callback(self._kill, node)
        wait_for(lambda: self._request(self._etcd, "GET", "/health"), "etcd")

    def heal(self):
        for node in set(range(3)) - set(self._running):
            path = self._root / f"{node}.yml"
            path.write_text(json.dumps(self._config(node)))
            self._running[node] = self._spawn(self._program, path)
        wait_for(self._roles, "a healthy Patroni cluster")

    def inject(self, fault):
        roles = wait_for(self._roles, "a healthy Patroni cluster")
        leader = int(roles["leader"][1:])
        if fault == "switchover":
            body = json.dumps({"leader": roles["leader"], "candidate": roles["sync_standby"]})
            if not self._request(self._api[leader], "POST", "/switchover", body):
                raise RuntimeError("Patroni refused the switchover")
        elif fault == "crash":
            os.kill(self._postmaster(leader), signal.SIGKILL)
        else:
            self._kill(leader)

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
        pid = int((self._root / f"n{node}/postmaster.pid").read_text().split()[0])
        if pid < 0 or bytes(self._root) not in Path(f"/proc/{pid}/cmdline").read_bytes():
            raise ProcessLookupError(pid)
        return pid

    def _kill(self, node):
        if process := self._running.pop(node, None):
            kill_tree(process.pid)
            process.wait()
            with suppress(OSError):
                kill_tree(self._postmaster(node))

    def _spawn(self, *argv):
        with (self._root / "log").open("ab") as log:
            environment = {"PATH": os.defpath, "HOME": str(self._root), "LC_ALL": "C.UTF-8"}
            return subprocess.Popen(
                argv, stdout=log, stderr=log, cwd=self._root, user=USER, env=environment
            )

    def _request(self, port, method, path, body=None):
        with suppress(OSError), closing(http.client.HTTPConnection(HOST, port, 60)) as connection:
            connection.request(method, path, body)
            response = connection.getresponse()
            return response.read() if response.status == 200 else None

    def _config(self, node):
        api, database = f"{HOST}:{self._api[node]}", f"{HOST}:{self.ports[node]}"
        parameters = {"shared_buffers": "32MB", "dynamic_shared_memory_type": "mmap"}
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
                    "synchronous_mode": True,
                    "synchronous_mode_strict": True,
                },
                "initdb": ["data-checksums"],
            },
            "postgresql": {
                "listen": database,
                "connect_address": database,
                "bin_dir": str(find_bin_dir()),
                "data_dir": str(self._root / f"n{node}"),
                "pgpass": str(self._root / f"n{node}.pgpass"),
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
        settings = {"cluster": {"profile": profile}, "postgresql": {"initdb_options": []}}
        self._cluster = cluster = stack.enter_context(
            primacy.local_cluster(engine="postgresql", partitions=False, settings=settings)
        )
        self.url, self.heal = cluster.url, cluster.start
        self.ports = [node.database_port for node in cluster.config.nodes.values()]

    def inject(self, fault):
        if fault == "switchover":
            self._cluster.switchover()
        elif fault == "crash":
            self._cluster.processes.signal_part(self._cluster.primary, "database", signal.SIGKILL)
        else:
            self._cluster.kill()


def connect(system):
    hosts = {"host": ",".join([HOST] * 3), "port": ",".join(map(str, system.ports))}
    return psycopg.connect(system.url, target_session_attrs="read-write", autocommit=True, **hosts)


@contextmanager
def writing(system, ids):
    """Yield a growing list of the time, row and connection number of each acknowledged write."""
    acknowledged, stop = [], threading.Event()

    def write():
        for attempt in count():
            with suppress(psycopg.Error), connect(system) as connection:
                while not stop.wait(0.01):
                    connection.execute("INSERT INTO writes VALUES (%s)", [row := next(ids)])
                    acknowledged.append((time.monotonic(), row, attempt))
            if stop.wait(0.05):
                return

    thread = threading.Thread(target=write, daemon=True)
    thread.start()
    try:
        yield acknowledged
    finally:
        stop.set()
        thread.join(10)


def one_round(system, fault, ids):
    """Return the longest pause between acknowledged writes, and how many of them were lost."""
    system.heal()
    with connect(system) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS writes (id int PRIMARY KEY)")
    with writing(system, ids) as acknowledged:
        wait_for(lambda: acknowledged, "the first write")
        time.sleep(1 + random.random())  # Do not stay in step with either system's timers.
        first, attempt = len(acknowledged) - 1, acknowledged[-1][2]
        system.inject(fault)
        wait_for(lambda: sum(each[2] > attempt for each in acknowledged) > 20, "writes to resume")
    with connect(system) as connection:
        present = {row for (row,) in connection.execute("SELECT id FROM writes")}
    outage_s = max(after[0] - before[0] for before, after in pairwise(acknowledged[first:]))
    return outage_s, sum(row not in present for _, row, _ in acknowledged)


def compare(options):
    faults = list(TARGETS) if options.fault == "all" else options.fault.split(",")
    if not set(faults) <= set(TARGETS) or options.rounds < 1:
        sys.exit(f"--peer needs at least one round of {', '.join(TARGETS)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    rows = {fault: {"fault": fault, "rounds": options.rounds} for fault in faults}
    for name in ("primacy", "patroni"):
        with ExitStack() as stack:
            system = Primacy(stack, options.profile) if name == "primacy" else Patroni(stack)
            ids = count()
            for fault, row in rows.items():
                results = [one_round(system, fault, ids) for _ in range(options.rounds)]
                print(name, fault, *(f"{each:.2f} s" for each, _ in results), file=sys.stderr)
                row[f"{name}_s"] = round(statistics.median(each for each, _ in results), 3)
                row[f"{name}_lost"] = sum(lost for _, lost in results)
    for fault, row in rows.items():
        row.update(ratio=round(row["primacy_s"] / row["patroni_s"], 2), target=TARGETS[fault])
    load = round(os.getloadavg()[0], 1)
    if options.json:
        print(json.dumps({"profile": options.profile, "load": load, "rows": list(rows.values())}))
    else:
        print(f"profile {options.profile}, load {load}")
        for row in rows.values():
            print(" ".join(f"{key}={value}" for key, value in row.items()))
    return int(any(row["primacy_lost"] for row in rows.values()))
