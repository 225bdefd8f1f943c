"""SQLite clusters with backups, and the commands that tests run on them."""

import asyncio
import sqlite3
from contextlib import closing

import primacy
from primacy.backup.state import read_state
from primacy.node.store.access import store_of


def state(cluster):
    async def read():
        async with store_of(cluster.config) as store:
            return await read_state(store)

    return asyncio.run(read())


def cluster_of(*, tuning=(), more=(), **options):
    settings = {"cluster": {"lease_ttl_s": 6}, "backup": {"log_every_s": 0.2, **dict(tuning)}}
    return primacy.local_cluster(partitions=False, settings=settings | dict(more), **options)


def sql(cluster, *statements):
    with closing(primacy.connect(cluster.url, isolation_level=None)) as db:
        return [db.execute(each).fetchall() for each in statements][-1]


def column(path, query="SELECT x FROM t"):
    with closing(sqlite3.connect(path)) as db:
        return [value for (value,) in db.execute(query)]
