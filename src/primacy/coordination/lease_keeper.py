"""Renews a lease and tracks the deadline until which its holder may act.

A confirmed renewal counts from when it was sent, on CLOCK_BOOTTIME: the deadline becomes
`max(deadline, sent + 0.95 * ttl - margin)`. If clocks run within 2.5% of the true rate, the store
ends the lease only after that deadline.

The lease is lost for good when the deadline passes or the store reports its end. Blocks inside
`guarding()` are then cancelled; the holder must stop any other work. Replies that arrive after a
loss, `release` or `abandon` are ignored. `is_held`, `lost` and `guarding()` follow the deadline
even if `run` has been cancelled or has failed.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Protocol

from primacy.clock import Clock
from primacy.coordination.api import Lease, LeaseId, Store
from primacy.coordination.contexts import owned_context
from primacy.coordination.lease_state import LOOK_S, AsyncLost, LeaseState
from primacy.errors import InvariantBroken, LeaseLost, OutcomeUnknown, PrimacyError

RENEWALS_PER_TTL = 8
TRUSTED_SHARE = 0.95
"""The fraction of the TTL that is safe if both clocks run within 2.5% of the true rate."""

ATTEMPTS_MAX = 8
"""The limit on renewals in flight: one TTL's worth, as an older one cannot extend the lease."""


class Leases(Protocol):
    """The part of a store that keeps an existing lease."""

    async def renew(self, lease: LeaseId, /) -> Lease: ...

    async def revoke(self, lease: LeaseId, /) -> None: ...


def always() -> bool:
    return True


def ignore_deadline(_deadline_boottime_s: float) -> None:
    """The default `on_extended` callback, which does nothing."""


def ignore_loss(_reason: str) -> None:
    """The default `on_lost` callback, which does nothing."""


