"""Derive the status response from the store's records, without I/O.

Tables and JSON use the same response. Without a majority, it shows one member's local copy and
marks it as possibly stale.

A finding is shown in one of three ways: as a *problem*, as a *note* in full text, or only by the
name of its check, with a pointer to `primacy doctor`.
"""

from collections.abc import Sequence

import msgspec

from primacy.cluster.control.answers import (
    ClusterAnswer,
    DurabilityAnswer,
    HopAnswer,
    MemberAnswer,
    NodeAnswer,
    PolicyAnswer,
    StoreAnswer,
    epoch_answer,
)
from primacy.cluster.control.diverged import diverged_answer
from primacy.cluster.control.durability import EffectivePolicy, policy_answer
from primacy.cluster.control.findings import cluster_findings, objectives
from primacy.cluster.control.left_behind import left_behind_answers, slot_answers
from primacy.cluster.control.node_health import (
    STALE_AFTER_S,
    delay_in_force,
    health,
    is_reporting,
    role,
)
from primacy.cluster.control.roster import Placement
from primacy.cluster.control.status_snapshot import ClusterStatus
from primacy.cluster.policy import layout_note
from primacy.model import Finding, NodeId, Role
from primacy.replication.records import (
    DurabilityRecord,
)
from primacy.replication.topology import Hop


def is_in_sync_set(snapshot: ClusterStatus, node: NodeId) -> bool:
    status = snapshot.nodes.get(node)
    record = snapshot.durability
    return record is not None and status is not None and record.names(node, status.incarnation)


def behind(snapshot: ClusterStatus, node: NodeId) -> int | None:
    """How much of the primary's log the node has not applied, or None if that is unknown.

    The unit is bytes or transactions, as `snapshot.position_unit` says.
    """
    if snapshot.primary is None or role(snapshot, node) is not Role.REPLICA:
        return None
    status = snapshot.nodes.get(node)
    primary = snapshot.nodes.get(snapshot.primary.node)
    if status is None or primary is None or status.is_diverged:
        return None
    if status.state != "running" or primary.state != "running":
        return None
    return max(0, primary.received.sequence - status.applied.sequence)


def suspicion(snapshot: ClusterStatus, node: NodeId) -> dict[str, float]:
    """Return the phi of `node` according to each node that is still reporting.

    A phi of 8 means that a live node stays silent this long once in 10^8 times.
    """
    return {
        each.node: each.suspicion[node]
        for each in snapshot.nodes.values()
        if node in each.suspicion and snapshot.read_at_s - each.wall_s <= STALE_AFTER_S
    }


def problems(snapshot: ClusterStatus) -> list[str]:
    """List the problems of the cluster's nodes and roles, most urgent first."""
    return [each.message for each in cluster_findings(snapshot) if each.is_problem]


UNFINISHED = ("configuration", "jobs", "processes")
"""The checks that report a change which has not taken effect everywhere."""


_SPELLED_OUT = ("database", "writers", "host-names")
"""The checks whose findings are notes whatever their severity."""


def is_note(finding: Finding) -> bool:
    """Whether a status spells out a risk, rather than leaving it to `primacy doctor`."""
    is_urgent = finding.status == "critical" or finding.name in _SPELLED_OUT
    is_urgent |= finding.status == "warning" and finding.name in UNFINISHED
    return is_urgent and not finding.is_problem


def notes(snapshot: ClusterStatus) -> list[str]:
    """List consequences of the chosen configuration that an operator might not expect."""
    policy = snapshot.policy or snapshot.configured
    if policy is None:
        return []
    # Replicas with a purpose, and those kept for disaster recovery, do not count.
    reserved_count = sum(bool(each.purpose or each.is_dr) for each in snapshot.placements.values())
    data_node_count = len(snapshot.members) - len(snapshot.witnesses) - reserved_count
    note = layout_note(data_node_count, acks=policy.acks, on_timeout=policy.on_timeout)
    return [note] if note and data_node_count else []


