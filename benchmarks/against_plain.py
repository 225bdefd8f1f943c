"""Compares a cluster, through its router, with three plain servers that replicate synchronously.

    .venv/bin/python benchmarks/against_plain.py mariadb|mysql|postgresql [--sync-ms 2] [--backlog]

The work is sysbench's, or pgbench's on PostgreSQL. Rounds alternate between the two clusters, and
each begins when the replicas have applied the previous one. `--sync-ms` delays every sync of every
process, and needs root. `--backlog` instead writes at full rate for two minutes, and then crashes
the primary. `--release 0.8.0` compares with a cluster of that release instead of plain servers.
MySQL's programs must be on PATH.
"""

import argparse
import json
import os
import random
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pymysql
from plain_clusters import CACHE_MB, start_plain

import primacy
from primacy.engines.postgresql.programs import find_bin_dir
from primacy.runtime.ports import PortBlocks

sys.path.append(str(Path(__file__).parents[1]))
from tests import releases, servers
from tests.integration.partial.syncs import SyncFault, Syncs

ROWS = 50_000
"""Updating them all logs about 20 MB."""
RELEASE_CLUSTER = """
import json, sys, primacy
engine, settings = sys.argv[1], json.loads(sys.argv[2])
with primacy.local_cluster(engine=engine, partitions=False, settings=settings) as cluster:
    nodes = cluster.config.nodes
    ports = [nodes[each].database_port for each in cluster.replicas]
    print(json.dumps([cluster.url, nodes[cluster.primary].rw_port, *ports]), flush=True)
    sys.stdin.read()
"""


class Side:
    """One of the two clusters."""

    def __init__(self, url: str, port: int, replica_ports: list[int]) -> None:
        self.url = urlsplit(url)
        self.port = port
        self.replica_ports = replica_ports
        self.is_postgresql = self.url.scheme.startswith("postgres")
        self._mark = 0

    def connect(self, port: int = 0):
        account = {"host": "127.0.0.1", "user": self.url.username, "password": self.url.password}
        if self.is_postgresql:
            return psycopg.connect(**account, port=port or self.port, dbname="app")
        return pymysql.connect(**account, port=port or self.port, database="app")

    def execute(self, statement: str, port: int = 0):
        with closing(self.connect(port)) as connection, connection.cursor() as cursor:
            cursor.execute(statement)
            row = cursor.fetchone() if cursor.description else None
            connection.commit()
        return row

    def prepare(self) -> None:
        self.execute("CREATE TABLE marks (id int PRIMARY KEY)")
        if self.is_postgresql:
            self._pgbench("-i", "-s10", "-IdtGvp")
        else:
            self._sysbench("oltp_write_only", "prepare")
        self.catch_up()

    def catch_up(self) -> float:
        """Return how long the replicas take to apply what has been written."""
        self._mark += 1
        began_s = time.monotonic()
        self.execute(f"INSERT INTO marks VALUES ({self._mark})")
        for port in self.replica_ports:
            while not self._has_mark(port):
                time.sleep(0.05)
        return time.monotonic() - began_s

    def _has_mark(self, port: int) -> bool:
        with suppress(pymysql.MySQLError, psycopg.Error):  # The table may not have arrived yet.
            return self.execute(f"SELECT 1 FROM marks WHERE id = {self._mark}", port) is not None
        return False

    def rate(self, script: str, clients: int, seconds: int) -> float:
        if self.is_postgresql:
            report = self._pgbench("-n", "-b", script, f"-c{clients}", f"-T{seconds}")
            return float(re.search(r"tps = ([\d.]+)", report)[1])
        report = self._sysbench(f"--threads={clients}", f"--time={seconds}", script, "run")
        return float(re.search(r"transactions: +\d+ +\(([\d.]+)", report)[1])

    def large_commits_per_s(self) -> float:
        """Only the commit is timed, since that is when other writers wait."""
        with closing(self.connect()) as connection, connection.cursor() as cursor:
            cursor.execute(f"UPDATE sbtest1 SET pad = REVERSE(pad) WHERE id <= {ROWS}")
            began_s = time.monotonic()
            connection.commit()
            return 1 / (time.monotonic() - began_s)

    def _pgbench(self, *words: str) -> str:
        url = f"postgresql://{self.url.username}:{self.url.password}@127.0.0.1:{self.port}/app"
        argv = [find_bin_dir() / "pgbench", *words, url]
        return subprocess.check_output(argv, text=True, stderr=subprocess.STDOUT)

    def _sysbench(self, *words: str) -> str:
        login = {"host": "127.0.0.1", "port": self.port, "db": "app"}
        login |= {"user": self.url.username, "password": self.url.password}
        argv = [
            servers.program("sysbench", "sysbench"),
            *(f"--mysql-{name}={each}" for name, each in login.items()),
            *(f"--table-size={ROWS}", "--rand-type=uniform", "--db-ps-mode=disable"),
        ]
        return subprocess.check_output([*argv, *words], text=True)


