"""Records the schema change in progress, so that any client can finish it.

The store has two keys for this. The owner's key is the schema lock, and ends with its lease. The
`Pending` record has no lease, so it outlasts a client that dies. Every write of the record compares
the owner's key, which stops a client that has lost the lock before it starts on another shard.
"""

import asyncio
import weakref
from collections.abc import Mapping
from contextlib import suppress
from typing import Literal

import msgspec

from primacy.clock import SystemClock
from primacy.coordination.api import (
    Delete,
    LeaseId,
    Op,
    Put,
    Store,
    Txn,
    absent,
    holds_value,
    unchanged,
)
from primacy.driver.exceptions import Conflict
from primacy.errors import LeaseLost, OutcomeUnknown, Unavailable
from primacy.model import Revision
from primacy.runtime.decoding import from_json
from primacy.sharding.map.model import ShardMap
from primacy.sharding.map.storage import MAP_KEY, PREFIX, read_for_swap
from primacy.sharding.query.catalog import Catalog
from primacy.sharding.query.ddl.repetition import shows_in_schema
from primacy.sharding.query.drift import fingerprint

PENDING_KEY = f"{PREFIX}ddl/pending"
_OWNER_KEY = f"{PREFIX}ddl/owner"
LEASE_S = 15.0
WAIT_S = 60.0
TRANSACTION = "BEGIN ... COMMIT"
"""Recorded in place of a change that commits atomically, with fingerprints that no shard has."""

Progress = Literal["applied", "lacking", "unknown"]


class Pending(msgspec.Struct, frozen=True):
    sql: str
    before: dict[str, str]
    """The fingerprint of each shard's schema."""
    search_path: str = ""
    rejecting: frozenset[str] = frozenset()
    """The shards that refused the statement. Removing the cause may change their fingerprints."""
    author: str | None = None
    """The user who sent it, and as whom alone it may run. Old journals lack it."""
    role: str = ""
    """On PostgreSQL, the role that was in force."""
    given: str = ""
    """The statement as it was sent, if `sql` has values in place of its expressions."""
    timestamp: str = ""
    """On MariaDB and MySQL, the Unix time that every shard uses for it."""
    started: frozenset[str] | None = None
    """The shards that may have run it. Old journals lack it, so that any may have."""
    done: frozenset[str] = frozenset()
    """The shards that have confirmed it."""

    @property
    def is_transaction(self) -> bool:
        """Whether it commits on all shards or on none, so that it only has to be published."""
        return self.sql == TRANSACTION

    def progress(self, catalogs: Mapping[str, Catalog], engine: str) -> dict[str, Progress]:
        """Say for each shard whether it has the change.

        - "applied": it has confirmed the change, or it has started and its schema has changed.
        - "unknown": it has started, but the statement is not known to change the schema, so an
          unchanged one proves nothing.
        - "lacking": it has not started, has refused the statement, or would show the change if it
          had it.
        """
        changed = {n for n, each in catalogs.items() if fingerprint(each) != self.before.get(n)}
        started = (catalogs.keys() if self.started is None else self.started) - self.rejecting
        is_visible = bool(changed & started) or shows_in_schema(self.sql, engine)

        def of(shard: str) -> Progress:
            if shard in self.done or shard in changed & started:
                return "applied"
            return "unknown" if shard in started and not is_visible else "lacking"

        return {shard: of(shard) for shard in catalogs}


async def read_pending(store: Store) -> Pending | None:
    items = (await store.range(PENDING_KEY)).items
    return from_json(items[0].value, Pending) if items else None


async def is_locked(store: Store) -> bool:
    return bool((await store.range(_OWNER_KEY)).items)


class Journal:
    """Held by one client at a time, under a lease."""

    def __init__(self, lease: LeaseId) -> None:
        self._lease = lease
        self._owner = str(lease).encode()
        self._keeper: asyncio.Task[None] | None = None

    @classmethod
    async def acquire(cls, store: Store, wait_s: float = WAIT_S) -> Journal:
        try:
            async with asyncio.timeout(wait_s):
                while True:
                    lease = (await store.grant(LEASE_S)).lease
                    result = await store.txn(
                        Txn((absent(_OWNER_KEY),), (Put(_OWNER_KEY, str(lease).encode(), lease),))
                    )
                    if result.is_success:
                        return cls(lease)
                    await store.revoke(lease)
                    async with store.watch(
                        _OWNER_KEY, from_revision=Revision(result.revision + 1)
                    ) as batches:
                        while not (await anext(batches)).changes:
                            pass
        except TimeoutError:
            raise Conflict(
                "another schema change is running", hint="See `primacy shard schema`."
            ) from None

    async def renew(self, store: Store) -> None:
        with suppress(Unavailable, OutcomeUnknown, LeaseLost):  # `confirm` decides.
            await store.renew(self._lease)

    async def keep(self, store: Store) -> None:
        """Renew the lease in the background, until `release` or until nothing refers to this."""

        async def renew(reference: weakref.ref[Journal]) -> None:
            while journal := reference():
                await journal.renew(store)
                del journal
                await SystemClock().sleep(LEASE_S / 5)

        renewing = renew(weakref.ref(self))
        self._keeper = asyncio.create_task(renewing)  # noqa: TID251 - `release` cancels it.

    async def release(self, store: Store) -> None:
        if self._keeper is not None:
            self._keeper.cancel()
        with suppress(Unavailable, OutcomeUnknown):
            await store.revoke(self._lease)

    async def record(self, store: Store, pending: Pending) -> ShardMap:
        """Start a change, and return the map that it applies to."""
        while True:
            current, revision = await read_for_swap(store)
            if current.job:
                raise Conflict(
                    f"the schema cannot change while job {current.job} moves rows",
                    hint="Wait for the job, or cancel it.",
                )
            if current.shards.keys() != pending.before.keys():
                raise Conflict("the set of shards has changed", hint="Run the statement again.")
            conditions = (holds_value(_OWNER_KEY, self._owner), unchanged(MAP_KEY, revision))
            if (
                await store.txn(Txn(conditions, (Put(PENDING_KEY, msgspec.json.encode(pending)),)))
            ).is_success:
                return current
            await self.confirm(store)

    async def update(self, store: Store, pending: Pending) -> None:
        await self.confirm(store, Put(PENDING_KEY, msgspec.json.encode(pending)))

    async def clear(self, store: Store) -> None:
        await self.confirm(store, Delete(PENDING_KEY))

    async def confirm(self, store: Store, *operations: Op) -> None:
        """Apply `operations` if this client still holds the lock, and otherwise raise Conflict."""
        if not (
            await store.txn(Txn((holds_value(_OWNER_KEY, self._owner),), operations))
        ).is_success:
            raise Conflict(
                "this client has lost its lock on the schema", hint="See `primacy shard schema`."
            )
