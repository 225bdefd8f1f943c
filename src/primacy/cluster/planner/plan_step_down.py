"""Decides when a running primary steps down because it is stuck and another node could serve."""

import math
from collections.abc import Collection

from primacy.cluster.fault_findings import DISK_FAILED, WRITES_FAIL, finding_of
from primacy.cluster.members import acknowledges, is_starved
from primacy.cluster.policy import Policy
from primacy.cluster.upstreams import ack_nodes
from primacy.cluster.view import DISK_FULL, View, is_silent
from primacy.model import NodeId
from primacy.replication.durability import seals_needed
from primacy.replication.records import DurabilityRecord


def step_down_reason(view: View, policy: Policy, record: DurabilityRecord) -> str:
    """Return a reason to step down, or an empty string.

    A primary stays during a pause, because no node would take over.
    """
    if view.store.pause is not None:
        return ""
    return (
        _lost_acknowledgement(view, policy, record)
        or _disk_full(view, policy, record)
        or write_failure(view, policy)
        or _unreachable(view, policy, record)
        or _clone_deadlock(view, policy, record)
    )


def _lost_acknowledgement(view: View, policy: Policy, record: DurabilityRecord) -> str:
    """Detect commits that keep waiting although enough replicas have received them.

    A MariaDB replica does not repeat an acknowledgement that was lost with its connection, and
    that commit blocks all later ones. The successor will have it. Engines that repeat their
    acknowledgements cannot lose one: their replica may just be applying the commit or recovering
    from a full disk. After a large transaction, the acknowledgement may still be on its way.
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
        and view.progress.unmoved_for_s.get(each.node, math.inf) >= policy.stuck_after_s
    ]
    if record.acks == 0 or len(holders) < record.acks:
        return ""
    return (
        f"commits have waited for {view.blocked_for_s:.1f} s although "
        f"{', '.join(holders)} received everything: the acknowledgement was lost"
    )


def _disk_full(view: View, policy: Policy, record: DurabilityRecord) -> str:
    """Detect a full disk. Back-off does not apply, since such a node is not elected again."""
    if not view.engine.is_disk_full:
        return ""
    available = [each.node for each in record.members if acknowledges(view, record, each)]
    if not _can_seal(available, record) or not _can_others_write(view, policy, record):
        return ""
    return f"{DISK_FULL}: {', '.join(available)} can take over"


def write_failure(view: View, policy: Policy) -> str:
    """Return why this node cannot write, if it holds the lease and others can take over."""
    disk, progress = view.host.disk, view.progress
    if disk.error and not disk.is_full:
        reason = f"{DISK_FAILED}: {disk.error}"
    elif min(disk.stalled_s, progress.heartbeat_age_s) >= policy.unreached_after_s:
        reason = f"its disk has not completed a write for {disk.stalled_s:.1f} s"
    elif progress.write_error_for_s >= policy.unreached_after_s:
        reason = f"{WRITES_FAIL}: {progress.write_error}"
    else:
        return ""
    record = view.store.durability
    if record is None or view.lease is None or not view.is_primary:
        return ""
    if view.store.pause is not None or _is_backing_off(view, policy):
        return ""
    can_elect = bool(running_members(view, policy, record))
    return reason if can_elect and _can_others_write(view, policy, record) else ""


def _unreachable(view: View, policy: Policy, record: DurabilityRecord) -> str:
    """Detect that the log reaches no healthy replica, for example because of a firewall."""
    for_s = policy.unreached_after_s
    if view.blocked_for_s < for_s or _is_backing_off(view, policy):
        return ""
    fit = [node for node in policy.data_nodes if view.is_fit_receiver(node, record.epoch)]
    if not all(is_starved(view, policy, node, for_s=for_s) for node in fit):
        return ""
    failing = [
        node
        for node in ack_nodes(view, policy)
        if _is_sound(view, policy, node)
        and view.store.nodes[node].upstream == view.node
        and node not in view.engine.sending.excluded
        and (node in fit or not view.store.nodes[node].is_receiving)
    ]
    members = [each.node for each in record.members if each.node in failing]
    if len(failing) <= record.acks or not _can_seal(members, record):
        return ""
    if policy.never_promote.issuperset(failing):
        return ""
    waited = f"writes have waited for {view.blocked_for_s:.1f} s, since {', '.join(failing)}"
    if fit:
        return f"{waited} receive none of its log: does its network drop large packets?"
    return f"{waited} cannot reach this server: is its port open to them?"


def _clone_deadlock(view: View, policy: Policy, record: DurabilityRecord) -> str:
    """Detect a deadlock between waiting commits and the clone that would acknowledge them.

    A MariaDB backup finishes only when no commit is in flight. After stepping down, this node is
    re-elected and keeps writes disabled until the cloned replica has caught up.
    """
    if view.engine.sending.repeats_acks or not view.engine.sending.waiting_commits:
        return ""
    available = [each for each in record.members if acknowledges(view, record, each)]
    if view.blocked_for_s < policy.unreached_after_s or len(available) >= record.acks:
        return ""
    cloning = [
        node
        for node, status in view.store.nodes.items()
        if status.donor == view.node and not is_silent(view, policy, node)
    ]
    if not cloning:
        return ""
    return (
        f"commits have waited for {view.blocked_for_s:.1f} s: {', '.join(sorted(cloning))} "
        "cannot acknowledge them without a new copy, and the copy waits for those commits"
    )


def _is_backing_off(view: View, policy: Policy) -> bool:
    """Whether so many primaries have failed recently that every node may have the same problem."""
    return view.store.recent_failover_count >= policy.failovers_before_back_off


def _is_sound(view: View, policy: Policy, node: NodeId) -> bool:
    """Whether another node is healthy, apart from its connection to this one."""
    status = view.store.nodes.get(node)
    return (
        status is not None
        and node != view.node
        and status.state == "running"
        and status.error is None
        and not status.is_disk_full
        and finding_of(status, DISK_FAILED) is None
        and not is_silent(view, policy, node)
    )


def _can_others_write(view: View, policy: Policy, record: DurabilityRecord) -> bool:
    """Whether some other node could be primary and have its writes acknowledged without this."""
    acks = 0 if policy.on_timeout == "degrade" else record.acks
    sound = {node for node in policy.data_nodes if _is_sound(view, policy, node)}
    return any(
        len(sound - policy.led_by(successor).passive - {successor}) >= acks
        for successor in sound - policy.never_promote - policy.passive
    )


def running_members(view: View, policy: Policy, record: DurabilityRecord) -> list[NodeId]:
    """Return the other members whose servers are running, if they suffice for an election."""
    available = [
        each.node
        for each in record.members
        if (status := view.store.nodes.get(each.node)) is not None
        and each.node != view.node
        and status.incarnation == each.incarnation
        and status.state == "running"
        and not is_silent(view, policy, each.node)
    ]
    return available if _can_seal(available, record) else []


def _can_seal(members: Collection[NodeId], record: DurabilityRecord) -> bool:
    """Whether `members` are enough to elect a primary without this node."""
    return record.acks > 0 and len(members) >= seals_needed(len(record.members), record.acks)
