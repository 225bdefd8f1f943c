"""An in-memory copy of the store, kept current by one watch.

Reads and watches of etcd clients are served from it, which keeps their cost out of the agent's
process. A linearizable read asks the store's leader only for its revision.

`history` holds the versions of the applications' keys. Keys under the `RESERVED` prefixes are not
part of it. They hold primacy's own records, such as the users' grants and the etcd leases.

The store's snapshots have no history. A mirror that starts from one therefore takes the earlier
changes from its *peers*, the mirrors of the other nodes.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import NamedTuple

import msgspec

from primacy.clock import Clock
from primacy.coordination.api import NO_LEASE, KeyValue, LeaseId, Store
from primacy.coordination.embedded.access import GRANTS_PREFIX, Grants
from primacy.coordination.embedded.binary_keys import to_bytes
from primacy.coordination.embedded.limits import LEVEL_KEY, level_in
from primacy.coordination.pagination import read_snapshot
from primacy.errors import Compacted, OutcomeUnknown, Unavailable
from primacy.gateway.etcd.failures import Failure
from primacy.gateway.etcd.history import History, Page, Version
from primacy.gateway.etcd.keys import COMPACTED_KEY, LEASES_PREFIX, RESERVED, Span
from primacy.model import Revision

RETRY_S = 0.2
SYNC_WITHIN_S = 10.0

Peer = Callable[[int], Awaitable[Page | None]]
"""Fetches the result of `History.page` from another node, or None if that does not answer."""


class LeaseRecord(msgspec.Struct, frozen=True):
    """An etcd lease. Its record is attached to the store lease that implements it."""

    id: int
    ttl_s: int
    user: str | None
    lease: LeaseId = NO_LEASE


class Mirror:
    """The keys, etcd leases and user grants as of `history.revision`."""

    def __init__(
        self, store: Store, clock: Clock, peers: Callable[[], Iterable[Peer]] = tuple
    ) -> None:
        self.store = store
        self._peers = peers
        self.clock = clock
        self.history = History()
        self.leases: dict[str, LeaseRecord] = {}
        self.grants: dict[str, Grants] = {}
        self.level = 0
        """The cluster's feature level."""
        self.watchers: set[asyncio.Event] = set()
        """Events to set when an application key changes."""
        self.is_ending = False
        """The process is about to exit, so all watches get progress notifications."""
        self.sync_count = 0
        """How often `sync` has succeeded."""
        self.leaderless = asyncio.Event()
        """Set while this node cannot get an answer from a leader of the store."""
        self.restored = asyncio.Event()
        """Clear while earlier changes may still arrive from the peers."""
        self.restored.set()
        self._lease_ids: dict[int, int] = {}
        """By the id of a store lease, the id that etcd's clients know."""
        self._advanced = asyncio.Event()

    async def run(self) -> None:
        """Follow the store, from its first revision if it still has that."""
        while True:
            async with asyncio.TaskGroup() as tasks:
                restoring = tasks.create_task(self._restore())
                await self._follow()
                restoring.cancel()
            try:
                await self._reload()
            except Compacted, Unavailable, OutcomeUnknown:
                await self.clock.sleep(RETRY_S)

    async def _follow(self) -> None:
        start = Revision(self.history.revision + 1)
        with suppress(Compacted):
            async with self.store.watch("", is_prefix=True, from_revision=start) as batches:
                async for batch in batches:
                    for change in batch.changes:
                        self._apply(change.key, change.after, batch.revision)
                    self._advance(batch.revision)

    async def _restore(self) -> None:
        """Extend a reloaded history as far back as any peer has it, and as fits."""
        for peer in () if self.restored.is_set() else self._peers():
            while self.history.trimmed and (page := await peer(self.history.trimmed)):
                if not self.history.prepend(page):
                    break
        self.restored.set()

    async def sync(self) -> None:
        """Wait until the mirror has every write that finished before this call."""
        # Any key would do, since only the revision of the answer is used.
        await self.reach((await self.store.range(COMPACTED_KEY)).revision)
        self.sync_count += 1
        self.leaderless.clear()

    async def try_sync(self) -> bool:
        """Return whether `sync` succeeds, and set `leaderless` if none has meanwhile.

        An ordinary election does not count, because the store's client retries for longer.
        """
        count = self.sync_count
        try:
            async with asyncio.timeout(SYNC_WITHIN_S):
                await self.sync()
        except Unavailable, OutcomeUnknown, TimeoutError:
            if self.sync_count == count:
                self.leaderless.set()
            return False
        return True

    async def reach(self, revision: int) -> None:
        """Wait until the mirror has all changes up to `revision`."""
        while self.history.revision < revision:
            await self._advanced.wait()

    def _advance(self, revision: int) -> None:
        self.history.revision = max(self.history.revision, revision)
        self._advanced.set()
        self._advanced.clear()

    async def _reload(self) -> None:
        """Start again from a snapshot, after the watch has ended or its revision was compacted."""
        snapshot = await read_snapshot(self.store, "")
        self.history = History()
        self.leases = {}
        self.grants = {}
        self._lease_ids = {}
        for item in snapshot.items:
            if item.key.startswith(RESERVED):
                self._apply(item.key, item, item.mod)
        # The leases are known now, so that each key can be given its lease's etcd id.
        items = (
            self._version(each) for each in snapshot.items if not each.key.startswith(RESERVED)
        )
        self.history.load(items, snapshot.revision)
        self.restored.clear()
        self._advance(snapshot.revision)
        self._wake_watchers()

    def _wake_watchers(self) -> None:
        for watcher in self.watchers:
            watcher.set()

    def _apply(self, key: str, item: KeyValue | None, revision: int) -> None:
        if key.startswith(RESERVED):
            with suppress(msgspec.DecodeError, ValueError):  # An unreadable record counts as none.
                self._apply_record(key, item)
            return
        # A version without further fields is a deletion.
        self.history.add(self._version(item) if item else Version(to_bytes(key), revision))
        self._wake_watchers()

    def _version(self, item: KeyValue) -> Version:
        lease = self._lease_ids.get(item.lease, item.lease)
        return Version(to_bytes(item.key), item.mod, item.create, item.version, item.value, lease)

    def _apply_record(self, key: str, item: KeyValue | None) -> None:
        if key.startswith(GRANTS_PREFIX):
            self.grants.pop(key, None)
            if item is not None:
                self.grants[key] = msgspec.json.decode(item.value, type=Grants)
        elif key.startswith(LEASES_PREFIX):
            if (old := self.leases.pop(key, None)) is not None:
                self._lease_ids.pop(old.lease, None)
            if item is not None and item.lease:
                record = msgspec.json.decode(item.value, type=LeaseRecord)
                self.leases[key] = msgspec.structs.replace(record, lease=item.lease)
                self._lease_ids[item.lease] = record.id
        elif key == LEVEL_KEY:
            self.level = level_in(item)
        elif key == COMPACTED_KEY and item is not None:
            # A client has given up the revisions below this one.
            self.history.compacted = min(int(item.value), item.mod)


