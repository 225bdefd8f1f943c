"""A durable first-in, first-out queue that one elected leader works through.

An item stays in the store until the leader finishes it. The next leader receives the unfinished
items again, with a higher fencing token, so delivery is at least once.
"""

import asyncio
import uuid
from collections import deque
from collections.abc import AsyncIterator
from dataclasses import dataclass

from primacy.coordination.api import Delete, KeyValue, Put, Store, Txn
from primacy.coordination.contention import line_prefix
from primacy.coordination.contexts import owned_context
from primacy.coordination.pagination import read_all
from primacy.coordination.recipes.keys import DEFAULT_TTL_S, HeldKey
from primacy.coordination.recipes.operations import checked_bytes, get, next_change, retried
from primacy.coordination.recipes.shared_locks import in_turn


@dataclass(frozen=True, slots=True)
class WorkItem:
    """One delivery of an item."""

    id: str
    """The same in every delivery, so it can serve as an idempotency key."""
    payload: bytes
    token: int
    """The leader's fencing token."""
    attempt: int
    """1 for the first delivery, and higher if an earlier leader did not finish the item."""


class QueueLeader:
    """The right to work on a queue. Several tasks can share it."""

    def __init__(self, held: HeldKey, prefix: str) -> None:
        self.token = held.token
        self._held = held
        self._store = held.store
        self._items = prefix + "items/"
        self._attempts = prefix + "attempts/"
        self._ready: deque[KeyValue] = deque()
        self._read_revision = 0
        self._next_attempt = 0
        """The number for the first ready item, kept in case `take` is cancelled."""
        self._taking = asyncio.Lock()

    async def take(self) -> WorkItem:
        """Wait for the oldest item that this leader has not taken yet."""
        async with self._taking:
            while not self._ready:
                await self._refill()
            item_id = self._ready[0].key.removeprefix(self._items)
            if not self._next_attempt:
                earlier = await retried(lambda: get(self._store, self._attempts + item_id))
                self._next_attempt = int(earlier.value) + 1 if earlier else 1
            await self._held.write(Put(self._attempts + item_id, b"%d" % self._next_attempt))
            attempt, self._next_attempt = self._next_attempt, 0
            return WorkItem(item_id, self._ready.popleft().value, self.token, attempt)

    async def finish(self, item: WorkItem) -> None:
        """Remove the item. Raises `LeaseLost` if this is no longer the leader."""
        await self._held.write(Delete(self._items + item.id), Delete(self._attempts + item.id))

    async def _refill(self) -> None:
        """Add the items created since the last read. If there are none, wait for a change."""
        found = await retried(lambda: read_all(self._store, self._items))
        new = (each for each in found.items if self._read_revision < each.create <= found.revision)
        self._ready.extend(sorted(new, key=lambda each: each.create))
        self._read_revision = found.revision
        if not self._ready:
            await next_change(self._store, self._items, found.revision)


class WorkQueue:
    """Any process can add items. One leader at a time takes them."""

    def __init__(self, store: Store, name: str, *, ttl_s: float = DEFAULT_TTL_S) -> None:
        self._store, self._prefix, self._ttl_s = store, line_prefix("queues", name), ttl_s

    async def put(self, payload: bytes) -> str:
        """Add an item of up to 1 MiB and return its id."""
        item_id = uuid.uuid4().hex
        put = Put(f"{self._prefix}items/{item_id}", checked_bytes(payload))
        await self._store.txn(Txn(then=(put,)))
        return item_id

    async def size(self) -> int:
        """Count the unfinished items."""
        return len((await read_all(self._store, self._prefix + "items/")).items)

    @owned_context
    async def lead(self) -> AsyncIterator[QueueLeader]:
        """Wait to become the leader. If the lease is lost, the block raises `LeaseLost`."""
        async with in_turn(self._store, self._prefix + "leaders/", self._ttl_s) as held:
            yield QueueLeader(held, self._prefix)
