"""Submit switchover, failover, pause and resume requests through the store.

A request must not take effect after its caller has given up. It is therefore withdrawn on timeout
or cancellation, and is attached to a lease in case the caller dies.

Requests raise `Rejected` if invalid, `Conflict` if another is in progress or the planner refuses,
`Withdrawn` on timeout, and `OutcomeUnknown` if they were accepted but no result was seen.

The command only writes a request under its key. An agent carries it out, and writes a
`RequestOutcome`. A request that has been begun is rewritten, so it can no longer be withdrawn.
"""

import asyncio
import contextlib
import math
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field

from primacy.clock import Clock
from primacy.cluster.control.roster import Roster
from primacy.cluster.control.status_snapshot import ClusterStatus
from primacy.cluster.control.switchover_check import check_switchover
from primacy.cluster.left_behind import has_unlogged_data
from primacy.coordination.api import (
    LEASE_TTL_MAX_S,
    Change,
    Delete,
    Lease,
    Put,
    Store,
    Txn,
    absent,
    holds_value,
)
from primacy.coordination.records import read
from primacy.errors import (
    Compacted,
    Conflict,
    OutcomeUnknown,
    PrimacyError,
    Rejected,
    Unavailable,
    Withdrawn,
)
from primacy.model import Finding, NodeId, Revision
from primacy.replication.records import (
    DURABILITY_KEY,
    FAILOVER_KEY,
    NODES_PREFIX,
    OUTCOMES_PREFIX,
    PAUSE_KEY,
    PREFIX,
    PRIMARY_KEY,
    SWITCHOVER_KEY,
    DurabilityRecord,
    FailoverRequest,
    NodeStatus,
    NodeTask,
    Pause,
    PrimaryRecord,
    RequestOutcome,
    SwitchoverRequest,
    decoded,
    encoded,
)

Report = Callable[[str], None]
"""A callback that receives progress messages, without repeats."""

SWITCHOVER_WITHIN_S = 60.0
FAILOVER_WITHIN_S = 60.0
"""The default timeouts."""
DEPARTURES_SHARE = 2 / 3
"""The part of a switchover's timeout in which idle sessions may leave the primary."""

LEASE_MARGIN_S = 10.0
"""How long a request's lease outlasts the caller's timeout, leaving time to withdraw it."""

WITHDRAW_WITHIN_S = 0.5
"""How long an interrupted command tries to withdraw its request."""

PAUSED = "paused: failovers and rejoins are suspended until `primacy resume`"
RESUMED = "resumed: failovers and rejoins are enabled"


@dataclass(frozen=True, slots=True)
class ControlContext:
    """The store connections and node list that operator requests need."""

    store: Store
    roster: Roster
    clock: Clock
    singles: Mapping[NodeId, Store] = field(default_factory=dict)
    """A connection to each individual store member, to read that member's own view."""
    examine: Callable[[ClusterStatus], Awaitable[Sequence[Finding]]] | None = None
    """Runs the doctor's checks. Without it, a status has only the findings of its own records."""


def ignore_progress(_line: str) -> None:
    """Discard a progress message."""


async def switchover(
    context: ControlContext,
    *,
    to: str | None,
    timeout_s: float,
    report: Report = ignore_progress,
    force: bool = False,
    is_unattended: bool = False,
) -> RequestOutcome:
    """Move the primary to `to`, or to the best replica. Returns once that is done.

    Without `force`, the primary may refuse because something, such as a slot, would be left behind.
    With `is_unattended`, the primary also refuses for the minor
    objects that it would otherwise leave behind.
    """
    target = None if to is None else context.roster.candidate(to)
    # The primary may have found these rows before a remedy, or run a release that ignores them.
    if not force and await _reports_unlogged_data(context.store):
        targets = () if target is None else (target,)
        await check_switchover(context.store, context.roster, context.clock, targets)
    request = SwitchoverRequest(
        request_id=secrets.token_hex(8),
        target=target,
        is_forced=force,
        is_unattended=is_unattended,
        departures_s=timeout_s * DEPARTURES_SHARE,
        wall_s=context.clock.wall_s(),
    )
    return await ask(context.store, SWITCHOVER_KEY, request, timeout_s, report)


