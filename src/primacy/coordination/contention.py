"""The first-come queue behind locks and elections, as in etcd's `concurrency` package.

Each contender creates a key attached to its lease and watches only its predecessor. The key with
the lowest create revision holds the lock, and that revision is the fencing token.
"""

from collections.abc import AsyncIterator
from contextlib import suppress
from urllib.parse import quote

from primacy.coordination.api import (
    Compare,
    Delete,
    Field,
    KeyValue,
    LeaseId,
    Put,
    Range,
    RangeResult,
    Store,
    Test,
    Txn,
    absent,
)
from primacy.coordination.pagination import read_all
from primacy.errors import Compacted, InvariantBroken, LeaseLost, OutcomeUnknown
from primacy.model import Revision


def line_prefix(kind: str, name: str) -> str:
    """Return the key prefix of a queue.

    The name is quoted, so that it can contain anything, even invalid UTF-8 from a shell, and no
    queue's prefix starts with another's.
    """
    return f"primacy/{kind}/{quote(name, safe='', errors='surrogatepass')}/"


class Contender:
    """One leased key in the queue."""

    def __init__(self, store: Store, prefix: str, lease: LeaseId) -> None:
        self._store = store
        self._prefix = prefix
        self._lease = lease
        self.key = f"{prefix}{lease:x}"
        self._predecessor: tuple[str, Revision] | None = None
        """The key before this one when the queue was last read, and the revision of that read."""

    async def enter(self, value: bytes) -> Revision:
        """Join the queue and return the token. Idempotent, as the key is unique to the lease."""
        read = Range(self.key)
        txn = Txn((absent(self.key),), (Put(self.key, value, self._lease), read), (read,))
        while True:
            try:
                result = await self._store.txn(txn)
            except OutcomeUnknown:
                continue  # A retry either finds the key or creates it.
            found = result.results[-1]
            if isinstance(found, RangeResult) and found.items:
                return found.items[0].create
            raise InvariantBroken("a-put-is-read-back", f"{self.key} at {result.revision}")

    async def wait_turn(self) -> None:
        """Wait to be first in the queue. Raises `LeaseLost` if this contender's key is deleted."""
        while not await self.is_first():
            await self.wait_for_predecessor()

    async def is_first(self) -> bool:
        """Read the queue. Raises `LeaseLost` if this contender's key is deleted."""
        self._predecessor = None
        line = await read_all(self._store, self._prefix)  # The first may be on the last page.
        own = next((item for item in line.items if item.key == self.key), None)
        if own is None:
            raise LeaseLost(
                f"{self.key} was deleted while waiting", hint="Take a new lease and try again."
            )
        place = _by_create(own)
        earlier = [item for item in _contenders(line, self._prefix) if _by_create(item) < place]
        if earlier:
            self._predecessor = max(earlier, key=_by_create).key, line.revision
        return not earlier

    async def has_predecessor(self) -> bool:
        """Whether the predecessor that was last read is still there. This reads only its key."""
        if self._predecessor is None:
            return False
        key, _ = self._predecessor
        read = await self._store.range(key)
        self._predecessor = (key, read.revision) if read.items else None
        return bool(read.items)

    async def wait_for_predecessor(self) -> None:
        """Wait until the predecessor that was last read is deleted, or the watch is compacted."""
        if self._predecessor is None:
            return
        key, revision = self._predecessor
        with suppress(Compacted):
            async with self._store.watch(key, from_revision=Revision(revision + 1)) as batches:
                async for batch in batches:
                    if any(change.after is None for change in batch.changes):
                        break
        self._predecessor = None

    async def leave(self, token: Revision) -> None:
        """Delete this contender's key, if it is still the one created at `token`."""
        mine = Compare(self.key, Field.CREATE, Test.EQUAL, token)
        await self._store.txn(Txn((mine,), (Delete(self.key),)))


async def first_in_line(store: Store, prefix: str) -> tuple[KeyValue | None, Revision]:
    """Read the holder linearizably, and return it with the revision of the read."""
    line = await read_all(store, prefix)
    return min(_contenders(line, prefix), key=_by_create, default=None), line.revision


async def holders(store: Store, prefix: str) -> AsyncIterator[KeyValue | None]:
    """Yield the current holder and then each new one. Brief holders may be skipped."""
    # The last result is kept in a tuple, since None is a result too: no holder.
    reported: tuple[KeyValue | None] | None = None
    while True:
        first, revision = await first_in_line(store, prefix)
        if reported != (first,):
            reported = (first,)
            yield first
        try:
            async with store.watch(
                prefix, is_prefix=True, from_revision=Revision(revision + 1)
            ) as batches:
                async for batch in batches:
                    if batch.changes:
                        break  # One new read covers all the changes.
        except Compacted:
            continue


def _contenders(line: RangeResult, prefix: str) -> list[KeyValue]:
    """Return the leased keys directly under `prefix`.

    On etcd, ordinary keys and those of the lock `a/1` can also lie under `a/`.
    """
    return [item for item in line.items if item.lease and "/" not in item.key[len(prefix) :]]


def _by_create(item: KeyValue) -> tuple[int, str]:
    return item.create, item.key
