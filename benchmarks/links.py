"""Compare a linked SQLite site with an unlinked cluster, and time the merging of a backlog.

The link is paused while the site is written, so that the receiving site does not compete for this
machine's cores. Rounds alternate between the clusters. The link then applies what they wrote.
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


def command(site: Cluster, *words: str) -> None:
    with redirect_stdout(io.StringIO()) as output:
        if exit_code_of([*words, "--config", str(site.config_path)]):
            raise SystemExit(output.getvalue())


async def write(cluster: Cluster, workload: str, options: argparse.Namespace) -> list[float]:
    """Return the rows written, the seconds taken and the nodes' CPU seconds."""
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
    result = [next(NUMBERS) - first - 1, time.monotonic() - began, cpu_s(cluster) - before]
    await asyncio.gather(*(each.close() for each in connections))
    return result


def drain_s(source: Cluster, target: Cluster) -> float:
    """Seconds from `link resume` until the target has everything."""
    with closing(primacy.connect(source.url)) as one, closing(primacy.connect(target.url)) as two:
        wanted, began = Site(one).linked_state().positions, time.monotonic()
        command(target, "link", "resume")
        while Site(two).linked_state().positions != wanted:
            if time.monotonic() > began + 600:
                raise SystemExit("the backlog was not applied")
            time.sleep(0.05)
        return time.monotonic() - began


def peak_mb(cluster: Cluster) -> int:
    """The peak memory of the largest process on the primary's node."""
    processes = cluster.processes.all_of(cluster.primary)
    texts = "".join(Path(f"/proc/{each.pid}/status").read_text() for each in processes)
    return max(map(int, re.findall(r"VmHWM:\s*(\d+)", texts))) // 1024


def compare(clusters: list[Cluster], workload: str, options: argparse.Namespace) -> str:
    plain, source, target = clusters
    command(target, "link", "pause")
    rounds = [
        [loops.run(write(each, workload, options)) for each in (plain, source)]
        for _ in range(options.rounds)
    ]
    ratio = statistics.median(two[0] / two[1] / (one[0] / one[1]) for one, two in rounds)
    totals = [list(map(sum, zip(*side, strict=True))) for side in zip(*rounds, strict=True)]
    before = cpu_s(target)
    totals.append([totals[1][0], drain_s(source, target), cpu_s(target) - before])
    rates = [rows / seconds for rows, seconds, _ in totals]
    return (
        f"{workload:8} {rates[0]:10.0f} {rates[1]:8.0f} {ratio:5.2f} {totals[1][0]:8.0f} "
        f"{rates[2]:9.0f} {rates[2] / rates[1]:5.2f} {peak_mb(target):7}  "
        + ", ".join(f"{used_s / rows * 1e6:.0f}" for rows, _, used_s in totals)
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=16)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rows", type=int, default=1, help="rows in each transaction")
    parser.add_argument("--seconds", type=float, default=1.0)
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
        drain_s(source, target)
        print("workload unlinked/s linked/s ratio  backlog applied/s ratio peak MB  CPU us per row")
        for workload in options.workload or WORKLOADS:
            print(compare([plain, source, target], workload, options), flush=True)
        command(source, "link", "verify")


if __name__ == "__main__":
    main()
