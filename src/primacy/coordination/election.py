"""Leader election on an open `Store`. `primacy.election` takes a URL instead.

Candidates queue as they do for a lock, each with a value that identifies it. There is one leader at
a time, and its token is higher than all earlier ones. Observers follow changes with a watch.

On ZooKeeper, Consul and Kubernetes, candidates take the service's own lock, as `primacy.election`
does. Observers poll it, and since its value is text, other bytes are kept as a data URL.
"""

import asyncio
import base64
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, suppress

import msgspec

from primacy.clock import Clock
from primacy.coordination.api import KeyValue
from primacy.coordination.contention import first_in_line, holders
from primacy.coordination.contexts import owned_context
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.holding import LockOptions
from primacy.coordination.lock import DEFAULT_TTL_S, Claim, ServiceClaim
from primacy.coordination.lock_backend import POLL_S
from primacy.coordination.store_locks import NativeStoreLocks, locks_of
from primacy.errors import OutcomeUnknown, Unavailable
from primacy.model import Revision

_DATA_URL = "data:;base64,"


class Winner(msgspec.Struct, frozen=True):
    """The leader's campaign value and fencing token."""

    value: bytes
    token: Revision


class Office:
    """Leadership won in an election. It lasts until it is lost or resigned."""

    def __init__(self, claim: Claim | ServiceClaim) -> None:
        self._claim = claim

    @property
    def token(self) -> Revision:
        return self._claim.token

    @property
    def lost(self) -> asyncio.Event:
        return self._claim.keeper.lost

    @property
    def is_held(self) -> bool:
        return self._claim.is_held

    @property
    def deadline_boottime_s(self) -> float:
        return self._claim.keeper.deadline_boottime_s

    def guarding(self) -> AbstractAsyncContextManager[None]:
        """Cancel the block and raise `LeaseLost` if leadership is lost or another task resigns."""
        return self._claim.keeper.guarding()

    async def resign(self) -> None:
        """Resign now instead of at the end of the `campaign` block."""
        await self._claim.give_up()


class Election:
    """A named election, which any number of processes can campaign in or observe."""

    def __init__(
        self, store: DeclaredStore, name: str, *, clock: Clock, ttl_s: float = DEFAULT_TTL_S
    ) -> None:
        self._store = store
        self._clock = clock
        self._ttl_s = ttl_s
        self._locks = locks_of(store, "elections", name, clock)
        self.name = name

    @owned_context
    async def campaign(self, value: bytes) -> AsyncIterator[Office]:
        """Wait to be elected, and resign when the block ends."""
        locks, clock, ttl_s = self._locks, self._clock, self._ttl_s
        claim = (
            Claim(
                self._store,
                locks.prefix(self.name),
                clock=clock,
                ttl_s=ttl_s,
                value=value,
                name=self.name,
            )
            if isinstance(locks, NativeStoreLocks)
            else ServiceClaim(locks, LockOptions(self.name, ttl_s, value=_as_text(value)), clock)
        )
        await claim.take()
        try:
            yield Office(claim)
        finally:
            await claim.give_up()

    async def leader(self) -> Winner | None:
        """Read the leader linearizably. It can change at any time, so fence with its token."""
        if isinstance(self._locks, NativeStoreLocks):
            first, _ = await first_in_line(self._store, self._locks.prefix(self.name))
            return _winner(first)
        if (holder := await self._locks.holder(self.name)) is None:
            return None
        return Winner(_as_bytes(holder.value), Revision(holder.token or 0))

    async def observe(self) -> AsyncIterator[Winner | None]:
        """Yield the current leader and then each new one, or None while there is no leader."""
        if isinstance(self._locks, NativeStoreLocks):
            async for holder in holders(self._store, self._locks.prefix(self.name)):
                yield _winner(holder)
            return
        yield (reported := await self.leader())
        while True:
            await self._clock.sleep(POLL_S)
            leader = reported
            with suppress(Unavailable, OutcomeUnknown):  # A watch outlasts an outage too.
                leader = await self.leader()
            if leader != reported:
                yield (reported := leader)


def _winner(holder: KeyValue | None) -> Winner | None:
    return None if holder is None else Winner(holder.value, holder.create)


def _as_text(value: bytes) -> str:
    text = value.decode(errors="surrogateescape")
    if text.isprintable() and not text.startswith(_DATA_URL):
        return text
    return _DATA_URL + base64.b64encode(value).decode()


def _as_bytes(text: str) -> bytes:
    if text.startswith(_DATA_URL):
        with suppress(ValueError):  # Another client may have written any text.
            return base64.b64decode(text.removeprefix(_DATA_URL), validate=True)
    return text.encode()
