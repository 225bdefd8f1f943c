"""Compare a three-node SQLite cluster with three PostgreSQL servers on this machine.

Both wait for one replica's disk before acknowledging a commit. The clients run closed loops in one
process, with primacy's asyncio driver and asyncpg. Django runs in worker processes, with the
blocking driver and psycopg. Rounds alternate between the two systems, and each figure is the median
of its rounds. A ratio is taken within each pair of rounds.

With --round-trip-ms, which needs root, each primary is that far from its replicas and from the
application, which runs on a replica's host. Only the last row has it on the primary's host.
"""

import argparse
import asyncio
import os
import random
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import asyncpg
import django_worker
import wire_delay
from django_worker import ROWS, VALUE

import primacy
from primacy.runtime import loops
from primacy.runtime.ports import PortBlocks

WARM_UP_S = 0.2
SELF_SIGNED = [
    *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"),
    *("-subj", "/CN=localhost", "-keyout", "server.key", "-out", "server.crt"),
]
WORKLOADS = {
    "read1": ("Point read, 1 client", "read", 1),
    "read64": ("Point read, 64 clients", "read", 64),
    "insert1": ("Insert, 1 client", "insert", 1),
    "insert64": ("Insert, 64 clients", "insert", 64),
    "transaction": ("BEGIN, two inserts, COMMIT; 16 clients", "transaction", 16),
    "django1": ("Django request, 1 worker", "django", 1),
    "django8": ("Django request, 8 workers", "django", 8),
    "local": ("Local point read, 1 client", "read", 1),
    "django-replica": ("Django request with local reads, on a replica's host", "django", 1),
    "django-primary": ("Django request with local reads, on the primary's host", "django", 1),
}


class Round(NamedTuple):
    per_s: float
    p99_ms: float
    cpu_us: float


class Primacy:
    def __init__(self, connection):
        self.connection = connection

    async def read(self, key):
        cursor = await self.connection.execute("SELECT v FROM items WHERE id = ?", (key,))
        return await cursor.fetchone()

    async def insert(self, _key):
        await self.connection.execute("INSERT INTO events (v) VALUES (?)", (VALUE,))

    async def transaction(self, key):
        await self.connection.execute("BEGIN")
        await self.insert(key)
        await self.insert(key)
        await self.connection.execute("COMMIT")


class Postgres(Primacy):
    async def read(self, key):
        return await self.connection.fetchrow("SELECT v FROM items WHERE id = $1", key)

    async def insert(self, _key):
        await self.connection.execute("INSERT INTO events (v) VALUES ($1)", VALUE)


@contextmanager
def postgres_servers(programs: Path, *, tls: bool) -> Iterator[tuple[str, tuple[int, ...]]]:
    """A primary with two standbys. Yields its URL and the three postmasters' pids."""
    user = "nobody" if os.geteuid() == 0 else None
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        ports = stack.enter_context(PortBlocks(random.Random())).take(3)
        url = f"postgresql://postgres@127.0.0.1:{ports[0]}/postgres"
        if user:
            shutil.chown(root, user)

        def run(program, *arguments):
            command = ["env", f"HOME={root}", programs / program, *arguments]  # libpq looks there.
            subprocess.run(command, cwd=root, user=user, check=True, stdout=subprocess.DEVNULL)

        run("initdb", "-D", "a", "-U", "postgres", "-A", "trust", "--no-sync")
        with (root / "a/postgresql.conf").open("a") as file:
            file.write("synchronous_standby_names = 'ANY 1 (*)'\nunix_socket_directories = ''\n")
            file.write(f"ssl = {tls}\n")
        if tls:
            subprocess.run(SELF_SIGNED, cwd=root / "a", user=user, check=True, capture_output=True)
            (root / "a/pg_hba.conf").write_text("hostssl all,replication all all trust\n")
        for name, port in zip("abc", ports, strict=True):
            if name != "a":
                run("pg_basebackup", "-D", name, "-d", url, "-R", "-c", "fast", "--no-sync")
            run("pg_ctl", "start", "-D", name, "-l", f"{name}.log", "-o", f"-h 127.0.0.1 -p {port}")
            stack.callback(run, "pg_ctl", "stop", "-D", name, "-m", "immediate")
        os.sync()
        files = [root / name / "postmaster.pid" for name in "abc"]
        yield url, tuple(int(file.read_text().split()[0]) for file in files)


