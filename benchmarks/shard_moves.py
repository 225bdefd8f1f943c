"""Measure the cutover pause, and whether routing and writes cost more as shards are added.

python benchmarks/shard_moves.py cutover [--engine postgresql]
python benchmarks/shard_moves.py scaling [--engine postgresql]
"""

import argparse
import asyncio
import itertools
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import Any

from msgspec.structs import replace

import primacy
from primacy.local.group import Group
from primacy.local.shards import local_shards
from primacy.sharding.admin.tables import TableRequest, declare_table
from primacy.sharding.map.ranges import even_keyspace
from primacy.sharding.map.storage import read_map
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.moves.job import MoveJobs
from primacy.sharding.moves.planner import Planner
from primacy.sharding.sessions import open_session

ROWS = 2000
SETTINGS = {"cluster": {"lease_ttl_s": 20}}


def create(url: ShardedUrl, request: TableRequest) -> None:
    async def declare() -> None:
        async with primacy.open_store(url.store) as store:
            await declare_table(store, url, request)

    asyncio.run(declare())
    with closing(primacy.connect(url.render(), isolation_level=None)) as db:
        db.execute(f"CREATE TABLE {request.name} ({request.key} int PRIMARY KEY, v int)")
        db.executemany(f"INSERT INTO {request.name} VALUES (?, 0)", list(zip(range(ROWS))))


async def move_to(url: ShardedUrl, target: str) -> float:
    """Move the second range, and return the time for which its source was closed."""
    async with primacy.open_store(url.store) as store:
        planner, jobs = Planner(await read_map(store), lambda _: []), MoveJobs(store, url)
        planner.move(None, target, None, 2)
        job = await jobs.run(await jobs.create("Benchmark", planner.moves))
        return float(job.data["pauses_s"][0])


def cutover(engine: str, rounds: int) -> None:
    latencies_s: list[float] = []
    stop, rng = threading.Event(), random.Random(1)

    def write(url: str) -> None:
        with closing(primacy.connect(url, isolation_level=None)) as db:
            while not stop.is_set():
                began_s = time.perf_counter()
                db.execute("UPDATE t SET v = v + 1 WHERE id = ?", (rng.randrange(ROWS),))
                latencies_s.append(time.perf_counter() - began_s)

    with local_shards(2, engine=engine, settings=SETTINGS) as group, ThreadPoolExecutor() as pool:
        create(url := ShardedUrl.parse(group.url), TableRequest("t", "hash", "id"))
        writer = pool.submit(write, group.url)
        ordinary_s, pauses_s, slowest_s = [], [], []
        try:
            for target in itertools.islice(itertools.cycle(group.members), rounds):
                latencies_s.clear()
                time.sleep(1)
                ordinary_s += latencies_s
                latencies_s.clear()
                pauses_s.append(asyncio.run(move_to(url, target)))
                slowest_s.append(max(latencies_s))
        finally:
            stop.set()
            writer.result()
    commit_s = median(ordinary_s)
    print(f"{engine}: medians; an ordinary commit takes {commit_s * 1000:.2f} ms")
    for name, values in (("cutover pause", pauses_s), ("slowest write of a move", slowest_s)):
        print(f"{name}: {median(values) * 1000:.1f} ms, {median(values) / commit_s:.1f} commits")


def server_cpu_s(group: Group) -> float:
    ticks = 0
    for member in group.members.values():
        for process in itertools.chain(*map(member.processes.all_of, member.processes.nodes)):
            fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
            ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def cost_us(group: Group, connections: list[Any], count: int) -> tuple[float, float]:
    """Server and client CPU for one write to the table that is spread over `count` shards."""
    keys = random.Random(1).sample(range(ROWS), 700)
    mark = "?" if group.first.config.cluster.engine == "sqlite" else "%s"
    sql = f"UPDATE t{count} SET v = v + 1 WHERE k{count} = {mark}"
    server_s, client_s = server_cpu_s(group), time.process_time()
    for key in keys:
        connections[key * count // ROWS].execute(sql, (key,))
    client_s = time.process_time() - client_s
    return (server_cpu_s(group) - server_s) * 1e6 / len(keys), client_s * 1e6 / len(keys)


def scaling(engine: str, rounds: int) -> None:
    counts = (1, 2, 4)
    with local_shards(4, engine=engine, nodes=1, settings=SETTINGS) as group:
        url = ShardedUrl.parse(group.url)
        create(url, TableRequest("t", "hash", "id"))
        for count in counts:
            bounds = [str(ROWS * n // count) for n in range(1, count)]
            create(url, TableRequest(f"t{count}", "range", f"k{count}", bounds))
        db: Any = primacy.connect(group.url, isolation_level=None)
        with closing(db):
            direct = [open_session(member.url) for member in group.members.values()]
            costs = [
                {n: cost_us(group, [db] * n, n) + cost_us(group, direct, n) for n in counts}
                for _ in range(rounds)
            ]
            current = db.shard_map
    for count in counts:
        server, client, plain, _ = map(median, zip(*(each[count] for each in costs), strict=True))
        print(
            f"{count} shards: server {server:.0f} µs (direct {plain:.0f}), client {client:.0f} µs"
        )
    for count in (1, 4, 64, 1024):
        wide = replace(current, keyspaces={"hash": even_keyspace(list(map(str, range(count))))})
        table, keys, began_s = wide.tables["t"], range(200_000), time.process_time()
        for key in keys:
            wide.shard_for(table, key)
        print(f"{count} ranges: {(time.process_time() - began_s) * 1e6 / len(keys):.2f} µs per key")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=("cutover", "scaling"), nargs="?", default="cutover")
    parser.add_argument("--engine", default="sqlite")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    {"cutover": cutover, "scaling": scaling}[options.part](options.engine, options.rounds)
