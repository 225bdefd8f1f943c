"""Plans what a node does about damage: it reports, and destroys nothing until a side is wrong.

A record that does not match a replica's rows is a comparison between that replica and the record's
author. Nodes that have applied the record side with the author, and nodes that have stopped at the
same record side with the replica. If the author loses, the replicas apply its records anyway,
because clients were told that they committed. See docs/contributors/protocols/damage.md.

A *mark* in `store.suspects` says that a node's data is wrong or disputed. `store.copies` describes
each node's last clone. The exact position of a mismatched record is not known: it is after
`view.engine.applied`, and no later than `view.damage.mismatch_by`, where the log then ended.

A record's *author* is the primary that wrote it. To *overrule* a mismatch is to apply the record
anyway. The *donor* is the node from which a clone was made, and the clone's `replaces` is the
incarnation of the former data: while this node still has that, the clone has not finished.
`store.branches` says where each epoch begins. `act` and `wait` each make a `Plan`.
"""

from primacy.cluster.actions import (
    DiscardKeptData,
    InheritMark,
    KeepOldData,
    Overrule,
    Plan,
    ReportDamage,
    ReportMismatch,
    act,
    wait,
)
from primacy.cluster.members import member_of
from primacy.cluster.older_copies import own_shortfall
from primacy.cluster.policy import Policy
from primacy.cluster.view import View, has_pending_reinit
from primacy.engines.api import ServerState
from primacy.model import ORIGIN, Member
from primacy.replication.suspicion import BY_OPERATOR, SuspectRecord, judge_mismatch, origins

DISPUTE_AFTER_S = 5.0
"""How long the other nodes have to reach a mismatched record before it is reported as disputed."""


def plan_damage(view: View, policy: Policy) -> Plan | None:
    """Return the next step that concerns damage in any role, or None if there is none."""
    status = view.status
    if view.incarnation is None:
        return None
    if (keeping := _keep_old_data(view)) is not None:
        return keeping
    if status is None or status.incarnation != view.incarnation:
        return None  # The marks in the store are about the data that the status names.
    return _inherit_mark(view) or _report_own(view, policy) or _settle_mismatch(view, policy)


def _keep_old_data(view: View) -> Plan | None:
    """Plan to keep the data that a finished clone has replaced, if its record asks for that.

    Once the data is kept, `store.diverged` has a record of it under `kept_ident`.
    """
    copy = view.store.copies.get(view.node)
    if copy is None or not copy.why_kept or copy.replaces == view.incarnation:
        return None
    if copy.kept_ident in view.store.diverged:
        return None
    return act(KeepOldData(reason=f"keeping the replaced data: {copy.why_kept}"))


def _inherit_mark(view: View) -> Plan | None:
    """Plan to give a finished clone the mark on its donor's data, if its record asks for that."""
    copy = view.store.copies.get(view.node)
    if copy is None or not copy.awaits_mark or copy.replaces == view.incarnation:
        return None
    return act(InheritMark(reason=f"it was copied from {copy.donor}, whose data is suspected"))


def plan_discard(view: View) -> Plan | None:
    """Plan to delete kept data that an operator has dismissed."""
    for ident in sorted(view.damage.kept):
        record = view.store.diverged.get(ident)
        if record is not None and record.dismissed_wall_s:
            return act(DiscardKeptData(ident=ident, reason=f"{ident} was dismissed: deleting it"))
    return None


def _report_own(view: View, policy: Policy) -> Plan | None:
    """Plan to mark this node's data as wrong, in the cases that need no vote.

    These are a failed check of its own, another result of a statement than the primary's, an
    operator's `reinit` of a disputed copy, and a log that ends before a position which the node had
    reached.
    """
    if view.store.is_wrong(view.node):
        return None
    if finding := view.damage.finding:
        reason = f"its data is damaged: {finding}"
        return act(ReportDamage(cause="damaged", detail=finding, reason=reason))
    if (checks := view.engine.checks) and checks.is_lasting and not view.is_primary:
        reason = f"its data differs from the primary's: {checks.unchecked}"
        return act(ReportDamage(cause="differing", detail=checks.unchecked, reason=reason))
    mark = view.store.suspects.get(view.node)
    if mark is not None and has_pending_reinit(view, view.node) and _decides_dispute(view, mark):
        detail = f"{BY_OPERATOR}: {mark.detail}"
        return act(ReportDamage(cause="damaged", detail=detail, reason=detail))
    if len(policy.data_nodes) > 1 and (lost := own_shortfall(view)):
        reason = f"its data is an older copy: {lost}"
        return act(ReportDamage(cause="older", detail=lost, reason=reason))
    return None


def _decides_dispute(view: View, mark: SuspectRecord) -> bool:
    """Whether a `reinit` of this disputed node declares its data wrong, or only asks for a copy.

    Suppose that clients have seen an unreplicated change on a, that b is a clone of a, and that c
    lacks the change. A `reinit` of a discards the change, so `mark_suspect` marks b too. One of b
    or c only replaces that node. A primary must be marked in any case, because that is what makes
    it hand over.
    """
    if not mark.seen_on or view.is_primary:
        return True
    return origins(mark.seen_on, view.store.suspects)[:1] == [view.node]


