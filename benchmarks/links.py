"""Compare a linked SQLite site with an unlinked cluster, and time the merging of a backlog.

Rounds alternate between the clusters. The link is paused at first, and then applies that backlog.
The rounds are repeated with the link running, where the receiving site competes for the same cores.
"""

import argparse
import asyncio
import io
import itertools
import re
import statistics
import time
from contextlib import closing, redirect_stdout
from pathlib import Path
from typing import NamedTuple

from tls import cpu_s

import primacy
from primacy.cli.main import exit_code_of
from primacy.driver.direct import REQUESTS_FIRST
from primacy.local.cluster import Cluster
from primacy.local.group import local_group
from primacy.multiprimary.site import Site
from primacy.runtime import loops

ROWS = 1000
SCHEMA = f"""
CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT);
CREATE TABLE c(id INTEGER PRIMARY KEY, n INTEGER);
WITH s(i) AS (SELECT 0 UNION SELECT i + 1 FROM s LIMIT {ROWS}) INSERT INTO c SELECT i, 0 FROM s;
INSERT INTO t SELECT * FROM c;"""
WORKLOADS = {
    "insert": ("INSERT INTO t(v) VALUES (?)", lambda n: (f"{n:0100}",)),
    "update": ("UPDATE t SET v = ? WHERE id = ?", lambda n: (f"{n:0100}", n % ROWS)),
    "counter": ("UPDATE c SET n = n + 1 WHERE id = ?", lambda n: (n % ROWS,)),
}
NUMBERS = itertools.count()


class Usage(NamedTuple):
    rows: int
    seconds: float
    cpu_s: float
    """The CPU time of all nodes of one cluster."""

    @property
    def rate(self) -> float:
        return self.rows / self.seconds


def command(site: Cluster, *words: str) -> None:
    with redirect_stdout(io.StringIO()) as output:
        if exit_code_of([*words, "--config", str(site.config_path)]):
            raise SystemExit(output.getvalue())


async def write(cluster: Cluster, workload: str, options: argparse.Namespace) -> Usage:
    sql, parameters = WORKLOADS[workload]
    urls = [cluster.url] * options.clients
    connections = [await primacy.connect_async(url, isolation_level=None) for url in urls]
    for connection in connections * (REQUESTS_FIRST + 2):  # Leave the router before timing.
        await connection.execute("SELECT 1")
    before, began, first = cpu_s(cluster), time.monotonic(), next(NUMBERS)

    async def client(db) -> None:
        while time.monotonic() < began + options.seconds:
            await db.executemany(sql, [parameters(next(NUMBERS)) for _ in range(options.rows)])

    await asyncio.gather(*map(client, connections))
    result = Usage(next(NUMBERS) - first - 1, time.monotonic() - began, cpu_s(cluster) - before)
    await asyncio.gather(*(each.close() for each in connections))
    return result


def drain(source: Cluster, target: Cluster) -> None:
    """Wait until the target has everything."""
    with closing(primacy.connect(source.url)) as one, closing(primacy.connect(target.url)) as two:
        wanted, began = Site(one).linked_state().positions, time.monotonic()
        while Site(two).linked_state().positions != wanted:
            if time.monotonic() > began + 600:
                raise SystemExit("the backlog was not applied")
            time.sleep(0.05)


def peak_mb(cluster: Cluster) -> int:
    """The peak memory of the largest process on the primary's node."""
    processes = cluster.processes.all_of(cluster.primary)
    texts = "".join(Path(f"/proc/{each.pid}/status").read_text() for each in processes)
    return max(map(int, re.findall(r"VmHWM:\s*(\d+)", texts))) // 1024


def alternate(
    clusters: list[Cluster], workload: str, options: argparse.Namespace, *, is_running: bool
) -> tuple[float, Usage, Usage]:
    """The median ratio of the rounds, and the totals of the unlinked and the linked cluster."""
    plain, source, target = clusters
    rounds = []
    for _ in range(options.rounds):
        rounds.append([loops.run(write(each, workload, options)) for each in (plain, source)])
        if is_running:
            drain(source, target)
    ratio = statistics.median(two.rate / one.rate for one, two in rounds)
    unlinked, linked = (
        Usage(*map(sum, zip(*side, strict=True))) for side in zip(*rounds, strict=True)
    )
    return ratio, unlinked, linked


def compare(clusters: list[Cluster], workload: str, options: argparse.Namespace) -> None:
    def show(phase: str, usage: Usage, ratio: float) -> None:
        used_us = usage.cpu_s / usage.rows * 1e6
        print(f"{workload:8} {phase:12} {usage.rate:7.0f} {ratio:5.2f} {used_us:10.0f}", flush=True)

    _, source, target = clusters
    command(target, "link", "pause")
    ratio, unlinked, paused = alternate(clusters, workload, options, is_running=False)
    show("unlinked", unlinked, 1)
    show("link paused", paused, ratio)
    before, began = cpu_s(target), time.monotonic()
    command(target, "link", "resume")
    drain(source, target)
    backlog = Usage(paused.rows, time.monotonic() - began, cpu_s(target) - before)
    show("backlog", backlog, backlog.rate / paused.rate)
    print(f"{'':8} ({backlog.rows} rows, peak memory {peak_mb(target)} MB)")
    ratio, _, running = alternate(clusters, workload, options, is_running=True)
    show("link running", running, ratio)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=16)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rows", type=int, default=1, help="rows in each transaction")
    parser.add_argument("--seconds", type=float, default=0.8)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--workload", choices=WORKLOADS, action="append")
    options = parser.parse_args()
    settings = {"cluster": {"lease_ttl_s": 20}}
    shape = {"nodes": options.nodes, "partitions": False, "settings": settings}
    with primacy.local_cluster(**shape) as plain, local_group("sites", 2, **shape) as group:
        source, target = group.members.values()
        for cluster in (plain, source):
            with closing(primacy.connect(cluster.url, isolation_level=None)) as db:
                db.executescript(SCHEMA)
        command(source, "conflicts", "rule", "c.n", "counter")
        drain(source, target)
        print("workload phase         rows/s ratio CPU us/row")
        for workload in options.workload or WORKLOADS:
            compare([plain, source, target], workload, options)
        command(source, "link", "verify")


if __name__ == "__main__":
    main()
