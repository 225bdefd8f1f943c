"""Plans an election while there is no primary record (rules 4 to 6 of the failover protocol).

- If all nodes are empty, one initialises a database and claims the first epoch.
- If data exists but no durability record does, all nodes seal and the most advanced one claims.
- The previous primary may return if its log is intact, after letting the others go first and
  comparing its log with theirs (`plan_former`).
- Any other node seals, publishes its position, and claims if the promotion rule allows it.

To *seal* is to stop receiving the old epoch's log for good, and to publish where it ends. In this
module, `own` is this node's seal, and `accepted` names the nodes whose loss an operator has
accepted. The rules are in docs/contributors/protocols/failover.md.

The *promotion rule* (rule 5) allows a node that certainly has every acknowledged write: (a) the
recorded primary with an intact log, (b) the most advanced of enough sealed members, (c) an *heir*,
which has already been elected under the same durability record, or (d) a node with the former
primary's whole log. Its answer is a `Verdict`, whose `counted` nodes are those whose seals it
relies on. A *lossy* election may lose writes. Rule 7 is an operator's acceptance of a loss.
"""

import math
from collections.abc import Mapping
from dataclasses import replace

from primacy.cluster.actions import Claim, Drain, Initialise, Plan, Salvage, Seal, Start, act, wait
from primacy.cluster.following import is_recent
from primacy.cluster.left_behind import has_unlogged_data, left_behind
from primacy.cluster.older_copies import seal_shortfall
from primacy.cluster.planner import plan_former
from primacy.cluster.planner.plan_step_down import STARTS_PER_CLAIM
from primacy.cluster.policy import Policy, back_off_s
from primacy.cluster.view import DISK_FULL, View, is_silent
from primacy.engines.api import ServerState
from primacy.model import ORIGIN, Epoch, NodeId, Revision
from primacy.replication.durability import (
    Verdict,
    is_heir,
    judge_lossy,
    judge_sealed,
    judge_unknown_record,
    may_return,
    seals_needed,
)
from primacy.replication.records import DurabilityRecord, NodeStatus, SealNote
from primacy.replication.upgrade import BEFORE_SWITCH

ERRANT_WAIT_TTLS = 2.0
"""How many leases a node defers to an equally advanced one if it has errant transactions, wrong
data or fewer failover slots.
"""

SUSPECT_WEIGHT = -1_000_000
"""Ranks a node whose data is wrong or unchecked below every equally advanced node."""


def plan_vacant(view: View, policy: Policy) -> Plan:
    if view.store.pause is not None:
        return wait(f"paused: no elections ({view.store.pause.reason or 'no reason given'})")
    record = view.store.durability
    if record is None:
        return _bootstrap(view, policy)
    if view.engine.state is ServerState.ABSENT:
        return wait("no data here yet, and no primary to clone from")
    if record.primary.node == view.node:
        returning = may_return(record, view.node, view.incarnation, is_cut=view.engine.is_cut)
        seal = plan_former.current_seal(view, view.node)
        # A log that ends before a position which this node had reached is an older copy.
        is_older = seal is not None and seal_shortfall(view.store, seal)
        if returning.is_allowed and not view.is_salvage_hopeless and not is_older:
            return _return(view, policy, record, returning)
    if view.node in policy.delayed and not record.names(view.node, view.incarnation):
        return wait("a delayed replica takes no part in elections")
    former, left_s = record.primary.node, policy.lease_ttl_s - view.store.vacant_for_s
    is_expected = former != view.node and not is_silent(view, policy, former)
    if _has_left_for_upgrade(view, record) and is_expected and left_s > 0:
        return wait(f"the upgrade has failed, so {former} may return first", look_again_s=left_s)
    return _seal_or_claim(view, policy, Epoch(view.store.epoch + 1))


# ---- bootstrap


