"""Compares routed statements with the engine's own driver, and two-phase with ordinary commits.

python benchmarks/shard_transactions.py [--engine sqlite|postgresql|mariadb]
"""

import argparse
import itertools
import statistics
import time
from contextlib import closing
from urllib.parse import urlsplit

import psycopg
import pymysql

import primacy
from primacy.cli.commands.shard import app
from primacy.local.shards import local_shards

ROUND_S = 4
BURST = 20


def connect_directly(engine, url):
    if engine == "postgresql":
        return psycopg.connect(url, autocommit=True, options="-c primacy.one_shard=on")
    if engine == "sqlite":
        (connection := primacy.connect(url, autocommit=True)).execute("PRAGMA one_shard = ON")
        return connection
    parts = urlsplit(url)
    login = {"user": parts.username, "password": parts.password, "database": parts.path[1:]}
    login["init_command"] = "SET @primacy_one_shard = 1"
    return pymysql.connect(host=parts.hostname, port=parts.port, autocommit=True, **login)


def compare(title, operations):
    """Run two operations in alternating bursts, and print their medians."""
    elapsed, cpu = {name: [] for name in operations}, {name: [] for name in operations}
    deadline = time.perf_counter() + ROUND_S
    while time.perf_counter() < deadline:
        for name, operation in operations.items():
            cpu_start = time.process_time()
            for _ in range(BURST):
                start = time.perf_counter()
                operation()
                elapsed[name].append(time.perf_counter() - start)
            cpu[name].append((time.process_time() - cpu_start) / BURST)
    baseline, measured = map(statistics.median, elapsed.values())
    print(f"{title}: {baseline / measured:.2f} of the rate")
    for name in operations:
        took, used = (statistics.median(each[name]) * 1e6 for each in (elapsed, cpu))
        print(f"  {name}: {took:.0f} us, {used:.0f} us of client CPU", flush=True)


def measure(db, autocommitting, direct):
    table = db.shard_map.table("accounts")
    first, second = (
        itertools.cycle([n for n in range(1000) if db.shard_map.shard_for(table, n) == shard])
        for shard in db.shard_map.shards
    )
    where = f"WHERE id = {'?' if db.engine == 'sqlite' else '%s'}"
    select = f"SELECT balance FROM accounts {where}"

    def query(connection):
        cursor = connection.cursor()
        cursor.execute(select, (next(first),))
        assert cursor.fetchone() == (0,)

    def update(connection):
        sql = f"UPDATE accounts SET balance = balance + 1 {where}"
        connection.cursor().execute(sql, (next(first),))

    def transfer(*shards):
        with db:
            for keys in shards:
                db.execute(f"UPDATE accounts SET balance = balance + 1 {where}", (next(keys),))

    compare("point query", {"direct": lambda: query(direct), "routed": lambda: query(db)})
    compare("update", {"direct": lambda: update(direct), "routed": lambda: update(autocommitting)})
    compare(
        "transaction of two updates",
        {
            "one shard": lambda: transfer(first, first),
            "two shards": lambda: transfer(first, second),
        },
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--engine", choices=["sqlite", "postgresql", "mariadb"], default="sqlite")
    engine = parser.parse_args().engine
    with local_shards(
        2, engine=engine, nodes=1, settings={"cluster": {"lease_ttl_s": 30}}
    ) as group:
        declare = ["table", "accounts", "--key", "id", "--by", "hash", "--url", group.url]
        app(declare, standalone_mode=False)
        with (
            closing(primacy.connect(group.url)) as db,
            closing(primacy.connect(group.url, autocommit=True)) as autocommitting,
            closing(connect_directly(engine, group.members["s1"].url)) as direct,
        ):
            db.execute("CREATE TABLE accounts (id integer PRIMARY KEY, balance integer)")
            db.executemany("INSERT INTO accounts VALUES (?, 0)", [(n,) for n in range(1000)])
            db.commit()
            measure(db, autocommitting, direct)


if __name__ == "__main__":
    main()
