"""Decides when an elected node steps down because its server has crashed, hangs or is stuck.

The planner asks `why_not_to_start` before the server runs, `why_not_to_open` during the promotion,
`step_down_reason` afterwards, and `lasting_hang` whenever the server does not answer. Each returns
the reason, or None to stay.

Stepping down is always safe, but it interrupts clients. Most checks therefore also require that the
fault has lasted, and that the other nodes could elect a primary without this one.

`view.blocked_for_s` is how long writes have been held up, by a commit that waits for
acknowledgements or by a promotion that has not yet enabled them. `view.page` is the deadline page.
A node is *silent* if it has not reported for so long that it is considered down, and *starved* if
the log has stopped reaching it. `policy.passive` are the nodes that are kept out of the sync set.
"""

import math
from collections.abc import Collection

from primacy.cluster.actions import Start
from primacy.cluster.fault_findings import DISK_FAILED, WRITES_FAIL, finding_of
from primacy.cluster.members import acknowledges, is_starved, writes_need_a_copy
from primacy.cluster.policy import Policy
from primacy.cluster.upstreams import ack_nodes
from primacy.cluster.view import DISK_FULL, View, is_silent
from primacy.codes import FindingCode, Reason, ReasonCode
from primacy.model import Epoch, NodeId
from primacy.replication.durability import seals_needed
from primacy.replication.records import DurabilityRecord

BROKEN_AFTER_S = 1.0
"""How long an applier error must persist, since the first observation may be stale."""

DISK_NAMED_AFTER_S = 0.5
"""A disk that has stalled for this long is named as a likely cause of a hung database."""

STARTS_PER_CLAIM = 5
"""Failed starts (a few seconds' worth) after which an elected node lets others try.

The limit grows with each incomplete promotion, so that epochs do not climb quickly when no node can
start.
"""


def why_not_to_start(view: View, policy: Policy, epoch: Epoch) -> Reason | None:
    """Return a reason to step down instead of starting the server.

    No other node can be elected while this one holds the primary record.
    """
    if view.engine.has_handed_over:
        text = "the database was shut down for a switchover that did not complete"
        return Reason(ReasonCode.HANDOVER_INCOMPLETE, text)
    # The deadline page knows this epoch, so the server has already run in it.
    if view.page.closed_epoch >= epoch or view.page.epoch == epoch:
        return Reason(ReasonCode.DATABASE_EXITED, "the database exited; a new election is required")
    before = view.store.durability
    # Without a durability record, no promotion has completed, and one node may win every time.
    won_count = view.store.epoch_version if before is None else epoch - before.epoch
    # The limits below grow with each incomplete promotion, so a long recovery eventually finishes.
    attempts = max(1, won_count)
    others = (node for node in policy.data_nodes if node != view.node)
    are_others_alive = view.store.pause is None and any(
        not is_silent(view, policy, node, unheard_s=math.inf) for node in others
    )
    successors = (
        _running_members(view, policy, before) if are_others_alive and before is not None else []
    )
    if successors and view.blocked_for_s >= policy.hung_kill_after_s * attempts:
        return Reason(
            ReasonCode.START_TOO_SLOW,
            f"its server has been down for {view.blocked_for_s:.0f} s, and "
            f"{', '.join(successors)} can take over",
        )
    failed_starts = view.failures.get(Start.__name__, 0)
    if not are_others_alive or failed_starts < STARTS_PER_CLAIM * attempts:
        return None
    text = f"its server could not start {failed_starts} times: another node may take over"
    return Reason(ReasonCode.START_FAILED, text)


