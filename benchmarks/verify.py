"""Measure the comparison of copies: `verify.py WHAT [--engine NAME] [--megabytes N ...]`.

`size` fills a three-node cluster step by step. At each size it prints how long a comparison takes,
and the processor time and peak memory of the side processes. The targets are a time in proportion
to the size, and the same memory.

`cost` keeps the cluster busy with updates of random rows, with and without a comparison in the
background, in turns. The target is a loss of throughput below 5%.

`tables` times a comparison of a thousand empty tables on MariaDB or MySQL.

`migration` runs 600 schema changes through the router of MariaDB or MySQL, of which 150 need a
check. With `--scripts`, it runs those files instead, and goes on after errors. With `--against`, it
also runs on the source tree of another release. The target is at most 1.5 times as long as with
0.8.0.
"""

import argparse
import asyncio
import getpass
import json
import multiprocessing
import os
import random
import signal
import statistics
import subprocess
import sys
from contextlib import closing
from multiprocessing.sharedctypes import Synchronized
from pathlib import Path
from pkgutil import resolve_name
from urllib.parse import urlsplit

import pymysql

import primacy
from primacy.clock import SystemClock
from primacy.config import Config
from primacy.coordination.jobs import Jobs
from primacy.daemon.services import PROGRAM
from primacy.local.cluster import Cluster
from primacy.node.store.access import store_of
from primacy.operations.verify.request import compare_now, request_comparison
from primacy.runtime.processes import find_processes

ROW_BYTES = 1000
ROWS_PER_STEP = 10_000
WRITERS = 4
TICK_S = 1 / os.sysconf("SC_CLK_TCK")
NUMBERS = """WITH RECURSIVE d(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM d WHERE i < 99)
SELECT a.i * 100 + b.i AS i FROM d a, d b"""


def fill(cluster: Cluster, first: int, end: int) -> None:
    body = "x" * (ROW_BYTES - 20)
    with closing(resolve_name(cluster.config.engine.drill_connect)(cluster.url)) as connection:
        cursor = connection.cursor()
        cursor.execute("CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, n INT, body TEXT)")
        for start in range(first, end, ROWS_PER_STEP):
            cursor.execute(f"INSERT INTO t SELECT {start} + i, 0, '{body}' FROM ({NUMBERS}) n")
            connection.commit()


def side_processes(cluster: Cluster) -> list[int]:
    wanted = {PROGRAM, "verify", str(cluster.config_path)}
    return [each.pid for each in find_processes(wanted.issubset)]


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) * TICK_S


