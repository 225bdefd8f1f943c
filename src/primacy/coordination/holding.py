"""Acquires a lock on any backend, renews it in the background and releases it.

`hold_for` combines three parts. `Acquisition` waits for the lock and releases it, `LeaseKeeper`
renews it and tracks its deadline, and `LossNotice` tells the holder if it is lost.
"""

import asyncio
import math
import os
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass

from primacy.clock import Clock
from primacy.coordination.acquisition import Acquisition, Caller, registered
from primacy.coordination.api import LEASE_TTL_MAX_S, Lease, LeaseId
from primacy.coordination.cleanup import in_background as in_background
from primacy.coordination.contexts import owned_context
from primacy.coordination.lease_keeper import LeaseKeeper, ignore_deadline
from primacy.coordination.lock_backend import Candidate, Holder, LockBackend, LockRequest
from primacy.coordination.loss_notice import LossNotice
from primacy.errors import LeaseLost, Rejected, Unavailable

VALUE_BYTES_MAX = 1024
RELEASE_S = 5.0
HURRIED_RELEASE_S = 1.0
"""How long a release is tried. The shorter time applies after a loss, outage or cancellation."""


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
        if not (self.on_lost is None or callable(self.on_lost)):
            raise Rejected("on_lost is not a function", hint="Pass one that takes the reason.")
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
class HeldLock[E]:
    """A lock that has been acquired, or an election that has been won."""

    name: str
    """The name that all contenders use."""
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
        """When the lease ends unless it is renewed, in seconds of CLOCK_BOOTTIME."""
        return self.keeper.deadline_boottime_s

    @property
    def is_held(self) -> bool:
        """Whether the lease is still valid. It reads the clock, so it is right after a pause."""
        return self.keeper.is_held

    @property
    def lost_reason(self) -> str | None:
        """Why the lock was lost, or None if it was not."""
        return self.keeper.lost_reason

    def check(self) -> None:
        """Raise `LeaseLost` unless the lock is still held."""
        if not self.is_held:
            raise LeaseLost(
                f"{self.name!r} is no longer held: {self.lost_reason or 'it was released'}",
                hint="Another process may hold it now. Stop, then acquire it again.",
            )

    def guarding(self) -> AbstractAsyncContextManager[None]:
        """Cancel a block and raise `LeaseLost` when the lock is lost. Only for `async with`."""
        if not isinstance(self.lost, asyncio.Event):
            raise Rejected("guarding() needs a lock entered with `async with`", hint="Use check().")
        return self.keeper.guarding()


@owned_context
async def hold(
    backend: LockBackend,
    options: LockOptions,
    clock: Clock,
    *,
    on_extended: Callable[[float], None] = ignore_deadline,
) -> AsyncIterator[HeldLock[asyncio.Event]]:
    """Hold a lock during a block. If it cannot be released, it expires.

    `on_extended` receives the first deadline and each later one.
    """
    caller = Caller.current(is_blocking=False)
    async with hold_for(caller, backend, options, clock, on_extended) as (held, _):
        yield held


@owned_context
async def hold_for(
    caller: Caller,
    backend: LockBackend,
    options: LockOptions,
    clock: Clock,
    on_extended: Callable[[float], None] = ignore_deadline,
) -> AsyncIterator[tuple[HeldLock[asyncio.Event], LossNotice]]:
    """Like `hold`, on behalf of a caller that may be on another thread."""
    backend.check_name(options.name)
    value = f"{socket.gethostname()}:{os.getpid()}" if options.value is None else options.value
    ttl_s = backend.supported_ttl_s(options.ttl_s)
    candidate = backend.candidate(LockRequest(options.name, value, ttl_s))
    acquisition = Acquisition(backend, candidate, caller, clock)
    release_s = RELEASE_S
    try:
        token, sent_at_s = await acquisition.acquire(options.timeout_s)
        keeper = LeaseKeeper(
            _Renewals(candidate),
            # The keeper needs an id only for its messages, so the token stands in.
            Lease(LeaseId(token), candidate.ttl_s),
            clock,
            sent_at_boottime_s=sent_at_s,
            on_extended=on_extended,
            on_lost=lambda _: notice.wake(),
        )
        loop = None if caller.is_blocking else asyncio.get_running_loop()
        notice: LossNotice = LossNotice(keeper.state, keeper.ttl_s, options.on_lost, loop)
        with registered(caller, Holder(options.name, value, token), keeper.state):
            async with in_background(keeper.run()):
                try:
                    yield HeldLock(options.name, token, keeper.lost, keeper), notice
                finally:
                    release_s = RELEASE_S if keeper.is_held else HURRIED_RELEASE_S
                    keeper.abandon()
                    notice.deliver()
                    notice.wake()
    except asyncio.CancelledError, Unavailable:
        release_s = HURRIED_RELEASE_S
        raise
    finally:
        await acquisition.release(within_s=release_s)


class _Renewals:
    """Gives a candidate the interface through which `LeaseKeeper` renews a store's lease."""

    def __init__(self, candidate: Candidate) -> None:
        self._candidate = candidate

    async def renew(self, lease: LeaseId) -> Lease:
        await self._candidate.renew()
        return Lease(lease, self._candidate.ttl_s)

    async def revoke(self, _lease: LeaseId) -> None:
        await self._candidate.release()
