"""Runs operations at a usual size and at ten times that: `growth.py WHAT [--engine NAME]`.

For each operation it prints the time, the processor time of all the cluster's processes, and the
peak memory of primacy's largest process, at both sizes. Run one WHAT at a time:

    tables       1,000 and 10,000 tables
    gateway      the same on two PostgreSQL shards
    size         0.4 and 4 GB
    connections  200 and 2,000 connections
    keys         10,000 and 100,000 keys in the store
    uptime       90 seconds and 15 minutes of short connections, locks and switchovers
"""

import argparse
import asyncio
import itertools
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import psycopg
import verify

import primacy
from primacy.coordination.api import Put, Txn
from primacy.health.drill.connections import connect_postgresql, connect_sqlite
from primacy.local.processes import processes_under
from primacy.local.shards import local_shards
from primacy.operations.verify.request import compare_now
from primacy.runtime.descriptors import allow_open_files
from primacy.runtime.processes import arguments_of

TABLE = "CREATE TABLE t{} (id INTEGER PRIMARY KEY, name TEXT UNIQUE, n INTEGER)"
TABLES_PER_COMMIT = 250
SETTINGS = {"cluster": {"lease_ttl_s": 15.0}, "verify": {"every_s": 0}}
WITHIN_S = 900
QUIET_CPU_S = 0.07  # In half a second.
SETTLE_WITHIN_S = 20
CONNECT = {"sqlite": connect_sqlite, "postgresql": connect_postgresql}
PARAMETER = {"sqlite": "?", "postgresql": "%s"}
FIGURES = defaultdict(list)
NUMBERS = itertools.count(1_000_000)


def record(name, **figures):
    print(name, {key: float(f"{value:.3g}") for key, value in figures.items()}, file=sys.stderr)
    for unit, value in figures.items():
        FIGURES[name, unit].append(value)


def status_mb(pid, key):
    with suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/status").read_text().partition(key)[2].split()[0]) / 1024
    return 0


def pids_under(directory):
    return [each.pid for each in processes_under(directory)]


def settle(directory):
    """Wait until the nodes have finished starting and the replicas have applied earlier work."""
    for _ in range(2 * SETTLE_WITHIN_S):
        before = {pid: own_cpu_s(pid) for pid in pids_under(directory)}
        time.sleep(0.5)
        if sum(max(0, own_cpu_s(pid) - cpu_s) for pid, cpu_s in before.items()) < QUIET_CPU_S:
            return


@contextmanager
def measured(directory, name, count=1):
    """Processes that end during the block are left out of its processor time."""
    settle(directory)
    before = {pid: own_cpu_s(pid) for pid in pids_under(directory)}
    for pid in before:
        with suppress(OSError):
            Path(f"/proc/{pid}/clear_refs").write_text("5")
    began_s = time.perf_counter()
    yield
    took_s, pids = time.perf_counter() - began_s, pids_under(directory)
    used_s = sum(max(0, own_cpu_s(pid) - before.get(pid, 0)) for pid in pids)
    peak_mb = max(status_mb(pid, "VmHWM:") for pid in pids if "python" in program_of(pid))
    record(name, ms=1000 * took_s / count, cpu_ms=1000 * used_s / count, peak_mb=peak_mb)


def own_cpu_s(pid):
    with suppress(OSError):
        return time.clock_gettime(~pid << 3 | 2)
    return 0


def program_of(pid):
    return next(iter(arguments_of(pid)), "")


def start(engine, settings=(), **options):
    return primacy.local_cluster(
        engine=engine,
        partitions=False,
        timeout_s=WITHIN_S,
        settings=SETTINGS | dict(settings),
        **options,
    )


def command(cluster, *words):
    argv = [sys.executable, "-m", "primacy", *words, "--config", cluster.config_path]
    subprocess.run(argv, check=True, stdout=subprocess.DEVNULL)


def compare(cluster):
    summary, _ = asyncio.run(compare_now(cluster.config, lambda _: None, mb_s=0))
    assert summary.is_equal, summary


def create_tables(connection, first, end):
    for begin in range(first, end, TABLES_PER_COMMIT):
        connection.execute("BEGIN")
        for number in range(begin, min(end, begin + TABLES_PER_COMMIT)):
            connection.execute(TABLE.format(number))
        connection.execute("COMMIT")


