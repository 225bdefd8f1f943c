"""Determines which replicas acknowledge writes, which cannot, and which might. No I/O.

The primary's server counts an acknowledgement from any replica. When the sync set changes, a node
is therefore assumed to acknowledge unless it is known to be disconnected or to have stopped
acknowledging.

`view.engine.sending` is this server's state as a source of the log. Its `receivers` are the
connected nodes, and `excluded` those whose login is blocked. A new primary *inherits* the sync set
of the last durability record until it has stored its own. A *silent* node has not reported for so
long that it is considered down.
"""

from collections.abc import Collection

from primacy.cluster.policy import Policy
from primacy.cluster.upstreams import ack_nodes, follows
from primacy.cluster.view import LinkView, StoreView, View, is_silent
from primacy.engines.api import Sending
from primacy.model import Epoch, Incarnation, Member, NodeId
from primacy.replication.records import DurabilityRecord

EARLY_FOR_S = 2.0
"""For how long after a claim the members of the inherited sync set may begin to acknowledge."""


def incarnation_of(view: View, node: NodeId) -> Incarnation | None:
    status = view.store.nodes.get(node)
    return status.incarnation if status else None


def member_of(view: View, node: NodeId) -> Member:
    return Member(node, incarnation_of(view, node) or Incarnation(""))


def is_cut_off(view: View, node: NodeId) -> bool:
    """Whether the node is both blocked and disconnected.

    Blocking its login alone leaves an existing connection acknowledging.
    """
    sending = view.engine.sending
    return node in sending.excluded and node not in sending.receivers


def is_donor(view: View, policy: Policy, node: NodeId) -> bool:
    """Whether a live node is cloning from `node` or has asked to."""
    return any(
        status.donor == node and not is_silent(view, policy, cloning_node)
        for cloning_node, status in view.store.nodes.items()
    )


def writes_need_a_copy(view: View, policy: Policy, primary: NodeId, acks: int) -> bool:
    """Whether so many replicas have stopped that only a new copy lets writes be acknowledged.

    That is so if fewer than `acks` replicas can still acknowledge. One that is merely down counts,
    unless the sync set has already given it up. One that has an error, has no data or is being
    cloned does not.
    """
    record = view.store.durability
    members = {each.node for each in record.members} if record else set()

    def may_return(node: NodeId) -> bool:
        status = view.store.nodes.get(node)
        if status is None or is_silent(view, policy, node):
            return node in members
        return status.error is None and status.donor is None and status.state != "absent"

    return sum(may_return(node) for node in ack_nodes(view, policy) if node != primary) < acks


def is_inherited_member(view: View) -> bool:
    """Whether this node is in the sync set of an earlier epoch, which is still in effect."""
    primary, record = view.store.primary, view.store.durability
    if primary is None or record is None or record.epoch >= primary.epoch:
        return False
    return any(each.node == view.node for each in record.members)


def may_acknowledge_early(view: View) -> bool:
    """Whether this node may attach to a new primary in acknowledging mode before it is recorded.

    The first commit of the epoch then need not wait for the node to reconnect in that mode. While
    the result is True, the node's status says that it acknowledges, so the primary either records
    it as a member or excludes it.

    If the status says that the node follows without acknowledging, the primary may leave it out of
    the sync set without excluding it. Were the result to become True after that, the node could
    confirm a write that no member has, and an election among the members would lose that write.
    Once False, it must therefore stay so for the epoch, even after a restart of the agent.

    It becomes False after `EARLY_FOR_S`, so that an excluded node can be admitted again.
    """
    return view.store.claimed_for_s < EARLY_FOR_S and is_inherited_member(view)


def is_known_not_to_acknowledge(view: View, policy: Policy, node: NodeId, epoch: Epoch) -> bool:
    """Whether the node reports that it follows `epoch` without acknowledging."""
    status = view.store.nodes.get(node)
    record = view.store.primary
    return (
        status is not None
        and record is not None
        and record.epoch == epoch
        and follows(policy, record, status)
        and not status.acknowledges
    )


def may_acknowledge(
    view: View, policy: Policy, epoch: Epoch, named: Collection[NodeId]
) -> NodeId | None:
    """Return a node outside `named` that might connect and acknowledge writes, if any.

    `named` are the nodes that the caller accepts, usually the members of the record that it is
    about to store. Any other data node is suspect unless it is cut off, or reports that it follows
    `epoch` without acknowledging. It may not know about `epoch`, because its agent is down or
    cannot reach the store.
    """
    for node in policy.data_nodes:
        is_outside = node != view.node and node not in named
        if not is_outside or is_cut_off(view, node):
            continue
        if not is_known_not_to_acknowledge(view, policy, node, epoch):
            return node
    return None


def acknowledges(view: View, record: DurabilityRecord, member: Member) -> bool:
    """Whether this member is a healthy replica of this node and reports that it acknowledges."""
    status = view.store.nodes.get(member.node)
    return (
        status is not None
        and status.incarnation == member.incarnation
        and view.is_fit_receiver(member.node, record.epoch)
        and status.acknowledges
    )


def is_starved(view: View, policy: Policy, node: NodeId, *, for_s: float) -> bool:
    """Whether the log has stopped reaching `node`, even if it reports that it is connected.

    Its position must have stood still for `for_s`, but that can have harmless causes, so the
    kernel's view of the network link decides:

    - A position that counts transactions stands still during a large transaction. The link must
      therefore have stalled.
    - A position that counts bytes stands still while a reconnected replica reads its last file
      again. That keeps the link busy, so it is also enough that the link is not busy.
    """
    if view.starved_for_s(node) < for_s:
        return False
    link = view.host.links.get(node, LinkView())
    return link.is_stalled or (policy.position_unit == "bytes" and not link.is_busy)


# ---- unexpected acknowledgements


def unexpected_count(sending: Sending, store: StoreView, *, is_strict: bool) -> int:
    """Count the acknowledging connections beyond those of the sync set's members.

    With `is_strict`, only members that report that they acknowledge are expected.
    That also catches a member that acknowledges without saying so, but miscounts one that has only
    just begun to. Act on a strict count only once it has lasted long enough for a new status.
    """
    record = store.durability
    if record is None or store.primary is None or record.epoch != store.primary.epoch:
        return 0  # Writes are disabled, so acknowledgements have no effect.
    expected = 0
    for member in record.members:
        status = store.nodes.get(member.node)
        if status is None or status.incarnation != member.incarnation:
            continue
        if status.acknowledges or not is_strict:
            expected += connection_count(sending, member.node)
    return max(0, sending.acknowledging_count - expected)


def connection_count(sending: Sending, node: NodeId) -> int:
    """Count a node's connections to this server. An old one may linger after it reconnects."""
    return sending.connections.get(node, int(node in sending.receivers))
