"""Plans for a node while another is primary: clone, rejoin, follow or accept a handover.

A former primary's log is checked for diverged transactions before its server starts. While the
durability record still names it, truncating that log is delayed (see `CUT_NAMED_AFTER_TTLS`).

In this module, `record` is the record of the present primary. A lease whose epoch is 0 was taken in
advance, for a claim that has not been made.

An epoch is *settled* once its primary has stored its own durability record, and so has every
acknowledged write. `view.diverged` has the result of comparing this node's log with each epoch's
primary, which is done while the server is stopped. To *attach* is to start following a source in an
epoch. `give_up` ends this node's epoch as primary, and `kill` only stops its server.
"""

from primacy.cluster.actions import (
    Claim,
    Clone,
    CutStrangers,
    Demote,
    Drain,
    DropLease,
    EndTask,
    Follow,
    ForgetOldData,
    HoldLease,
    Plan,
    RestartAgent,
    Rewind,
    Salvage,
    Start,
    SwitchPrograms,
    act,
    give_up,
    kill,
    wait,
)
from primacy.cluster.members import is_inherited_member, may_acknowledge_early, writes_need_a_copy
from primacy.cluster.planner.plan_damage import (
    has_dropped_records,
    is_mismatch_open,
    unless_unreplicated,
    wait_for_majority,
)
from primacy.cluster.planner.plan_rejoin import (
    CUT_NAMED_AFTER_TTLS,
    REQUESTED,
    TORN,
    is_copy_requested,
    is_settled,
    may_be_replaced,
    plan_clone,
    plan_diverged,
    plan_errant,
    plan_rejoin,
    plan_repair_by_copy,
    plan_replacement,
)
from primacy.cluster.planner.plan_step_down import describe_hang
from primacy.cluster.planner.plan_task import plan_task
from primacy.cluster.policy import Policy
from primacy.cluster.retention import BEFORE_HORIZON, is_before_horizon
from primacy.cluster.upstreams import upstream_of
from primacy.cluster.versions import is_due, series
from primacy.cluster.view import DISK_FULL, View, has_pending_reinit, is_silent
from primacy.codes import Reason, ReasonCode
from primacy.engines.api import ServerState
from primacy.model import Epoch, Position
from primacy.replication.records import Handover, PrimaryRecord
from primacy.replication.upgrade import series_of

ERROR_CONFIRMED_AFTER_S = 1.0
"""How long an applier error must persist, since the first observation may be stale."""


def plan_replica(view: View, policy: Policy) -> Plan:
    """End any epoch that this node has led, and then plan for the state of its server.

    An operator's task runs when there is nothing else to do. While an action keeps failing, only a
    restart of the agent or the end of a task takes its place. That lets an operator undo a setting
    with which the server cannot start.
    """
    record = view.store.primary
    if record is None:
        return wait("no primary record")
    ending = _end_old_epoch(view, record)
    if ending is not None:
        return ending
    if view.engine.is_disk_full:
        return wait(f"{DISK_FULL}: it follows {record.node} again once there is space")
    if view.host.disk.error and view.engine.state is ServerState.STOPPED:
        return wait(f"the server stays down: {view.host.disk.error}", policy.lease_ttl_s)
    step = (
        _replace_if_too_old(view, policy, record)
        or plan_replacement(view, policy, record)
        or _next_step(view, policy, record)
    )
    step = _unless_paused(view, unless_unreplicated(view, step))
    if step.action is None:
        return plan_task(view, policy) or step
    task = plan_task(view, policy) if type(step.action).__name__ in view.failures else None
    return task if task and isinstance(task.action, RestartAgent | EndTask) else step


def _replace_if_too_old(view: View, policy: Policy, record: PrimaryRecord) -> Plan | None:
    """Plan a clone if the data is older than the oldest epoch that the store remembers."""
    if is_before_horizon(view) and view.engine.state in (ServerState.STOPPED, ServerState.RUNNING):
        return plan_clone(view, policy, record, BEFORE_HORIZON)
    return None


