"""A cluster in three regions with delayed links, and the loss of the primary's region."""

import itertools

from primacy.demo.faults.context import HOST_DOWN_S, FaultContext
from primacy.local.relay_network import RelayNetwork
from primacy.model import NodeId

SITES = {"a": "east", "b": "east", "c": "west", "d": "west", "e": "europe"}
ROUND_TRIPS_MS = {("east", "west"): 60, ("east", "europe"): 80, ("europe", "west"): 140}
SETTINGS = {
    "cluster": {"preferred_site": "east"},
    "durability": {"ack_from": "other-site"},
    "nodes": {name: {"site": site} for name, site in SITES.items()},
}


def delay_links(network: RelayNetwork) -> str:
    """Delay the traffic between regions, and return a description of the layout."""
    for sender, receiver in itertools.permutations(SITES, 2):
        one, other = sorted((SITES[sender], SITES[receiver]))
        # Each direction takes half of the round trip, in seconds.
        network.delay(NodeId(sender), NodeId(receiver), ROUND_TRIPS_MS.get((one, other), 0) / 2000)
    nodes = ", ".join(f"{name} in {site}" for name, site in SITES.items())
    trips = ", ".join(f"{one}-{other} {ms} ms" for (one, other), ms in ROUND_TRIPS_MS.items())
    return f"{nodes}; round trips: {trips}"


async def region(context: FaultContext, primary: NodeId) -> None:
    """Cut off the primary's region, with the data that is in transit, and kill its nodes."""
    epoch = context.epoch
    site = SITES[primary]
    lost = [node for node in context.cluster.nodes if SITES[node] == site]
    context.narrate("demo", f"region {site} is lost, with {' and '.join(lost)}")
    try:
        for inside, outside in itertools.product(lost, context.cluster.nodes.keys() - lost):
            context.network.cut(inside, outside)
            context.network.cut(outside, inside)
        for node in lost:
            context.cluster.kill_host(node)
        await context.replaced(epoch)
        await context.pause(HOST_DOWN_S)
    finally:
        context.network.heal()
        for node in lost:
            context.start(node)
