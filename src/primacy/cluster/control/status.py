"""Derive node health, problems and the status response from the store's records, without I/O.

Tables and JSON use the same response. Without a majority, it shows one member's local copy and
marks it as possibly stale.
"""

from collections.abc import Iterable

import msgspec

from primacy.cluster.control.answers import (
    ClusterAnswer,
    DurabilityAnswer,
    HopAnswer,
    MemberAnswer,
    NodeAnswer,
    ObjectiveAnswer,
    PolicyAnswer,
    StoreAnswer,
    epoch_answer,
)
from primacy.cluster.control.display import when
from primacy.cluster.control.diverged import diverged_answer, diverged_line
from primacy.cluster.control.durability import EffectivePolicy, policy_answer
from primacy.cluster.control.objectives import describe, measure
from primacy.cluster.control.roster import Placement
from primacy.cluster.control.status_snapshot import ClusterStatus
from primacy.cluster.failure_detector import CERTAIN_PHI
from primacy.cluster.policy import layout_note
from primacy.cluster.view import StoreView
from primacy.model import Epoch, NodeId, Role
from primacy.replication.records import (
    DurabilityRecord,
    NodeStatus,
)
from primacy.replication.topology import Hop

NO_HEARTBEAT_AFTER_S = 5.0
"""A writable primary writes a heartbeat every second."""
LAGGING_AFTER_S = 10.0
"""A replica that is this far behind is reported as unhealthy."""
STALE_AFTER_S = 15.0
"""The wall-clock age at which a status is stale. Agents publish every few seconds."""


def role(snapshot: ClusterStatus, node: NodeId) -> Role:
    if node in snapshot.witnesses:
        return Role.WITNESS
    is_primary = snapshot.primary is not None and snapshot.primary.node == node
    return Role.PRIMARY if is_primary else Role.REPLICA


def is_in_sync_set(snapshot: ClusterStatus, node: NodeId) -> bool:
    status = snapshot.nodes.get(node)
    record = snapshot.durability
    return record is not None and status is not None and record.names(node, status.incarnation)


def behind(snapshot: ClusterStatus, node: NodeId) -> int | None:
    """How much of the primary's log is not applied, in position units. None if unknown."""
    if snapshot.primary is None or role(snapshot, node) is not Role.REPLICA:
        return None
    own, primary = snapshot.nodes.get(node), snapshot.nodes.get(snapshot.primary.node)
    if own is None or primary is None or own.is_diverged:
        return None
    return max(0, primary.received.sequence - own.applied.sequence)


def suspicion(snapshot: ClusterStatus, node: NodeId) -> dict[str, float]:
    """Return the phi of `node` according to each node that is still reporting.

    A phi of 8 means that a live node stays silent this long once in 10^8 times.
    """
    return {
        each.node: each.suspicion[node]
        for each in snapshot.nodes.values()
        if node in each.suspicion and snapshot.read_at_s - each.wall_s <= STALE_AFTER_S
    }


def health(snapshot: ClusterStatus, node: NodeId) -> str:
    """Return `ok` or a description of the node's problem."""
    kind, status, store = role(snapshot, node), snapshot.nodes.get(node), snapshot.stores.get(node)
    if store is None:
        return _why_silent(snapshot, node)
    if store.excluded_reason is not None:
        return f"may not vote: {store.excluded_reason}"
    if kind is Role.WITNESS:
        return "ok"
    if status is None:
        return "its agent has not reported yet"
    age_s = snapshot.read_at_s - status.wall_s
    if age_s > STALE_AFTER_S and not _is_heard(snapshot, node):
        return f"has not reported for {age_s:.0f} s (last state: {status.state})"
    if status.state != "running":
        return status.state
    if kind is Role.PRIMARY:
        return _primary_health(snapshot, status)
    return _replica_health(status, snapshot.placements.get(node, Placement()).delay_s)


def _why_silent(snapshot: ClusterStatus, node: NodeId) -> str:
    if node in snapshot.untrusted:
        return "its certificate is not trusted"
    return "its disk is full" if is_reporting(snapshot, node) else "its agent does not answer"