def _next_step(view: View, policy: Policy, record: PrimaryRecord) -> Plan:
    match view.engine.state:
        case ServerState.ABSENT:
            reason = Reason(ReasonCode.NO_DATA, "this node has no data")
            return plan_clone(view, policy, record, reason)
        case ServerState.STOPPED:
            return plan_rejoin(view, policy, record)
        case ServerState.HUNG:
            text = describe_hang(view)
            if view.state_for_s < policy.hung_kill_after_s:
                return wait(text, look_again_s=policy.hung_kill_after_s - view.state_for_s)
            return kill(ReasonCode.REPLICA_HUNG, text)
        case ServerState.RUNNING:
            # Torn: a rewind did not finish. Errant: someone wrote directly on this replica.
            if view.engine.is_torn:
                return plan_clone(view, policy, record, TORN)
            if view.engine.is_errant:
                return plan_errant(view, policy, record)
            if is_mismatch_open(view):
                return _while_disputed(view, policy, record)
            return _run_as_replica(view, policy, record)
        case ServerState.FOREIGN:
            return wait("the data directory was not created by primacy")


def _while_disputed(view: View, policy: Policy, record: PrimaryRecord) -> Plan:
    """Plan for a replica that has stopped at a log record which does not match its rows.

    It may be the side that is right, so until a majority decides, only an operator can have its
    data replaced. It acknowledges nothing meanwhile.
    """
    if has_pending_reinit(view, view.node):
        return plan_clone(view, policy, record, REQUESTED)
    if view.lease is not None and view.lease.epoch == 0:
        return act(DropLease(reason="it cannot take over while its rows do not match the log"))
    if has_dropped_records(view) and record.epoch not in view.diverged and not view.store.pause:
        text = "the mismatch may be in diverged records: its logs are read first"
        return kill(ReasonCode.MISMATCH_UNEXAMINED, text)
    return wait_for_majority(view)


def _end_old_epoch(view: View, record: PrimaryRecord) -> Plan | None:
    """End this node's role as primary of an earlier epoch, before it does anything else.

    A server without writes or waiting commits is demoted. Any other is given up, which kills it:
    releasing a waiting commit would show clients a write that the new primary may lack. If the node
    has no such role, the result is None, unless its server accepts writes and must be killed.
    """
    lease_epoch = view.lease.epoch if view.lease else Epoch(0)
    page_epoch = view.page.epoch if view.page.state != "closed" else Epoch(0)
    old = max(lease_epoch, page_epoch)
    is_running = view.engine.state in (ServerState.RUNNING, ServerState.HUNG)
    if old == 0:
        accepts = is_running and not view.engine.is_read_only
        text = f"it accepts writes although {record.node} is the primary"
        return kill(ReasonCode.REPLICA_WRITABLE, text) if accepts else None
    is_quiet = (
        view.engine.state is ServerState.RUNNING
        and view.engine.is_read_only
        and view.engine.sending.waiting_commits == 0
    )
    if is_quiet or view.engine.has_handed_over:
        return act(
            Demote(
                epoch=old,
                reason=f"{record.node} is the primary of epoch {record.epoch}, and writes are "
                "disabled here",
            )
        )
    text = f"{record.node} is the primary of epoch {record.epoch}"
    return give_up(old, Reason(ReasonCode.SUPERSEDED, text))


def _unless_paused(view: View, step: Plan) -> Plan:
    """Suppress truncating, rewinding and cloning during a pause. Replication continues."""
    # Starting as a replica may truncate the log.
    cuts = isinstance(step.action, Start) and not step.action.as_primary
    if view.store.pause is None or not (cuts or isinstance(step.action, Clone | Rewind)):
        return step
    return wait(f"paused: no rejoins; then: {step.reason}")


def _salvage(view: View, policy: Policy, record: PrimaryRecord) -> Plan:
    if view.is_salvage_hopeless and may_be_replaced(view, policy, record):
        reason = Reason(ReasonCode.RELAY_LOG_UNUSABLE, "its relay log cannot be applied")
        return plan_clone(view, policy, record, reason)
    return act(Salvage(reason="transactions in the relay log must be applied first"))