def switch_with(cluster, sessions):
    cluster.switchover()
    with ThreadPoolExecutor(20) as pool:
        answers = pool.map(lambda session: session.execute("SELECT 1").fetchall(), sessions)
        assert list(answers) == [[(1,)]] * len(sessions)


@contextmanager
def cluster_with_tables(engine, count):
    """SQLite's tables are imported, because each CREATE reads the whole schema on every node."""
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory, "db.sqlite") if engine == "sqlite" else None
        if source:
            with closing(sqlite3.connect(source, isolation_level=None)) as plain:
                create_tables(plain, 0, count)
        began_s = time.perf_counter()
        with start(engine, source=source) as cluster:
            if not source:
                with CONNECT[engine](cluster.url) as connection:
                    create_tables(connection, 0, count)
            record("Starting with the tables", ms=1000 * (time.perf_counter() - began_s))
            yield cluster


def tables(engine, sizes=(1000, 10_000)):
    for count in sizes:
        with cluster_with_tables(engine, count) as cluster, ExitStack() as stack:
            root, connect = cluster.config_path.parent, CONNECT[engine]
            sessions = [stack.enter_context(closing(connect(cluster.url))) for _ in range(20)]
            one = sessions[0]
            time.sleep(15)
            with measured(root, "A second without requests", 8):
                time.sleep(8)
            with measured(root, "A commit", 500):
                for key in range(500):
                    one.execute(f"INSERT INTO t1 (id) VALUES ({PARAMETER[engine]})", (key,))
            with measured(root, "CREATE TABLE", 10):
                for _ in range(10):
                    one.execute(TABLE.format(next(NUMBERS)))
            with measured(root, "ALTER TABLE", 3):
                for _ in range(3):
                    one.execute(f"ALTER TABLE t2 ADD COLUMN c{next(NUMBERS)} INTEGER")
            with measured(root, "`status`"):
                command(cluster, "status")
            with measured(root, "A switchover with 20 sessions"):
                switch_with(cluster, sessions)
            with measured(root, "`verify`"):
                compare(cluster)


def gateway(_engine, sizes=(1000, 10_000)):
    options = {"nodes": 1, "partitions": False, "settings": SETTINGS, "timeout_s": WITHIN_S}
    with local_shards(2, engine="postgresql", **options) as group:
        root, url = group.first.config_path.parents[1], group.describe()["postgres_url"]
        shard = [sys.executable, "-m", "primacy", "shard"]
        subprocess.run([*shard, "table", "t0", "--key", "id", "--url", group.url], check=True)
        for first, size in itertools.pairwise((0, *sizes)):
            for member in group.members.values():  # As a restored dump would.
                with connect_postgresql(member.url) as direct:
                    create_tables(direct, first, size)
            with psycopg.connect(url, autocommit=True) as one:
                with measured(root, "Taking the new tables in", size - first):
                    one.execute(TABLE.format(next(NUMBERS)))
                with measured(root, "CREATE TABLE"):
                    one.execute(TABLE.format(next(NUMBERS)))
            with measured(root, "A connection's first query"), connect_postgresql(url) as one:
                one.execute("SELECT n FROM t0 WHERE id = 0")
            with connect_postgresql(url) as one, measured(root, "A point query", 2000):
                for key in range(2000):
                    one.execute("SELECT n FROM t0 WHERE id = %s", (key,))


def size(engine, sizes=(400, 4000)):
    with start(engine, {"cluster": {"lease_ttl_s": 8.0}}) as cluster:
        root = cluster.config_path.parent
        for first, megabytes in itertools.pairwise((0, *sizes)):
            verify.fill(cluster, first * 1000, megabytes * 1000)
            cluster.wait_until_ready()
            for node in cluster.nodes:
                cluster.stop(node)
            with measured(root, "Start"):
                cluster.start()
            with measured(root, "Failover after a host's crash"):
                lost = cluster.kill()
                cluster.wait_until_ready()
            with measured(root, "Rejoin of the former primary"):
                cluster.start(lost)
            with measured(root, "`verify`"):
                compare(cluster)
            with measured(root, "Adding a node"):
                cluster.resize(4)
            cluster.resize(3)