def is_reporting(snapshot: ClusterStatus, node: NodeId) -> bool:
    """Whether the node's last published status can be presented as its current state."""
    status = snapshot.nodes.get(node)
    if status is None:
        return False
    if node not in snapshot.stores:  # A full disk stops the store member, but not the agent.
        return status.is_disk_full and _is_heard(snapshot, node)
    return snapshot.read_at_s - status.wall_s <= STALE_AFTER_S or _is_heard(snapshot, node)


def _is_heard(snapshot: ClusterStatus, node: NodeId) -> bool:
    """Whether a reachable peer considers `node` alive, so an old timestamp is just clock skew."""
    return snapshot.has_majority and any(
        each.suspicion.get(node, CERTAIN_PHI) < CERTAIN_PHI
        for each in snapshot.nodes.values()
        if each.node != node and each.node in snapshot.stores
    )


def objectives(snapshot: ClusterStatus) -> list[ObjectiveAnswer]:
    """Measure the configured recovery objectives."""
    silent_for_s = {
        node: snapshot.read_at_s - status.wall_s
        for node, status in snapshot.nodes.items()
        if not _is_heard(snapshot, node)
    }
    store = StoreView(
        primary=snapshot.primary,
        durability=snapshot.durability,
        nodes=snapshot.nodes,
        silent_for_s=silent_for_s,
    )
    return measure(snapshot.objectives, store, snapshot.history)


def problems(snapshot: ClusterStatus) -> list[str]:
    """List the cluster's problems, most urgent first."""
    said: list[str] = []
    if not snapshot.has_majority:
        said.append(_no_majority(snapshot))
    elif snapshot.primary is None and set(snapshot.members) - snapshot.witnesses:
        said.append(_no_primary(snapshot))
    if snapshot.pause is not None:
        why = f" ({snapshot.pause.reason})" if snapshot.pause.reason else ""
        said.append(f"paused since {when(snapshot.pause.wall_s)}{why}: no failover until `resume`")
    if snapshot.durability is not None and snapshot.durability.is_degraded:
        said.append("degraded: no replica acknowledges, so new writes exist only on the primary")
    said += [f"{node}: {health(snapshot, node)}" for node in _unwell(snapshot)]
    if (
        snapshot.last is not None
        and snapshot.last.may_have_lost
        and not _is_settled(snapshot, snapshot.last.epoch)
    ):
        said.append(
            f"epoch {snapshot.last.epoch} may lack acknowledged writes, as the policy allows:"
            f" {snapshot.last.may_have_lost}"
        )
    # A missed RTO is either in the past or an outage that is already listed.
    said += [describe(o) for o in objectives(snapshot) if o.name == "rpo" and not o.is_met]
    said += snapshot.router_problems
    said += [diverged_line(diverged_answer(each)) for each in snapshot.diverged]
    said += [
        f"{each.node}: {_names(each.unexpected_clients)} acknowledged without being in the sync"
        " set and was disconnected. Binary log readers must not set rpl_semi_sync_slave_enabled;"
        " see docs/guides/unexpected-acknowledgers.md"
        for each in snapshot.nodes.values()
        if each.unexpected_clients
    ]
    if snapshot.switchover is not None:
        target = snapshot.switchover.target or "the best replica"
        said.append(f"a switchover to {target} is under way")
    if snapshot.failover is not None:
        said.append(f"a failover that accepts the loss of {_names(snapshot.failover.accept_loss)}")
    return said


def _is_settled(snapshot: ClusterStatus, epoch: Epoch) -> bool:
    """Whether the former primary has rejoined.

    By then its diverged transactions have been saved, and are reported separately.
    """
    former = None if snapshot.former is None else snapshot.nodes.get(snapshot.former)
    return former is not None and former.following_epoch >= epoch


def notes(snapshot: ClusterStatus) -> list[str]:
    """List consequences of the chosen configuration that an operator might not expect."""
    policy = snapshot.policy or snapshot.configured
    if policy is None:
        return []
    reserved = sum(bool(each.purpose or each.is_dr) for each in snapshot.placements.values())
    data_nodes = len(snapshot.members) - len(snapshot.witnesses) - reserved
    note = layout_note(data_nodes, acks=policy.acks, on_timeout=policy.on_timeout)
    return [note] if note and data_nodes else []


