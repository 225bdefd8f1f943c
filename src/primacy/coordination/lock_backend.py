"""The contract between `primacy.lock` and the service that keeps the lock.

A backend makes single attempts in the service's own format. Retries, renewal and the holder's
deadline are implemented once, in `acquisition` and `holding`.
"""

import math
import re
import secrets
from abc import ABC, abstractmethod
from collections.abc import Iterable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from enum import Enum

import msgspec

from primacy.clock import Clock
from primacy.coordination.api import LEASE_TTL_MAX_S
from primacy.coordination.cleanup import in_background
from primacy.errors import LeaseLost, Rejected, Unavailable

POLL_S = 0.25
NAME_BYTES_MAX = 200
READS_AT_ONCE = 64


class Busy(Unavailable):
    """The service answered with an error that it documents as temporary."""


class LockGuarantee(Enum):
    """What a backend may promise beyond one holder at a time and increasing tokens."""

    FAIR = "waiters acquire the lock in order of arrival"
    SURVIVES_FAILOVER = "locks and the order of tokens survive a crash or failover of the service"
    SERVER_EXPIRY = "the service itself frees the lock of a dead holder"


class Holder(msgspec.Struct, frozen=True):
    """The recorded holder of a lock, or the leader of an election."""

    name: str
    value: str
    token: int | None
    """None if the lock is held by another client library that has no token."""


@dataclass(frozen=True, slots=True)
class LockRequest:
    name: str
    value: str
    ttl_s: float
    nonce: str = field(default_factory=lambda: secrets.token_hex(16))

    @property
    def identity(self) -> str:
        """A unique owner name, by which a retry recognises an attempt whose reply was lost."""
        return f"{self.value}#{self.nonce}"


def value_in(identity: str) -> str:
    """Return the value in one of primacy's owner names. Other names are returned unchanged."""
    return re.sub(r"#[0-9a-f]{32}$", "", identity)


class Candidate(ABC):
    """One request for a lock. Every method may be repeated after an error."""

    is_holder_unconfirmed = False
    """Whether more time is needed to tell if the current holder is alive."""

    def __init__(self, request: LockRequest, clock: Clock) -> None:
        self.request = request
        self.clock = clock
        self.ttl_s = request.ttl_s
        """Updated by `acquire` if the service grants another duration."""

    @abstractmethod
    async def acquire(self) -> int | None:
        """Return the token, or None if the lock is taken.

        After a success the lock is held for `ttl_s` from the start of this call.
        """

    async def wait(self) -> None:
        """Return when `acquire` should be called again."""
        await self.clock.sleep(POLL_S)

    @abstractmethod
    async def renew(self) -> None:
        """Hold the lock for `ttl_s` from the start of this call, or raise `LeaseLost`."""

    @abstractmethod
    async def release(self) -> None:
        """Release the lock or leave the queue, without affecting another holder."""

    def lost(self) -> LeaseLost:
        return LeaseLost("the lock expired or was broken", hint="Acquire it again.")


class LockBackend(ABC):
    """The locks under one store URL."""

    guarantees: frozenset[LockGuarantee]
    ttl_min_s = 1.0
    ttl_max_s = LEASE_TTL_MAX_S
    name_pattern = ".+"
    name_rule = "printable text"

    def check_name(self, name: str) -> None:
        is_text = name.isprintable() and len(name.encode()) <= NAME_BYTES_MAX
        if not is_text or not re.fullmatch(self.name_pattern, name):
            raise Rejected(
                f"{name[:60]!r} is not a valid name on this backend",
                hint=f"Use 1 to {NAME_BYTES_MAX} bytes of {self.name_rule}.",
            )

    def supported_ttl_s(self, ttl_s: float) -> float:
        """Round a duration up to whole seconds and into the range that the service allows."""
        return min(max(math.ceil(ttl_s), self.ttl_min_s), self.ttl_max_s)

    @abstractmethod
    def candidate(self, request: LockRequest) -> Candidate: ...

    @abstractmethod
    async def holder(self, name: str) -> Holder | None: ...

    @abstractmethod
    async def holders(self) -> list[Holder]:
        """Return the holders of all locks, sorted by name, from the service's listing of them."""

    async def names(self) -> list[str]:
        """Return the names that are held."""
        return [each.name for each in await self.holders()]

    async def _read_together(self, names: list[str]) -> list[Holder]:
        """Return the holders of the named locks, reading `READS_AT_ONCE` of them at a time."""
        holders: list[Holder | None] = []
        for start in range(0, len(names), READS_AT_ONCE):
            async with AsyncExitStack() as stack:
                reads = [
                    await stack.enter_async_context(in_background(self.holder(name)))
                    for name in names[start : start + READS_AT_ONCE]
                ]
                holders += [await each for each in reads]
        return by_name(holders)

    @abstractmethod
    async def break_lock(self, name: str) -> None:
        """Remove the current holder, which finds out at its next renewal."""


def by_name(holders: Iterable[Holder | None]) -> list[Holder]:
    """Sort the holders of a listing, in which a name may be free or may appear twice."""
    holder_by_name = {each.name: each for each in holders if each is not None}
    return [holder_by_name[name] for name in sorted(holder_by_name)]


class PathLockBackend(LockBackend):
    """A backend whose lock names are paths."""

    name_pattern = r"(?!(.*/)?\.\.?(/|$))[^/]+(/[^/]+)*"
    """Matches `jobs/nightly`, but not `/jobs`, `jobs//nightly` or `jobs/../nightly`."""
    name_rule = "printable text that forms a relative path without . or .."