def lasting_hang(view: View, policy: Policy) -> Reason | None:
    """Return a reason to step down if the server, which does not answer, has had enough time."""
    is_paused = view.store.pause is not None  # No successor would be elected.
    grace_s = policy.overloaded_for_s if view.engine.is_overloaded else 0.0
    if is_paused or view.state_for_s < max(grace_s, policy.lease_ttl_s / 3):
        return None
    text = describe_hang(view)
    if (stalled_s := view.host.disk.stalled_s) >= DISK_NAMED_AFTER_S:
        text += f"; its disk has not completed a write for {stalled_s:.1f} s"
    elif view.engine.is_guard_silent:  # The loss of the lease, which may come first, has this code.
        return Reason(ReasonCode.GUARD_SILENT, text)
    return Reason(ReasonCode.PRIMARY_HUNG, text)


def describe_hang(view: View) -> str:
    detail = f": {view.engine.detail}" if view.engine.detail else ""
    return f"the database has not answered for {view.state_for_s:.1f} s{detail}"


def why_not_to_open(view: View) -> Reason | None:
    """Return why an elected node whose server runs cannot complete its promotion."""
    if view.engine.is_disk_full:
        return Reason(ReasonCode.DISK_FULL, f"{DISK_FULL}: it cannot become primary")
    if view.engine.needs_salvage:
        text = "its relay log cannot be applied: it cannot become primary"
        return Reason(ReasonCode.RELAY_LOG_UNUSABLE, text) if view.is_salvage_hopeless else None
    if view.is_applier_broken and view.error_for_s >= BROKEN_AFTER_S:
        text = f"its applier stopped: {view.engine.replication.error}; it cannot become primary"
        return Reason(ReasonCode.APPLIER_STOPPED, text)
    return None


def step_down_reason(view: View, policy: Policy, record: DurabilityRecord) -> Reason | None:
    """Return a reason for an established primary to step down.

    A primary stays during a pause, because no node would take over.
    """
    if view.store.pause is not None:
        return None
    return (
        _lost_acknowledgement(view, policy, record)
        or _disk_full(view, policy, record)
        or write_failure(view, policy)
        or _unreachable(view, policy, record)
        or _clone_deadlock(view, policy, record)
    )


def _lost_acknowledgement(view: View, policy: Policy, record: DurabilityRecord) -> Reason | None:
    """Detect commits that keep waiting although enough replicas have received them.

    A MariaDB replica does not repeat an acknowledgement that was lost with its connection, and
    that commit blocks all later ones. The successor will have it. Engines that repeat their
    acknowledgements cannot lose one: their replica may just be applying the commit or recovering
    from a full disk. After a large transaction, the acknowledgement may still be on its way.
    """
    if view.engine.sending.repeats_acks:
        return None
    if not view.engine.sending.waiting_commits or view.blocked_for_s < policy.stuck_after_s:
        return None
    holders = [
        each.node
        for each in record.members
        if acknowledges(view, record, each)
        and view.store.nodes[each.node].received >= view.engine.received
        and view.progress.unmoved_for_s.get(each.node, math.inf) >= policy.stuck_after_s
    ]
    if record.acks == 0 or len(holders) < record.acks:
        return None
    return Reason(
        ReasonCode.ACKNOWLEDGEMENT_LOST,
        f"commits have waited for {view.blocked_for_s:.1f} s although "
        f"{', '.join(holders)} received everything: the acknowledgement was lost",
    )


def _disk_full(view: View, policy: Policy, record: DurabilityRecord) -> Reason | None:
    """Detect a full disk. Back-off does not apply, since such a node is not elected again."""
    if not view.engine.is_disk_full:
        return None
    available = [each.node for each in record.members if acknowledges(view, record, each)]
    if not _can_seal(available, record) or not _can_others_write(view, policy, record):
        return None
    return Reason(ReasonCode.DISK_FULL, f"{DISK_FULL}: {', '.join(available)} can take over")