class Caller(NamedTuple):
    """One client's access to the mirror. `user` is None for a client with all rights."""

    mirror: Mirror
    user: str | None = None

    @property
    def grants(self) -> Grants:
        if self.user is None:
            # The empty prefix covers all keys.
            return Grants(write=("",))
        return self.mirror.grants.get(GRANTS_PREFIX + self.user, Grants())

    def check(self, span: Span, *, is_write: bool = False) -> None:
        """Raise unless one granted prefix contains the whole span."""
        grants = self.grants
        prefixes = grants.write if is_write else grants.write + grants.read
        is_reserved = is_write and span.start.startswith(tuple(map(str.encode, RESERVED)))
        if is_reserved or not any(Span.of_prefix(each).covers(span) for each in prefixes):
            raise Failure.DENIED.error()

    def find_lease(self, lease_id: int) -> LeaseRecord | None:
        """Return an etcd lease, or None if there is none. Raises if it is another user's."""
        record = self.mirror.leases.get(f"{LEASES_PREFIX}{lease_id}")
        if record is not None and self.user not in (None, record.user):
            raise Failure.DENIED.error()
        return record

    def store_lease(self, lease_id: int) -> LeaseId:
        """Return the store's lease that implements an etcd lease. Raises if there is none."""
        if (record := self.find_lease(lease_id)) is None:
            raise Failure.NO_LEASE.error()
        return record.lease
