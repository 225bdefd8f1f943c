"""Plans how a node whose log may have diverged becomes a replica again.

Diverged transactions are always saved and reported first. Uncommitted ones are then truncated and
committed ones are rewound; if that is not possible, the node is cloned. A replica with errant
transactions is treated the same way once it has left the sync set.

The donor of a clone is a replica if the sync set can spare one; it leaves the set first, because
copying loads its disk. Otherwise the primary is the donor, at a limited rate. A suspected node is
the donor only if no other can be.

*Errant* transactions were written directly on a replica. Data is *torn* if a rewind began and did
not finish. In this module, `record` is the record of the present primary.

`store.branches` records where each epoch begins in the log. `view.diverged` has what `SaveDiverged`
has found, by the epoch with which the log was compared, and `view.failures` counts consecutive
failures by the name of the action. The `sealed_epoch` is 0 until the node first takes part in an
epoch. A *donor* is the node whose data a clone copies.
"""

from primacy.cluster.actions import (
    Clone,
    DropLease,
    Plan,
    Rewind,
    SaveDiverged,
    Start,
    act,
    kill,
    wait,
)
from primacy.cluster.backoff import DOUBLINGS_MAX
from primacy.cluster.planner.plan_task import is_to_be_copied
from primacy.cluster.policy import Policy
from primacy.cluster.upstreams import ack_nodes, follows
from primacy.cluster.versions import is_newer
from primacy.cluster.view import View, has_pending_reinit, is_silent
from primacy.codes import Reason, ReasonCode
from primacy.engines.api import Diverged, ServerState
from primacy.model import ORIGIN, NodeId
from primacy.replication.records import DurabilityRecord, PrimaryRecord
from primacy.replication.suspicion import describe

CUT_NAMED_AFTER_TTLS = 2.0
"""How many leases a node in the old durability record waits for others to receive the new epoch
row, before it truncates its own log to do so.

The elected node has every acknowledged write. Truncating only forfeits a former primary's right to
return with its intact log (rule 5(a) of the failover protocol), which matters if the elected node
loses its disk before it completes its promotion.
"""

HOPELESS_STARTS = 10
"""Consecutive failed starts (about half a minute) after which the data is set aside and the node is
cloned, if `may_be_replaced` allows it.
"""

HOPELESS_EXITS = 5
"""The same for a server that exits soon after each start, whose attempts take longer."""

DEFERRING_FAILURES_MAX = 120
"""For how many failures (about ten minutes) a broken node lets another be copied first."""

FAILURES_PER_DONOR = 3
"""After this many failed copies, a node changes between a replica and the primary as its donor."""

COPIES_WITHOUT_DELAY = 2
COPY_DELAY_S = 30.0
COPY_DELAY_MAX_S = 6 * 3600.0
"""After that many copies that did not help, the next one waits. The delay doubles up to this."""

INTACT_DONOR_WITHIN_S = 60.0
"""How long a clone waits for an intact node that is up to become a healthy replica."""

TORN = Reason(ReasonCode.DATA_TORN, "its data no longer matches its log position")
REQUESTED = Reason(ReasonCode.COPY_REQUESTED, "a new copy was requested")


def plan_rejoin(view: View, policy: Policy, record: PrimaryRecord) -> Plan:
    """Plan for a stopped server that has data.

    1. Replace blank or torn data.
    2. Save the diverged transactions, once the primary has begun its epoch.
    3. Clone the node if that was requested, or if it cannot start.
    4. Start without truncating the log, if nothing has diverged or truncating cannot remove it.
       That is all that `as_primary` means here.
    5. Start and truncate. A node that the old durability record names first waits for the new one.
    """
    # The log is empty, and the node has never taken part in an epoch.
    if view.engine.received == ORIGIN and view.engine.sealed_epoch == 0:
        reason = Reason(ReasonCode.NO_DATA, "this node's data is blank")
        return plan_clone(view, policy, record, reason)
    if view.engine.is_torn:
        return plan_clone(view, policy, record, TORN)
    if record.epoch not in view.store.branches:
        return wait(f"{record.node} has not begun epoch {record.epoch} yet")
    diverged = view.diverged.get(record.epoch)
    if diverged is None:
        branches = view.store.branches
        return act(
            SaveDiverged(
                epoch=record.epoch,
                branches=tuple(branches[epoch] for epoch in sorted(branches)),
                reason=f"its database may have transactions that epoch {record.epoch} lacks",
            )
        )
    if is_copy_requested(view, policy, record):
        return plan_clone(view, policy, record, REQUESTED)
    failed_starts = view.failures.get(Start.__name__, 0)
    is_hopeless = keeps_failing(view) and may_be_replaced(view, policy, record)
    # `is_copy_useless` says that the cause of the failure is outside the data, such as a setting.
    if is_hopeless and not view.engine.is_copy_useless and copy_delay_s(view) <= 0:
        text = f"its server could not start {failed_starts} times"
        return plan_clone(view, policy, record, Reason(ReasonCode.REPLICA_CANNOT_START, text))
    if diverged.count == 0 and diverged.is_certain:
        return act(
            Start(
                as_primary=True,
                reason="its log agrees with the primary's, so its database may start",
            )
        )
    if diverged.is_errant:
        return act(
            Start(
                as_primary=True,
                reason=f"{_counted(diverged)} are saved; they are committed, so "
                "a restart cannot remove them",
            )
        )
    durability = view.store.durability
    is_named = durability is not None and (
        durability.primary.node == view.node or durability.names(view.node, view.incarnation)
    )
    left_s = CUT_NAMED_AFTER_TTLS * policy.lease_ttl_s - view.state_for_s
    if is_named and not is_settled(view, record) and left_s > 0:
        return wait(
            f"{_counted(diverged)} would be truncated, but epoch {record.epoch} "
            f"has no durability record yet: the server stays down for {left_s:.1f} s more",
            look_again_s=left_s,
        )
    return act(
        Start(
            as_primary=False,
            reason=f"{_counted(diverged)} are saved, and will be truncated or rewound",
        )
    )


