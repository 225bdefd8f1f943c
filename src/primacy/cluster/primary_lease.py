"""Renews the primary's lease and passes each confirmed deadline to the guard.

The guard's deadline never exceeds the lease's. Renewal stops if the guard does not confirm a
deadline within half the TTL; time during which this process was stalled does not count.

Before calling `release`, close the deadline page and make sure that the database has exited or is
read-only.

A `LeaseKeeper` does the renewals, and the engine's `guardian` is the interface to the guard, or
None while no guard is running. To *arm* the guard is to give it the first deadline of an epoch.
"""

import asyncio
from collections.abc import Callable

from primacy.clock import Clock
from primacy.cluster.view import LeaseView, StoreView
from primacy.codes import Reason, ReasonCode
from primacy.coordination.api import NO_LEASE, LeaseId, Store
from primacy.coordination.lease_keeper import LeaseKeeper
from primacy.engines.api import Engine
from primacy.errors import PrimacyError
from primacy.model import Epoch, NodeId
from primacy.telemetry import Event, Sink

KILL_MARGIN_SHARE = 0.03
KILL_MARGIN_MIN_S = 0.05
"""How long before the lease can expire the guard kills the database, which takes time to exit."""


class PrimaryLease:
    """Holds at most one lease, from before a claim until the end of its epoch."""

    def __init__(
        self, *, node: NodeId, store: Store, engine: Engine, clock: Clock, events: Sink
    ) -> None:
        self._node = node
        self._store = store
        self._engine = engine
        self._clock = clock
        self._events = events
        self._keeper: LeaseKeeper | None = None
        self._changed = asyncio.Event()
        """Set when a lease has been taken or released, which wakes `run`."""
        self._deadline_extended = asyncio.Event()
        """Set when there is a new deadline to pass to the guard."""
        self.claimed_epoch = Epoch(0)
        """The epoch that is claimed with this lease, or 0 if none is yet."""
        self.armed_epoch = Epoch(0)
        """The epoch for which the guard is armed, by this agent or by its predecessor."""
        self._unanswered_since_s: float | None = None
        """When the oldest unconfirmed deadline was sent to the guard, or None."""
        self._is_given_up = False

    @property
    def is_held(self) -> bool:
        return self._keeper is not None and self._keeper.is_held

    @property
    def lease(self) -> LeaseId:
        return self._keeper.lease if self._keeper else NO_LEASE

    @property
    def deadline_s(self) -> float:
        """The time on CLOCK_BOOTTIME until which the lease is certain to be valid."""
        return self._keeper.deadline_boottime_s if self._keeper else 0.0

    def view(self, store: StoreView) -> LeaseView | None:
        """Describe the lease for the planner, or return None if there is none.

        If the store's primary record is bound to this lease, `claimed_epoch` is taken from it.
        """
        if self._keeper is None:
            return None
        epoch = self.claimed_epoch
        record = store.primary
        if record is not None and record.node == self._node and store.primary_lease == self.lease:
            epoch = record.epoch  # The claim succeeded, even if its reply was lost.
            self.claimed_epoch = epoch
        left_s = self.deadline_s - self._clock.boottime_s()
        return LeaseView(lease=self.lease, left_s=left_s, epoch=epoch)

    # ---- acquiring and releasing

    async def take(self, ttl_s: float) -> None:
        """Acquire a new lease. Store errors propagate."""
        self.claimed_epoch = Epoch(0)
        self._keep(
            await LeaseKeeper.acquire(
                self._store,
                ttl_s,
                self._clock,
                margin_s=_margin_s(ttl_s),
                may_renew=self._may_renew,
                on_extended=self._note_extension,
                on_lost=self._note_loss,
            )
        )

    async def adopt(self, lease: int, epoch: Epoch, ttl_s: float) -> None:
        """Take over a previous agent's lease by renewing it. Raises `LeaseLost` if it has ended."""
        sent_at_s = self._clock.boottime_s()
        renewed = await self._store.renew(LeaseId(lease))
        self.claimed_epoch = self.armed_epoch = epoch
        self._keep(
            LeaseKeeper(
                self._store,
                renewed,
                self._clock,
                sent_at_boottime_s=sent_at_s,
                margin_s=_margin_s(ttl_s),
                may_renew=self._may_renew,
                on_extended=self._note_extension,
                on_lost=self._note_loss,
            )
        )
        await self._extend_guard()

    def give_up(self, epoch: Epoch, reason: Reason) -> None:
        """Stop renewing, so that the lease expires even if the database cannot be stopped.

        The guard keeps the last deadline, as it does when the agent dies.
        """
        if self._keeper is None or not self._is_given_up:
            self._events(
                Event("gave-up", {"epoch": epoch, "reason": reason.text, "code": reason.code})
            )
        self._is_given_up = True

    async def release(self) -> None:
        """Release the lease. Store errors are only logged, since the lease expires anyway."""
        keeper = self._keeper
        self._keeper = None
        self.claimed_epoch = self.armed_epoch = Epoch(0)
        self._changed.set()
        if keeper is None:
            return
        try:
            await keeper.release()
        except PrimacyError as error:
            self._events(Event("lease-release-unknown", {"reason": error.what}))

    async def arm(self, epoch: Epoch) -> None:
        """Give the deadline to the guard, if one is running. Guard errors propagate."""
        guardian = self._engine.guardian
        if guardian is not None:
            await guardian.arm(epoch, self.deadline_s)
            self.armed_epoch = epoch
            self._unanswered_since_s = None

    def _keep(self, keeper: LeaseKeeper) -> None:
        """Make `keeper`, which renews one lease, the current one, and wake `run`."""
        self._keeper = keeper
        self._is_given_up = False
        self._unanswered_since_s = None
        self._changed.set()

    # ---- renewing

    async def run(self, wake: Callable[[], None]) -> None:
        """Renew the current lease and pass each new deadline to the guard, until cancelled.

        `wake` is called whenever a lease has been lost or released.
        """
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._feed_guard(), name="lease-guard")
            while True:
                await self._changed.wait()
                self._changed.clear()
                keeper = self._keeper
                if keeper is None:
                    continue
                await keeper.run()  # Returns when the lease is lost or released.
                wake()

    async def _feed_guard(self) -> None:
        while True:
            await self._deadline_extended.wait()
            self._deadline_extended.clear()
            try:
                await self._extend_guard()
            except PrimacyError as error:
                self._events(Event("guard-refused", {"reason": error.what}))

    async def _extend_guard(self) -> None:
        guardian = self._engine.guardian
        if guardian is None or self.armed_epoch == 0 or self.armed_epoch != self.claimed_epoch:
            return  # Not armed yet: arming hands over the deadline.
        if self._unanswered_since_s is None:
            self._unanswered_since_s = self._clock.now_s()
        await guardian.extend(self.claimed_epoch, self.deadline_s)
        self._unanswered_since_s = None

    def _may_renew(self) -> bool:
        return not self._is_given_up and self._is_guarded()

    def _is_guarded(self) -> bool:
        """Return False if the guard has exited or left a deadline unconfirmed for half the TTL."""
        guardian = self._engine.guardian
        if self.claimed_epoch == 0 or guardian is None:
            return True
        if guardian.exited.is_set():
            return False
        if self._unanswered_since_s is None or self._keeper is None:
            return True
        return self._clock.now_s() - self._unanswered_since_s < self._keeper.ttl_s / 2

    def _note_extension(self, _deadline_s: float) -> None:
        self._deadline_extended.set()

    def _note_loss(self, reason: str) -> None:
        code = ReasonCode.LEASE_LOST
        if not self._is_guarded():
            code, reason = ReasonCode.GUARD_SILENT, f"{reason}, and its guard did not answer"
        self._events(Event("lease-lost", {"lease": self.lease, "reason": reason, "code": code}))


def _margin_s(ttl_s: float) -> float:
    return max(KILL_MARGIN_MIN_S, KILL_MARGIN_SHARE * ttl_s)