def write_failure(view: View, policy: Policy) -> Reason | None:
    """Return why this node cannot write, if it holds the lease and others can take over."""
    disk, progress = view.host.disk, view.progress
    if disk.error and not disk.is_full:
        reason = Reason(ReasonCode.DISK_FAILED, f"{DISK_FAILED}: {disk.error}")
    elif min(disk.stalled_s, progress.heartbeat_age_s) >= policy.unreached_after_s:
        text = f"its disk has not completed a write for {disk.stalled_s:.1f} s"
        reason = Reason(ReasonCode.DISK_STALLED, text)
    elif progress.write_error_for_s >= policy.unreached_after_s:
        reason = Reason(ReasonCode.WRITES_FAIL, f"{WRITES_FAIL}: {progress.write_error}")
    else:
        return None
    record = view.store.durability
    if record is None or view.lease is None or not view.is_primary:
        return None
    if view.store.pause is not None or _is_backing_off(view, policy):
        return None
    can_elect = bool(_running_members(view, policy, record))
    return reason if can_elect and _can_others_write(view, policy, record) else None


def _unreachable(view: View, policy: Policy, record: DurabilityRecord) -> Reason | None:
    """Detect that the log reaches no healthy replica, for example because of a firewall.

    `fit` are the replicas that report a working connection, and `failing` the healthy ones that
    receive nothing. This node steps down only if the latter can elect a primary and acknowledge its
    writes.
    """
    for_s = policy.unreached_after_s
    if view.blocked_for_s < for_s or _is_backing_off(view, policy):
        return None
    fit = [node for node in policy.data_nodes if view.is_fit_receiver(node, record.epoch)]
    if not all(is_starved(view, policy, node, for_s=for_s) for node in fit):
        return None
    failing = [
        node
        for node in ack_nodes(view, policy)
        if _is_sound(view, policy, node)
        and view.store.nodes[node].upstream == view.node
        and node not in view.engine.sending.excluded
        and (node in fit or not view.store.nodes[node].is_receiving)
    ]
    members = [each.node for each in record.members if each.node in failing]
    # One of them would be the primary, and `acks` others must acknowledge its writes.
    if len(failing) <= record.acks or not _can_seal(members, record):
        return None
    if policy.never_promote.issuperset(failing):
        return None
    waited = f"writes have waited for {view.blocked_for_s:.1f} s, since {', '.join(failing)}"
    if fit:
        text = f"{waited} receive none of its log: does its network drop large packets?"
        return Reason(ReasonCode.LOG_NOT_RECEIVED, text)
    text = f"{waited} cannot reach this server: is its port open to them?"
    return Reason(ReasonCode.REPLICAS_CANNOT_CONNECT, text)


def _clone_deadlock(view: View, policy: Policy, record: DurabilityRecord) -> Reason | None:
    """Detect a deadlock between waiting commits and the clone that would acknowledge them.

    A copy of MariaDB or MySQL finishes only when no commit is in flight, and only the server's end
    stops the wait without showing those commits to clients. After stepping down, this node is
    re-elected and keeps writes disabled until the cloned replica has caught up. It first waits only
    if another replica may return, or if the policy will release the commits.
    """
    # Only MariaDB and MySQL, which do not repeat acknowledgements, have this deadlock.
    if view.engine.sending.repeats_acks or not view.engine.sending.waiting_commits:
        return None
    available = [each for each in record.members if acknowledges(view, record, each)]
    is_certain = policy.on_timeout == "block" and writes_need_a_copy(
        view, policy, view.node, record.acks
    )
    timeout_s = BROKEN_AFTER_S if is_certain else policy.unreached_after_s
    if view.blocked_for_s < timeout_s or len(available) >= record.acks:
        return None
    cloning = [
        node
        for node, status in view.store.nodes.items()
        if status.donor == view.node and not is_silent(view, policy, node)
    ]
    if not cloning:
        return None
    return Reason(
        ReasonCode.CLONE_DEADLOCK,
        f"commits have waited for {view.blocked_for_s:.1f} s: {', '.join(sorted(cloning))} "
        "cannot acknowledge them without a new copy, and the copy waits for those commits",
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
        and finding_of(status, FindingCode.DISK_FAILED) is None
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


def _running_members(view: View, policy: Policy, record: DurabilityRecord) -> list[NodeId]:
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
