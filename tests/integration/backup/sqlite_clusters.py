"""SQLite clusters with backups, and the commands that tests run on them."""

import asyncio

from primacy.backup.state import read_state
from primacy.daemon.store.access import store_of


def state(cluster):
    async def read():
        async with store_of(cluster.config) as store:
            return await read_state(store)

    return asyncio.run(read())