def keeps_failing(view: View) -> bool:
    """Whether the server cannot start, or exits soon after each start."""
    failed_starts = view.failures.get(Start.__name__, 0)
    return failed_starts >= HOPELESS_STARTS or view.progress.early_exits >= HOPELESS_EXITS


def _counted(found: Diverged) -> str:
    """Count the application's transactions as `status` does, and primacy's own beside them."""
    own = f" and {found.own_count} of primacy's own" if found.own_count else ""
    return f"{found.count - found.own_count} diverged transaction(s){own}"


def is_spare(view: View, record: PrimaryRecord) -> bool:
    """Whether the current epoch has a durability record whose sync set omits this node."""
    durability = view.store.durability
    return (
        durability is not None
        and durability.epoch == record.epoch
        and not durability.names(view.node, view.incarnation)
    )


def may_be_replaced(view: View, policy: Policy, record: PrimaryRecord) -> bool:
    """Whether a node that cannot follow the primary may give up its data for a copy."""
    return is_spare(view, record) or _is_needed(view, policy, record)


def is_copy_requested(view: View, policy: Policy, record: PrimaryRecord) -> bool:
    """Whether to carry out a `reinit` now. A working replica first leaves the sync set."""
    is_broken = Start.__name__ in view.failures or view.engine.replication.error is not None
    is_stranded = is_broken and has_pending_reinit(view, view.node)
    return is_to_be_copied(view) or (is_stranded and _is_needed(view, policy, record))


def _is_needed(view: View, policy: Policy, record: PrimaryRecord) -> bool:
    """Whether the primary has every acknowledged write, but too few replicas to acknowledge more.

    It can then record no sync set that would make this node spare. Its election shows that it has
    those writes, unless its data is suspected. One node is copied at a time.
    """
    primary = view.store.nodes.get(record.node)
    if primary is None or primary.applied.epoch != record.epoch or _is_doubted(view, record.node):
        return False
    candidates = ack_nodes(view, policy)
    others = [
        status
        for node, status in view.store.nodes.items()
        if node in candidates
        and node not in (view.node, record.node)
        and not is_silent(view, policy, node)
    ]
    # A node that names a donor is being copied. Let it finish, unless this one has failed for long.
    is_patient = max(view.failures.values(), default=0) < DEFERRING_FAILURES_MAX
    if is_patient and any(status.donor is not None for status in others):
        return False
    healthy = [status for status in others if _is_healthy(view, policy, record, status.node)]
    return view.node in candidates and len(healthy) < policy.acks


def is_settled(view: View, record: PrimaryRecord) -> bool:
    """Whether the primary has stored its own durability record.

    It then has every acknowledged write, so this node's diverged transactions may be removed.
    """
    durability = view.store.durability
    return durability is not None and durability.epoch == record.epoch


def plan_diverged(view: View, policy: Policy, record: PrimaryRecord, error: str | None) -> Plan:
    """Plan a rewind or a clone for a running server whose log has diverged."""
    diverged = view.diverged[record.epoch]
    if not diverged.is_reversible:
        why = diverged.obstacle or error
        return plan_clone(view, policy, record, Reason(ReasonCode.DIVERGED, f"diverged: {why}"))
    return act(
        Rewind(
            found=diverged,
            primary=record.node,
            epoch=record.epoch,
            reason=f"{_counted(diverged)} are saved and will be undone without a new copy",
        )
    )


