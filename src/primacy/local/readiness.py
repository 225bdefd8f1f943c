"""Decide from the store and the listening ports whether a cluster is ready for clients.

Each function that returns problems returns none once the cluster is ready. `since_s` is the
wall-clock time of the start, since the store may still have statuses from an earlier run.
"""

from collections.abc import Collection

from primacy.clock import Clock
from primacy.cluster.control.health import health_problems
from primacy.cluster.view import StoreView
from primacy.cluster.view_builder import Records
from primacy.codes import ReasonCode
from primacy.config import Config
from primacy.coordination.api import Store
from primacy.coordination.pagination import read_all
from primacy.model import NodeId
from primacy.replication.records import PREFIX
from primacy.runtime.ports import is_listening


async def read_view(store: Store, clock: Clock) -> StoreView:
    """Read the cluster's current records."""
    listing = await read_all(store, PREFIX)
    # The records are read as an agent would read them, but on behalf of no node.
    records = Records(NodeId(""), clock.now_s())
    records.load(listing.items, listing.revision, clock.now_s())
    return records.view(clock.now_s(), clock.wall_s())


def primary_problems(view: StoreView, nodes: Collection[NodeId], since_s: float) -> list[str]:
    """Return why none of `nodes` has reported itself a writable primary since a wall-clock time."""
    if view.primary is None or view.primary.node not in nodes:
        statuses = (view.nodes[name] for name in nodes if name in view.nodes)
        failing = (each for each in statuses if each.doing_code == ReasonCode.ACTION_FAILED)
        failures = [f"{each.node}: {each.doing}" for each in failing]
        return ["no primary has been elected", *failures]
    status = view.nodes.get(view.primary.node)
    if status is None or status.wall_s < since_s or status.is_read_only:
        return [f"{view.primary.node} does not accept writes yet"]
    return []


def cluster_problems(
    config: Config, view: StoreView, nodes: Collection[NodeId], since_s: float
) -> list[str]:
    """Return why `nodes` are not all in sync and listening. Ignores reports before `since_s`."""
    if config.store.only:
        return [problem for name in nodes for problem in _closed_ports(config, name)]
    # After a major upgrade, one replica is held at the old version, and stays stopped.
    held_node = view.upgrade.held if view.upgrade is not None and view.upgrade.holds else None
    data_nodes = [name for name in config.data_nodes if name in nodes and name != held_node]
    is_synchronous = view.durability is not None and view.durability.acks > 0
    # Passive nodes and cascading replicas are not expected in the sync set.
    direct_nodes = set(config.active_nodes) - set(config.upstreams)
    in_sync = [name for name in data_nodes if is_synchronous and name in direct_nodes]
    return (
        primary_problems(view, nodes, since_s)
        or health_problems(view, data_nodes, in_sync, config.ack_sites)
        or [f"{name} is starting" for name in data_nodes if view.nodes[name].wall_s < since_s]
        or [problem for name in nodes for problem in _closed_ports(config, name)]
    )


def _closed_ports(config: Config, name: NodeId) -> list[str]:
    """Report the node's router ports that do not accept connections.

    The API's port is left out: a running agent has opened it, and a probe would load the API.
    """
    node = config.node(name)
    addresses = [node.rw, node.ro]
    return [f"{name} is not listening on {each}" for each in addresses if not is_listening(each)]
