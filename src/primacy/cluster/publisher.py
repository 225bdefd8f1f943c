"""Publishes this node's status and the planner's decisions to the store.

The status is written when it changes and at least once a second, so that other nodes can detect a
failure. Decisions are kept in a fixed-size ring of keys per node.

A *decision* is an action that the planner has chosen, with its reason, as `primacy why` shows it.
Each status also records how far this node's log has reached, by which an older copy of its disk can
be recognised later.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import islice

import msgspec

from primacy.clock import Clock
from primacy.cluster.failure_detector import MEAN_INTERVAL_MIN_S, STATUS_EVERY_S
from primacy.cluster.fault_findings import fault_findings
from primacy.cluster.lag import LagMeter
from primacy.cluster.older_copies import newly_reached
from primacy.cluster.planner.plan_sync_set import BLOCKED_SHOWN_AFTER_S
from primacy.cluster.stalls import StoreStalls
from primacy.cluster.transactions import decision_txn, status_txn
from primacy.cluster.view import View
from primacy.coordination.api import Store, Txn
from primacy.coordination.records import read_prefix
from primacy.engines.api import ServerState
from primacy.errors import PrimacyError
from primacy.model import ORIGIN, Finding, NodeId, Position, Revision
from primacy.replication.records import DECISIONS_PREFIX, Decision, DivergedRecord, NodeStatus
from primacy.telemetry import Event, Sink

PUBLISH_AT_MOST_EVERY_S = 0.25
"""Limits how often a busy server's constantly changing positions are published."""

DECISIONS_WAITING_MAX = 100
"""How many decisions to queue while the store is unavailable. The oldest are dropped."""

DECISIONS_PER_WRITE = 16
DECISIONS_HELD_S = 0.5
"""How long decisions wait during a promotion or switchover, whose own writes they would delay."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Activity:
    """A node's current activity and the record revisions on which it is based."""

    doing: str = ""
    code: str = ""
    durability: Revision = Revision(0)
    policy: Revision = Revision(0)
    donor: NodeId | None = None
    """The node from which it is cloning or intends to clone."""
    may_acknowledge: bool = False
    """Whether its plan may turn acknowledgements on although the current epoch has no sync set."""