def _no_majority(snapshot: ClusterStatus) -> str:
    if snapshot.external_store:
        return f"{snapshot.external_store} does not answer. Writes stop when the lease expires"
    if snapshot.untrusted and not snapshot.stores:
        return f"the state of the cluster is unknown: {min(snapshot.untrusted.values())}"
    missing = _names(node for node in snapshot.members if node not in snapshot.stores)
    count = f"{len(snapshot.stores)} of {len(snapshot.members)} members answer"
    if missing and snapshot.stores and not any(each.term for each in snapshot.stores.values()):
        return f"a first start needs all nodes; waiting for {missing}"
    if len(snapshot.stores) > len(snapshot.members) // 2:
        cause = f"the store has no working leader, although {count}. Check the network between them"
    else:
        cause = f"the store has no majority: {count}. Start or reconnect {missing}"
    source = f". The status is from {snapshot.source} and may be stale" if snapshot.source else ""
    return cause + source


def _no_primary(snapshot: ClusterStatus) -> str:
    record = snapshot.durability
    why = "`primacy why` shows what each node is waiting for"
    waiting = {
        each.doing: each.node
        for each in snapshot.nodes.values()
        if each.doing and is_reporting(snapshot, each.node)
    }
    why = "".join(f"{node}: {doing}. " for doing, node in waiting.items()) + why
    if record is None or not record.is_degraded:
        return f"there is no primary now. {why}"
    return (
        f"there is no primary now. {record.primary.node} was running without synchronous replicas,"
        f" so only it is known to have every write. {why}"
    )


def _policy_answer(snapshot: ClusterStatus) -> PolicyAnswer | None:
    if snapshot.configured is None or snapshot.witnesses.issuperset(snapshot.members):
        return None
    primary = snapshot.primary
    standing = EffectivePolicy(
        policy=snapshot.policy,
        policy_mod=snapshot.policy_mod,
        primary=primary,
        durability=snapshot.durability,
        primary_status=None if primary is None else snapshot.nodes.get(primary.node),
    )
    return policy_answer(standing, snapshot.configured)


def answer_of(snapshot: ClusterStatus) -> ClusterAnswer:
    """Build the status response from a snapshot."""
    record, primary, last = snapshot.durability, snapshot.primary, snapshot.last
    return ClusterAnswer(
        cluster=snapshot.cluster,
        epoch=snapshot.epoch,
        primary=None if primary is None else primary.node,
        lease_left_s=snapshot.lease_left_s,
        durability=None if record is None else _durability_answer(record),
        policy=_policy_answer(snapshot),
        diverged=[diverged_answer(each) for each in snapshot.diverged],
        store=StoreAnswer(
            external=snapshot.external_store or None,
            has_majority=snapshot.has_majority,
            leader=snapshot.leader,
            members=[_member_answer(snapshot, node) for node in snapshot.members],
        ),
        source=snapshot.source,
        is_paused=snapshot.pause is not None,
        switchover=None if snapshot.switchover is None else snapshot.switchover.request_id,
        failover=None if snapshot.failover is None else snapshot.failover.request_id,
        last_change=None if last is None else epoch_answer(last, snapshot.cause),
        problems=problems(snapshot),
        objectives=objectives(snapshot),
        notes=[
            *notes(snapshot),
            *(f"{each.node}: {text}" for each in snapshot.nodes.values() for text in each.warnings),
        ],
        nodes=[_node_answer(snapshot, node) for node in snapshot.members],
    )