def _bootstrap(view: View, policy: Policy) -> Plan:
    """Plan without a durability record: the cluster is new, or the store has lost its data."""
    statuses = {node: view.store.nodes.get(node) for node in policy.data_nodes}
    silent = sorted(node for node, status in statuses.items() if status is None)
    if silent:
        return wait(
            f"bootstrap: a first start needs all data nodes; waiting for {', '.join(silent)}"
        )
    known = {node: status for node, status in statuses.items() if status is not None}
    if all(_is_blank(status) for status in known.values()):
        return _first_claim(view, policy)
    return _seal_or_claim(view, policy, _epoch_above_all(view, known))


def _first_claim(view: View, policy: Policy) -> Plan:
    first = policy.first_primary
    if first != view.node:
        return wait(f"bootstrap: {first} goes first")
    if view.engine.state is ServerState.ABSENT:
        return act(Initialise(reason="bootstrap: all data nodes are empty and this one goes first"))
    epoch = max(_epoch_above_all(view, view.store.nodes), Epoch(policy.epoch_floor + 1))
    reason = f"bootstrap: the first primary is {view.node}"
    return _claim(view, policy, Claim(epoch=epoch, kind="bootstrap", reason=reason))


def _is_blank(status: NodeStatus) -> bool:
    """Whether a node has no data, or a database that has neither log nor seal."""
    return status.state == "absent" or (
        status.received == ORIGIN and status.sealed_epoch == 0 and status.state != "hung"
    )


def _epoch_above_all(view: View, statuses: Mapping[NodeId, NodeStatus]) -> Epoch:
    """Return an epoch above every epoch row and not below any seal, so all nodes can seal.

    Without a durability record, the store's own count may be behind the epochs that the nodes know.
    """
    rows = max((status.received.epoch for status in statuses.values()), default=0)
    sealed = max((status.sealed_epoch for status in statuses.values()), default=0)
    rows = max(rows, view.engine.led_epoch, view.engine.following_epoch)
    notes = max((note.epoch for note in view.store.seals.values()), default=0)
    return Epoch(max(rows + 1, sealed, notes, view.store.epoch + 1))


# ---- rule 5(a)


def _return(view: View, policy: Policy, record: DurabilityRecord, returning: Verdict) -> Plan:
    """Re-elect the previous primary, which has every write, unless a replica claims first.

    It defers to the replicas for a time. It then seals and compares its log with theirs, in case it
    has come back with older files. If a member has restarted, it seals at once, because the members
    wait for that seal (`plan_former.plan_deference`).
    """
    candidates, timeout_s = _who_may_go_first(view, policy, record)
    timeout_s += _back_off_s(view, policy)  # Or a broken node could win every race at its end.
    left_s = timeout_s - view.store.vacant_for_s
    epoch = Epoch(view.store.epoch + 1)
    is_after_upgrade = _has_left_for_upgrade(view, record)
    goes_first = is_after_upgrade or _has_stopped_with_unlogged_data(view, record)
    is_deferring = bool(candidates) and left_s > 0 and not goes_first
    is_compared = len(policy.data_nodes) > 1 and not is_after_upgrade
    if is_compared and (not is_deferring or plan_former.is_doubtful(view, record)):
        own = plan_former.current_seal(view, view.node)
        if own is None:
            reason = f"sealing for epoch {epoch}, to compare its log with the others'"
            return act(Seal(epoch=epoch, reason=reason))
        if (yielding := plan_former.plan_yield(view, policy, own)) is not None:
            return yielding
        seals = (plan_former.current_seal(view, node) for node in candidates)
        # Waiting is pointless if every candidate has sealed with less log than this node.
        is_deferring &= any(seal is None or seal.received >= own.received for seal in seals)
    if is_deferring:
        return wait(
            f"{', '.join(candidates)} may go first for {timeout_s:.1f} s; then {view.node}"
            " returns as the recorded primary",
            look_again_s=left_s,
        )
    return _claim(view, policy, Claim(epoch=epoch, kind="restart", reason=returning.reason))


def _has_left_for_upgrade(view: View, record: DurabilityRecord) -> bool:
    """Whether the recorded primary stopped only for an upgrade, which then failed.

    It should return, since it is sound and has what is not replicated, such as unlogged tables.
    """
    upgrade = view.store.upgrade
    if upgrade is None or upgrade.phase not in BEFORE_SWITCH or not upgrade.failure:
        return False
    return upgrade.epoch == record.epoch == view.store.epoch


