"""Compare the SQLite driver and server with those of an earlier release, in one run.

    python benchmarks/sqlite_vs_release.py [--release 1942e86b] [--rounds 9] [--seconds 0.5]

Each version runs a cluster of three nodes, and its own driver through a redirected path. Rounds
alternate between the two, and a ratio is taken within each pair of rounds. Higher is better.
"""

import argparse
import asyncio
import os
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import AsyncExitStack, ExitStack, closing
from pathlib import Path

import primacy
from primacy.driver.aio import connect_async

REPOSITORY = Path(__file__).parents[1]
SCHEMA = """CREATE TABLE items (id INTEGER PRIMARY KEY, v); CREATE TABLE events (v);
    WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
    INSERT INTO items SELECT i, hex(zeroblob(50)) FROM n"""
READ = "SELECT v FROM items WHERE id = 7"
INSERT = "INSERT INTO events VALUES (hex(zeroblob(50)))"
WORKLOADS = {
    "Point read": (1, [READ]),
    "Point read, 32 clients": (32, [READ]),
    "Insert": (1, [INSERT]),
    "Insert, 32 clients": (32, [INSERT]),
    "BEGIN, two inserts, COMMIT": (1, ["BEGIN", INSERT, INSERT, "COMMIT"]),
    "BEGIN, read, insert, COMMIT": (1, ["BEGIN", READ, INSERT, "COMMIT"]),
    "BEGIN, read 1,000 rows, COMMIT": (1, ["BEGIN", "SELECT * FROM items", "COMMIT"]),
}
"""The number of clients and the statements of one operation."""


def rate_of_one(path, statements, seconds):
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        began_s, count = time.perf_counter(), 0
        while (took_s := time.perf_counter() - began_s) < seconds:
            for sql in statements:
                connection.execute(sql).fetchall()
            count += 1
    return count / took_s


async def rate_of_many(url, clients, statements, seconds):
    async def loop(connection):
        count = 0
        while time.perf_counter() - began_s < seconds:
            for sql in statements:
                await (await connection.execute(sql)).fetchall()
            count += 1
        return count

    async with AsyncExitStack() as stack:
        connections = [await connect_async(url, isolation_level=None) for _ in range(clients)]
        for each in connections:
            stack.push_async_callback(each.close)
        began_s = time.perf_counter()
        counts = await asyncio.gather(*map(loop, connections))
        return sum(counts) / (time.perf_counter() - began_s)


def serve(seconds):
    """Answer each name of a workload on the standard input with its rate."""
    settings = {"cluster": {"lease_ttl_s": 30}}
    with (
        primacy.local_cluster(partitions=False, settings=settings) as cluster,
        primacy.redirect(path := Path(cluster.directory, "app.db"), cluster.url),
    ):
        with closing(sqlite3.connect(path)) as connection:
            connection.executescript(SCHEMA)
        for name in sys.stdin:
            clients, statements = WORKLOADS[name.strip()]
            if clients == 1:
                rate = rate_of_one(path, statements, seconds)
            else:
                rate = asyncio.run(rate_of_many(cluster.url, clients, statements, seconds))
            print(rate, flush=True)


def rate_of(worker, name):
    print(name, file=worker.stdin, flush=True)
    return float(worker.stdout.readline())


def compare(options):
    with ExitStack() as stack:
        earlier = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        archive = subprocess.check_output(
            ["git", "archive", options.release, "src"], cwd=REPOSITORY
        )
        subprocess.run(["tar", "-x"], input=archive, cwd=earlier, check=True)
        command = [sys.executable, __file__, "--serve", "--seconds", str(options.seconds)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        workers = []
        for root in (REPOSITORY, earlier):
            environment = os.environ | {"PYTHONPATH": str(root / "src")}
            workers.append(stack.enter_context(subprocess.Popen(command, env=environment, **pipes)))
        print(f"| Work | Operations/s, now/{options.release} | Ratio (quartiles) |")
        for name in WORKLOADS:
            rounds = [[rate_of(each, name) for each in workers] for _ in range(options.rounds + 1)]
            del rounds[0]  # It warms up.
            now, then = (statistics.median(side) for side in zip(*rounds, strict=True))
            low, ratio, high = statistics.quantiles([own / peer for own, peer in rounds])
            print(f"| {name} | {now:,.0f}/{then:,.0f} | {ratio:.2f} ({low:.2f}-{high:.2f}) |")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--release", default="1942e86b", help="its commit; the default is 0.4.0")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=0.5, help="per round and version")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve(options.seconds)
    else:
        compare(options)
