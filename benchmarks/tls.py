"""Compare the throughput of two local SQLite clusters, one with TLS and one without.

Rounds alternate between the clusters, and the median is reported. "Two routers" is the most
expensive path, because traffic between the routers is encrypted twice. No router is the default for
a busy connection.
"""

import argparse
import asyncio
import os
import re
import statistics
import time
from contextlib import ExitStack, closing
from pathlib import Path

import primacy
from primacy.driver.aio import AsyncConnection
from primacy.driver.direct import REQUESTS_FIRST
from primacy.local.cluster import Cluster
from primacy.runtime import loops

WORKLOADS = {
    "insert": "INSERT INTO t(v) VALUES ('" + "x" * 100 + "')",
    "point read": "SELECT v FROM t WHERE id = 1",
}


def cpu_s(cluster: Cluster) -> float:
    ticks = 0
    for node in cluster.config.members:
        for process in cluster.processes.all_of(node):
            fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
            ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


async def connect(cluster: Cluster, routers: int, clients: int) -> list[AsyncConnection]:
    node = cluster.primary if routers == 1 else cluster.replicas[0]
    url = f"primacy://{cluster.config.node(node).rw}/db?{cluster.url.partition('?')[2]}"
    url = re.sub(r"hosts=[^&]*", f"direct={str(routers == 0).lower()}", url)
    connections = [await primacy.connect_async(url, isolation_level=None) for _ in range(clients)]
    for connection in connections * (REQUESTS_FIRST + 2):  # Finish all handshakes before timing.
        await connection.execute("SELECT 1")
    return connections


async def measure(
    cluster: Cluster, connections: list[AsyncConnection], sql: str, seconds: float
) -> tuple[float, float]:
    """Return operations per second, and the nodes' CPU microseconds per operation."""
    before = cpu_s(cluster)
    began = time.monotonic()

    async def client(connection: AsyncConnection) -> int:
        count = 0
        while time.monotonic() < began + seconds:
            await connection.execute(sql)
            count += 1
        return count

    count = sum(await asyncio.gather(*map(client, connections)))
    return count / (time.monotonic() - began), (cpu_s(cluster) - before) / count * 1e6


async def compare(
    clusters: list[Cluster], sql: str, routers: int, options: argparse.Namespace
) -> str:
    sides = [(each, await connect(each, routers, options.clients)) for each in clusters]
    rounds = [
        [value for side in sides for value in await measure(*side, sql, options.seconds)]
        for _ in range(options.rounds)
    ]
    await asyncio.gather(*(each.close() for _, connections in sides for each in connections))
    plain, plain_us, tls, tls_us = map(statistics.median, zip(*rounds, strict=True))
    return f"{plain:8.0f} {tls:8.0f} {tls / plain:6.2f}  {plain_us:.0f}, {tls_us:.0f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=16)
    parser.add_argument("--seconds", type=float, default=0.3)
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    with ExitStack() as stack:
        clusters = [
            stack.enter_context(primacy.local_cluster(tls=tls, partitions=False))
            for tls in (False, True)
        ]
        for cluster in clusters:
            with closing(primacy.connect(cluster.url, isolation_level=None)) as db:
                db.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, v)")
        print("workload    routers  plain/s    TLS/s  ratio  CPU us plain, TLS")
        for name, sql in WORKLOADS.items():
            for routers in (0, 1, 2):
                result = loops.run(compare(clusters, sql, routers, options))
                print(f"{name:11} {routers:7} {result}", flush=True)


if __name__ == "__main__":
    main()