async def _reports_unlogged_data(store: Store) -> bool:
    primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
    if primary is None:
        return False
    status, _ = await read(store, NODES_PREFIX + primary.node, NodeStatus)
    return status is not None and has_unlogged_data(status.local_objects)


async def failover(
    context: ControlContext,
    *,
    nodes: Sequence[str],
    is_loss_accepted: bool,
    timeout_s: float,
    report: Report = ignore_progress,
) -> RequestOutcome:
    """Promote a replica, accepting the loss of writes that exist only on the failed `nodes`."""
    recorded_nodes = await _recorded_nodes(context.store)
    lost_nodes = tuple(
        sorted({recorded_nodes.get(name) or context.roster.node(name) for name in nodes})
    )
    if not lost_nodes:
        raise Rejected(
            "no nodes were given",
            hint="Name the nodes whose data is permanently lost.",
        )
    if not is_loss_accepted:
        raise Rejected(
            f"writes that were acknowledged may exist only on {', '.join(lost_nodes)}",
            hint="Restart these nodes if you can. Otherwise confirm with --accept-loss.",
        )
    if (await context.store.range(PAUSE_KEY)).items:
        raise Conflict("the cluster is paused", hint="Run `primacy resume` first.")
    request = FailoverRequest(
        request_id=secrets.token_hex(8), accept_loss=lost_nodes, wall_s=context.clock.wall_s()
    )
    old_primary, _ = await read(context.store, PRIMARY_KEY, PrimaryRecord)
    try:
        return await ask(context.store, FAILOVER_KEY, request, timeout_s, report)
    except Withdrawn:
        elected, _ = await read(context.store, PRIMARY_KEY, PrimaryRecord)
        if elected is None or elected == old_primary:
            raise
    raise OutcomeUnknown(
        f"{elected.node} has been elected, but has not enabled writes within {timeout_s:.0f} s."
        f" Writes that only {', '.join(lost_nodes)} had may have been given up",
        hint="`primacy status` says what it waits for.",
    )


async def _recorded_nodes(store: Store) -> dict[str, NodeId]:
    """Return the nodes in the durability record, by name.

    A replaced host is no longer in the configuration file, but failover still waits for it until
    its loss is accepted.
    """
    record, _ = await read(store, DURABILITY_KEY, DurabilityRecord)
    if record is None:
        return {}
    return {each.node: each.node for each in (record.primary, *record.members)}


async def pause(context: ControlContext, *, reason: str) -> str:
    """Suspend elections and rejoins, but not fencing. Return a message for the operator."""
    was, _ = await read(context.store, PAUSE_KEY, Pause)
    if was is not None and reason in ("", was.reason):
        return "Nothing changed: the cluster is paused."
    record = Pause(reason=reason, wall_s=context.clock.wall_s())
    await context.store.txn(Txn(then=(Put(PAUSE_KEY, encoded(record)),)))
    return PAUSED


async def resume(context: ControlContext) -> str:
    """End the pause, if there is one. Return a message for the operator."""
    if not (await context.store.range(PAUSE_KEY)).items:
        return "Nothing changed: the cluster is not paused."
    await context.store.txn(Txn(then=(Delete(PAUSE_KEY),)))
    return RESUMED


def progress_line(change: Change) -> str | None:
    """Return a progress message for a change in the store, or None if it is irrelevant."""
    after = change.after
    if change.key == PRIMARY_KEY:
        if after is None:
            return "the primary's lease was released or has expired"
        record = decoded(PrimaryRecord, after.value)
        return f"{record.node} was elected primary for epoch {record.epoch}"
    if change.key.startswith(NODES_PREFIX) and after is not None:
        status = decoded(NodeStatus, after.value)
        return f"{status.node}: {status.doing}" if status.doing else None
    return None