def cpu_s(pids):
    """The CPU time of these processes and their children."""
    found, total = set(pids), 0.0
    for pid in pids:
        with suppress(OSError):
            found.update(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))
    for pid in found:
        with suppress(OSError):
            total += time.clock_gettime(~pid << 3 | 2)  # As clock_getcpuclockid(3) computes it.
    return total


async def closed_loops(clients, operation, seconds):
    """Return the latency of every operation that the clients complete."""
    latencies, now = [], time.perf_counter
    end = now() + seconds

    async def loop(work, key):
        before = now()
        while before < end:
            key = (key + 7919) % ROWS
            await work(key)
            after = now()
            latencies.append(after - before)
            before = after

    await asyncio.gather(*(loop(getattr(each, operation), n) for n, each in enumerate(clients)))
    return latencies


async def measure(work, pids, seconds):
    cpu_before, start = cpu_s(pids), time.perf_counter()
    latencies = await work(seconds)
    count, took = len(latencies), time.perf_counter() - start
    cpu_us = (cpu_s(pids) - cpu_before) / count * 1e6
    return Round(count / took, sorted(latencies)[count * 99 // 100] * 1000, cpu_us)


async def alternate(title, ours, theirs, options):
    """Measure pairs of rounds, print their row, and return the median of the pairs' ratios."""
    rounds = {ours: [], theirs: []}
    for side in rounds:
        await measure(*side, WARM_UP_S)
    for number in range(options.rounds):
        for side in (ours, theirs) if number % 2 else (theirs, ours):
            rounds[side].append(await measure(*side, options.seconds))
    ratios = [a.per_s / b.per_s for a, b in zip(*rounds.values(), strict=True)]
    low, ratio, high = statistics.quantiles(ratios, n=4, method="inclusive")
    a, b = (Round(*map(statistics.median, zip(*side, strict=True))) for side in rounds.values())
    print(
        f"| {title} | {a.per_s:,.0f} / {b.per_s:,.0f} | {ratio:.2f} ({low:.2f} to {high:.2f}) "
        f"| {a.p99_ms:.2f} / {b.p99_ms:.2f} | {a.cpu_us:.0f} / {b.cpu_us:.0f} |",
        flush=True,
    )
    return ratio


async def fill(clients, key_type):
    execute = clients[0].connection.execute
    await execute("CREATE TABLE items (id INTEGER PRIMARY KEY, v TEXT)")
    await execute(f"CREATE TABLE events (id {key_type} PRIMARY KEY, v TEXT)")
    await execute(
        f"WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS - 1}) "
        f"INSERT INTO items SELECT i, '{VALUE}' FROM n"
    )
    for client in clients:
        for key in range(30):
            assert tuple(await client.read(key)) == (VALUE,)


async def compare(url, urls, pids, peer, place, options):
    ours = [Primacy(await primacy.connect_async(url, isolation_level=None)) for _ in range(64)]
    theirs = [Postgres(await asyncpg.connect(peer[0])) for _ in range(64)]
    await fill(ours, "INTEGER")
    await fill(theirs, "BIGSERIAL")
    django_worker.prepare(url, peer[0])
    local = [Primacy(await primacy.connect_async(urls["local"]))]
    print("| Work | Operations/s | Ratio (quartiles) | p99 latency, ms | Server CPU each, µs |")
    print("| --- | --- | --- | --- | --- |")
    ratios = {}
    for name in [each for each in WORKLOADS if each in (options.only or WORKLOADS)]:
        title, operation, count = WORKLOADS[name]
        senders = await theirs[0].connection.fetch("SELECT client_port FROM pg_stat_replication")
        place([port for (port,) in senders], is_at_primary=name == "django-primary")
        with ExitStack() as stack:
            if operation == "django":
                run = stack.enter_context(
                    django_worker.workers(count, urls.get(name, url), peer[0])
                )
                works = [partial(asyncio.to_thread, run, each) for each in django_worker.DATABASES]
            else:
                sides = (local if name == "local" else ours[:count], theirs[:count])
                works = [partial(closed_loops, clients, operation) for clients in sides]
            ratios[title] = await alternate(title, (works[0], pids), (works[1], peer[1]), options)
    for client in ours + theirs + local:
        await client.connection.close()
    return ratios


def idle_share(pids):
    time.sleep(25)  # By then the timers have slowed down, and the agents have loaded the HTTP API.
    before = cpu_s(pids)
    time.sleep(15)
    return (cpu_s(pids) - before) / 15


def chart(ratios):
    """A bar for each workload, as SVG."""
    left, unit, bottom = 280, 380 / max([1, *ratios.values()]), 40 + 30 * len(ratios)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 720 {bottom + 30}" '
        'font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" fill="white"/>',
        '<text x="10" y="22" font-weight="bold">Throughput relative to PostgreSQL</text>',
    ]
    for place, (title, ratio) in enumerate(ratios.items()):
        y = 40 + 30 * place
        parts += [
            f'<text x="{left - 10}" y="{y + 15}" text-anchor="end">{title}</text>',
            f'<rect x="{left}" y="{y}" width="{ratio * unit:.0f}" height="20" fill="#3b7dd8"/>',
            f'<text x="{left + max(1, ratio) * unit + 6:.0f}" y="{y + 15}">{ratio:.2f}</text>',
        ]
    x = f"{left + unit:.0f}"
    parts += [
        f'<path d="M{x} 34V{bottom}" stroke="black" stroke-dasharray="4 3"/>',
        f'<text x="{x}" y="{bottom + 16}" text-anchor="middle">PostgreSQL = 1</text>',
    ]
    return "\n".join([*parts, "</svg>\n"])


def main():
    installed = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=1.0, help="length of one round")
    parser.add_argument("--rounds", type=int, default=9, help="at least two for each system")
    parser.add_argument("--only", nargs="+", choices=[*WORKLOADS, "idle"])
    parser.add_argument("--round-trip-ms", type=float, default=0, help="between hosts, as 0.5")
    parser.add_argument(
        "--tls", action="store_true", help="for clients and replicas, on both sides"
    )
    parser.add_argument("--chart", type=Path, help="write an SVG chart to this file")
    parser.add_argument("--postgres-bin", type=Path, default=installed, required=not installed)
    options = parser.parse_args()
    if options.round_trip_ms:
        wire_delay.isolate()
    with (
        wire_delay.delayed(options.round_trip_ms / 1000) as delay,
        postgres_servers(options.postgres_bin, tls=options.tls) as peer,
        primacy.local_cluster(partitions=False, tls=options.tls or None) as cluster,
    ):
        nodes, primary = cluster.processes, cluster.primary
        pids = tuple(each.pid for node in cluster.config.nodes for each in nodes.all_of(node))
        urls = {
            name: f"{cluster.url}&local={cluster.config.state_dir(node)}"
            for name, node in (
                ("local", cluster.replicas[0]),
                ("django-replica", cluster.replicas[0]),
                ("django-primary", primary),
            )
        }

        def place(standby_ports, *, is_at_primary):
            node = cluster.config.nodes[primary]
            clients = [node.database_port, urlsplit(peer[0]).port]
            delay([node.pull_port, *(standby_ports if is_at_primary else clients)])

        print("Each cell shows primacy / PostgreSQL.\n")
        ratios = loops.run(compare(cluster.url, urls, pids, peer, place, options))
        print(f"\nThe primary {'stayed the same' if cluster.primary == primary else 'CHANGED'}.")
        if "idle" in (options.only or ["idle"]):
            print(f"Idle: {len(pids)} processes use {idle_share(pids):.1%} of a core.")
    if options.chart:
        remote = {title: each for title, each in ratios.items() if "local" not in title.lower()}
        options.chart.write_text(chart(remote))


if __name__ == "__main__":
    main()