def workloads(engine: str, seconds: int) -> dict:
    if engine == "postgresql":
        runs = [("simple-update", 1), ("simple-update", 32), ("tpcb-like", 32), ("select-only", 32)]
    else:
        runs = [("oltp_insert", 1), ("oltp_insert", 32), ("oltp_write_only", 32)]
        runs.append(("oltp_read_only", 32))
    work = {
        f"{script}, {clients} clients": partial(
            Side.rate, script=script, clients=clients, seconds=seconds
        )
        for script, clients in runs
    }
    return work if engine == "postgresql" else work | {"20 MB": Side.large_commits_per_s}


def compare(ours: Side, plain: Side, options) -> None:
    def measure(side: Side, work) -> float:
        rate = work(side)
        side.catch_up()
        return rate

    for name, work in workloads(options.engine, options.seconds).items():
        if re.search(options.only, name):
            rounds = [(measure(ours, work), measure(plain, work)) for _ in range(options.rounds)]
            own, other = map(statistics.median, zip(*rounds, strict=True))
            ratios = sorted(first / second for first, second in rounds)
            print(
                f"{name}: {own:.1f}/s against {other:.1f}/s, ratio {statistics.median(ratios):.2f}"
                f" ({ratios[0]:.2f} to {ratios[-1]:.2f}), load {os.getloadavg()[0]:.1f}",
                flush=True,
            )


def crash_after_backlog(cluster, ours: Side, options) -> None:
    script = "tpcb-like" if ours.is_postgresql else "oltp_write_only"
    rate = ours.rate(script, 32, options.backlog)
    status = [
        sys.executable,
        "-m",
        "primacy.cli.main",
        "status",
        "--json",
        "-c",
        cluster.config_path,
    ]
    nodes = json.loads(subprocess.run(status, capture_output=True, check=False).stdout)["nodes"]
    lags_s = [each["behind_s"] for each in nodes if each["node"] in cluster.replicas]
    database = cluster.processes.pids(cluster.primary)["database"]
    ours.port = cluster.config.nodes[cluster.replicas[0]].rw_port
    began_s = time.monotonic()
    os.kill(database, signal.SIGKILL)
    while True:
        with suppress(pymysql.MySQLError, psycopg.Error):
            ours.execute("DELETE FROM marks")
            break
    print(
        f"{script} at {rate:.0f}/s for {options.backlog} s: the replicas lag by {lags_s} s,"
        f" and a crash pauses writes for {time.monotonic() - began_s:.1f} s"
    )


def start_release(stack: ExitStack, options, root: Path, settings: dict) -> Side:
    source = releases.unpack(options.release, root / "release") / "src"
    argv = [sys.executable, "-c", RELEASE_CLUSTER, options.engine, json.dumps(settings)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    environment = os.environ | {"PYTHONPATH": str(source)}
    process = stack.enter_context(subprocess.Popen(argv, env=environment, **pipes))
    url, port, *replica_ports = json.loads(process.stdout.readline())
    return Side(url, port, replica_ports)


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("engine", choices=("mariadb", "mysql", "postgresql"))
    parser.add_argument("--seconds", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--sync-ms", type=float, default=0)
    parser.add_argument("--only", default="", help="a pattern for the names of the workloads")
    parser.add_argument("--direct", action="store_true", help="bypass the router")
    parser.add_argument("--release", choices=releases.COMMITS)
    parser.add_argument("--backlog", type=int, nargs="?", const=120, metavar="SECONDS")
    return parser.parse_args()


def main():
    options = parse_options()
    syncs = Syncs()
    if options.sync_ms:
        syncs.intercept()
    cache = {"innodb_buffer_pool_mb": CACHE_MB}
    if options.engine == "postgresql":
        cache = {"settings": {"shared_buffers": f"{CACHE_MB}MB"}, "initdb_options": []}
    settings = {"cluster": {"lease_ttl_s": 10.0}, options.engine: cache}
    with ExitStack() as stack:
        cluster = stack.enter_context(
            primacy.local_cluster(engine=options.engine, partitions=False, settings=settings)
        )
        nodes = cluster.config.nodes
        replica_ports = [nodes[each].database_port for each in cluster.replicas]
        primary = nodes[cluster.primary]
        port = primary.database_port if options.direct else primary.rw_port
        sides = [Side(cluster.url, port, replica_ports)]
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="plain-")))
        if options.release:
            root.chmod(0o755)
            sides.append(start_release(stack, options, root, settings))
        elif not options.backlog:
            ports = list(stack.enter_context(closing(PortBlocks(random.Random()))).take(3))
            sides.append(Side(start_plain(stack, options.engine, root, ports), ports[0], ports[1:]))
        for side in sides:
            side.prepare()
        syncs.fault = SyncFault(Path("/"), delay_s=options.sync_ms / 1000)
        if options.backlog:
            crash_after_backlog(cluster, *sides, options)
        else:
            compare(*sides, options)
        syncs.fault = None


if __name__ == "__main__":
    main()
