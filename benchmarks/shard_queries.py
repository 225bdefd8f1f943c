"""Compares an aggregate over four shards with the same queries sent by hand, and measures the
client's memory while it merges sorted results.

    python benchmarks/shard_queries.py [--engine sqlite|postgresql]
"""

import argparse
import multiprocessing
import re
import statistics
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import psycopg

import primacy
from primacy.cli.commands.shard import app
from primacy.local.shards import local_shards

SHARDS = 4
BUCKETS = 1000
ROUND_S = 2.5
AGGREGATES = {
    "total": "SELECT count(*), sum(amount), avg(amount) FROM sales",
    "ten groups": "SELECT kind, count(*), sum(amount) FROM sales GROUP BY kind ORDER BY kind",
}
MERGES = {
    "ORDER BY": "SELECT id, amount, kind FROM sales ORDER BY id",
    "GROUP BY": "SELECT id, count(*) FROM sales GROUP BY id ORDER BY id",
}


def grow(direct, start, stop):
    """Add rows to each bucket on its own shard, which is faster than routing them."""
    for first in range(start // BUCKETS, stop // BUCKETS, 100):
        numbers = ", ".join(f"({n})" for n in range(first, min(first + 100, stop // BUCKETS)))
        for each in direct:
            each.execute(
                f"INSERT INTO sales SELECT bucket, bucket + {BUCKETS} * column1, column1 % 10, "
                f"column1 FROM sales, (VALUES {numbers}) v WHERE id < {BUCKETS}"
            )


def compare(db, direct, sql):
    """The median seconds through the router and by hand, measured alternately."""
    routed, by_hand, deadline = [], [], time.perf_counter() + ROUND_S
    with ThreadPoolExecutor(SHARDS) as pool:
        while (start := time.perf_counter()) < deadline or len(routed) < 10:
            db.execute(sql).fetchall()
            middle = time.perf_counter()
            list(pool.map(lambda each: each.execute(sql).fetchall(), direct))
            by_hand.append(time.perf_counter() - middle)
            routed.append(middle - start)
    return statistics.median(routed), statistics.median(by_hand)


def merge(url, sql, rows):
    """Check every row's position, and return this process's peak memory in MB."""
    count = 0
    with closing(primacy.connect(url)) as db:
        for row in db.execute(sql):
            assert row[0] == count
            count += 1
    assert count == rows
    return int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]) / 1024


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--engine", choices=["sqlite", "postgresql"], default="sqlite")
    engine = parser.parse_args().engine
    connect = primacy.connect if engine == "sqlite" else psycopg.connect
    settings = {"cluster": {"lease_ttl_s": 30}}
    with ExitStack() as stack:
        group = stack.enter_context(
            local_shards(SHARDS, engine=engine, nodes=1, settings=settings, partitions=False)
        )
        app(
            ["table", "sales", "--key", "bucket", "--by", "hash", "--url", group.url],
            standalone_mode=False,
        )
        db = stack.enter_context(closing(primacy.connect(group.url, autocommit=True)))
        db.execute(
            "CREATE TABLE sales (bucket int, id int, kind int, amount int, UNIQUE (id, bucket))"
        )
        db.executemany("INSERT INTO sales VALUES (?, ?, 0, 0)", [(n, n) for n in range(BUCKETS)])
        direct = [
            stack.enter_context(closing(connect(each.url, autocommit=True)))
            for each in group.members.values()
        ]
        for each in direct:
            each.execute(
                "PRAGMA one_shard = 1" if engine == "sqlite" else "SET primacy.one_shard = 1"
            )
        for before, rows in ((BUCKETS, 10_000), (10_000, 100_000), (100_000, 1_000_000)):
            grow(direct, before, rows)
            for name, sql in AGGREGATES.items() if rows <= 100_000 else ():
                routed, by_hand = compare(db, direct, sql)
                print(
                    f"{rows:>9,} rows, {name}: {routed * 1000:.2f} ms, "
                    f"{routed / by_hand:.2f} times the queries by hand",
                    flush=True,
                )
            for name, sql in MERGES.items() if rows >= 100_000 else ():
                with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as fresh:
                    peak = fresh.submit(merge, group.url, sql, rows).result()
                print(f"{rows:>9,} rows, {name}: peak client memory {peak:.1f} MB", flush=True)


if __name__ == "__main__":
    main()
