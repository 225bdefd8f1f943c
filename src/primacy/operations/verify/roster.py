"""Decides which replicas can take part in a comparison now."""

from collections.abc import Collection, Mapping

from primacy.config import Config
from primacy.coordination.api import Store
from primacy.coordination.records import read, read_prefix
from primacy.model import Member, NodeId
from primacy.node.policy import compared_nodes as compared_nodes
from primacy.replication.records import NODES_PREFIX, PRIMARY_KEY, NodeStatus, PrimaryRecord
from primacy.replication.suspicion import COPIES_PREFIX, CopyRecord, has_vote


async def read_statuses(store: Store) -> dict[NodeId, NodeStatus]:
    statuses = await read_prefix(store, NODES_PREFIX, NodeStatus)
    return {status.node: status for status in statuses.values()}


async def has_new_copy(store: Store, nodes: Collection[NodeId]) -> bool:
    """Whether one of these nodes has a copy that gets its vote only through a comparison.

    That is a clone, which may repeat its donor's mistakes. `has_vote` is given no suspects here,
    because only the origin of the copy matters.
    """
    records = await read_prefix(store, COPIES_PREFIX, CopyRecord)
    copies = {NodeId(node): record for node, record in records.items()}
    return any(
        not has_vote(Member(node, status.incarnation), copies, {})
        for node, status in (await read_statuses(store)).items()
        if node in nodes and status.incarnation
    )


def obstacles(
    config: Config, primary: PrimaryRecord, statuses: Mapping[NodeId, NodeStatus]
) -> dict[NodeId, str]:
    """Return for each replica why it cannot be compared, or an empty string if it can."""
    return {
        node: _obstacle(statuses.get(node), primary)
        for node in compared_nodes(config)
        if node != primary.node
    }


async def replicating_copies(config: Config, store: Store, node: NodeId) -> frozenset[Member]:
    """Return the copies that can be compared, or none if `node` is not the primary."""
    primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
    if primary is None or primary.node != node:
        return frozenset()
    statuses = await read_statuses(store)
    reasons = obstacles(config, primary, statuses)
    ready = [statuses[each] for each, reason in reasons.items() if not reason]
    replicas = (Member(each.node, each.incarnation) for each in ready if each.incarnation)
    return frozenset({Member(primary.node, primary.incarnation), *replicas})


def _obstacle(status: NodeStatus | None, primary: PrimaryRecord) -> str:
    if status is None or status.state != "running" or status.incarnation is None:
        return "its database is not running"
    if status.following_epoch != primary.epoch or status.is_diverged or not status.is_applying:
        return "it does not replicate from the primary"
    if status.error is not None or not status.is_receiving:
        return "its replication has stopped"
    return ""