class LeaseKeeper:
    """Keeps one lease. Create it with `acquire`, then call `run` in a task.

    The callbacks run on the event loop and must not block. `on_extended` receives the first
    deadline and each later one. `on_lost` is called at most once, and never after `release` or
    `abandon`.
    """

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        store: Leases,
        lease: Lease,
        clock: Clock,
        *,
        sent_at_boottime_s: float,
        margin_s: float = 0.0,
        may_renew: Callable[[], bool] = always,
        on_extended: Callable[[float], None] = ignore_deadline,
        on_lost: Callable[[str], None] = ignore_loss,
    ) -> None:
        """`sent_at_boottime_s` is when the request that granted or renewed `lease` was sent."""
        self._store = store
        self._lease = lease
        self._clock = clock
        self._margin_s = margin_s
        self._may_renew = may_renew
        self._on_extended = on_extended
        self._on_lost = on_lost
        self._has_ended = asyncio.Event()
        """Set once the lease is lost, released or abandoned."""
        self._scopes: dict[asyncio.Timeout, asyncio.Task[object] | None] = {}
        """The blocks inside `guarding`, each with its task. Expiring a scope cancels its block."""
        self._timer: asyncio.TimerHandle | None = None
        self._obstacle = "the task that renews it was cancelled or has not run"
        self.state = LeaseState(clock, self._deadline_from(sent_at_boottime_s))
        """The deadline and the reason of a loss.

        It reads the clock itself, so it is always current.
        """
        self.state.explain(self._expiry_reason())
        self.lost: asyncio.Event = AsyncLost(self.state)
        on_extended(self.deadline_boottime_s)

    @classmethod
    async def acquire(  # noqa: PLR0913 - the constructor's arguments.
        cls,
        store: Store,
        ttl_s: float,
        clock: Clock,
        *,
        margin_s: float = 0.0,
        may_renew: Callable[[], bool] = always,
        on_extended: Callable[[float], None] = ignore_deadline,
        on_lost: Callable[[str], None] = ignore_loss,
    ) -> LeaseKeeper:
        """Acquire a new lease.

        Raises store errors and `LeaseLost`. After `OutcomeUnknown`, an unused lease may exist until
        it expires.
        """
        sent_at_s = clock.boottime_s()
        lease = await store.grant(ttl_s)
        if clock.boottime_s() - sent_at_s > ttl_s / RENEWALS_PER_TTL:
            # The grant was slow, perhaps due to an election. Renew to get a later deadline.
            sent_at_s = clock.boottime_s()
            lease = await store.renew(lease.lease)
        return cls(
            store,
            lease,
            clock,
            sent_at_boottime_s=sent_at_s,
            margin_s=margin_s,
            may_renew=may_renew,
            on_extended=on_extended,
            on_lost=on_lost,
        )

    @property
    def lease(self) -> LeaseId:
        return self._lease.lease

    @property
    def ttl_s(self) -> float:
        return self._lease.ttl_s

    @property
    def deadline_boottime_s(self) -> float:
        """The time until which the lease is certain to be valid. It never decreases."""
        return self.state.deadline_boottime_s

    @property
    def is_held(self) -> bool:
        """Whether the holder may act now. Permanently false once lost or released."""
        return self.state.is_held

    @property
    def obstacle(self) -> str:
        """The last failure of a renewal since the last extension, or an empty string."""
        return self._obstacle

    @property
    def lost_reason(self) -> str | None:
        return self.state.lost_reason

    async def run(self) -> None:
        """Renew eight times per TTL until the lease is lost or released.

        Cancelling this does not release the lease, which lasts until its TTL expires.
        """
        self._note_obstacle("")
        try:
            await self._renew_until_over()
        finally:
            self._note_obstacle("the task that renews it was cancelled or failed")

    async def _renew_until_over(self) -> None:
        every_s = self.ttl_s / RENEWALS_PER_TTL
        attempts: set[asyncio.Task[None]] = set()
        async with asyncio.TaskGroup() as tasks:
            while not self._has_ended.is_set():
                left_s = self.state.left_s
                if left_s <= 0 or not self.is_held:
                    self._lose(self._expiry_reason())
                    break
                if len(attempts) < ATTEMPTS_MAX and self._may_renew():
                    attempt = tasks.create_task(self._attempt(), name=f"renew-{self.lease}")
                    attempts.add(attempt)
                    attempt.add_done_callback(attempts.discard)
                await self._rest(min(every_s, left_s))
            for attempt in attempts:
                attempt.cancel()

    async def _rest(self, pause_s: float) -> None:
        """Sleep for `pause_s`, or until the deadline passes or the lease ends."""
        while pause_s > 0 and not self._has_ended.is_set():
            # The loop's timers stand still while the host is suspended, so look at the clock often.
            slept_s = min(pause_s, LOOK_S)
            try:
                async with asyncio.timeout(slept_s):
                    await self._has_ended.wait()
            except TimeoutError:
                pause_s = min(pause_s - slept_s, self.state.left_s)

    def abandon(self) -> None:
        """Stop renewing, ignore late replies, and leave the lease to expire."""
        if not self._has_ended.is_set():
            self.state.release()
            self._end(spared=asyncio.current_task() if self._scopes else None)

    async def release(self) -> None:
        """Stop renewing and revoke the lease. `is_held` is false before the request is sent.

        After `Unavailable` or `OutcomeUnknown`, the lease is left to expire.
        """
        self.abandon()
        await self._store.revoke(self.lease)

    @owned_context
    async def guarding(self) -> AsyncIterator[None]:
        """Cancel the block and raise `LeaseLost` if the lease is lost or another task releases it.

        A task that releases the lease inside its own block is not cancelled.

        A block that finishes after the deadline, because it blocked the loop or the process was
        paused, also raises `LeaseLost`: its last actions may have overlapped with the next holder.
        """
        if not self.is_held:
            raise self._loss_error()
        scope = asyncio.timeout(None)
        try:
            async with scope:
                self._scopes[scope] = asyncio.current_task()
                self._watch_deadline()
                yield
        except TimeoutError as error:
            if scope.expired():
                raise self._loss_error() from error
            raise
        finally:
            self._scopes.pop(scope, None)
            if not self._scopes and self._timer is not None:
                self._timer.cancel()
        # The lease was released or abandoned, and not lost.
        was_let_go = self._has_ended.is_set() and self.lost_reason is None
        if not (was_let_go or self.is_held):
            raise self._loss_error()

    def _watch_deadline(self) -> None:
        """Cancel the guarded blocks at the deadline, without relying on `run`."""
        if self._timer is not None:
            self._timer.cancel()
        if self.is_held:
            pause_s = min(self.state.left_s, LOOK_S)
            self._timer = asyncio.get_running_loop().call_later(pause_s, self._watch_deadline)
        else:
            self._lose(self._expiry_reason())

    async def _attempt(self, *, may_repeat: bool = True) -> None:
        """Send one renewal. If its outcome is unknown and no later one is due, repeat it once."""
        sent_at_s = self._clock.boottime_s()
        try:
            async with asyncio.timeout(self.ttl_s):
                await self._store.renew(self.lease)
        except LeaseLost as error:
            self._lose(error.what)
        except InvariantBroken:
            raise
        except Exception as error:  # noqa: BLE001 - a later attempt may still succeed in time.
            self._note_obstacle(error.what if isinstance(error, PrimacyError) else repr(error))
            is_newest = self._clock.boottime_s() - sent_at_s < self.ttl_s / RENEWALS_PER_TTL
            if may_repeat and is_newest and isinstance(error, OutcomeUnknown) and self._may_renew():
                await self._attempt(may_repeat=False)  # The store has probably changed its leader.
        else:
            self._extend(sent_at_s)

    def _extend(self, sent_at_s: float) -> None:
        """Extend the deadline, unless it has already passed and the holder has had to stop."""
        deadline_s = self._deadline_from(sent_at_s)
        if not self.is_held or deadline_s <= self.deadline_boottime_s:
            return
        self.state.extend(deadline_s)
        self._note_obstacle("")
        self._on_extended(deadline_s)

    def _note_obstacle(self, obstacle: str) -> None:
        if obstacle != self._obstacle and self.is_held:
            self._obstacle = obstacle
            self.state.explain(self._expiry_reason())

    def _expiry_reason(self) -> str:
        """Return the reason to report if the deadline passes."""
        trusted_s = TRUSTED_SHARE * self.ttl_s
        silence = f"its deadline has passed, as no renewal was confirmed for {trusted_s:.2f} s"
        return f"{silence} ({self._obstacle})" if self._obstacle else silence

    def _deadline_from(self, sent_at_s: float) -> float:
        return sent_at_s + TRUSTED_SHARE * self.ttl_s - self._margin_s

    def _lose(self, reason: str) -> None:
        if self._has_ended.is_set():
            return
        self.state.lose(reason)
        self.lost.set()
        self._end(spared=None)
        self._on_lost(self.lost_reason or reason)

    def _end(self, *, spared: asyncio.Task[object] | None) -> None:
        """Cancel the guarded blocks, except those of `spared`, the task that is releasing."""
        self._has_ended.set()
        for scope, task in self._scopes.items():
            if spared is None or task is not spared:
                scope.reschedule(asyncio.get_running_loop().time())

    def _loss_error(self) -> LeaseLost:
        why = "it was released" if self._has_ended.is_set() else "its deadline has passed"
        return LeaseLost(
            f"lease {self.lease} was lost: {self.lost_reason or why}",
            hint="Another process may hold the lock now. Stop, then acquire it again.",
        )
