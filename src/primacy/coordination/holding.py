"""Acquires a lock on any backend, renews it in the background and releases it."""

import asyncio
import math
import os
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from primacy.clock import Clock
from primacy.coordination.api import LEASE_TTL_MAX_S, Lease, LeaseId
from primacy.coordination.lease_keeper import LeaseKeeper
from primacy.coordination.lock_backend import POLL_S, Candidate, LockBackend, LockRequest
from primacy.errors import Conflict, LeaseLost, OutcomeUnknown, PrimacyError, Rejected, Unavailable

E = TypeVar("E")

VALUE_BYTES_MAX = 1024
FIRST_CONTACT_S = 4.0
"""How long to retry a service that has never answered, unless there is a timeout."""
OUTAGE_S = 60.0
"""How long a waiter retries a service that has stopped answering."""
RELEASE_S = 5.0
HURRIED_RELEASE_S = 1.0


@dataclass(frozen=True, slots=True)
class LockOptions:
    """The arguments of `primacy.lock`, which describes them."""

    name: str
    ttl_s: float
    timeout_s: float | None = None
    value: str | None = None
    on_lost: Callable[[str], object] | None = None

    def __post_init__(self) -> None:
        if not 1 <= self.ttl_s <= LEASE_TTL_MAX_S:
            raise Rejected(f"ttl_s is {self.ttl_s}", hint=f"Use 1 to {LEASE_TTL_MAX_S:g} seconds.")
        if self.timeout_s is not None and not 0 <= self.timeout_s < math.inf:
            raise Rejected(f"timeout_s is {self.timeout_s}", hint="Use 0 or more, or None.")
        value: object = self.value or ""
        if not (
            isinstance(value, str)
            and value.isprintable()
            and len(value.encode()) <= VALUE_BYTES_MAX
        ):
            raise Rejected(
                "the value is invalid", hint=f"Use up to {VALUE_BYTES_MAX} bytes of printable text."
            )


@dataclass(frozen=True, slots=True)
class HeldLock(Generic[E]):
    """A lock that has been acquired, or an election that has been won."""

    name: str
    token: int
    """The fencing token. Send it with every write that the lock protects."""
    lost: E
    """Set when the lock is lost: a `threading.Event`, or an `asyncio.Event` in `async with`."""
    keeper: LeaseKeeper

    @property
    def ttl_s(self) -> float:
        """The duration of the lease that the service granted."""
        return self.keeper.ttl_s

    @property
    def deadline_boottime_s(self) -> float:
        return self.keeper.deadline_boottime_s

    @property
    def is_held(self) -> bool:
        """Whether the lease is still valid. It reads the clock, so it is right after a pause."""
        return self.keeper.is_held

    def check(self) -> None:
        """Raise `LeaseLost` unless the lock is still held."""
        if not self.is_held:
            raise LeaseLost(
                f"{self.name!r} is no longer held: {self.keeper.lost_reason or 'its lease ended'}",
                hint="Another process may hold it now. Stop, then acquire it again.",
            )

    def guarding(self) -> AbstractAsyncContextManager[None]:
        """Cancel a block and raise `LeaseLost` when the lock is lost. Only for `async with`."""
        if not isinstance(self.lost, asyncio.Event):
            raise Rejected("guarding() needs a lock entered with `async with`", hint="Use check().")
        return self.keeper.guarding()


@asynccontextmanager
async def hold(
    backend: LockBackend, options: LockOptions, clock: Clock
) -> AsyncIterator[HeldLock[asyncio.Event]]:
    """Hold a lock during a block. If it cannot be released, it expires."""
    backend.check_name(options.name)
    value = f"{socket.gethostname()}:{os.getpid()}" if options.value is None else options.value
    ttl_s = backend.supported_ttl_s(options.ttl_s)
    candidate = backend.candidate(LockRequest(options.name, value, ttl_s))
    loop = asyncio.get_running_loop()

    def report(reason: str) -> None:
        if options.on_lost is not None:
            loop.call_soon(options.on_lost, reason)  # The loop logs its exceptions.

    release_s = RELEASE_S
    try:
        token, sent_at_s = await _acquire(candidate, options.timeout_s, clock)
        lease = Lease(LeaseId(token), candidate.ttl_s)
        keeper = LeaseKeeper(
            _Renewals(candidate), lease, clock, sent_at_boottime_s=sent_at_s, on_lost=report
        )
        async with in_background(keeper.run()):
            try:
                yield HeldLock(options.name, token, keeper.lost, keeper)
            finally:
                release_s = RELEASE_S if keeper.is_held else HURRIED_RELEASE_S
                keeper.abandon()
    except (asyncio.CancelledError, Unavailable):
        release_s = HURRIED_RELEASE_S
        raise
    finally:
        async with in_background(_release(candidate, clock)) as releasing:
            await asyncio.wait([releasing], timeout=release_s)


@asynccontextmanager
async def in_background(work: Coroutine[Any, Any, None]) -> AsyncIterator[asyncio.Task[None]]:
    """Run a task during a block. Unlike a task group, this does not wrap the block's errors."""
    task = asyncio.get_running_loop().create_task(work)
    try:
        yield task
    finally:
        while task.cancel():  # Some client libraries swallow a cancellation.
            await asyncio.wait([task], timeout=RELEASE_S)
        if not task.cancelled():
            task.result()


async def _acquire(
    candidate: Candidate, timeout_s: float | None, clock: Clock
) -> tuple[int, float]:
    """Return the token and the time from which its lease counts."""
    name = candidate.request.name
    taken = Conflict(f"the lock {name} was not free within {timeout_s} s", hint="Try again later.")
    failure: PrimacyError = Unavailable("the store did not answer in time", hint="Try again.")
    give_up_s = clock.now_s() + (timeout_s or FIRST_CONTACT_S)
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s or None):
            while clock.now_s() < give_up_s:
                sent_at_s = clock.boottime_s()
                try:
                    token = await candidate.acquire()
                    if token is None:
                        if timeout_s == 0 and not candidate.is_holder_unconfirmed:
                            raise Conflict(f"another process holds {name}", hint=taken.hint)
                        failure = taken
                        with suppress(Unavailable, OutcomeUnknown, LeaseLost):
                            await candidate.wait()
                    elif clock.boottime_s() - sent_at_s < candidate.ttl_s / 2:
                        return token, sent_at_s
                    give_up_s = clock.now_s() + OUTAGE_S
                except (Unavailable, OutcomeUnknown, LeaseLost) as error:
                    failure = Unavailable(error.what, hint="The lock was not acquired. Try again.")
                    await clock.sleep(POLL_S)
    raise failure


async def _release(candidate: Candidate, clock: Clock) -> None:
    with suppress(Rejected, Conflict):
        while True:
            with suppress(Unavailable, OutcomeUnknown):
                return await candidate.release()
            await clock.sleep(POLL_S)


class _Renewals:
    """Presents a candidate to `LeaseKeeper`."""

    def __init__(self, candidate: Candidate) -> None:
        self._candidate = candidate

    async def renew(self, lease: LeaseId) -> Lease:
        await self._candidate.renew()
        return Lease(lease, self._candidate.ttl_s)

    async def revoke(self, _lease: LeaseId) -> None:
        await self._candidate.release()
