"""Measures how idle sessions prolong a PostgreSQL switchover for the busy ones.

    .venv/bin/python benchmarks/busy_sessions.py [--busy 20] [--idle 2000] [--rounds 3]

The cluster has the default settings, apart from `max_connections`. Each busy session commits twenty
times a second, and the pause is the longest time between two commits of any of them. Each idle
session has a setting, which it must still have afterwards.
"""

import argparse
import asyncio
import statistics
import time
from functools import partial
from itertools import pairwise

import psycopg
from psycopg.conninfo import make_conninfo

import primacy
from primacy.runtime.descriptors import allow_open_files

COMMIT_EVERY_S = 0.05
WOKEN_AT_ONCE = 20


async def open_idle(connect, number):
    session = await connect()
    await session.execute(f"SET app.number = {number}")
    return session


async def longest_pause_s(session, stop):
    times = [time.monotonic()]
    while not stop.is_set():
        await session.execute("INSERT INTO marks DEFAULT VALUES")
        times.append(time.monotonic())
        await asyncio.sleep(COMMIT_EVERY_S)
    return max(later - earlier for earlier, later in pairwise(times))


async def switch(cluster, busy):
    """Return the pause, and the duration of the whole switchover."""
    stop = asyncio.Event()
    writers = asyncio.gather(*(longest_pause_s(each, stop) for each in busy))
    await asyncio.sleep(2)
    began_s = time.monotonic()
    await asyncio.to_thread(lambda: cluster.switchover("b" if cluster.primary == "a" else "a"))
    took_s = time.monotonic() - began_s
    await asyncio.sleep(1)
    stop.set()
    return max(await writers), took_s


async def count_ended(idle):
    """Use each session, which also gives it a connection to the new primary."""
    turns = asyncio.Semaphore(WOKEN_AT_ONCE)

    async def has_ended(number, session):
        async with turns:
            try:
                shown = await (await session.execute("SHOW app.number")).fetchone()
            except psycopg.Error:
                return True
            return shown != (str(number),)

    return sum(await asyncio.gather(*(has_ended(*each) for each in enumerate(idle))))


async def measure(cluster, options):
    url = make_conninfo(cluster.url, port=cluster.config.nodes["c"].rw_port)
    connect = partial(psycopg.AsyncConnection.connect, url, autocommit=True)
    busy = [await connect() for _ in range(options.busy)]
    await busy[0].execute("CREATE TABLE marks ()")
    idle, medians_s = [], []
    for count in (0, options.idle):
        while len(idle) < count:
            numbers = range(len(idle), min(count, len(idle) + WOKEN_AT_ONCE))
            idle += await asyncio.gather(*(open_idle(connect, each) for each in numbers))
        pauses_s = []
        for _ in range(options.rounds):
            pause_s, took_s = await switch(cluster, busy)
            pauses_s.append(pause_s)
            ended = await count_ended(idle)
            line = f"pause {pause_s:.2f} s, switchover {took_s:.1f} s, {ended} ended"
            print(f"{count} idle sessions: {line}", flush=True)
        medians_s.append(statistics.median(pauses_s))
    print(f"ratio {medians_s[1] / medians_s[0]:.2f} (target 1.5)")
    await asyncio.gather(*(each.close() for each in (*busy, *idle)))


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    for name, default in (("--busy", 20), ("--idle", 2000), ("--rounds", 3)):
        parser.add_argument(name, type=int, default=default)
    options = parser.parse_args()
    count = options.busy + options.idle
    allow_open_files(count + 1000)
    settings = {"postgresql": {"settings": {"max_connections": count + 50}}}
    with primacy.local_cluster(engine="postgresql", partitions=False, settings=settings) as cluster:
        asyncio.run(measure(cluster, options))


if __name__ == "__main__":
    main()