def _is_repair_due(view: View, policy: Policy, record: PrimaryRecord) -> bool:
    """Whether a replication error has lasted long enough to discard the unapplied log.

    Without a durability record for this epoch the wait is longer. It is still bounded, because the
    primary may need this node in order to store that record. A node that is merely too far behind
    has nothing that the primary lacks, so it does not keep the primary waiting. Nor does a node
    without whose new copy the primary can never store that record.
    """
    timeout_s = ERROR_CONFIRMED_AFTER_S
    is_awaited = writes_need_a_copy(view, policy, record.node, policy.acks)
    is_urgent = view.engine.replication.is_purged or is_awaited
    if not (is_settled(view, record) or (is_urgent and may_be_replaced(view, policy, record))):
        timeout_s += CUT_NAMED_AFTER_TTLS * policy.lease_ttl_s
    return view.error_for_s >= timeout_s


def _run_as_replica(view: View, policy: Policy, record: PrimaryRecord) -> Plan:
    """Plan for a running server. The first of these that applies is the result:

    1. Replace the data after a lasting replication error, or salvage the relay log.
    2. Change to the primary's version, or take a step towards taking over.
    3. Deal with diverged transactions, or make a copy that was requested.
    4. Attach to the upstream, acknowledging if this node is in the sync set.
    5. Wait for an error to pass, or do the chores of a healthy replica.
    """
    replication = view.engine.replication
    source = upstream_of(view, policy, record)
    # An upstream has purged log that this node needs, but the next upstream may still have it.
    is_elsewhere = replication.is_purged and replication.upstream != source.upstream
    may_rewind = replication.is_diverged and not view.is_salvage_hopeless
    is_broken = replication.error is not None and not may_rewind and not is_elsewhere
    is_requested = is_copy_requested(view, policy, record)
    needs_copy = is_broken and not view.engine.is_copy_useless and not is_requested
    if needs_copy and view.store.pause is None and _is_repair_due(view, policy, record):
        return plan_repair_by_copy(view, policy, record)
    if view.engine.needs_salvage:
        return _salvage(view, policy, record)
    taking_over = _catch_up_in_version(view, record) or _take_over(view, policy, record)
    if taking_over is not None:
        return taking_over
    is_attached = (
        view.engine.following_epoch == record.epoch and replication.upstream == source.upstream
    )
    # Divergence counts once the node is attached to the present upstream. But a stopped applier
    # can look the same and prevents attaching, so an error that lasts counts too.
    is_confirmed = is_attached or _is_repair_due(view, policy, record)
    if is_confirmed and replication.is_diverged and view.store.pause is None:
        if view.diverged.get(record.epoch) is None:
            text = f"diverged: {replication.error}; its logs are read first"
            return kill(ReasonCode.DIVERGED, text)
        return plan_diverged(view, policy, record, replication.error)
    if is_requested:
        return plan_clone(view, policy, record, REQUESTED)
    is_cascaded = source.upstream != record.node
    wanted = _should_acknowledge(view, record, may_be_early=not is_cascaded)
    if not is_attached or _has_wrong_ack_mode(view, wanted=wanted):
        verb = "this node acknowledges" if wanted else "this node follows without acknowledging"
        via = f", through {source.upstream}" if is_cascaded else ""
        why = f" ({source.reason})" if policy.upstreams or is_cascaded else ""
        return act(
            Follow(
                primary=record.node,
                epoch=record.epoch,
                acknowledge=wanted,
                upstream=source.upstream if is_cascaded else None,
                reason=f"{record.node} is the primary of epoch {record.epoch}; {verb}{via}{why}",
            )
        )
    if replication.error:
        return wait(f"replication shows: {replication.error}", ERROR_CONFIRMED_AFTER_S)
    is_healthy = replication.is_receiving and replication.is_applying
    if view.engine.has_old_data and is_healthy and view.store.restore is None:
        return act(ForgetOldData(reason="the replica is healthy again: removing its old data"))
    return _while_following(view, policy, record)


def _catch_up_in_version(view: View, record: PrimaryRecord) -> Plan | None:
    """In a rolling upgrade, take the new version before following a primary that runs it."""
    upgrade, engine = view.store.upgrade, view.engine
    if upgrade is None or not is_due(upgrade, engine.version, engine.bin_dir):
        return None
    primary = view.store.nodes.get(record.node)
    wanted = series_of(upgrade.version)
    is_older = () < series_of(engine.version) < wanted  # An unknown version is the empty tuple.
    if not is_older or series(primary) != wanted:
        return None
    reason = f"version {engine.version} cannot follow {record.node}, which runs {upgrade.version}"
    return act(SwitchPrograms(bin_dir=upgrade.bin_dir, reason=reason))