def _node_answer(snapshot: ClusterStatus, node: NodeId) -> NodeAnswer:
    status, said = snapshot.nodes.get(node), health(snapshot, node)
    distance, in_bytes = behind(snapshot, node), snapshot.position_unit == "bytes"
    placement = snapshot.placements.get(node, Placement())
    shown = NodeAnswer(
        node=node,
        site=placement.site,
        is_dr=placement.is_dr,
        purpose=placement.purpose,
        delay_s=placement.delay_s,
        tag_address=placement.address if placement.purpose else None,
        role=role(snapshot, node).value,
        health=said,
        state=None if node in snapshot.stores else "unreachable",
        is_healthy=said == "ok",
        behind_transactions=None if in_bytes else distance,
        is_in_sync_set=is_in_sync_set(snapshot, node),
        suspicion=suspicion(snapshot, node),
    )
    if status is None:
        return shown
    shown = msgspec.structs.replace(
        shown,
        epoch=status.received.epoch,
        position=status.position_text or str(status.received),
        received=str(status.received),
        applied=str(status.applied),
        diverged_count=sum(each.count for each in snapshot.diverged if each.node == node),
        diverged_path=next((each.path for each in snapshot.diverged if each.node == node), ""),
        reported_at_s=status.wall_s,
    )
    if not is_reporting(snapshot, node):
        return msgspec.structs.replace(
            shown, state=shown.state or "unknown", behind_transactions=None
        )
    return msgspec.structs.replace(
        shown,
        state=status.state,
        is_read_only=status.is_read_only,
        io_thread=status.is_receiving,
        sql_thread=status.is_applying,
        acknowledges=status.acknowledges,
        behind_bytes=distance if in_bytes or distance is None else status.lag_bytes,
        behind_s=status.lag_s if shown.role == Role.REPLICA.value and snapshot.primary else None,
        upstream=status.upstream,
        path=[_hop_answer(each) for each in status.path],
        error=status.error,
        is_disk_full=status.is_disk_full,
        heartbeat_age_s=round(status.heartbeat_age_s, 3) if status.heartbeat else None,
        waiting_commits=status.waiting_commits,
        blocked_on=list(status.blocked_on),
        unexpected_clients=list(status.unexpected_clients),
        doing=status.doing,
    )


def _hop_answer(hop: Hop) -> HopAnswer:
    return HopAnswer(
        node=hop.node,
        behind_transactions=hop.transactions,
        behind_bytes=hop.size_bytes,
        behind_s=round(hop.delay_s, 3),
    )


def _durability_answer(record: DurabilityRecord) -> DurabilityAnswer:
    return DurabilityAnswer(
        epoch=record.epoch,
        primary=record.primary.node,
        acks=record.acks,
        members=[each.node for each in record.members],
        is_lossy=record.is_lossy,
        is_degraded=record.is_degraded,
    )


def _member_answer(snapshot: ClusterStatus, node: NodeId) -> MemberAnswer:
    store = snapshot.stores.get(node)
    if store is None:
        return MemberAnswer(node=node, is_reachable=False)
    return MemberAnswer(
        node=node,
        is_reachable=True,
        leader=store.leader,
        term=store.term,
        commit_index=store.commit_index,
        applied_index=store.applied_index,
        revision=store.revision,
        excluded_reason=store.excluded_reason,
    )


def _primary_health(snapshot: ClusterStatus, status: NodeStatus) -> str:
    if status.waiting_commits:
        waiting = _names(status.blocked_on) or "an acknowledgement"
        return f"blocked: {status.waiting_commits} writes wait for {waiting}"
    if status.is_disk_full:
        return "its disk is full"
    blocker = f": {status.doing}" if status.doing else ""
    if status.is_read_only or snapshot.durability is None:
        return f"writes are disabled{blocker}"
    if snapshot.durability.epoch != snapshot.epoch:
        return f"writes are not enabled yet{blocker}"
    silent_s = _heartbeat_age_s(snapshot, status)
    if silent_s >= NO_HEARTBEAT_AFTER_S:
        return f"has written no heartbeat for {silent_s:.0f} s: does a session lock its tables?"
    return "ok"


def _heartbeat_age_s(snapshot: ClusterStatus, primary: NodeStatus) -> float:
    """Return the heartbeat's age as seen by fully caught-up replicas, or 0 if there are none."""
    ages = [
        each.heartbeat_age_s
        for each in snapshot.nodes.values()
        if each.node != primary.node
        and each.is_healthy_replica
        and each.applied == primary.received
    ]
    return min(ages, default=0.0)


def _replica_health(status: NodeStatus, delay_s: int) -> str:
    if status.is_diverged:
        return f"diverged: {status.error or 'it has transactions that the primary lacks'}"
    if status.is_disk_full:
        return "its disk is full"
    if status.error is not None:
        return status.error
    if not status.is_receiving:
        return "not receiving the log"
    if not status.is_applying:
        return "not applying the log"
    if status.lag_s is not None and status.lag_s >= delay_s + LAGGING_AFTER_S:
        trend = "falling behind" if status.is_lag_growing else "catching up"
        return f"{trend}: {status.lag_s:.0f} s behind the primary"
    return "ok"


def _unwell(snapshot: ClusterStatus) -> list[NodeId]:
    return [node for node in snapshot.members if health(snapshot, node) != "ok"]


def _names(nodes: Iterable[str]) -> str:
    return ", ".join(nodes)