def is_mismatch_open(view: View) -> bool:
    """Whether a record does not match this node's rows, and this node may be the one that is right.

    Suppose that this node has applied 1/10 and that `mismatch_by` is 1/20. A failover may since
    have dropped some of the records 11 to 20, and the other nodes cannot vote on a dropped record:

        epoch 2 begins at    dropped     is_mismatch_open    has_dropped_records
        21 or later          none        True                False
        12 to 20             some        True                True
        11 or earlier        all         False               True
    """
    store, end = view.store, view.damage.mismatch_by
    if not view.engine.replication.mismatch or store.is_wrong(view.node):
        return False
    later = [each.first_sequence for each in store.branches.values() if each.epoch > end.epoch]
    last_surviving = min(later) - 1 if later else end.sequence
    return view.engine.applied.sequence < last_surviving


def has_dropped_records(view: View) -> bool:
    """Whether the mismatch may be in records that a later epoch lacks."""
    end = view.damage.mismatch_by
    later = (each for each in view.store.branches.values() if each.epoch > end.epoch)
    return any(each.first_sequence <= end.sequence for each in later)


def _overrule(view: View) -> Plan | None:
    """Plan to overrule the mismatch if the primary that wrote the record is wrong.

    An applier stops in the epoch of the mismatched record, or just before it. A wrong primary of a
    later epoch is no reason, because it does not explain this mismatch.
    """
    store, applied = view.store, view.engine.applied
    reached = store.reached.get(view.node)
    # A stopped server may not know its position.
    if applied == ORIGIN and reached is not None and reached.incarnation == view.incarnation:
        applied = reached.position
    begun = (
        epoch
        for epoch, branch in store.branches.items()
        if branch.first_sequence <= applied.sequence + 1 and epoch <= view.damage.mismatch_by.epoch
    )
    epoch = max(begun, default=None)
    if epoch is None or not store.is_wrong(author := store.branches[epoch].node):
        return None
    reason = f"the data of {author} is wrong, so its records are applied despite a mismatch"
    return act(Overrule(epoch=epoch, reason=reason))


def _settle_mismatch(view: View, policy: Policy) -> Plan | None:
    """Plan to overrule a mismatch whose author is known to be wrong, or to report the vote.

    Return None while the other nodes may still reach the record, or if all has been reported.
    """
    store, engine = view.store, view.engine
    if not is_mismatch_open(view) or store.durability is None:
        return None
    if (overruling := _overrule(view)) is not None:
        return overruling
    groups = _sides(view, policy, store.durability.primary)
    judgement = judge_mismatch(
        groups, data_node_count=len(policy.data_nodes), copies=store.copies, suspects=store.suspects
    )
    is_unmarked = any(each.node not in store.suspects for each in judgement.disputed)
    if not judgement.outvoted and not (is_unmarked and view.error_for_s >= DISPUTE_AFTER_S):
        return None
    detail = engine.replication.mismatch
    losers = ", ".join(each.node for each in judgement.outvoted)
    result = f"the majority is against {losers}" if losers else "no side has a majority"
    return act(ReportMismatch(groups=groups, detail=detail, reason=f"{detail}: {result}"))


def _sides(view: View, policy: Policy, author: Member) -> tuple[tuple[Member, ...], ...]:
    """Return the copies that agree with the record's author, and those that agree with this one."""
    store, mismatch = view.store, view.engine.replication.mismatch
    end = view.damage.mismatch_by
    # A node that has applied the log up to `end` has passed the record, with two exceptions that
    # could outvote an intact copy. A stopped server does not know where its log ends, so `end` may
    # be before the record. And a node in a later epoch is beyond a dropped record without having
    # applied it.
    is_exact = view.engine.state is ServerState.RUNNING and not has_dropped_records(view)
    passed, stopped = [], [member_of(view, view.node)]
    for node in policy.data_nodes:
        status = store.nodes.get(node)
        if node == view.node or status is None or status.incarnation is None:
            continue
        member = member_of(view, node)
        if status.mismatch == mismatch:
            stopped.append(member)
        elif member == author or (is_exact and status.applied >= end > view.engine.applied):
            passed.append(member)
    return tuple(passed), tuple(stopped)


def unless_unreplicated(view: View, step: Plan) -> Plan:
    """Return `step`, or a wait if it would clone a copy that an operator has to decide about.

    That is so while the copy is in a dispute about a change that was not replicated.
    """
    mark = view.store.suspects.get(view.node)
    if mark is None or not mark.seen_on or mark.incarnation != view.incarnation:
        return step
    if step.donor is None or has_pending_reinit(view, view.node):
        return step
    return wait(
        f"only `primacy reinit` replaces its data, because on {mark.seen_on}, {mark.detail}"
    )


def wait_for_majority(view: View) -> Plan:
    """The plan of a replica whose mismatch is open."""
    return wait(
        f"{view.engine.replication.mismatch}: its data is not replaced until a majority or an "
        "operator has decided which side is wrong",
        look_again_s=1.0,
    )
