"""A bank on a sharded database. Run as a program, it transfers money until it is killed."""

import asyncio
import os
import random
import secrets
import sys
import time
from contextlib import closing, contextmanager

import primacy

ACCOUNTS = 40
BALANCE = 1000
ADD = "UPDATE accounts SET balance = balance + ? WHERE id = ?"


@contextmanager
def open_bank(engine, *, nodes, shards=2, options=None, **settings):
    from tests.integration.sharding.clusters import patient_settings, url_of_routers

    from primacy.local.shards import local_shards
    from primacy.sharding.admin.shards import add_shard
    from primacy.sharding.admin.tables import TableRequest, declare_table
    from primacy.sharding.map.url import ShardedUrl

    async def declare(url):
        async with primacy.open_store(url.store) as store:
            if engine != "sqlite" and nodes > 1:
                for name, cluster in group.members.items():
                    await add_shard(store, url, url.new_shard(name, url_of_routers(cluster)))
            await declare_table(store, url, TableRequest("accounts", "hash", "id"))
            await declare_table(store, url, TableRequest("entries", "hash", "account"))

    settings = patient_settings(engine, **settings)
    with local_shards(
        shards, engine=engine, nodes=nodes, settings=settings, **options or {}
    ) as group:
        asyncio.run(declare(ShardedUrl.parse(group.url)))
        with closing(primacy.connect(group.url, autocommit=True, timeout_s=90)) as db:
            db.executescript(
                "CREATE TABLE accounts (id int PRIMARY KEY, balance int CHECK (balance < 1000000));"
                "CREATE TABLE entries (account int, transfer varchar(16), amount int,"
                " PRIMARY KEY (account, transfer))"
            )
            for account in range(ACCOUNTS):
                db.execute("INSERT INTO accounts VALUES (?, ?)", (account, BALANCE))
        yield group


def accounts_on(db, shard):
    table = db.shard_map.table("accounts")
    return [n for n in range(ACCOUNTS) if db.shard_map.shard_for(table, n) == shard]


def transfer(db, name, source, target, amount):
    for account, change in ((source, -amount), (target, amount)):
        assert db.execute(ADD, (change, account)).rowcount == 1
        db.execute("INSERT INTO entries VALUES (?, ?, ?)", (account, name, change))


def main(url):
    """Print each transfer's name with what the client was told about it."""
    db, parent = primacy.connect(url, connect_timeout_s=90), os.getppid()
    while os.getppid() == parent:
        name, outcome = secrets.token_hex(8), "committed"
        try:
            with db:
                transfer(db, name, *random.sample(range(ACCOUNTS), 2), random.randint(1, 9))
        except primacy.OutcomeUnknown:
            outcome = "unknown"
        except primacy.Unavailable:
            outcome = "failed"
        os.write(1, f"{name} {outcome}\n".encode())
        time.sleep(0.02)


if __name__ == "__main__":
    main(sys.argv[1])