def _while_following(view: View, policy: Policy, record: PrimaryRecord) -> Plan:
    """Plan for a healthy replica that is following the primary."""
    unknown_accounts = _unknown_clients(view, policy, record)
    if unknown_accounts:
        return act(
            CutStrangers(
                accounts=unknown_accounts,
                reason=f"these clients acknowledged writes to {record.node} from outside the "
                "sync set: blocking them here too, in case this node becomes primary",
            )
        )
    upstream = view.engine.replication.upstream
    via = f" through {upstream}" if upstream != record.node else ""
    return wait(f"follows {record.node} in epoch {record.epoch}{via}")


def _unknown_clients(view: View, policy: Policy, record: PrimaryRecord) -> tuple[str, ...]:
    """Return the unknown clients that the primary reported and this node has not yet blocked."""
    primary_status = view.store.nodes.get(record.node)
    if primary_status is None:
        return ()
    named = set(primary_status.unexpected_clients) - set(policy.data_nodes) - view.locked_out
    return tuple(sorted(named))


def _should_acknowledge(view: View, record: PrimaryRecord, *, may_be_early: bool) -> bool:
    """Whether this node is error-free and its incarnation is in the current epoch's sync set.

    A member acknowledges even while `acks` is 0, in preparation for raising it.
    """
    durability = view.store.durability
    if durability is None or view.engine.replication.error is not None:
        return False
    is_current = durability.epoch == record.epoch or (may_be_early and may_acknowledge_early(view))
    return is_current and durability.names(view.node, view.incarnation)


def _has_wrong_ack_mode(view: View, *, wanted: bool) -> bool:
    """Whether the replica has to attach again, to begin or to stop acknowledging.

    A member of the inherited sync set that began early (see `may_acknowledge_early`) goes on while
    it receives the log, however long the promotion takes.
    """
    replication = view.engine.replication
    if wanted:
        return replication.is_receiving and not replication.acknowledges
    is_healthy = replication.is_receiving and replication.error is None
    goes_on = is_healthy and is_inherited_member(view)
    return replication.acknowledges and not goes_on


def _take_over(view: View, policy: Policy, record: PrimaryRecord) -> Plan | None:
    """Take a lease early if this node may soon be primary, and claim an offered handover.

    An early lease that is no longer needed is dropped. Returns None if there is nothing to do.
    """
    offer = view.store.handover
    request = view.store.switchover
    if offer is not None and offer.target == view.node and offer.epoch == record.epoch:
        return _accept(view, record, offer)
    if request is not None and request.target == view.node:
        if view.lease is None:
            return act(HoldLease(reason="a switchover names this node"))
        return None
    if _may_soon_claim(view, policy, record):
        if view.lease is None:
            return act(
                HoldLease(reason=f"{record.node} has stopped reporting: preparing for an election")
            )
        return None
    if view.lease is not None and view.lease.epoch == 0:
        return act(DropLease(reason="the lease is no longer needed"))
    return None


def _accept(view: View, record: PrimaryRecord, offer: Handover) -> Plan:
    """Claim an offered handover, once this node has the whole log and the primary's results."""
    if view.lease is None:
        return act(HoldLease(reason="the primary offered to hand over to this node"))
    if view.engine.received < Position(offer.epoch, offer.last_sequence):
        return wait(
            f"takes over at sequence {offer.last_sequence}; received up to {view.engine.received}",
            look_again_s=0.02,
        )
    if not view.engine.is_examined:
        return act(Drain(reason="the results of its statements are checked before it takes over"))
    if view.engine.unchecked:
        return wait(f"it cannot take over: {view.engine.unchecked}")
    return act(
        Claim(
            epoch=Epoch(offer.epoch + 1),
            kind="switchover",
            handover_mod=view.store.handover_mod,
            reason=f"{record.node} hands over at sequence {offer.last_sequence}",
        )
    )


def _may_soon_claim(view: View, policy: Policy, record: PrimaryRecord) -> bool:
    """Whether the primary appears to be down and this node could succeed it.

    A lease taken early saves a round trip to the store and grants no rights.
    """
    durability = view.store.durability
    return (
        durability is not None
        and durability.names(view.node, view.incarnation)
        and view.node not in policy.never_promote
        and view.store.pause is None
        and is_silent(view, policy, record.node)
    )