def plan_errant(view: View, policy: Policy, record: PrimaryRecord) -> Plan:
    """Plan the repair of a replica with errant transactions.

    They took the sequence numbers of the primary's next transactions, which the replica still
    acknowledges but cannot apply. Its log is not rewound while its incarnation is in the sync set,
    because no other replica may have those writes. A clone is safe, as it changes the incarnation.
    """
    diverged = view.diverged.get(record.epoch)
    error = view.engine.replication.error
    if view.store.pause is not None:
        return wait(f"paused: no rejoins. {error}")
    # A lease with epoch 0 was taken in advance for a claim that has not been made.
    if view.lease is not None and view.lease.epoch == 0:
        return act(DropLease(reason=f"it cannot take over: {error}"))
    if diverged is None or not diverged.is_errant:
        return kill(ReasonCode.ERRANT_TRANSACTIONS, f"{error}: its logs are read first")
    if is_spare(view, record):
        return plan_diverged(view, policy, record, error)
    left_s = CUT_NAMED_AFTER_TTLS * policy.lease_ttl_s - view.error_for_s
    if left_s > 0:
        return wait(
            f"{_counted(diverged)} are saved; they will be undone once "
            f"this node has left the sync set, at the latest in {left_s:.1f} s",
            look_again_s=left_s,
        )
    text = f"{error}, and the sync set still needs this node"
    return plan_clone(view, policy, record, Reason(ReasonCode.ERRANT_TRANSACTIONS, text))


# ---- cloning and choosing a donor


def copy_delay_s(view: View) -> float:
    """Return how long to wait before another copy, after several that did not help for long.

    Some copies, such as those of diverged data, are made without a wait. A burst of them must not
    lead to a wait of hours, so the wait grows no faster than the time that the copies have spanned.
    """
    if view.futile_copies < COPIES_WITHOUT_DELAY:
        return 0.0
    doublings = min(view.futile_copies - COPIES_WITHOUT_DELAY, DOUBLINGS_MAX)
    doubled_s = COPY_DELAY_S * float(1 << doublings)
    return min(COPY_DELAY_MAX_S, doubled_s, COPY_DELAY_S + view.futile_span_s) - view.copied_for_s


def plan_repair_by_copy(view: View, policy: Policy, record: PrimaryRecord) -> Plan:
    """Plan a copy for an error of replication, which may well come back after it."""
    why = f"replication is broken: {view.engine.replication.error}".removesuffix(".")
    if (left_s := copy_delay_s(view)) > 0:
        return wait(
            f"{why}. {view.futile_copies} copies have not helped, so the next waits {left_s:.0f} s",
            look_again_s=left_s,
        )
    return plan_clone(view, policy, record, Reason(ReasonCode.REPLICATION_BROKEN, why))


def plan_replacement(view: View, policy: Policy, record: PrimaryRecord) -> Plan | None:
    """Plan to replace data that is known to be wrong by an intact copy.

    Even wrong data may hold the only copy of an acknowledged write, so it stays until the primary
    is known to have them all. A replica that still works goes on until the sync set can do without
    it.

    Returns None if the data is not marked as wrong, or if it may not be replaced yet.
    """
    store, engine = view.store, view.engine
    mark = store.suspects.get(view.node)
    if mark is None or not mark.is_wrong or mark.incarnation != view.incarnation:
        return None
    is_safe = is_settled(view, record) or _is_needed(view, policy, record)
    if not is_safe or store.pause is not None or copy_delay_s(view) > 0:
        return None
    if engine.state is ServerState.STOPPED:
        is_examined = record.epoch in view.diverged or SaveDiverged.__name__ in view.failures
        if not is_examined:
            return None  # Diverged transactions are saved first, if the log can be read.
        cannot_replicate = Start.__name__ in view.failures or record.epoch not in view.diverged
    else:
        cannot_replicate = engine.replication.error is not None
    # Replies are held until a replica has the primary's result, so the last one cannot wait.
    is_awaited = mark.cause == "differing" and _is_needed(view, policy, record)
    if (
        not (cannot_replicate or is_awaited or is_spare(view, record))
        or engine.state is ServerState.HUNG
    ):
        return None
    if _is_doubted(view, record.node) and _intact_replica(view, policy, record) is None:
        return None  # There is no intact copy to replace it with.
    return plan_clone(view, policy, record, Reason(ReasonCode.DATA_WRONG, describe(mark)))


def _is_doubted(view: View, node: NodeId) -> bool:
    """Whether the node's data is suspected or unchecked, or a copy of it has failed its check."""
    store = view.store
    return store.is_doubted(node) or store.is_unchecked(node) or node in view.damage.bad_donors


def _intact_replica(view: View, policy: Policy, record: PrimaryRecord) -> NodeId | None:
    """A healthy replica that is not suspected, whether or not the sync set can spare it."""
    intact = (
        node
        for node in policy.data_nodes
        if node not in (view.node, record.node, *policy.delayed)
        and not _is_doubted(view, node)
        and _is_healthy(view, policy, record, node)
        and _is_version_usable(view, record, node)
    )
    return next(intact, None)