def _has_stopped_with_unlogged_data(view: View, record: DurabilityRecord) -> bool:
    """Whether all nodes were stopped on purpose, and only the recorded primary has some data."""
    status = view.store.nodes.get(record.primary.node)
    was_stopped = view.store.stopped_epoch == record.epoch == view.store.epoch
    return was_stopped and status is not None and has_unlogged_data(status.local_objects)


def _defer_to_former(view: View, policy: Policy, own: SealNote) -> Plan | None:
    """Wait for a limited time for a former primary that has unlogged data or more of the log."""
    record = view.store.durability
    left_s = plan_former.SEALS_WITHIN_S + policy.lease_ttl_s - view.store.vacant_for_s
    if record is None or left_s <= 0 or not _has_stopped_with_unlogged_data(view, record):
        return plan_former.plan_deference(view, policy, own)
    reason = f"{record.primary.node} may return first, since only it has the unlogged tables"
    return wait(reason, look_again_s=left_s)


def _who_may_go_first(
    view: View, policy: Policy, record: DurabilityRecord
) -> tuple[list[NodeId], float]:
    """Return the nodes that could replace the previous primary, and how long it defers to them.

    With `acks` = 0, it defers and risks a loss only if its own server fails to start.
    """
    others = [member.node for member in record.members]
    needed = seals_needed(len(record.members), record.acks)
    timeout_s = policy.return_after_s
    if record.acks == 0:
        has_failed = view.failures.get(Start.__name__, 0) >= STARTS_PER_CLAIM
        is_failing = has_failed and _may_lose(policy, record)
        others = [node for node in policy.data_nodes if node != view.node and is_failing]
        needed = 1
        timeout_s = timeout_s + policy.lossy_wait_s
    candidates = [node for node in others if not is_silent(view, policy, node, unheard_s=math.inf)]
    can_elect = len(candidates) >= needed and not all(_is_unfit(view, it) for it in candidates)
    return (candidates if can_elect else []), timeout_s


def _is_unfit(view: View, node: NodeId) -> bool:
    """Whether another node has said that it has no data, is unchecked or cannot apply its log."""
    status, seal = view.store.nodes.get(node), plan_former.current_seal(view, node)
    is_empty = status is not None and status.state == "absent"
    return is_empty or view.store.is_unchecked(node) or (seal is not None and seal.is_broken)


# ---- rules 5(b), 6 and 7


def _seal_or_claim(view: View, policy: Policy, epoch: Epoch) -> Plan:
    """Seal for `epoch`, and claim it once the promotion rule and any reasons to defer allow it.

    A node that the rule allows still waits for a former primary that may have more log, then for an
    equally advanced node that ranks higher, and before a lossy election for the old primary to
    return.
    """
    own = view.store.seals.get(view.node)
    is_sealed = own is not None and own.epoch == epoch and own.incarnation == view.incarnation
    if own is None or not is_sealed:
        if view.engine.state is ServerState.ABSENT:
            return wait("no data here yet, and no primary to clone from")
        return act(
            Seal(
                epoch=epoch,
                reason=f"no primary record: sealing for epoch {epoch} and publishing the position",
            )
        )
    if view.node in policy.never_promote:
        return wait(f"sealed for epoch {epoch}; the configuration says: never promote")
    change = _changed_since_seal(view, own)
    if change:
        return act(
            Seal(epoch=epoch, reason=f"publishing the seal again because {change} has changed")
        )
    if own.is_broken:
        return _broken(view, epoch)
    accepted = view.store.failover.accept_loss if view.store.failover else ()
    verdict = _unless_table_is_lost(view, _judge(view, policy, own, accepted), accepted)
    if not verdict.is_allowed:
        reason = f"{verdict.reason}{_advice(view, policy, verdict)}"
        return wait(f"sealed for epoch {epoch}: {reason}", look_again_s=policy.tie_wait_s)
    first = _unless_unchecked(view, policy, own)
    if first := first or (None if accepted else _defer_to_former(view, policy, own)):
        return first
    verdict = _prefer_copies(view, policy, own, verdict)
    left_s = _defer_s(view, policy, own, verdict)
    if left_s > 0:
        return wait(
            f"sealed for epoch {epoch}: {verdict.reason}; equally advanced, so it goes first",
            look_again_s=left_s,
        )
    lossy_left_s = policy.lossy_wait_s - view.store.vacant_for_s
    if verdict.is_lossy and not accepted and lossy_left_s > 0:
        return wait(
            f"acks = 0: the old primary has {policy.lossy_wait_s:.1f} s to come back before a"
            " loss is risked",
            look_again_s=lossy_left_s,
        )
    compared = tuple(
        (node, view.store.seal_mods.get(node, Revision(0))) for node in verdict.counted
    )
    tie = f"at {own.received} like {verdict.goes_first}, which has not claimed the epoch first"
    return _claim(
        view,
        policy,
        Claim(
            epoch=epoch,
            kind="failover",
            compared_seals=compared,
            accepted_loss=tuple(accepted),
            may_lose="" if accepted else verdict.may_lose,
            reason=tie if verdict.is_tie else verdict.reason,
        ),
    )


