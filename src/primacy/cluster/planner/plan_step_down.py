"""Decides when a running primary steps down because it is stuck and another node could serve."""

from collections.abc import Collection

from primacy.cluster.members import acknowledges
from primacy.cluster.policy import Policy
from primacy.cluster.upstreams import ack_nodes
from primacy.cluster.view import DISK_FULL, View, is_silent
from primacy.model import NodeId
from primacy.replication.durability import seals_needed
from primacy.replication.records import DurabilityRecord


def why_give_up(view: View, policy: Policy, record: DurabilityRecord) -> str:
    """Return a reason to step down, or an empty string.

    A primary stays during a pause, because no node would take over.
    """
    if view.store.pause is not None:
        return ""
    return (
        _stuck(view, policy, record)
        or _full(view, record)
        or _out_of_reach(view, policy, record)
        or _bars_copies(view, policy, record)
    )


def _stuck(view: View, policy: Policy, record: DurabilityRecord) -> str:
    """Detect commits that keep waiting although enough replicas have received them.

    A MariaDB replica never acknowledges a commit that it received before it began to acknowledge,
    and that commit blocks all later ones. The successor will have it. Engines that repeat their
    acknowledgements cannot lose one: their replica may just be applying the commit or recovering
    from a full disk.
    """
    if view.engine.sending.repeats_acks:
        return ""
    if not view.engine.sending.waiting_commits or view.blocked_for_s < policy.stuck_after_s:
        return ""
    holders = [
        each.node
        for each in record.members
        if acknowledges(view, record, each)
        and view.store.nodes[each.node].received >= view.engine.received
    ]
    if record.acks == 0 or len(holders) < record.acks:
        return ""
    return (
        f"commits have waited for {view.blocked_for_s:.1f} s although "
        f"{', '.join(holders)} received everything: the acknowledgement was lost"
    )


def _full(view: View, record: DurabilityRecord) -> str:
    """Detect a full disk, if enough members are available to elect a successor."""
    able = [each.node for each in record.members if acknowledges(view, record, each)]
    if not view.engine.is_disk_full or not _can_seal(able, record):
        return ""
    return f"{DISK_FULL}: {', '.join(able)} can take over"


def _out_of_reach(view: View, policy: Policy, record: DurabilityRecord) -> str:
    """Detect that healthy replicas cannot reach this server, for example because of a firewall.

    Every node may have the same problem, so the primary stays once failover back-off applies.
    """
    is_free = view.store.recent_failover_count < policy.failovers_before_back_off
    if view.blocked_for_s < policy.unreached_after_s or not is_free:
        return ""
    if any(view.is_fit_receiver(node, record.epoch) for node in policy.data_nodes):
        return ""
    calling = [node for node in ack_nodes(view, policy) if _calls_in_vain(view, policy, node)]
    members = [each.node for each in record.members if each.node in calling]
    if len(calling) <= record.acks or not _can_seal(members, record):
        return ""
    return (
        f"writes have waited for {view.blocked_for_s:.1f} s, since {', '.join(calling)} cannot"
        " reach this server: is its port open to them?"
    )


def _bars_copies(view: View, policy: Policy, record: DurabilityRecord) -> str:
    """Detect a deadlock between waiting commits and the clone that would acknowledge them.

    A MariaDB backup finishes only when no commit is in flight. After stepping down, this node is
    re-elected and keeps writes disabled until the cloned replica has caught up.
    """
    if view.engine.sending.repeats_acks or not view.engine.sending.waiting_commits:
        return ""
    able = [each for each in record.members if acknowledges(view, record, each)]
    if view.blocked_for_s < policy.unreached_after_s or len(able) >= record.acks:
        return ""
    asking = [
        node
        for node, status in view.store.nodes.items()
        if status.donor == view.node and not is_silent(view, policy, node)
    ]
    if not asking:
        return ""
    return (
        f"commits have waited for {view.blocked_for_s:.1f} s: {', '.join(sorted(asking))} "
        "cannot acknowledge them without a new copy, and the copy waits for those commits"
    )


def _calls_in_vain(view: View, policy: Policy, node: NodeId) -> bool:
    """Whether an otherwise healthy replica is failing to connect to this server."""
    status = view.store.nodes.get(node)
    return (
        status is not None
        and status.state == "running"
        and status.upstream == view.node
        and not status.is_receiving
        and status.error is None
        and not status.is_disk_full
        and node not in view.engine.sending.excluded
        and not is_silent(view, policy, node)
    )


def others_at_work(view: View, policy: Policy, record: DurabilityRecord) -> list[NodeId]:
    """Return the other members whose servers are running, if they suffice for an election."""
    able = [
        each.node
        for each in record.members
        if (status := view.store.nodes.get(each.node)) is not None
        and each.node != view.node
        and status.incarnation == each.incarnation
        and status.state == "running"
        and not is_silent(view, policy, each.node)
    ]
    return able if _can_seal(able, record) else []


def _can_seal(members: Collection[NodeId], record: DurabilityRecord) -> bool:
    """Whether `members` are enough to elect a primary without this node."""
    return record.acks > 0 and len(members) >= seals_needed(len(record.members), record.acks)