def _avoid_primary(
    view: View, policy: Policy, record: PrimaryRecord, reason: Reason
) -> Plan | None:
    """Plan a clone from another node than the suspected primary, if one is or will be available."""
    why = reason.text
    if (intact := _intact_replica(view, policy, record)) is not None:
        choice = f"copying from {intact}, because the data of {record.node} is suspected"
        return _clone(intact, reason, choice)
    coming = [
        node
        for node, status in view.store.nodes.items()
        if node in policy.data_nodes
        and node not in (view.node, record.node, *policy.delayed)
        and status.incarnation is not None
        and not _is_doubted(view, node)
        and not is_silent(view, policy, node)
    ]
    left_s = INTACT_DONOR_WITHIN_S - view.store.suspects_for_s
    if not coming or left_s <= 0:
        return None
    names = ", ".join(coming)
    return wait(f"{why}: the data of {record.node} is suspected, so it waits for {names}", left_s)


def _clone(donor: NodeId, reason: Reason, choice: str) -> Plan:
    return act(Clone(donor=donor, code=reason.code, reason=f"{reason.text}; {choice}"))


def plan_clone(view: View, policy: Policy, record: PrimaryRecord, reason: Reason) -> Plan:
    """Choose a donor and plan the copy, or wait until a donor is ready.

    1. Wait until the primary runs and has begun its epoch.
    2. If its data is doubted, take an intact replica, or wait for a limited time for one.
    3. Take a replica that the sync set can spare, once it has left the set.
    4. Take the primary if there is no such replica, if copies from it keep failing, or if the sync
       set is not recorded yet.
    """
    why = reason.text
    donor = view.store.nodes.get(record.node)
    is_ready = donor is not None and donor.state == "running"
    if donor is None or not is_ready or donor.applied.epoch < record.epoch:
        return wait(f"{why}: it will be cloned once {record.node} has begun epoch {record.epoch}")
    if _is_doubted(view, record.node) and (other := _avoid_primary(view, policy, record, reason)):
        return other
    durability = view.store.durability
    if durability is None or durability.epoch != record.epoch:
        return _clone(record.node, reason, "the sync set is not recorded yet")
    spare = _choose_donor(view, policy, record, durability)
    # Alternate between the replica and the primary after every `FAILURES_PER_DONOR` failures.
    if spare is not None and view.failures.get(Clone.__name__, 0) // FAILURES_PER_DONOR % 2:
        choice = "copying from the primary, as copies from a replica have failed"
        return _clone(record.node, reason, choice)
    if spare is None:
        return _clone(record.node, reason, "copying from the primary, as no replica can be spared")
    if durability.names(spare, view.store.nodes[spare].incarnation):
        return wait(f"{why}: {spare} leaves the sync set to serve as the donor", donor=spare)
    return _clone(spare, reason, f"copying from the replica {spare}")


def _choose_donor(
    view: View, policy: Policy, record: PrimaryRecord, durability: DurabilityRecord
) -> NodeId | None:
    """Choose a healthy replica as the donor, preferring one outside the sync set.

    Enough members must still acknowledge without it and without other nodes' donors.
    """
    acknowledging = [
        each.node
        for each in durability.members
        if _is_healthy(view, policy, record, each.node) and view.store.nodes[each.node].acknowledges
    ]
    busy_donors = {
        status.donor
        for node, status in view.store.nodes.items()
        if node != view.node and status.donor is not None and not is_silent(view, policy, node)
    }
    fit = [
        node
        for node in policy.data_nodes
        if node not in (view.node, record.node, *busy_donors, *policy.delayed)
        and not _is_doubted(view, node)
        and _is_healthy(view, policy, record, node)
        and _is_version_usable(view, record, node)
        and len([each for each in acknowledging if each != node and each not in busy_donors])
        >= durability.acks
    ]
    named = {each.node for each in durability.members}
    return min(fit, key=lambda node: (node in named, policy.weight(node), node), default=None)


def _is_version_usable(view: View, record: PrimaryRecord, donor: NodeId) -> bool:
    """A copy takes its donor's major version, which must be the primary's or this node's own."""
    nodes = view.store.nodes
    if is_newer(nodes.get(record.node), nodes[donor]):
        return False
    is_ahead_of_primary = is_newer(nodes[donor], nodes.get(record.node))
    return not (is_ahead_of_primary and is_newer(nodes[donor], nodes.get(view.node)))


def _is_healthy(view: View, policy: Policy, record: PrimaryRecord, node: NodeId) -> bool:
    status = view.store.nodes.get(node)
    return (
        status is not None
        and status.is_healthy_replica
        and follows(policy, record, status)
        and status.applied.epoch == record.epoch
        and not is_silent(view, policy, node)
    )