async def cluster_lease(store: Store, ttl_s: float) -> Lease:
    """Grant a lease for a key of the cluster, even if applications have used up their quota.

    The embedded store's leader gives its reserve only to a connection that has used such a key.
    """
    try:
        return await store.grant(ttl_s)
    except Rejected:
        await store.range(PRIMARY_KEY)
        return await store.grant(ttl_s)


async def ask(
    store: Store,
    key: str,
    request: SwitchoverRequest | FailoverRequest | NodeTask,
    timeout_s: float,
    report: Report,
) -> RequestOutcome:
    """Write the request under `key` and wait for its outcome. The module lists the errors."""
    if math.isnan(timeout_s):
        raise Rejected("the timeout is not a number", hint="Give it in seconds.")
    value = encoded(request)
    lease = await cluster_lease(store, min(max(0.0, timeout_s) + LEASE_MARGIN_S, LEASE_TTL_MAX_S))
    put = Put(key, value, lease.lease)
    result = await store.txn(Txn(compares=(absent(key),), then=(put,)))
    if not result.is_success:
        raise Conflict(
            "another request of this kind is under way",
            hint="See `primacy status`, and try again when it has finished.",
        )
    try:
        async with asyncio.timeout(timeout_s):
            outcome = await _outcome(store, request.request_id, result.revision, report)
    except TimeoutError:
        raise await _withdraw_after_timeout(store, key, value, timeout_s) from None
    except asyncio.CancelledError:
        await _withdraw_after_cancel(store, key, value)
        raise
    if not outcome.is_done:
        raise Conflict(
            f"not done: {outcome.detail}", hint="See `primacy status` and `primacy why`."
        )
    return outcome


async def _withdraw_after_timeout(
    store: Store, key: str, value: bytes, timeout_s: float
) -> Withdrawn | OutcomeUnknown:
    """Withdraw a timed-out request unless it has been started, and return the error to raise."""
    withdraw = Txn(compares=(holds_value(key, value),), then=(Delete(key),))
    if (await store.txn(withdraw)).is_success:
        return Withdrawn(
            f"the request timed out after {timeout_s:.0f} s and was withdrawn",
            hint="See `primacy status` and `primacy why` for the cause.",
        )
    return OutcomeUnknown(
        f"the request was accepted, but its outcome is unknown after {timeout_s:.0f} s",
        hint="See `primacy history`.",
    )


async def _withdraw_after_cancel(store: Store, key: str, value: bytes) -> None:
    """Make a brief attempt to withdraw a request whose caller was cancelled."""
    withdraw = Txn(compares=(holds_value(key, value),), then=(Delete(key),))
    with contextlib.suppress(PrimacyError, TimeoutError):
        async with asyncio.timeout(WITHDRAW_WITHIN_S):
            await store.txn(withdraw)


async def _outcome(
    store: Store, request_id: str, revision: Revision, report: Report
) -> RequestOutcome:
    """Watch the store from `revision` until the request's outcome appears, reporting progress."""
    outcome_key = f"{OUTCOMES_PREFIX}{request_id}"
    reported: set[str] = set()
    while True:
        try:
            return await _watch_for_outcome(store, outcome_key, revision, report, reported)
        except Compacted:  # A member restarted. The request may have finished during the gap.
            listing = await store.range(outcome_key)
            if listing.items:
                return decoded(RequestOutcome, listing.items[0].value)
            revision = Revision(listing.revision + 1)


async def _watch_for_outcome(
    store: Store, outcome_key: str, revision: Revision, report: Report, reported: set[str]
) -> RequestOutcome:
    async with store.watch(PREFIX, is_prefix=True, from_revision=revision) as batches:
        async for batch in batches:
            for change in batch.changes:
                if change.key == outcome_key and change.after is not None:
                    return decoded(RequestOutcome, change.after.value)
                line = progress_line(change)
                if line is not None and line not in reported:
                    reported.add(line)
                    report(line)
    raise Unavailable("the watch of the store has ended", hint="See `primacy history`.")