def _broken(view: View, epoch: Epoch) -> Plan:
    """Plan for a sealed node that cannot be elected because it cannot apply its log."""
    if view.engine.needs_salvage:
        return act(Salvage(reason="its relay log could not be applied: retrying"))
    return wait(
        f"sealed for epoch {epoch}: its applier stopped at {view.engine.applied} of "
        f"{view.engine.received}: {view.engine.replication.error}. It cannot become "
        "primary"
    )


def _unless_table_is_lost(view: View, verdict: Verdict, accepted: tuple[NodeId, ...]) -> Verdict:
    """Forbid the promotion if a partly received transaction has dropped a table here.

    Only the former primary has the rest of that transaction.
    """
    table, record = view.engine.lost_table, view.store.durability
    if not table or record is None or record.primary.node in accepted:
        return verdict
    former = record.primary.node
    return Verdict(
        is_allowed=False,
        reason=f"an incomplete transaction of {former} has dropped the table {table} here. Bring"
        f" {former} back, or go on without that table with `primacy failover --accept-loss"
        f" {former}`",
    )


def _unless_unchecked(view: View, policy: Policy, own: SealNote) -> Plan | None:
    """Apply rule 8: a copy is promoted only if its statements have had the primary's results.

    Only an applied log shows that. The former primary has those results, and checks this copy when
    it returns. If the store has lost the record that names it, any checked node with as much log
    goes first. Without such a node, none of those that remain has the results.
    """
    record, engine, epoch = view.store.durability, view.engine, own.epoch
    equals = [
        each.node
        for each in view.store.seals.values()
        if each.node != own.node and each.received == own.received and _can_lead(view, policy, each)
    ]
    if _is_former_given_up(view) or (record is None and not equals):
        return None
    if not engine.is_examined:
        reason = "the results of its statements are checked before it can be elected"
        if engine.state is not ServerState.RUNNING:
            return act(Seal(epoch=epoch, reason=reason))  # That starts the server.
        return act(Salvage(reason=reason) if engine.needs_salvage else Drain(reason=reason))
    if not engine.unchecked:
        return None
    if record is None:
        return wait(f"sealed for epoch {epoch}: {engine.unchecked}, so {min(equals)} goes first")
    former = record.primary.node
    return wait(
        f"sealed for epoch {epoch}: {engine.unchecked}, so it may differ from what clients saw on"
        f" {former}. Bring {former} back, or accept that with `primacy failover --accept-loss"
        f" {former}`"
    )


def _is_former_given_up(view: View) -> bool:
    record, request = view.store.durability, view.store.failover
    return record is not None and request is not None and record.primary.node in request.accept_loss


def _changed_since_seal(view: View, own: SealNote) -> str:
    """Describe what has changed since this node published its seal, or return an empty string."""
    if own.is_broken != view.is_applier_broken:
        return "the state of its applier"
    if own.is_errant != view.engine.is_errant:
        return "its record of errant transactions"
    return ""


