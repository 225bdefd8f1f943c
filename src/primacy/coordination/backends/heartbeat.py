"""Locks on services that have conditional writes but no expiry: Kubernetes, DynamoDB and GCS.

The holder rewrites its record at each renewal. A waiter takes over once the record's version has
stayed the same for the holder's TTL, measured on the waiter's clock. Timestamps are never compared.
"""

import asyncio
from abc import abstractmethod
from dataclasses import dataclass, replace
from typing import Any

from primacy.clock import Clock
from primacy.coordination.lock_backend import (
    Candidate,
    Holder,
    LockBackend,
    LockGuarantee,
    LockRequest,
    value_in,
)
from primacy.errors import Unavailable

POLL_S = 0.5


@dataclass(frozen=True, slots=True)
class Record:
    """A lock as it is stored. The default value stands for a missing record."""

    owner: str = ""
    """Empty if the lock is free."""
    ttl_s: float = 0.0
    token: int = 0
    version: str | None = None
    """The service's version of a stored record. It is None in the record of a new holder."""
    source: Any = None
    """The service's own form, for a backend that must preserve other fields."""

    def holder(self, name: str) -> Holder | None:
        return Holder(name, value_in(self.owner), self.token or None) if self.owner else None


class HeartbeatLocks(LockBackend):
    """A lock backend made from a consistent read and a conditional write."""

    guarantees = frozenset({LockGuarantee.SURVIVES_FAILOVER})

    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    @abstractmethod
    async def read(self, name: str) -> Record: ...

    @abstractmethod
    async def write(self, name: str, old: Record, new: Record) -> bool:
        """Store `new` under a new version, unless the record has changed since `old` was read."""

    async def next_token(self, _name: str, record: Record, /) -> int:
        """Return the token for the next holder. A backend that counts elsewhere overrides this."""
        return record.token + 1

    def candidate(self, request: LockRequest) -> Candidate:
        return _Candidate(request, self._clock, self)

    async def holder(self, name: str) -> Holder | None:
        return (await self.read(name)).holder(name)

    async def break_lock(self, name: str) -> None:
        if owner := (await self.read(name)).owner:
            await self.release(name, owner)

    async def release(self, name: str, owner: str) -> None:
        """Mark the record as free. It is kept, because it may hold the last token."""
        while (record := await self.read(name)).owner == owner:
            if await self.write(name, record, replace(record, owner="")):
                return


class _Candidate(Candidate):
    def __init__(self, request: LockRequest, clock: Clock, locks: HeartbeatLocks) -> None:
        super().__init__(request, clock)
        self._locks = locks
        self._seen_version: str | None = None
        self._seen_at_s = 0.0
        self._renewing = asyncio.Lock()

    async def acquire(self) -> int | None:
        name, identity = self.request.name, self.request.identity
        record = await self._locks.read(name)
        if record.version != self._seen_version:
            # At first sight, the holder may be long dead. A second version shows that it lives.
            self.is_holder_unconfirmed = self._seen_version is None
            self._seen_version, self._seen_at_s = record.version, self.clock.now_s()
        is_expired = self.clock.now_s() - self._seen_at_s >= record.ttl_s
        if record.owner not in ("", identity) and not is_expired:
            return None
        token = await self._locks.next_token(name, record)
        is_written = await self._locks.write(name, record, Record(identity, self.ttl_s, token))
        return token if is_written else None

    async def wait(self) -> None:
        await self.clock.sleep(POLL_S)

    async def renew(self) -> None:
        async with self._renewing:
            record = await self._locks.read(self.request.name)
            if record.owner != self.request.identity:
                raise self.lost()
            # Writing the same record again changes its version, which is all that waiters look at.
            if not await self._locks.write(self.request.name, record, record):
                raise Unavailable("the lock changed during a renewal", hint="Retry shortly.")

    async def release(self) -> None:
        await self._locks.release(self.request.name, self.request.identity)