def peak_mb(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


def measure_size(cluster: Cluster, sizes_mb: list[int]) -> None:
    row_count = 0
    for size_mb in sizes_mb:
        filled, row_count = row_count, size_mb * 1_000_000 // ROW_BYTES
        fill(cluster, filled, row_count)
        cluster.wait_until_ready()
        for pid in side_processes(cluster):  # Each size gets processes of its own.
            os.kill(pid, signal.SIGTERM)
        summary, _ = asyncio.run(compare_now(cluster.config, lambda _: None, mb_s=0))
        pids = side_processes(cluster)
        figures = {
            "megabytes": size_mb,
            "is_equal": summary.is_equal,
            "seconds": round(summary.finished_at_s - summary.started_at_s, 1),
            "cpu_seconds": round(sum(map(cpu_s, pids)), 1),
            "peak_mb": round(max(map(peak_mb, pids))),
        }
        print(json.dumps(figures), flush=True)


def write(connect: str, url: str, row_count: int, commits: Synchronized[int]) -> None:
    rng = random.Random()
    connection = resolve_name(connect)(url)
    while True:
        connection.cursor().execute(f"UPDATE t SET n = n + 1 WHERE id = {rng.randrange(row_count)}")
        connection.commit()
        commits.value += 1


async def rate(
    config: Config, counters: list[Synchronized[int]], *, for_s: float, is_on: bool
) -> float:
    """Commits per second. The comparison's processes have started before the clock does."""
    async with store_of(config) as store:
        jobs = Jobs(store, SystemClock())
        if is_on:
            job = await request_comparison(jobs, mb_s=config.verify.mb_s, is_background=True)
            while not (await jobs.get(job.id)).steps:
                await jobs.clock.sleep(0.1)
        before = sum(each.value for each in counters)
        await asyncio.sleep(for_s)
        commits = sum(each.value for each in counters) - before
        if is_on:
            await jobs.cancel(job.id, ())  # This fails if it has ended; use more data then.
    return commits / for_s


def measure_cost(cluster: Cluster, size_mb: int, rounds: int, round_s: float) -> None:
    row_count = size_mb * 1_000_000 // ROW_BYTES
    fill(cluster, 0, row_count)
    context = multiprocessing.get_context("fork")
    counters = [context.Value("q", 0) for _ in range(WRITERS)]
    connect = cluster.config.engine.drill_connect
    writers = [
        context.Process(target=write, args=(connect, cluster.url, row_count, each))
        for each in counters
    ]
    rates: dict[bool, list[int]] = {False: [], True: []}
    for writer in writers:
        writer.start()
    try:
        asyncio.run(rate(cluster.config, counters, for_s=5, is_on=True))
        for is_on in [False, True, True, False] * (rounds // 2):
            measured = asyncio.run(rate(cluster.config, counters, for_s=round_s, is_on=is_on))
            rates[is_on].append(round(measured))
    finally:
        for writer in writers:
            writer.kill()
    loss = 1 - sum(rates[True]) / sum(rates[False])
    print(json.dumps({"without": rates[False], "with": rates[True], "loss": round(loss, 3)}))


def run_as_root(cluster: Cluster, database: str, statements: list[str]) -> float:
    """Return the seconds that the statements take on the primary's own socket."""
    socket = str(cluster.config.state_dir(cluster.primary) / "run" / "db.sock")
    clock = SystemClock()
    with pymysql.connect(
        unix_socket=socket, user=getpass.getuser(), database=database, autocommit=True
    ) as connection:
        began_s = clock.now_s()
        for statement in statements:
            connection.query(statement)
        return clock.now_s() - began_s


def created(count: int) -> list[str]:
    columns = "id int PRIMARY KEY, a varchar(20), b text, c datetime, KEY (a)"
    return [f"CREATE TABLE t{number} ({columns})" for number in range(count)]


def measure_tables(cluster: Cluster) -> None:
    run_as_root(cluster, "app", created(1000))
    for _ in range(2):  # The first waits for the replicas, and starts the side processes.
        summary, _ = asyncio.run(compare_now(cluster.config, lambda _: None, mb_s=0))
    seconds = round(summary.finished_at_s - summary.started_at_s, 1)
    print(json.dumps({"is_equal": summary.is_equal, "seconds": seconds}))


def measure_migration(cluster: Cluster, scripts: list[Path], rounds: int) -> None:
    names = [f"t{number}" for number in range(150)]
    changes = (
        "INSERT INTO {} (id) VALUES (1)",
        "CREATE INDEX i ON {} (c)",
        "ALTER TABLE {} ADD d int",
        "ALTER TABLE {} MODIFY a varchar(30)",
    )
    migration = [*created(len(names)), *(each.format(name) for each in changes for name in names)]
    text = b"\n".join(each.read_bytes() for each in scripts) or ";\n".join(migration).encode()
    url, clock, seconds = urlsplit(cluster.url), SystemClock(), []
    client = [cluster.config.cluster.engine, "--no-defaults", "--force", "app"]
    client += [f"--host={url.hostname}", f"--port={url.port}", f"--user={url.username}"]
    for _ in range(rounds):
        run_as_root(cluster, "app", ["DROP DATABASE app", "CREATE DATABASE app"])
        asyncio.run(clock.sleep(5))  # The replicas catch up, and earlier checks end.
        began_s = clock.now_s()
        environment = os.environ | {"MYSQL_PWD": url.password or ""}
        done = subprocess.run(client, input=text, env=environment, capture_output=True, check=False)
        seconds.append(round(clock.now_s() - began_s, 2))
    print(json.dumps({"seconds": seconds, "errors": done.stderr.count(b"ERROR ")}))


def compare_migration(source: Path) -> None:
    """Run this command with the present source, and with the one in `source`."""
    command = [sys.executable, *sys.argv, "--against", ""]
    results = {}
    for name, path in (("other", {"PYTHONPATH": str(source / "src")}), ("present", {})):
        results[name] = json.loads(subprocess.check_output(command, env=os.environ | path))
    other, present = (statistics.median(each["seconds"]) for each in results.values())
    print(json.dumps(results | {"ratio": round(present / other, 2)}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=("size", "cost", "tables", "migration"))
    parser.add_argument("--engine", default="sqlite")
    parser.add_argument("--megabytes", type=int, nargs="+", default=[200, 2000])
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--round-seconds", type=float, default=10.0)
    parser.add_argument("--scripts", type=Path, nargs="+", default=[])
    parser.add_argument("--against", default="")
    options = parser.parse_args()
    if options.against:
        return compare_migration(Path(options.against))
    every_s = 86_400 if options.what == "migration" else 0
    settings = {"cluster": {"lease_ttl_s": 15.0}, "verify": {"every_s": every_s}}
    with primacy.local_cluster(
        engine=options.engine, settings=settings, partitions=False, timeout_s=300
    ) as cluster:
        if options.what == "size":
            measure_size(cluster, options.megabytes)
        elif options.what == "tables":
            measure_tables(cluster)
        elif options.what == "migration":
            measure_migration(cluster, options.scripts, options.rounds)
        else:
            measure_cost(cluster, options.megabytes[0], options.rounds, options.round_seconds)
    return None


if __name__ == "__main__":
    main()
