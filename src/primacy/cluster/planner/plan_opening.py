"""Plans the promotion of a node that has claimed an epoch (rule 3 of the failover protocol).

The node starts its server, arms the guard, applies its relay log, writes the epoch row, waits for
replicas to receive it, and stores its own durability record. Until then it acknowledges nothing,
and the previous record decides which node may be promoted.

The *epoch row* is the first write of an epoch. A replica that has it also has all that precedes it,
and so can be a member of the new sync set.

To *arm* the guard is to give it the lease's deadline. To *exclude* a node is to disconnect it so
that it cannot acknowledge, and to *admit* it undoes that. `Swap` replaces the durability record.
`give_up` ends this node's claim, so that another election follows.
"""

from primacy.cluster.actions import (
    Admit,
    Adopt,
    Arm,
    BeginEpoch,
    Drain,
    Exclude,
    Plan,
    Salvage,
    SetAckOn,
    SetAcks,
    Start,
    Swap,
    act,
    give_up,
    kill,
    wait,
)
from primacy.cluster.members import (
    EARLY_FOR_S,
    is_known_not_to_acknowledge,
    may_acknowledge,
    member_of,
)
from primacy.cluster.planner.plan_step_down import lasting_hang, why_not_to_open, why_not_to_start
from primacy.cluster.policy import Policy
from primacy.cluster.upstreams import ack_nodes
from primacy.cluster.view import View
from primacy.codes import Reason, ReasonCode
from primacy.engines.api import ServerState
from primacy.model import Epoch, Incarnation, Member, NodeId, Position
from primacy.replication.records import DurabilityRecord


def plan_opening(view: View, policy: Policy) -> Plan:
    """Return the next step of the promotion, in the order that the module's introduction gives."""
    record = view.store.primary
    if record is None:
        return wait("no primary record")
    prerequisite = plan_prerequisites(view, policy, record.epoch)
    if prerequisite is not None:
        return prerequisite
    if reason := why_not_to_open(view):
        return give_up(record.epoch, reason)
    if view.engine.needs_salvage:
        return act(Salvage(reason="transactions in the relay log must be applied first"))
    if view.engine.applied < view.engine.received:
        return act(
            Drain(
                reason=f"received up to {view.engine.received}, applied up to {view.engine.applied}"
            )
        )
    # The branch record says where the epoch begins, and is stored after the epoch row is written.
    branch = view.store.branches.get(record.epoch)
    if branch is None or view.engine.applied.epoch < record.epoch:
        return act(
            BeginEpoch(
                epoch=record.epoch,
                acks=policy.acks,
                reason="a new primary first writes its epoch row",
            )
        )
    if view.engine.sending.acks != policy.acks:
        return act(
            SetAcks(
                acks=policy.acks,
                may_release=True,
                reason=f"the policy asks for acks = {policy.acks}, and writes are still disabled",
            )
        )
    row = Position(record.epoch, branch.first_sequence)
    return plan_ack_on(view, policy) or _record_own_durability(view, policy, row)


def plan_ack_on(view: View, policy: Policy) -> Plan | None:
    """Plan a change of `ack_on` if it differs from the policy.

    This needs no transition: in either mode the replica has the write, which is all that the
    durability record requires.
    """
    if not policy.acks or view.engine.sending.ack_on == policy.ack_on:
        return None
    why = f"the policy asks for acknowledgements of what is {policy.ack_on}"
    return act(SetAckOn(ack_on=policy.ack_on, reason=why))


def plan_prerequisites(view: View, policy: Policy, epoch: Epoch) -> Plan | None:
    """Plan the next step towards a lease, a running server and an armed guard, if needed."""
    if view.lease is None or view.lease.epoch != epoch:
        return _without_lease(view, policy, epoch)
    match view.engine.state:
        case ServerState.STOPPED | ServerState.ABSENT:
            if reason := why_not_to_start(view, policy, epoch):
                return give_up(epoch, reason)
            return act(Start(as_primary=True, reason=f"this node may be primary of epoch {epoch}"))
        case ServerState.HUNG:
            if reason := lasting_hang(view, policy):
                return give_up(epoch, reason)
            held = ", and a pause holds back the failover until `primacy resume`"
            text = "the database does not answer" + (held if view.store.pause is not None else "")
            return wait(text, look_again_s=policy.lease_ttl_s / 10)
        case ServerState.RUNNING:
            # A closed epoch cannot be opened again, so only a new election can follow.
            if view.page.closed_epoch >= epoch:
                text = f"the deadline page of epoch {epoch} is closed"
                return give_up(epoch, Reason(ReasonCode.DEADLINE_CLOSED, text))
            if view.page.epoch != epoch or view.page.state == "closed":
                return act(Arm(epoch=epoch, reason="the guard needs the lease's deadline"))
            return None
        case ServerState.FOREIGN:
            return wait("the data directory was not created by primacy")


