"""Plans changes to the sync set and to the number of required acknowledgements.

Each change follows rule 2 of the failover protocol: disconnect the members that leave, write a
marker, and replace the durability record once the new set has the marker. A joining member
acknowledges only after it has read its name in the record.

Returning from asynchronous replication takes two changes: members join first, and then the required
count is raised. In a single change, a commit that a replica had received before it began to
acknowledge would wait forever.

The *marker* is a write of the primary's own. A replica that has it has every write that was
acknowledged before it.

Three values are called `acks`: `policy.acks` is what the configuration asks for, `record.acks` what
the store promises, and `view.engine.sending.acks` what the server now waits for. To *degrade* is to
lower the record's count because members do not respond.

A record with `acks = 0` has a flag that says why: `is_lossy` if the policy asks for asynchronous
replication, and `is_degraded` if the policy asks for acknowledgements that no member can give.

An *excluded* node is blocked from connecting to the primary. A member is *starved* if the log has
stopped reaching it, and a *donor* if another node is copying its data. A `Transition` is a change
whose marker has been written.
"""

from dataclasses import dataclass

from primacy.cluster.actions import (
    Abandon,
    Admit,
    CutStrangers,
    Exclude,
    Mark,
    Plan,
    SetAcks,
    Swap,
    act,
    wait,
)
from primacy.cluster.members import (
    acknowledges,
    incarnation_of,
    is_cut_off,
    is_donor,
    is_known_not_to_acknowledge,
    is_starved,
    may_acknowledge,
    member_of,
    unexpected_count,
)
from primacy.cluster.policy import Policy
from primacy.cluster.upstreams import ack_nodes
from primacy.cluster.view import Transition, View, has_earlier_task, has_pending_reinit, is_silent
from primacy.model import Member, NodeId, Position
from primacy.replication.durability import shown
from primacy.replication.records import DurabilityRecord

BLOCKED_SHOWN_AFTER_S = 0.5
"""Every commit waits briefly for replicas. Only a longer wait is reported as blocked."""

UNEXPECTED_AFTER_S = 0.4
"""Two polling intervals, because one poll does not read a consistent view of the clients."""

UNEXPECTED_STRICTLY_AFTER_S = 2.0
"""Long enough for a member that has begun to acknowledge to publish that in its status."""


@dataclass(frozen=True, slots=True)
class Goal:
    """The desired durability record and the reason for it."""

    record: DurabilityRecord
    reason: str


def plan_sync_set(view: View, policy: Policy, record: DurabilityRecord) -> Plan:
    """Return the first of these steps that is needed, or else wait.

    1. Disconnect a client that acknowledges from outside the sync set.
    2. Work toward a new durability record.
    3. Lower the server's count to the record's.
    4. Admit an excluded node again.
    """
    unexpected = _cut_unexpected(view, policy, record)
    if unexpected is not None:
        return unexpected
    goal = _goal(view, policy, record)
    if goal is not None:
        return _step_toward(view, policy, record, goal)
    if view.engine.sending.acks > record.acks:
        return act(
            SetAcks(
                acks=record.acks,
                may_release=True,
                reason=f"the durability record requires {shown(record)}",
            )
        )
    for node in sorted(view.engine.sending.excluded):
        if _may_be_admitted(view, record, node):
            return act(
                Admit(
                    node=node,
                    reason=f"{node} has stopped acknowledging and may reconnect to catch up",
                )
            )
    return wait(_steady_reason(view, record))


def _step_toward(view: View, policy: Policy, record: DurabilityRecord, goal: Goal) -> Plan:
    """Plan the next prerequisite of a change, and finally its marker.

    The marker vouches only for earlier writes, so every later one must already satisfy the new
    record. If c left {b, c} while still connected, it alone could acknowledge a write after the
    marker, and the new record would let b be elected without that write. For the same reason, a
    higher count is in force on the server, and outsiders are excluded, before the marker.
    """
    for node in _leaving(record, goal.record):
        if not is_cut_off(view, node):
            why = f"the sync set is changing: {goal.reason}"
            return act(Exclude(node=node, reason=why))
    if goal.record.acks > record.acks:
        named = {member.node for member in goal.record.members}
        outsider = may_acknowledge(view, policy, record.epoch, named)
        if outsider is not None:
            return act(
                Exclude(
                    node=outsider,
                    reason=f"{outsider} might acknowledge from outside the sync set: {goal.reason}",
                )
            )
    if goal.record.acks > view.engine.sending.acks:
        return act(
            SetAcks(
                acks=goal.record.acks,
                reason=f"before the durability record requires it: {goal.reason}",
            )
        )
    return act(Mark(record=goal.record, base_mod=view.store.durability_mod, reason=goal.reason))