def _policy_answer(snapshot: ClusterStatus) -> PolicyAnswer | None:
    if snapshot.configured is None or snapshot.witnesses.issuperset(snapshot.members):
        return None
    primary = snapshot.primary
    effective = EffectivePolicy(
        policy=snapshot.policy,
        policy_mod=snapshot.policy_mod,
        primary=primary,
        durability=snapshot.durability,
        primary_status=None if primary is None else snapshot.nodes.get(primary.node),
    )
    return policy_answer(effective, snapshot.configured)


def answer_of(snapshot: ClusterStatus, findings: Sequence[Finding] | None = None) -> ClusterAnswer:
    """Build the status response. Without `findings`, it has those that the snapshot alone shows."""
    findings = cluster_findings(snapshot) if findings is None else findings
    record = snapshot.durability
    primary = snapshot.primary
    last = snapshot.last  # The history record of the newest epoch.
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
        backup_proof=snapshot.proofs.success if snapshot.proofs else None,
        is_paused=snapshot.pause is not None,
        switchover=None if snapshot.switchover is None else snapshot.switchover.request_id,
        failover=None if snapshot.failover is None else snapshot.failover.request_id,
        last_change=None
        if last is None
        else epoch_answer(last, snapshot.cause, snapshot.cause_code),
        problems=[each.message for each in findings if each.is_problem],
        findings=list(findings),
        objectives=objectives(snapshot),
        comparison=snapshot.comparison,
        left_behind=left_behind_answers(snapshot),
        logical_slots=slot_answers(snapshot),
        notes=[
            *notes(snapshot),
            *(f"{each.node}: {text}" for each in snapshot.nodes.values() for text in each.warnings),
            *(each.message for each in findings if is_note(each)),
        ],
        nodes=[_node_answer(snapshot, node) for node in snapshot.members],
    )


def _node_answer(snapshot: ClusterStatus, node: NodeId) -> NodeAnswer:
    """Build a node's entry from its configuration, its last position and its current state.

    The position is added only if the node has ever reported, and the state only if it still does.
    """
    status = snapshot.nodes.get(node)
    description = health(snapshot, node)
    distance = behind(snapshot, node)
    in_bytes = snapshot.position_unit == "bytes"
    placement = snapshot.placements.get(node, Placement())
    answer = NodeAnswer(
        node=node,
        site=placement.site,
        is_dr=placement.is_dr,
        purpose=placement.purpose,
        delay_s=delay_in_force(snapshot, node),
        tag_address=placement.address if placement.purpose else None,
        role=role(snapshot, node).value,
        health=description,
        state=None if node in snapshot.stores else "unreachable",
        is_healthy=description == "ok",
        behind_transactions=None if in_bytes else distance,
        is_in_sync_set=is_in_sync_set(snapshot, node),
        suspicion=suspicion(snapshot, node),
    )
    if status is None:
        return answer
    answer = msgspec.structs.replace(
        answer,
        epoch=status.received.epoch,
        position=status.position_text or str(status.received),
        received=str(status.received),
        applied=str(status.applied),
        diverged_count=sum(each.count for each in snapshot.diverged if each.node == node),
        diverged_path=next(
            (it.path for it in snapshot.diverged if it.node == node and it.path), ""
        ),
        reported_at_s=status.wall_s,
    )
    if not is_reporting(snapshot, node):
        return msgspec.structs.replace(
            answer, state=answer.state or "unknown", behind_transactions=None
        )
    return msgspec.structs.replace(
        answer,
        state=status.state,
        version=status.version or None,
        is_read_only=status.is_read_only,
        io_thread=status.is_receiving,
        sql_thread=status.is_applying,
        acknowledges=status.acknowledges,
        behind_bytes=distance if in_bytes or distance is None else status.lag_bytes,
        behind_s=status.lag_s if answer.role == Role.REPLICA.value and snapshot.primary else None,
        upstream=status.upstream,
        path=[_hop_answer(each) for each in status.path],
        error=status.error,
        is_disk_full=status.is_disk_full,
        heartbeat_age_s=round(status.heartbeat_age_s, 3) if status.heartbeat else None,
        waiting_commits=status.waiting_commits,
        blocked_on=list(status.blocked_on),
        unexpected_clients=list(status.unexpected_clients),
        doing=status.doing,
        unchecked=status.unchecked,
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
