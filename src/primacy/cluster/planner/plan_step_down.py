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
    """Empty: it goes on. So it does while the cluster is paused: nobody would take over."""
    if view.store.pause is not None:
        return ""
    return (
        _stuck(view, policy, record)
        or _full(view, record)
        or _out_of_reach(view, policy, record)
        or _bars_copies(view, policy, record)
    )


def _stuck(view: View, policy: Policy, record: DurabilityRecord) -> str:
    """Commits wait for acknowledgements that will not come, although everything is held.

    A MariaDB replica that received a commit before it began to acknowledge never acknowledges it,
    and while that commit waits no later one reaches the log. Whoever takes over holds it. An engine
    whose replicas repeat what they say loses none: one that holds a commit may have to apply it
    first, or may just have got space again.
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
    """Its disk takes no more writes, and enough members are there to go on without it."""
    able = [each.node for each in record.members if acknowledges(view, record, each)]
    if not view.engine.is_disk_full or not _can_seal(able, record):
        return ""
    return f"{DISK_FULL}: {', '.join(able)} can take over"


def _out_of_reach(view: View, policy: Policy, record: DurabilityRecord) -> str:
    """Nothing that is written here gets to a replica, though the replicas are well: a firewall bars
    the way to this server, say.

    Where it bars all ways, no other primary does better: after as many turns as wait for nothing
    this one stays.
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
    """Commits wait for replicas, and those for a copy of these data: a MariaDB backup ends only
    once no commit is under way. This node leads again at once, with its doors closed until a copy
    acknowledges.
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
    """It wants to receive from here, and could lead or acknowledge elsewhere."""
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
    """Other members whose servers run. Empty where they are too few to promote one of them."""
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
    """Whether these are enough to promote one of them without this node."""
    return record.acks > 0 and len(members) >= seals_needed(len(record.members), record.acks)