def _leaving(record: DurabilityRecord, goal: DurabilityRecord) -> list[NodeId]:
    """Return the members to disconnect before the marker is written.

    A node that returns with a new incarnation is exempt: its old connections are gone, and it does
    not acknowledge until it is recorded.
    """
    staying = {each.node for each in goal.members}
    return [each.node for each in record.members if each.node not in staying]


def plan_transition(
    view: View, policy: Policy, record: DurabilityRecord, transition: Transition
) -> Plan:
    """Swap the record once the new sync set has the marker, or abandon an obsolete change."""
    if transition.is_sent:
        return resend(transition)  # It may still be applied, so no other change may begin.
    goal = _goal(view, policy, record)
    if goal is None or goal.record != transition.record:
        return act(Abandon(reason="this change of the sync set is no longer needed"))
    marker = Position(record.epoch, transition.marker_sequence)
    holders = [each.node for each in transition.record.members if _holds(view, each, marker)]
    if len(holders) >= transition.record.acks:
        return resend(transition)  # This is the first time that the record is sent.
    return wait(
        f"changing the sync set: {len(holders)} of {transition.record.acks} replica(s) have reached"
        f" {marker}"
    )


def resend(transition: Transition) -> Plan:
    """Plan to store the transition's record, for the first time or again.

    Sending it again is safe if the outcome is unknown.
    """
    return act(
        Swap(
            record=transition.record,
            base_mod=transition.base_mod,
            reason=f"the new sync set has caught up: writes wait for {shown(transition.record)}",
        )
    )


# ---- the desired record


def _goal(view: View, policy: Policy, record: DurabilityRecord) -> Goal | None:
    """Return the next durability record, or None if no change is needed.

    Unless the policy is asynchronous, the first of these that applies is chosen:

    1. Add the replicas that have caught up.
    2. Remove the members that should leave, if enough others acknowledge.
    3. Lower `acks` to the policy's value, or raise it once enough members acknowledge.
    4. Degrade, if the policy allows it.
    """
    if policy.acks == 0:
        return _asynchronous_goal(record)
    fit = [node for node in ack_nodes(view, policy) if _may_join(view, policy, record, node)]
    new = [node for node in fit if not record.names(node, incarnation_of(view, node))]
    if new:
        others = tuple(each for each in record.members if each.node not in new)
        joined = tuple(sorted((*others, *(member_of(view, node) for node in new)), key=str))
        return Goal(_with_members(record, joined), f"{', '.join(new)} caught up")
    leaving = _members_to_remove(view, policy, record)
    # Each step narrows the one before: the members that stay, those of them that report that they
    # acknowledge, and those of them that the log still reaches. A starved member reports it too.
    staying = tuple(each for each in record.members if each not in leaving)
    acknowledging = [each for each in staying if acknowledges(view, record, each)]
    unstarved_count = sum(
        not is_starved(view, policy, it.node, for_s=policy.stuck_after_s) for it in acknowledging
    )
    if leaving and unstarved_count >= record.acks:
        reasons = ", and ".join(_why_leaving(view, policy, each) for each in leaving)
        return Goal(_with_members(record, staying), reasons)
    may_degrade = policy.on_timeout == "degrade"
    if policy.acks < record.acks:
        lowered = _changed(record, acks=policy.acks, members=record.members)
        return Goal(lowered, f"the policy asks for acks = {policy.acks}")
    # With `degrade`, the count rises with each member that returns. A starved member does not
    # count, or commits would wait for it until the timeout lowered the count again. With `block`,
    # commits are meant to wait, so it counts, and the count rises to the policy's in one step.
    next_acks = min(policy.acks, unstarved_count if may_degrade else len(acknowledging))
    if record.acks < next_acks and (may_degrade or next_acks == policy.acks):
        raised = _changed(record, acks=next_acks, members=record.members)
        names = ", ".join(each.node for each in acknowledging)
        return Goal(raised, f"the policy asks for acks = {policy.acks}, and {names} acknowledge(s)")
    return _degraded_goal(view, policy, record, acknowledging) if may_degrade else None


