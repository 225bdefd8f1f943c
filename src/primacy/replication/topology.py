"""Computes the replication topology: a star, or a tree rooted at the primary. No I/O.

Members of the sync set attach directly to the primary, so safety does not depend on the tree. When
an upstream is down, its replicas move to the next node towards the primary and return when it
recovers. Nodes reattach in any order; `is_cycle` refuses a step that would form a cycle.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum

import msgspec

from primacy.model import NodeId


class Shape(Enum):
    """The shape of the replication topology."""

    STAR = "star"
    """Every replica pulls from the primary."""
    CASCADE = "cascade"
    """Replicas outside the sync set may pull from another replica."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopologyPolicy:
    """The configured topology."""

    shape: Shape = Shape.STAR
    preferred: Mapping[NodeId, NodeId] = field(default_factory=dict)
    """Each replica's preferred upstream. The default is the primary."""
    children_max: int = 8
    """How many replicas may pull from one replica. The primary has no limit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Replica:
    """The state of a data node other than the primary."""

    node: NodeId
    serves: bool = True
    """The node is streaming the primary's log and can serve it to other replicas."""
    is_member: bool = False
    """The node is in the sync set or about to join it."""


class Hop(msgspec.Struct, frozen=True, array_like=True):
    """A node on the path from the primary, with its lag behind its upstream."""

    node: NodeId
    transactions: int = 0
    size_bytes: int = 0
    delay_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Attachment:
    """The upstream chosen for a replica, and the reason."""

    node: NodeId
    upstream: NodeId
    reason: str


def plan(
    primary: NodeId, replicas: Collection[Replica], policy: TopologyPolicy
) -> dict[NodeId, Attachment]:
    """Choose each replica's upstream, deterministically.

    A replica attaches only to a node that is already attached, so no cycle can form.
    """
    by_name = {each.node: each for each in replicas if each.node != primary}
    wanted = {node: _wanted(primary, by_name[node], policy) for node in by_name}
    wanted_upstreams = {node: up for node, (up, _) in wanted.items()}
    chosen: dict[NodeId, Attachment] = {}
    children: dict[NodeId, int] = {}

    def obstacle(candidate: NodeId) -> str | None:
        if candidate not in by_name:
            return f"{candidate} is not a replica of this cluster"
        if candidate not in chosen:
            return f"the configured upstreams form a cycle through {candidate}"
        if not by_name[candidate].serves:
            return f"{candidate} is not serving its log"
        if children.get(candidate, 0) >= policy.children_max:
            return f"{candidate} serves {policy.children_max} already"
        return None

    # Nodes nearer to the primary go first. Each moves up its chain until a node can serve it.
    for node in sorted(by_name, key=lambda each: (len(way_up(each, wanted_upstreams)), each)):
        upstream, reason = wanted[node]
        tried: set[NodeId] = set()
        while upstream != primary and (why := obstacle(upstream)) is not None:
            reason = why
            tried.add(upstream)
            above = wanted_upstreams.get(upstream, primary)
            upstream = primary if above in tried or above == node else above
        chosen[node] = Attachment(node=node, upstream=upstream, reason=reason)
        children[upstream] = children.get(upstream, 0) + 1
    return chosen


def way_up(node: NodeId, upstreams: Mapping[NodeId, NodeId]) -> list[NodeId]:
    """List a node's chain of upstreams, ending at the root or at the first repeated node."""
    way: list[NodeId] = []
    seen = {node}
    above = upstreams.get(node)
    while above is not None:
        way.append(above)
        if above in seen:
            break
        seen.add(above)
        above = upstreams.get(above)
    return way


def is_cycle(node: NodeId, path: Sequence[NodeId]) -> bool:
    """Whether `node` would pull from itself: `path` leads from the primary to the upstream."""
    return node in path


def _wanted(primary: NodeId, replica: Replica, policy: TopologyPolicy) -> tuple[NodeId, str]:
    """Return the upstream that a replica should have if all nodes are up, and the reason."""
    if policy.shape is Shape.STAR:
        return primary, "all replicas replicate directly from the primary"
    if replica.is_member:
        return primary, "a member of the sync set pulls from the primary itself"
    preferred = policy.preferred.get(replica.node, primary)
    if preferred == primary:
        return primary, "no other upstream is preferred"
    return preferred, f"{preferred} is preferred"
