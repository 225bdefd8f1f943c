"""Network partitions between nodes. Clients can still reach every node."""

from collections.abc import Iterable

from primacy.demo.faults.context import HOST_DOWN_S, FaultContext
from primacy.local.nodes import LOG_PORTS, STORE_PORTS
from primacy.model import NodeId

Link = tuple[NodeId, NodeId]
"""A directed link, as (sender, receiver)."""


async def partition(context: FaultContext, primary: NodeId) -> None:
    """Partition the primary's host from all other hosts, in both directions."""
    out, back = _links(context, primary)
    await _cut(context, [*out, *back], f"{primary} is cut off from all other hosts")


async def one_way(context: FaultContext, primary: NodeId) -> None:
    """Block the primary's incoming traffic and, after recovery, the next primary's outgoing."""
    _, back = _links(context, primary)
    await _cut(context, back, f"{primary} can send but not receive")
    await context.healed()
    await context.wait_for_catch_up()
    next_primary = context.observer.primary or primary
    out, _ = _links(context, next_primary)
    await _cut(context, out, f"{next_primary} can receive but not send")


async def store_cut(context: FaultContext, primary: NodeId) -> None:
    """Partition the primary from the other store members, but not from its replicas."""
    out, back = _links(context, primary)
    nodes = context.cluster.nodes.values()
    ports = {node.ports[name] for node in nodes for name in STORE_PORTS}
    await _cut(context, [*out, *back], f"{primary} is cut off from the store", ports=ports)


async def log_cut(context: FaultContext, primary: NodeId) -> None:
    """Partition the primary from its replicas, but not from the store."""
    out, back = _links(context, primary)
    node = context.cluster.nodes[primary]
    # The port from which replicas receive the log depends on the engine.
    port = next(node.ports[name] for name in LOG_PORTS if name in node.ports)
    await _cut(context, [*out, *back], f"{primary} is cut off from its replicas", ports={port})


def _links(context: FaultContext, node: NodeId) -> tuple[list[Link], list[Link]]:
    """Return a node's outgoing and incoming links."""
    others = [each for each in context.observer.nodes if each != node]
    return [(node, each) for each in others], [(each, node) for each in others]


async def _cut(
    context: FaultContext, links: Iterable[Link], what: str, *, ports: Iterable[int] = ()
) -> None:
    """Cut the links until there is a new primary. Without `ports`, all ports are cut."""
    epoch = context.epoch
    network = context.network
    context.narrate("demo", what)
    try:
        for sender, receiver in links:
            network.cut(sender, receiver, ports=frozenset(ports))
        await context.replaced(epoch)
        await context.pause(HOST_DOWN_S)
    finally:
        network.heal()
        context.narrate("demo", "the network is repaired")