def _degraded_goal(
    view: View, policy: Policy, record: DurabilityRecord, acknowledging: list[Member]
) -> Goal | None:
    """Go on with the members that remain, after the timeout or before a requested stop."""
    remaining = [each for each in acknowledging if not _is_to_stop(view, each.node)]
    blocked_s = view.blocked_for_s
    if record.acks < policy.acks:  # The last step may not have released the commits yet.
        blocked_s = min(blocked_s, view.store.durability_for_s)
    if len(remaining) < record.acks and any(_is_to_stop(view, it.node) for it in record.members):
        reason = "a member is to be stopped, and the policy says degrade"
    elif record.acks and blocked_s >= policy.timeout_s:
        # Commits have already waited for the whole timeout, so any member that lacks part of the
        # log and stands still is dropped. `is_starved` would also require a minimum duration and
        # evidence from the network link.
        remaining = [each for each in remaining if not view.starved_for_s(each.node)]
        reason = f"commits have waited for {view.blocked_for_s:.1f} s and the policy says degrade"
    else:
        return None
    # The count falls even if all members look healthy, or the commits would go on waiting.
    acks = min(len(remaining), record.acks - 1)
    members = tuple(remaining) if acks else ()
    return Goal(_changed(record, acks=acks, members=members, is_degraded=not acks), reason)


def _is_to_stop(view: View, node: NodeId) -> bool:
    """Whether an operator's task will stop the node's server once the sync set can spare it."""
    task, status = view.store.tasks.get(node), view.store.nodes.get(node)
    if task is None or status is None:
        return False
    return has_pending_reinit(view, node) if task.kind == "reinit" else task.stops(status)


def _asynchronous_goal(record: DurabilityRecord) -> Goal | None:
    if record.acks == 0 and record.is_lossy and not record.members:
        return None
    return Goal(_changed(record, acks=0, members=(), is_lossy=True), "the policy says acks = 0")


def _members_to_remove(view: View, policy: Policy, record: DurabilityRecord) -> list[Member]:
    """Return the members that should leave the sync set.

    Failed members are always listed. A donor or a node to be copied anew is listed only if enough
    others acknowledge, so that it cannot hold up the removal of a failed member.
    """
    leaving = [each for each in record.members if _must_leave(view, policy, each)]
    for each in record.members:
        # The member is wanted for a copy, as its receiver or its source.
        is_wanted = _awaits_copy(view, each.node) or is_donor(view, policy, each.node)
        if each in leaving or not is_wanted:
            continue
        # The order of the tasks breaks a tie between two members of which only one can be spared.
        # A member whose task is earlier will stop first, so this one cannot rely on it.
        others = [
            other
            for other in record.members
            if other != each
            and other not in leaving
            and acknowledges(view, record, other)
            and not has_earlier_task(view, other.node, each.node)
        ]
        # A member with wrong data leaves only if the policy can be met without it.
        is_replaced = view.store.is_wrong(each.node)
        if len(others) >= (max(record.acks, policy.acks) if is_replaced else record.acks):
            leaving.append(each)
    return leaving


def _why_leaving(view: View, policy: Policy, member: Member) -> str:
    if _awaits_copy(view, member.node):
        return f"{member.node} is to get a new copy"
    if _must_leave(view, policy, member):
        return f"{member.node} does not keep up"
    return f"{member.node} is the donor of a copy"


def _awaits_copy(view: View, node: NodeId) -> bool:
    """Whether the node is to be cloned, on request or because its data is known to be wrong."""
    # Wrong data is not replaced during a pause, or while the primary's own data is suspected.
    is_replaceable = view.store.pause is None and not view.store.is_doubted(view.node)
    return has_pending_reinit(view, node) or (is_replaceable and view.store.is_wrong(node))


def _must_leave(view: View, policy: Policy, member: Member) -> bool:
    """Whether a member has failed: it is replaced, ineligible, excluded, broken or gone."""
    status = view.store.nodes.get(member.node)
    if status is None or status.incarnation != member.incarnation:
        return True
    if member.node not in ack_nodes(view, policy):
        return True
    if member.node in view.engine.sending.excluded or status.error is not None:
        return True
    # This is how long the member has not been a healthy, direct replica of the primary.
    unfit_s = view.store.unfit_for_s.get(member.node, 0.0)
    # A database server reconnects in order to acknowledge. If that removed a new member again, it
    # would never stay. `durability_for_s` is the age of the record. With `member_join_s` = 5 and a
    # record that is 2 s old, a member that has been unfit for 1 s may be joining. One that has been
    # unfit for 3 s failed before the change. Once the record is 5 s old, neither is excused.
    is_unfit_since_recent_change = unfit_s <= view.store.durability_for_s < policy.member_join_s
    may_be_joining = is_unfit_since_recent_change and status.state == "running"
    is_overdue = unfit_s >= policy.member_out_after_s and not may_be_joining
    return is_overdue or is_silent(view, policy, member.node)


