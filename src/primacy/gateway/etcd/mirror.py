"""An in-memory copy of the store, kept current by one watch.

Reads and watches of etcd clients are served from it, which keeps their cost out of the agent's
process. A linearizable read asks the store's leader only for its revision.

`history` holds the versions of the applications' keys. Keys under the `RESERVED` prefixes are not
part of it. They hold primacy's own records, such as the users' grants and the etcd leases.
"""

import asyncio
from contextlib import suppress
from typing import NamedTuple

import msgspec

from primacy.clock import Clock
from primacy.coordination.api import NO_LEASE, KeyValue, LeaseId, Store
from primacy.coordination.embedded.access import GRANTS_PREFIX, Grants
from primacy.coordination.pagination import read_snapshot
from primacy.errors import Compacted, OutcomeUnknown, Unavailable
from primacy.gateway.etcd.failures import Failure
from primacy.gateway.etcd.history import History, Version
from primacy.gateway.etcd.keys import COMPACTED_KEY, LEASES_PREFIX, RESERVED, Span, to_bytes
from primacy.model import Revision

RETRY_S = 0.2


class LeaseRecord(msgspec.Struct, frozen=True):
    """An etcd lease. Its record is attached to the store lease that implements it."""

    id: int
    ttl_s: int
    user: str | None
    lease: LeaseId = NO_LEASE


class Mirror:
    """The keys, etcd leases and user grants as of `history.revision`."""

    def __init__(self, store: Store, clock: Clock) -> None:
        self.store = store
        self.clock = clock
        self.history = History()
        self.leases: dict[str, LeaseRecord] = {}
        self.grants: dict[str, Grants] = {}
        self.watchers: set[asyncio.Event] = set()
        """Events to set when an application key changes."""
        self.is_ending = False
        """The process is about to exit, so all watches get progress notifications."""
        self._lease_ids: dict[int, int] = {}
        """By the id of a store lease, the id that etcd's clients know."""
        self._advanced = asyncio.Event()

    async def run(self) -> None:
        """Follow the store, from its first revision if it still has that."""
        while True:
            start = Revision(self.history.revision + 1)
            with suppress(Compacted):
                async with self.store.watch("", is_prefix=True, from_revision=start) as batches:
                    async for batch in batches:
                        for change in batch.changes:
                            self._apply(change.key, change.after, batch.revision)
                        self._advance(batch.revision)
            try:
                await self._reload()
            except (Compacted, Unavailable, OutcomeUnknown):
                await self.clock.sleep(RETRY_S)

    async def sync(self) -> None:
        """Wait until the mirror has every write that finished before this call."""
        # Any key would do, since only the revision of the answer is used.
        await self.reach((await self.store.range(COMPACTED_KEY)).revision)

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
        # Leases come first, so that each key can be given its lease's etcd id.
        for item in sorted(snapshot.items, key=lambda each: not each.key.startswith(LEASES_PREFIX)):
            self._apply(item.key, item, item.mod)
        # The changes up to this revision are no longer known one by one.
        self.history.trimmed = snapshot.revision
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
        if item is None:
            # A version without further fields is a deletion.
            self.history.add(Version(to_bytes(key), revision))
        else:
            lease = self._lease_ids.get(item.lease, item.lease)
            fields = (item.create, item.version, item.value, lease)
            self.history.add(Version(to_bytes(key), revision, *fields))
        self._wake_watchers()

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
