"""Which node can follow which while their major versions differ. No I/O.

A server replicates from its own or an older major version, and is copied only from its own.
Versions never decide whether a promotion is safe. They only break ties.
"""

from collections.abc import Mapping
from dataclasses import replace

from primacy.cluster.policy import PREFERRED_SITE_WEIGHT, Policy
from primacy.model import NodeId
from primacy.replication.records import NodeStatus
from primacy.replication.upgrade import Series, UpgradeRecord, series_of

NEWER_VERSION_WEIGHT = 4 * PREFERRED_SITE_WEIGHT
"""Subtracted from the priority of a node with a newer version. It outweighs all other ranks."""


def series(status: NodeStatus | None) -> Series:
    """The major version that a node runs or would start. Empty if it does not report one."""
    return series_of(status.version or status.installed_version) if status else ()


def is_newer(one: NodeStatus | None, other: NodeStatus | None) -> bool:
    """Whether both major versions are known and that of `one` is the newer."""
    # An unknown version is the empty tuple, which sorts before every known one.
    return () < series(other) < series(one)


def preferring_oldest(policy: Policy, nodes: Mapping[NodeId, NodeStatus]) -> Policy:
    """Rank last the nodes that some other node could not follow."""
    versions = {status.version or status.installed_version for status in nodes.values()}
    if len(versions) < 2:
        return policy
    lowered_priorities = {
        node: policy.priority.get(node, 0) - NEWER_VERSION_WEIGHT
        for node, status in nodes.items()
        if any(is_newer(status, other) for other in nodes.values())
    }
    return replace(policy, priority={**policy.priority, **lowered_priorities})


def unable_to_follow(nodes: Mapping[NodeId, NodeStatus], node: NodeId) -> list[NodeId]:
    """Return the running nodes whose major version is older than that of `node`."""
    return [
        name
        for name, status in sorted(nodes.items())
        if status.state == "running" and is_newer(nodes.get(node), status)
    ]


def is_due(record: UpgradeRecord | None, version: str, bin_dir: str) -> bool:
    """Whether a rolling upgrade has yet to change a server that runs `version` from `bin_dir`."""
    if record is None or record.phase != "rolling":
        return False
    return (version, bin_dir) != (record.version, record.bin_dir)