def _may_join(view: View, policy: Policy, record: DurabilityRecord, node: NodeId) -> bool:
    """Whether a node is a healthy replica of this epoch that has caught up and can stay."""
    status = view.store.nodes.get(node)
    if node == view.node or status is None or status.incarnation is None:
        return False
    if node in view.engine.sending.excluded or not view.is_fit_receiver(node, record.epoch):
        return False
    if (
        is_silent(view, policy, node)
        or has_pending_reinit(view, node)
        or is_donor(view, policy, node)
    ):
        return False
    if _awaits_copy(view, node) and _is_met_without(view, policy, record, node):
        return False
    if policy.on_timeout == "degrade" and _is_to_stop(view, node):
        return False
    behind = view.engine.received.sequence - status.applied.sequence
    return status.received.epoch == record.epoch and behind <= policy.join_lag_max


def _is_met_without(view: View, policy: Policy, record: DurabilityRecord, node: NodeId) -> bool:
    """Whether the other members can acknowledge as many times as the policy requires."""
    others = [each for each in record.members if each.node != node]
    return sum(acknowledges(view, record, each) for each in others) >= policy.acks


def _holds(view: View, member: Member, marker: Position) -> bool:
    status = view.store.nodes.get(member.node)
    return (
        status is not None
        and status.incarnation == member.incarnation
        and status.following_epoch == marker.epoch
        and status.received >= marker
    )


def _may_be_admitted(view: View, record: DurabilityRecord, node: NodeId) -> bool:
    """Whether an excluded node is in `record`, or has read it and stopped acknowledging."""
    status = view.store.nodes.get(node)
    if status is None or status.state != "running" or status.error is not None:
        return False
    if record.names(node, status.incarnation):
        return True
    return status.durability_revision >= view.store.durability_mod and not status.acknowledges


def _steady_reason(view: View, record: DurabilityRecord) -> str:
    if view.engine.sending.waiting_commits and view.blocked_for_s >= BLOCKED_SHOWN_AFTER_S:
        names = ", ".join(each.node for each in record.members)
        return f"blocked: {view.engine.sending.waiting_commits} commit(s) wait for {names}"
    return f"primary of epoch {record.epoch}: {shown(record)}"


def _with_members(record: DurabilityRecord, members: tuple[Member, ...]) -> DurabilityRecord:
    return _changed(
        record,
        acks=record.acks,
        members=members,
        is_lossy=record.is_lossy,
        is_degraded=record.is_degraded,
    )


def _changed(
    record: DurabilityRecord,
    *,
    acks: int,
    members: tuple[Member, ...],
    is_lossy: bool = False,
    is_degraded: bool = False,
) -> DurabilityRecord:
    """Return a record of the same epoch and primary, with only the flags that are given."""
    return DurabilityRecord(
        epoch=record.epoch,
        primary=record.primary,
        acks=acks,
        members=members,
        is_lossy=is_lossy,
        is_degraded=is_degraded,
    )


# ---- unexpected acknowledgements


def _cut_unexpected(view: View, policy: Policy, record: DurabilityRecord) -> Plan | None:
    """Disconnect a client that acknowledges from outside the sync set.

    It could release commits that no member has received.
    """
    sending = view.engine.sending
    outside = sorted(
        node
        for node in sending.receivers
        if not record.names(node, incarnation_of(view, node)) and node not in sending.excluded
    )
    for node in outside:
        status = view.store.nodes.get(node)
        if status is not None and status.acknowledges:
            return _cut(
                node, "it reports that it acknowledges writes, but it is not in the sync set"
            )
    count = _surplus(view)
    if not count:
        return None
    why = (
        f"{sending.acknowledging_count} clients acknowledge writes, {count} of them from "
        "outside the sync set"
    )
    suspects = [
        node
        for node in outside
        if not is_known_not_to_acknowledge(view, policy, node, record.epoch)
    ]
    if suspects:
        return _cut(suspects[0], why)
    if sending.unknown_replicas:
        return act(CutStrangers(accounts=tuple(sorted(sending.unknown_replicas)), reason=why))
    return None


def _surplus(view: View) -> int:
    """Count unexpected acknowledging clients, once the count cannot be a polling artefact."""
    sending = view.engine.sending
    lasted_s = view.unexpected_for_s
    if lasted_s >= UNEXPECTED_STRICTLY_AFTER_S:
        return unexpected_count(sending, view.store, is_strict=True)
    if lasted_s >= UNEXPECTED_AFTER_S:
        return unexpected_count(sending, view.store, is_strict=False)
    return 0


def _cut(node: NodeId, why: str) -> Plan:
    return act(Exclude(node=node, is_alarm=True, reason=f"{node} is cut: {why}"))