def _slots_lacking(view: View, node: NodeId) -> int:
    """Count the former primary's failover slots that the election of `node` would destroy."""
    record = view.store.durability
    former = record.primary.node if record else node
    return sum(each.is_being_copied for each in left_behind(view.store.nodes, {}, former, node))


def _prefer_copies(view: View, policy: Policy, own: SealNote, verdict: Verdict) -> Verdict:
    """Among equally advanced nodes with sound data, let one that lacks fewer slots go first."""
    lacking = {
        note.node: _slots_lacking(view, note.node)
        for note in view.store.seals.values()
        if note.node in verdict.counted
        and note.received == own.received
        and _can_lead(view, policy, note)
        and not (
            note.is_errant or view.store.is_wrong(note.node) or view.store.is_unchecked(note.node)
        )
    }
    if own.node not in lacking:
        return verdict
    best = min(sorted(lacking), key=lacking.__getitem__)
    if lacking[best] < lacking[own.node]:
        reason = f"{best} has more of the failover slots"
        return replace(verdict, is_tie=True, goes_first=best, reason=reason)
    if verdict.goes_first is not None and lacking.get(verdict.goes_first, 0) > lacking[own.node]:
        reason = f"as advanced as {verdict.goes_first}, and has more of the failover slots"
        return replace(verdict, is_tie=False, goes_first=None, reason=reason)
    return verdict


def _defer_s(view: View, policy: Policy, own: SealNote, verdict: Verdict) -> float:
    """Return how much longer to defer to an equally advanced node, or 0."""
    is_first_gone = verdict.goes_first is not None and is_silent(view, policy, verdict.goes_first)
    if not verdict.is_tie or is_first_gone:
        return 0.0
    is_unfit = own.is_errant or view.store.is_wrong(own.node)
    if verdict.goes_first is not None:
        is_unfit |= _slots_lacking(view, own.node) > _slots_lacking(view, verdict.goes_first)
    timeout_s = ERRANT_WAIT_TTLS * policy.lease_ttl_s if is_unfit else policy.tie_wait_s
    return max(0.0, timeout_s - view.store.vacant_for_s)


def _advice(view: View, policy: Policy, verdict: Verdict) -> str:
    """Return advice for the operator if the election is waiting for a node that is down."""
    gone = verdict.goes_first
    if gone is None or not is_silent(view, policy, gone):
        return ""
    return (
        f". {gone} is not responding: bring it back, or accept the loss with `primacy "
        f"failover --accept-loss {gone}`"
    )


def _judge(view: View, policy: Policy, own: SealNote, accepted: tuple[NodeId, ...]) -> Verdict:
    """Decide whether this node may be promoted.

    If the seals do not allow it, it may still be promoted because it has already been elected under
    this durability record (rule 5(c)), or has the former primary's whole log (rule 5(d)).
    """
    verdict = _judge_by_seals(view, policy, own, accepted)
    record = view.store.durability
    if verdict.is_allowed or record is None:
        return verdict
    lost = seal_shortfall(view.store, own)
    if is_heir(record, own) and not lost:
        return Verdict(
            is_allowed=True,
            counted=(own.node,),
            reason=f"{own.node} won an epoch since the record, and nothing was acknowledged since",
        )
    if lost and record.acks > 0:
        verdict = Verdict(is_allowed=False, reason=f"its data is an older copy: {lost}")
    return plan_former.judge_successor(view, policy, own) or verdict


