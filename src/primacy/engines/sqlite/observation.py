"""Converts the SQLite server's status into the planner's `Observation`. No I/O.

Only lasting faults are reported as errors; an unreachable upstream is not one.

The status is the server's `Shown` message. `notes` is what the agent has stored about the data,
which survives restarts. The data is *unfit* if the database does not match its log.
"""

from collections import Counter
from dataclasses import dataclass

from primacy.engines.api import Observation, Replication, Sending, ServerState
from primacy.engines.node_state import NodeState
from primacy.engines.sqlite.control import Receiving, RoleNow, Shown, Upstream, WriteAccess, Writes
from primacy.model import ORIGIN, Incarnation, Position
from primacy.replication.records import OPEN_TRANSACTION

HELD_S = 2.5
"""An open transaction is reported once it has delayed the heartbeat for this long."""

DIRECT_HOPS = 2
"""A direct path has only the primary and this node. A longer one is a cascade."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Known:
    """The inputs to an observation that come from the agent instead of the server."""

    notes: NodeState
    incarnation: Incarnation | None
    heartbeat_age_s: float
    has_old_data: bool


def stuck(shown: Shown, *, health_s: float) -> str:
    """Why a responding server must be treated as hung, or ""."""
    if shown.writes in (Writes.IN_DOUBT, Writes.BROKEN):
        return f"its writes have ended: {shown.writes_reason or shown.writes.value}"
    if shown.log_failure:
        return shown.log_failure
    if shown.disk_stuck_s > health_s:
        return f"the disk of its log has not answered for {shown.disk_stuck_s:.1f} s"
    return ""


def unfit(shown: Shown, notes: NodeState) -> str:
    """The reason to persist for why the data is unusable, or "".

    It is cleared only once a replica or primary has applied its whole log; an idle server has not
    tried.
    """
    if shown.must_clone:
        return shown.trouble
    is_healthy = shown.role is not RoleNow.RESTING and shown.applied.index >= shown.durable.index
    return "" if is_healthy else notes.unfit


def applied_as_far_as_known(notes: NodeState, received: Position, applied: Position) -> Position:
    """Return the applied position, or `ORIGIN` if unfit data would count as fully applied."""
    return ORIGIN if notes.unfit and applied >= received else applied


def observation(shown: Shown, known: Known) -> Observation:
    """Build the observation of a server that responds and is not stuck."""
    # With `is_held`, a client's open transaction has the writer, and so delays the heartbeat.
    return Observation(
        state=ServerState.RUNNING,
        incarnation=known.incarnation,
        is_read_only=shown.write_access is WriteAccess.CLOSED,
        received=shown.durable.position,
        applied=applied_as_far_as_known(
            known.notes, shown.durable.position, shown.applied.position
        ),
        position_text=shown.position_text,
        sealed_epoch=known.notes.sealed_epoch,
        following_epoch=known.notes.following_epoch,
        replication=_replication(shown, known.notes),
        sending=_sending(shown),
        is_cut=known.notes.is_cut,
        is_torn=known.notes.is_torn,
        has_old_data=known.has_old_data,
        heartbeat=shown.heartbeat,
        heartbeat_age_s=known.heartbeat_age_s,
        starts=known.notes.starts,
        detail=_detail(shown),
        findings=(OPEN_TRANSACTION,) if shown.is_held and shown.heartbeat_age_s > HELD_S else (),
    )


def _replication(shown: Shown, notes: NodeState) -> Replication:
    upstream = shown.upstream
    error = _error(shown, notes)
    # The stored mismatch counts only for as long as the data is unfit.
    mismatch = shown.mismatch if shown.must_clone else notes.unfit and notes.mismatch
    if upstream is None:
        return Replication(error=error, mismatch=mismatch, delay_s=shown.delay_s)
    return Replication(
        upstream=upstream.node,
        is_receiving=upstream.state is Receiving.STREAMING,
        is_applying=shown.role is RoleNow.FOLLOWING and not shown.trouble,
        acknowledges=upstream.acknowledges and _may_be_attached(upstream),
        lag_bytes=upstream.lag_bytes if upstream.state is Receiving.STREAMING else None,
        error=error,
        mismatch=mismatch,
        delay_s=shown.delay_s,
        is_diverged=upstream.state is Receiving.DIVERGED,
        is_purged=upstream.state is Receiving.PURGED,
        path=upstream.path if len(upstream.path) > DIRECT_HOPS else (),
    )


def _may_be_attached(upstream: Upstream) -> bool:
    """Whether the receiver is connected, or may reconnect without a further request."""
    match upstream.state:
        case Receiving.CONNECTING | Receiving.STREAMING | Receiving.REJECTED:
            return True
        case Receiving.STOPPED | Receiving.DIVERGED | Receiving.PURGED:
            return False


def _error(shown: Shown, notes: NodeState) -> str | None:
    """An error that the planner must repair with a clone, truncation or rewind, if any."""
    if shown.must_clone:
        return shown.trouble
    if notes.unfit:
        return notes.unfit
    upstream = shown.upstream
    if upstream is not None and upstream.state is Receiving.DIVERGED:
        return upstream.reason  # Those who show the error say that the node has diverged.
    if upstream is not None and upstream.state is Receiving.PURGED:
        return f"{upstream.state.value}: {upstream.reason}"
    return None


def _detail(shown: Shown) -> str:
    """Describe the server's most serious trouble for an operator, or return ""."""
    upstream = shown.upstream
    if shown.trouble:
        return shown.trouble
    if shown.log_damage:
        return f"its log is damaged: {shown.log_damage}"
    if upstream is not None and upstream.state is Receiving.REJECTED:
        return f"{upstream.node} refuses this node: {upstream.reason}"
    return ""


def _sending(shown: Shown) -> Sending:
    connections = Counter(replica.node for replica in shown.attached)
    return Sending(
        acks=shown.acks,
        ack_on=shown.ack_on,
        repeats_acks=True,
        receivers=frozenset(connections),
        connections=dict(connections),
        acknowledging_count=sum(replica.acknowledges for replica in shown.attached),
        excluded=frozenset(shown.excluded),
        waiting_commits=shown.waiting_commits,
        waits_at=shown.waits_at,
    )