class Publisher:
    def __init__(
        self, *, node: NodeId, store: Store, clock: Clock, events: Sink, stalls: StoreStalls
    ) -> None:
        self._stalls = stalls
        self._node = node
        self._store = store
        self._clock = clock
        self._events = events
        self.confirmed_at_s = float("-inf")
        """When the latest status that the store committed was sent."""
        self._wake = asyncio.Event()
        self._decisions: deque[Decision] = deque(maxlen=DECISIONS_WAITING_MAX)
        self._first_decided_s = 0.0
        """When the queue of decisions last became non-empty."""
        self._number: int | None = None
        """The number of the last published decision, or None until it has been read from the store.
        """
        self._summaries = ("", "")
        """The last two decisions without their digits, oldest first."""

    def wake(self) -> None:
        self._wake.set()

    def decide(
        self,
        action: str,
        reason: str,
        view: View,
        steps_s: dict[str, float],
        *,
        code: str = "",
        is_retry: bool = False,
    ) -> None:
        """Queue a decision for publishing, unless it repeats the previous one.

        Reasons that differ only in their numbers count as repeats, as do retries of a failed
        action. Otherwise hours of retries would overwrite the decisions that show the cause.
        """
        summary = action + "".join(letter for letter in reason if not letter.isdigit())
        before, last = self._summaries
        # A retry is also compared with the last but one, since a wait may lie in between.
        if summary == last or (is_retry and summary == before):
            return
        self._summaries = (last, summary)
        if not self._decisions:
            self._first_decided_s = self._clock.now_s()
        self._decisions.append(
            Decision(
                node=self._node,
                number=0,  # It is numbered when it is published.
                action=action,
                reason=reason,
                epoch=view.store.epoch,
                wall_s=view.wall_s,
                steps_s=steps_s,
                code=code,
            )
        )
        self._wake.set()

    async def run(
        self,
        current: Callable[[], tuple[View, Activity]],
        is_urgent: Callable[[], bool],
        is_idle: Callable[[], bool] = bool,
    ) -> None:
        """Publish the status and the queued decisions until cancelled.

        `is_urgent` says that a promotion or a similar change is waiting, so positions are published
        at once. `is_idle` allows longer pauses; its default, `bool`, always returns False.
        """
        lag = LagMeter()
        published: NodeStatus | None = None
        published_at_s = float("-inf")
        while True:
            view, activity = current()
            lag_s, is_growing = lag.measure(view, self._clock.now_s())
            status = msgspec.structs.replace(
                status_of(view, activity), lag_s=lag_s, is_lag_growing=is_growing
            )
            age_s = self._clock.now_s() - published_at_s
            # While the database hangs, write in every round. `StoreStalls` learns from these writes
            # whether the store hangs too, in which case the database is not given up.
            is_probing = view.engine.state is ServerState.HUNG
            if is_probing or _is_due(status, published, age_s=age_s, is_urgent=is_urgent()):
                try:
                    sent_at_s = self._clock.now_s()
                    await self._write(status_txn(status, newly_reached(view)))
                    self.confirmed_at_s = sent_at_s
                    published = status
                    published_at_s = self._clock.now_s()
                except PrimacyError as error:
                    self._events(Event("publish-failed", {"reason": error.what}))
                    await self._clock.sleep(PUBLISH_AT_MOST_EVERY_S)
            if not is_urgent() or self._clock.now_s() - self._first_decided_s >= DECISIONS_HELD_S:
                await self._publish_decisions()
            # While idle, sleep until the usual interval between two statuses has passed.
            left_s = (
                published_at_s + MEAN_INTERVAL_MIN_S - self._clock.now_s() if is_idle() else 0.0
            )
            await self._pause(max(0.0 if is_probing else left_s, PUBLISH_AT_MOST_EVERY_S))

    async def _write(self, txn: Txn) -> None:
        self._stalls.note_write(self._clock.now_s())
        await self._store.txn(txn)
        self._stalls.note_commit(self._clock.now_s())

    async def _pause(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._wake.wait()
        except TimeoutError:
            return
        finally:
            self._wake.clear()

    async def _publish_decisions(self) -> None:
        while self._decisions:
            try:
                if self._number is None:
                    self._number = await self._last_number()
                waiting = enumerate(islice(self._decisions, DECISIONS_PER_WRITE), self._number + 1)
                batch = [msgspec.structs.replace(each, number=number) for number, each in waiting]
                await self._write(decision_txn(*batch))
            except PrimacyError as error:
                self._events(Event("publish-failed", {"reason": error.what}))
                return
            self._number += len(batch)
            for _ in batch:
                self._decisions.popleft()

    async def _last_number(self) -> int:
        decisions = await read_prefix(self._store, f"{DECISIONS_PREFIX}{self._node}/", Decision)
        return max((each.number for each in decisions.values()), default=0)


def status_of(view: View, activity: Activity) -> NodeStatus:
    """Build the status. Its revisions are those on which the node has acted, from `activity`."""
    engine, undismissed = view.engine, _undismissed(view)
    members = view.store.durability.members if view.store.durability else ()
    # Under load, some commit is always waiting briefly for its acknowledgement.
    waiting = engine.sending.waiting_commits if view.blocked_for_s >= BLOCKED_SHOWN_AFTER_S else 0
    mismatch = engine.replication.mismatch
    return NodeStatus(
        node=view.node,
        incarnation=engine.incarnation,
        state=engine.state.name.lower(),
        is_read_only=engine.is_read_only,
        received=engine.received,
        applied=engine.applied,
        position_text=engine.position_text,
        sealed_epoch=engine.sealed_epoch,
        following_epoch=engine.following_epoch,
        upstream=engine.replication.upstream,
        path=engine.replication.path,
        is_receiving=engine.replication.is_receiving,
        is_applying=engine.replication.is_applying,
        acknowledges=engine.replication.acknowledges or activity.may_acknowledge,
        lag_bytes=engine.replication.lag_bytes,
        delay_s=engine.replication.delay_s,
        durability_revision=activity.durability,
        policy_revision=activity.policy,
        donor=activity.donor,
        error=engine.replication.error,
        is_diverged=engine.replication.is_diverged,
        is_disk_full=engine.is_disk_full,
        is_cut=engine.is_cut,
        waiting_commits=waiting,
        ack_on=engine.sending.ack_on,
        heartbeat=engine.heartbeat,
        heartbeat_error=view.progress.heartbeat_error,
        heartbeat_age_s=round(engine.heartbeat_age_s, 3),
        lease_left_s=round(view.lease.left_s, 3) if view.lease else None,
        diverged_count=sum(each.count for each in undismissed),
        diverged_path=next((each.path for each in undismissed if each.path), ""),
        doing=activity.doing,
        doing_code=activity.code,
        server_start=engine.starts,
        agent=view.agent,
        suspicion=_rounded_suspicion(view),
        blocked_on=tuple(each.node for each in members if waiting),
        warnings=engine.warnings,
        findings=(*fault_findings(view), *_of_connections(view, waiting), *engine.findings),
        local_objects=engine.local_objects,
        unexpected_clients=view.unexpected_clients,
        version=engine.version,
        installed_version=engine.installed_version,
        replacement=engine.replacement,
        collations=engine.collations,
        bin_dir=engine.bin_dir,
        is_wrong=view.store.is_wrong(view.node),
        unchecked=engine.unchecked,
        mismatch=mismatch,
        mismatch_by=view.damage.mismatch_by if mismatch else ORIGIN,
        unapplied=view.damage.unapplied,
        bad_donors=tuple(sorted(view.damage.bad_donors)),
        wall_s=view.wall_s,
    )


def _undismissed(view: View) -> list[DivergedRecord]:
    own = (each for each in view.store.diverged.values() if each.node == view.node)
    return [each for each in own if not each.dismissed_wall_s]


def _of_connections(view: View, waiting_commits: int) -> Iterable[Finding]:
    occupancy = view.engine.occupancy
    return occupancy.findings(is_blocked=waiting_commits > 0) if occupancy else ()


def _rounded_suspicion(view: View) -> dict[NodeId, float]:
    """Return the failure detector's score for each other node."""
    return {node: round(phi, 1) for node, phi in view.store.suspicion.items() if node != view.node}


def _is_due(
    status: NodeStatus, published: NodeStatus | None, *, age_s: float, is_urgent: bool
) -> bool:
    """Whether to publish now. State changes are due at once; position changes are rate-limited."""
    if published is None or age_s >= STATUS_EVERY_S:
        return True
    if _without_volatile_fields(status) != _without_volatile_fields(published):
        return True
    has_moved = (status.received, status.applied) != (published.received, published.applied)
    return has_moved and (is_urgent or age_s >= PUBLISH_AT_MOST_EVERY_S)


def _without_volatile_fields(status: NodeStatus) -> NodeStatus:
    """Return the status with its constantly changing fields cleared."""
    return msgspec.structs.replace(
        status,
        received=Position(status.received.epoch, 0),
        applied=Position(status.applied.epoch, 0),
        position_text="",
        lag_bytes=None,
        lag_s=None,
        is_lag_growing=False,
        path=(),
        heartbeat=0,
        heartbeat_error="",
        heartbeat_age_s=0.0,
        lease_left_s=None,
        waiting_commits=min(status.waiting_commits, 1),
        doing="",
        doing_code="",
        suspicion={},
        wall_s=0.0,
    )
