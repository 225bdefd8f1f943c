"""Reads the store records that changes of nodes depend on."""

from collections.abc import Collection

from primacy.clock import Clock
from primacy.cluster.control.status_reader import read_statuses
from primacy.config import Config
from primacy.consensus.membership import Target
from primacy.coordination.api import Store
from primacy.coordination.records import read, read_prefix
from primacy.model import NodeId, Revision
from primacy.node.store.access import singles_of
from primacy.replication.records import (
    CONFIG_SEEN_PREFIX,
    NODES_PREFIX,
    PRIMARY_KEY,
    ConfigSeen,
    NodeStatus,
    PrimaryRecord,
    decoded,
)

POLL_S = 0.2
REPORT_WITHIN_S = 5.0
"""A running data node publishes its status every second."""


def target_of(config: Config) -> Target:
    """Return the voters and the learners that the store should have under this configuration."""
    return Target(config.voters, tuple(sorted(set(config.members) - set(config.voters))))


async def files_seen(store: Store) -> dict[NodeId, ConfigSeen]:
    """Return each node's report of which configuration file it has."""
    records = await read_prefix(store, CONFIG_SEEN_PREFIX, ConfigSeen)
    return {seen.node: seen for seen in records.values()}


async def reachable_members(config: Config) -> list[NodeId]:
    """The members of the store that answer and know a leader."""
    async with singles_of(config) as singles:
        statuses = await read_statuses(singles)
    return [name for name, status in statuses.items() if status.leader is not None]


async def statuses_since(store: Store, revision: Revision) -> dict[NodeId, NodeStatus]:
    """The node statuses published after `revision`. An older one may be from a dead node."""
    items = (await store.range(NODES_PREFIX, is_prefix=True)).items
    fresh = [decoded(NodeStatus, item.value) for item in items if item.mod > revision]
    return {status.node: status for status in fresh}


def is_healthy(status: NodeStatus, primary: PrimaryRecord | None) -> bool:
    """Whether the node is the writable primary or a working replica of it."""
    if primary is None:
        return False
    if status.node == primary.node:
        return not status.is_read_only
    return status.is_healthy_replica and status.applied.epoch == primary.epoch


async def successor(
    store: Store, config: Config, leaving: Collection[str], clock: Clock
) -> NodeId | None:
    """Choose the healthy node that takes over from a primary among the `leaving` nodes."""
    nodes = config.nodes
    able = [n for n in config.active_nodes if n not in leaving and not nodes[n].never_promote]
    healthy = await healthy_nodes(store, able, clock)
    return max(healthy, key=lambda n: (not nodes[n].upstream, nodes[n].priority), default=None)


async def healthy_nodes(store: Store, nodes: list[NodeId], clock: Clock) -> list[NodeId]:
    """Those of the data `nodes` that report good health within a few seconds."""
    since = (await store.range(PRIMARY_KEY)).revision
    deadline_s = clock.now_s() + REPORT_WITHIN_S
    while True:
        primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
        fresh = await statuses_since(store, since)
        healthy = [name for name in nodes if name in fresh and is_healthy(fresh[name], primary)]
        if healthy == nodes or clock.now_s() > deadline_s:
            return healthy
        await clock.sleep(POLL_S)
