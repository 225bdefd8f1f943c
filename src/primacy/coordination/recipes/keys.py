"""Ephemeral keys, which vanish with their owner, and sequential keys, which are numbered."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, nullcontext, suppress
from dataclasses import dataclass, field, replace

from primacy.coordination.api import (
    NO_LEASE,
    Compare,
    Field,
    LeaseId,
    Op,
    Put,
    Store,
    Test,
    Txn,
    absent,
    unchanged,
)
from primacy.coordination.cleanup import finish
from primacy.coordination.contention import line_prefix
from primacy.coordination.contexts import owned_context
from primacy.coordination.lease_keeper import LeaseKeeper
from primacy.coordination.recipes.operations import CLOCK, background, get, retried
from primacy.errors import Conflict, LeaseLost, OutcomeUnknown, Unavailable
from primacy.model import Revision

DEFAULT_TTL_S = 10.0
RELEASE_WITHIN_S = 2.0


class _GuardedLease:
    """A lease whose loss cancels the task that took it, until another task takes over."""

    def __init__(self, keeper: LeaseKeeper) -> None:
        self.keeper = keeper
        self._taker = asyncio.current_task()
        self._takers_guard = AsyncExitStack()

    @owned_context
    async def taken(self) -> AsyncIterator[None]:
        """Guard the block of the task that takes the lease."""
        async with self._takers_guard:
            await self._takers_guard.enter_async_context(self.keeper.guarding())
            yield
        async with self.keeper.guarding():
            pass  # This raises if the lease was lost while no task was guarded.

    @owned_context
    async def guarding(self) -> AsyncIterator[None]:
        """Guard a block.

        If it is another task's, the task that took the lease is no longer guarded.
        """
        if asyncio.current_task() is not self._taker:
            await self._takers_guard.aclose()
        async with self.keeper.guarding():
            yield


@dataclass(frozen=True, slots=True)
class HeldKey:
    """An ephemeral key of this process. Locks and memberships are such keys."""

    store: Store
    key: str
    token: Revision
    """The fencing token: the revision that created the key."""
    lease: LeaseId
    _guarded: _GuardedLease | None = field(default=None, compare=False, repr=False)

    def guarding(self) -> AbstractAsyncContextManager[None]:
        """Cancel a block and raise `LeaseLost` when the key's lease is lost.

        A task to which the key was handed uses this. The task that took the key is then no longer
        cancelled by a loss.
        """
        return nullcontext() if self._guarded is None else self._guarded.guarding()

    async def write(self, *ops: Op) -> None:
        """Apply `ops` if the key still exists, or raise `LeaseLost`. They may be applied twice."""
        txn = Txn((Compare(self.key, Field.CREATE, Test.EQUAL, self.token),), ops)
        if not (await retried(lambda: self.store.txn(txn))).is_success:
            raise lost(self.key)


def lost(key: str) -> LeaseLost:
    return LeaseLost(f"the key {key} has expired or was deleted", hint="Acquire it again.")


@owned_context
async def leased(store: Store, ttl_s: float) -> AsyncIterator[LeaseId]:
    """Keep a lease during the block. If it is lost, cancel the block and raise `LeaseLost`."""
    async with _guarded_lease(store, ttl_s) as guarded:
        yield guarded.keeper.lease


@owned_context
async def _guarded_lease(store: Store, ttl_s: float) -> AsyncIterator[_GuardedLease]:
    keeper = await LeaseKeeper.acquire(store, ttl_s, CLOCK)
    guarded = _GuardedLease(keeper)
    try:
        async with background(keeper.run()), guarded.taken():
            yield guarded
    finally:
        with suppress(Unavailable, OutcomeUnknown):  # The lease then expires.
            await finish(keeper.release, within_s=RELEASE_WITHIN_S)


async def create(store: Store, key: str, value: bytes, lease: LeaseId) -> HeldKey | None:
    """Create a key under `lease`. Return None if it has another owner."""
    txn = Txn((absent(key),), (Put(key, value, lease),))
    if (result := await retried(lambda: store.txn(txn))).is_success:
        return HeldKey(store, key, result.revision, lease)
    item = await retried(lambda: get(store, key))  # An attempt without a reply may have worked.
    return HeldKey(store, key, item.create, lease) if item and item.lease == lease else None


@owned_context
async def ephemeral_key(
    store: Store,
    key: str,
    value: bytes = b"",
    *,
    ttl_s: float = DEFAULT_TTL_S,
    sequential: bool = False,
) -> AsyncIterator[HeldKey]:
    """Keep a key for the duration of the block, or for `ttl_s` after this process dies.

    With `sequential`, a number is appended as in `sequential_key`. Otherwise an existing key raises
    `Conflict`. If the lease is lost, the block is cancelled and raises `LeaseLost`.
    """
    async with _guarded_lease(store, ttl_s) as guarded:
        lease = guarded.keeper.lease
        if sequential:
            key = await sequential_key(store, key, value, lease=lease)
        if (held := await create(store, key, value, lease)) is None:
            raise Conflict(f"the key {key} already exists", hint="Wait for it or use another name.")
        yield replace(held, _guarded=guarded)


async def sequential_key(
    store: Store, prefix: str, value: bytes = b"", *, lease: LeaseId = NO_LEASE
) -> str:
    """Create and return the key `prefix` plus a ten-digit number that is never used again."""
    counter_key = line_prefix("sequences", prefix)
    number = 0
    while True:
        counter = await get(store, counter_key)
        number = max(number, int(counter.value) if counter else 0) + 1
        key = f"{prefix}{number:010d}"
        guards = (unchanged(counter_key, counter.mod if counter else Revision(0)), absent(key))
        writes = (Put(counter_key, b"%d" % number), Put(key, value, lease))
        if (await store.txn(Txn(guards, writes))).is_success:
            return key
