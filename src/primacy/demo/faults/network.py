"""Network partitions between nodes. Clients can still reach every node."""

from collections.abc import Iterable

from primacy.demo.faults.context import HOST_AWAY_S, FaultContext
from primacy.local.nodes import LOG_PORTS, STORE_PORTS
from primacy.model import NodeId

Link = tuple[NodeId, NodeId]
"""A directed link, as (sender, receiver)."""


async def partition(stage: FaultContext, primary: NodeId) -> None:
    """Partition the primary's host from all other hosts, in both directions."""
    out, back = _links(stage, primary)
    await _cut(stage, [*out, *back], f"{primary} is cut off from all other hosts")


async def one_way(stage: FaultContext, primary: NodeId) -> None:
    """Block the primary's incoming traffic and, after recovery, the next primary's outgoing."""
    _, back = _links(stage, primary)
    await _cut(stage, back, f"{primary} can send but not receive")
    await stage.healed()
    await stage.calm()
    next_primary = stage.scene.primary or primary
    out, _ = _links(stage, next_primary)
    await _cut(stage, out, f"{next_primary} can receive but not send")


async def store_cut(stage: FaultContext, primary: NodeId) -> None:
    """Partition the primary from the other store members, but not from its replicas."""
    out, back = _links(stage, primary)
    nodes = stage.cluster.nodes.values()
    ports = {node.ports[name] for node in nodes for name in STORE_PORTS}
    await _cut(stage, [*out, *back], f"{primary} is cut off from the store", ports=ports)


async def log_cut(stage: FaultContext, primary: NodeId) -> None:
    """Partition the primary from its replicas, but not from the store."""
    out, back = _links(stage, primary)
    node = stage.cluster.nodes[primary]
    port = next(node.ports[name] for name in LOG_PORTS if name in node.ports)
    await _cut(stage, [*out, *back], f"{primary} is cut off from its replicas", ports={port})


def _links(stage: FaultContext, node: NodeId) -> tuple[list[Link], list[Link]]:
    """Return a node's outgoing and incoming links."""
    others = [each for each in stage.scene.nodes if each != node]
    return [(node, each) for each in others], [(each, node) for each in others]


async def _cut(
    stage: FaultContext, links: Iterable[Link], what: str, *, ports: Iterable[int] = ()
) -> None:
    epoch = stage.epoch
    network = stage.network
    stage.say("demo", what)
    try:
        for sender, receiver in links:
            network.cut(sender, receiver, ports=frozenset(ports))
        await stage.replaced(epoch)
        await stage.pause(HOST_AWAY_S)
    finally:
        network.heal()
        stage.say("demo", "the network is repaired")
