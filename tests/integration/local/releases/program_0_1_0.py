"""An application that uses the documented API of release 0.1.0. Do not update it.

Arguments: the cluster's URL, then the store ports of nodes a, b and c.
"""

import asyncio
import random
import sys

import primacy
import primacy.driver as db
from primacy.clock import SystemClock
from primacy.coordination.election import Election
from primacy.coordination.embedded.client import StoreClient
from primacy.coordination.lock import Lock
from primacy.errors import Conflict
from primacy.model import Address, NodeId

url, *ports = sys.argv[1:]
seen = []

connection = primacy.connect(url)
with connection:
    connection.executescript("CREATE TABLE orders (id INTEGER PRIMARY KEY, what TEXT UNIQUE)")
    seen.append(connection.execute("INSERT INTO orders (what) VALUES (?)", ("tea",)).lastrowid)
try:
    with connection:
        connection.executemany("INSERT INTO orders (what) VALUES (:what)", [{"what": "tea"}])
except db.IntegrityError:
    seen.append("duplicate")
connection.row_factory = db.Row
seen.append(connection.execute("SELECT what FROM orders").fetchone()["what"])


async def main():
    reader = await primacy.connect_async(url)
    reader.token = connection.token
    seen.extend([count async for (count,) in await reader.execute("SELECT count(*) FROM orders")])
    await reader.close()

    clock = SystemClock()
    members = {NodeId(n): Address("127.0.0.1", int(p)) for n, p in zip("abc", ports, strict=True)}
    async with StoreClient(members, clock, random.Random()) as store:
        async with Lock(store, "nightly", clock=clock, ttl_s=30.0) as lock, lock.guarding():
            first_token = lock.token
            try:
                async with Lock(store, "nightly", clock=clock, ttl_s=30.0, is_patient=False):
                    seen.append("taken twice")
            except Conflict:
                seen.append("held")
        election = Election(store, "worker", clock=clock)
        async with election.campaign(b"host-a") as office:
            seen.append(office.token > first_token)
            seen.append((await election.leader()).value.decode())


asyncio.run(main())
connection.close()
sys.stdout.write(" ".join(map(str, seen)))