def _without_lease(view: View, policy: Policy, epoch: Epoch) -> Plan:
    """Plan for a restarted agent, whose node is the primary but which does not hold the lease.

    If the server still runs under this epoch's deadline page, the agent adopts the lease. A server
    that accepts writes without that page is killed. Otherwise the agent waits for the lease to end.
    """
    is_page_ours = view.page.epoch == epoch and view.page.state in ("armed", "open")
    if view.engine.state is ServerState.RUNNING and is_page_ours:
        return act(
            Adopt(
                lease=view.store.primary_lease,
                epoch=epoch,
                reason=f"the running primary's deadline page is {view.page.state}",
            )
        )
    if view.engine.state is ServerState.RUNNING and not view.engine.is_read_only:
        text = "the database accepts writes without a valid deadline page"
        return kill(ReasonCode.UNGUARDED_WRITES, text)
    return wait(
        "this epoch has no deadline page: the old lease must end first",
        look_again_s=policy.lease_ttl_s,
    )


def _record_own_durability(view: View, policy: Policy, row: Position) -> Plan:
    """Plan the steps from the epoch row, at position `row`, to this epoch's durability record.

    1. Admit excluded nodes that are known not to acknowledge, so that they can receive the row.
    2. Exclude any node that might acknowledge from outside the new sync set.
    3. Once enough replicas have the row, record them as the sync set.
    4. If the policy is to degrade and its timeout has passed, record those that have it.

    Step 2 comes first because the server counts any replica's acknowledgement. An outsider could
    confirm a write that no member has, and an election among the members would lose it.
    """
    own = Member(view.node, view.incarnation or Incarnation(""))
    holders = [node for node in ack_nodes(view, policy) if _has_received(view, node, row)]
    for node in sorted(view.engine.sending.excluded):
        if is_known_not_to_acknowledge(view, policy, node, row.epoch):
            return act(
                Admit(node=node, reason=f"{node} follows epoch {row.epoch} without acknowledging")
            )
    has_timed_out = policy.on_timeout == "degrade" and view.waited_for_row_s >= policy.timeout_s
    if len(holders) >= policy.acks or has_timed_out:
        recorded = holders if policy.acks else []
        # This returns a node outside `recorded` that might acknowledge, or None.
        outsider = may_acknowledge(view, policy, row.epoch, recorded)
    else:
        outsider = _likely_outsider(view, policy, row.epoch)
    if outsider is not None:
        return act(
            Exclude(
                node=outsider,
                reason=f"{outsider} is not in the new sync set but may still acknowledge "
                "writes: it is disconnected until it has read the new durability record",
            )
        )
    if len(holders) >= policy.acks:
        members = tuple(member_of(view, node) for node in holders) if policy.acks else ()
        record = DurabilityRecord(
            epoch=row.epoch,
            primary=own,
            acks=policy.acks,
            members=members,
            is_lossy=policy.acks == 0,
        )
        return act(
            Swap(
                record=record,
                base_mod=view.store.durability_mod,
                reason=f"the epoch row {row} is held by {', '.join(holders) or 'this node'}",
            )
        )
    if has_timed_out:
        degraded = DurabilityRecord(
            epoch=row.epoch,
            primary=own,
            acks=len(holders),
            members=tuple(member_of(view, node) for node in holders),
            is_degraded=not holders,
        )
        who = f"only {', '.join(holders)}" if holders else "no replica"
        goal = f"acks = {len(holders)}" if holders else "asynchronous replication"
        reason = f"{who} received the epoch row within {policy.timeout_s:.1f} s: degrade to {goal}"
        return act(Swap(record=degraded, base_mod=view.store.durability_mod, reason=reason))
    return wait(
        f"the epoch row {row} must reach {policy.acks} replica(s) and has reached "
        f"{len(holders)}: waiting for "
        f"{', '.join(node for node in ack_nodes(view, policy) if node != view.node)}",
        look_again_s=policy.timeout_s if policy.on_timeout == "degrade" else None,
    )


def _likely_outsider(view: View, policy: Policy, epoch: Epoch) -> NodeId | None:
    """Return a node to exclude while enough connected replicas are receiving the epoch row.

    That is usually the former primary, whose exclusion would otherwise prolong the pause in writes.
    This applies only while the members of the inherited sync set may acknowledge early.
    """
    connected = {*ack_nodes(view, policy)} & {*view.engine.sending.receivers}
    inherited = view.store.durability
    if inherited is None or view.store.claimed_for_s >= EARLY_FOR_S or len(connected) < policy.acks:
        return None
    members = {each.node for each in inherited.members}
    return may_acknowledge(view, policy, epoch, connected | members)


def _has_received(view: View, node: NodeId, row: Position) -> bool:
    """Whether `node` is a healthy, direct replica in this epoch that has the epoch row."""
    status = view.store.nodes.get(node)
    return (
        node != view.node
        and status is not None
        and status.incarnation is not None
        and status.received >= row
        and view.is_fit_receiver(node, row.epoch)
    )