def _judge_by_seals(
    view: View, policy: Policy, own: SealNote, accepted: tuple[NodeId, ...]
) -> Verdict:
    """Apply the promotion rule for the durability record: missing, synchronous or asynchronous."""
    record = view.store.durability
    notes = list(view.store.seals.values())
    candidates = [note for note in notes if _can_lead(view, policy, note)]
    store = view.store
    weights = {
        node: weight + (SUSPECT_WEIGHT if store.is_wrong(node) or store.is_unchecked(node) else 0)
        for node, weight in policy.weights.items()
    }
    if record is None:
        return judge_unknown_record(own, notes, _nodes_to_be_sealed(view, policy), priority=weights)
    if record.acks > 0:
        kept = {member.node for member in record.members} - set(accepted)
        # Use the seals of members that are not given up, and of nodes that could lead. An older
        # copy's seal is left out unless its loss is accepted, since that node may have
        # acknowledged more than it has now.
        seals = [note for note in notes if note.node in kept or note in candidates]
        seals = [it for it in seals if it.node in accepted or not seal_shortfall(view.store, it)]
        return judge_sealed(record, own, seals, priority=weights, accepted_loss=accepted)
    former = record.primary.node
    if former in accepted:
        return judge_lossy(own, candidates, priority=weights)
    if not _may_lose(policy, record):
        return Verdict(
            is_allowed=False,
            reason=f"epoch {record.epoch} was degraded to no acknowledgements: only {former} is"
            " certain to have every write. Bring it back, or accept the loss with `primacy failover"
            f" --accept-loss {former}`",
        )
    if not record.is_lossy:
        why = f"epoch {record.epoch} was degraded, and degrade_failover = lossy"
        return judge_lossy(own, candidates, priority=weights, why=why)
    if _was_away(view, policy, own):
        return Verdict(
            is_allowed=False,
            reason=f"{own.node} is not known to have followed {former} until that failed, and may"
            f" lack many writes. Bring {former} back, or accept the loss with `primacy failover"
            f" --accept-loss {former}`",
        )
    return judge_lossy(own, candidates, priority=weights)


def _was_away(view: View, policy: Policy, own: SealNote) -> bool:
    """Whether to refuse this node after an asynchronous epoch because it may be far behind.

    That also applies if the policy asks for replicas, since the asynchronous record is then left
    over from an override.
    """
    is_refused = policy.absent_failover == "refuse" or policy.acks > 0
    return is_refused and not is_recent(view, policy, own)


def _may_lose(policy: Policy, record: DurabilityRecord) -> bool:
    """Whether a replica may be promoted although `record` has `acks` = 0."""
    return record.is_lossy or policy.degrade_failover == "lossy"


def _can_lead(view: View, policy: Policy, note: SealNote) -> bool:
    """Whether a sealed node could still claim.

    A lossy election does not wait for one that cannot.
    """
    if note.node == view.node:
        return True
    status = view.store.nodes.get(note.node)
    has_exited = status is None or (
        status.state == "absent" or status.incarnation not in (None, note.incarnation)
    )
    is_able = note.node not in policy.never_promote and not note.is_broken
    is_able &= not view.store.is_unchecked(note.node) or _is_former_given_up(view)
    return is_able and not has_exited and not is_silent(view, policy, note.node)


def _nodes_to_be_sealed(view: View, policy: Policy) -> tuple[NodeId, ...]:
    """Return the nodes that must seal when there is no durability record.

    Normally these are all data nodes. If this store has counted every epoch, the bootstrap was
    merely interrupted: writes were never enabled, so empty nodes can be left out.
    """
    # `epoch_version` counts the writes of the epoch's key, which began at `epoch_floor`.
    if view.store.epoch == 0 or view.store.epoch_version + policy.epoch_floor != view.store.epoch:
        return policy.data_nodes
    return tuple(
        node
        for node in policy.data_nodes
        if (status := view.store.nodes.get(node)) is not None and not _is_blank(status)
    )


def _claim(view: View, policy: Policy, claim: Claim) -> Plan:
    """Claim the epoch, unless the disk is full or failover back-off applies."""
    if view.engine.is_disk_full:
        return wait(f"{DISK_FULL}: it cannot be elected")
    wait_s = _back_off_s(view, policy) - view.store.vacant_for_s
    if wait_s > 0:
        return wait(
            f"{view.store.recent_failover_count} automatic failovers in five minutes: the next"
            f" waits {wait_s:.1f} s longer",
            look_again_s=wait_s,
        )
    return act(claim)


def _back_off_s(view: View, policy: Policy) -> float:
    return back_off_s(view.store.recent_failover_count, free_count=policy.failovers_before_back_off)