def connections(engine, sizes=(200, 2000)):
    limit = sizes[-1] + 50
    allow_open_files(4 * limit)
    own = {"connections_max": limit}
    if engine == "postgresql":
        own = {"settings": {"max_connections": limit}}
    with start(engine, {engine: own, "router": {"hold_s": 120}}) as cluster, ExitStack() as stack:
        sessions, url = [], cluster.url
        for count in sizes:
            while len(sessions) < count:
                sessions.append(stack.enter_context(closing(CONNECT[engine](url))))
            with measured(cluster.config_path.parent, "A switchover, until all have answered"):
                switch_with(cluster, sessions)
            routers = [cluster.processes.pids(node)["router"] for node in cluster.nodes]
            record("The busiest router", peak_mb=max(status_mb(pid, "VmHWM:") for pid in routers))


@contextmanager
def watching_snapshots(directory):
    """Record for how long the longest snapshot's unfinished file has existed."""
    seen, stop = defaultdict(list), threading.Event()

    def watch():
        while not stop.wait(0.002):
            for path in directory.glob("snapshot-*.new"):
                seen[path].append(time.perf_counter())

    (thread := threading.Thread(target=watch)).start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    record("A snapshot", ms=1000 * max(times[-1] - times[0] for times in seen.values()))


async def keys_at(cluster, count):
    root, value = cluster.config_path.parent, bytes(100)
    async with primacy.open_store(cluster.store_url) as store, asyncio.TaskGroup() as tasks:

        async def put(numbers):
            for number in numbers:
                await store.txn(Txn(then=(Put(f"k{number}", value),)))

        async def renew(lease):
            while True:
                began_s = time.perf_counter()
                await store.renew(lease)
                delays_s.append(time.perf_counter() - began_s)
                await asyncio.sleep(0.01)

        for first in range(0, count, 100):
            await store.txn(Txn(then=tuple(Put(f"k{first + n}", value) for n in range(100))))
        with measured(root, "A put", 1000):
            await put(range(1000))
        delays_s = []
        renewing = tasks.create_task(renew((await store.grant(60)).lease))
        with watching_snapshots(cluster.config.state_dir(cluster.nodes[0]) / "store"):
            await asyncio.gather(*(put(range(2600)) for _ in range(8)))
        renewing.cancel()
        record("The slowest renewal of a lease", ms=1000 * max(delays_s))


def keys(engine, sizes=(10_000, 100_000)):
    with start(engine, store_only=True) as cluster:
        for count in sizes:
            asyncio.run(keys_at(cluster, count))
            cluster.stop(cluster.nodes[0])
            with measured(cluster.config_path.parent, "A member's restart"):
                cluster.start()


def record_resources(cluster):
    """Record the highest figures among the processes of each kind."""
    for part in ("agent", "router", "guard", "database"):
        pids = [cluster.processes.pids(node)[part] for node in cluster.nodes]
        files = max(len(list(Path(f"/proc/{pid}/fd").iterdir())) for pid in pids)
        record(f"The {part}", mb=max(status_mb(pid, "VmRSS:") for pid in pids), files=files)
    du = subprocess.run(["du", "-sk", cluster.config_path.parent], capture_output=True, check=False)
    record("The nodes' directories", mb=int(du.stdout.split()[0]) / 1024)


def uptime(engine, sizes=(90, 900)):
    with start(engine) as cluster:
        with closing(CONNECT[engine](cluster.url)) as one:
            one.execute("CREATE TABLE t AS SELECT 0 AS n")
        began_s = switched_s = time.monotonic()
        for seconds in sizes:
            while time.monotonic() < began_s + seconds:
                with (
                    primacy.lock(cluster.store_url, f"lock-{next(NUMBERS)}"),
                    closing(CONNECT[engine](cluster.url)) as one,
                ):
                    one.execute("UPDATE t SET n = n + 1")
                time.sleep(0.02)
                if time.monotonic() > switched_s + 15:
                    cluster.switchover(cluster.nodes[cluster.nodes.index(cluster.primary) - 1])
                    switched_s = time.monotonic()
            record_resources(cluster)


def main():
    works = {each.__name__: each for each in (tables, gateway, size, connections, keys, uptime)}
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("what", choices=works)
    parser.add_argument("--engine", choices=CONNECT, default="sqlite")
    parser.add_argument("--sizes", type=int, nargs=2, help="other sizes than the usual ones")
    options = parser.parse_args()
    works[options.what](options.engine, *filter(None, [options.sizes]))
    for (name, unit), (small, large) in FIGURES.items():
        print(f"{name:<40}{unit:<9}{small:>10.1f}{large:>10.1f}{large / (small or 1):>7.1f}x")


if __name__ == "__main__":
    main()
