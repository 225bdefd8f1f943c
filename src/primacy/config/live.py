"""The part of a configuration that changes while a process runs: nodes, delays, backups, clients.

When nodes are added, removed or moved, agents and routers call `adopt_nodes` on the `Config` that
they started with. Long-lived code must therefore not copy the node list. It reads `config.nodes`
when it needs it, or holds a `NodeMap`.

A `Config` is frozen, so the `adopt_` functions write to it through `vars`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

from primacy.config.changes import VERSION_KEY, Changed, changes
from primacy.config.node import Node
from primacy.config.sections import Config
from primacy.coordination.url import is_same_store
from primacy.model import NodeId


class NodeMap[V](Mapping[NodeId, V]):
    """A read-only view with one value, usually an address, for each current node."""

    def __init__(
        self, config: Config, value_of: Callable[[Node], V], *, data_only: bool = False
    ) -> None:
        self._config = config
        self._value_of = value_of
        self._data_only = data_only

    def __getitem__(self, name: NodeId) -> V:
        node = self._config.nodes[name]
        if self._data_only and not node.database:
            raise KeyError(name)
        return self._value_of(node)

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._config.data_nodes if self._data_only else self._config.members)

    def __len__(self) -> int:
        return sum(1 for _ in self)


def adopt_nodes(config: Config, newer: Config) -> None:
    """Give `config` the nodes of `newer`, and the settings that depend on them."""
    keys = {"nodes_version", "dr_site", "preferred_site", "return_to_preferred"}
    cluster = config.cluster.model_copy(update=newer.cluster.model_dump(include=keys))
    vars(config).update(cluster=cluster, nodes=newer.nodes, durability=newer.durability)


def adopt_sites(config: Config, newer: Config) -> None:
    """Give the nodes of `config` their locations in `newer`, by which routers choose replicas."""
    vars(config)["nodes"] = {
        name: node.model_copy(update={"site": newer.nodes.get(name, node).site})
        for name, node in config.nodes.items()
    }


def adopt_live_settings(config: Config, newer: Config) -> bool:
    """Take the settings of `newer` and return True, unless one of them needs a restart.

    A replica's new delay is taken in any case, since the operator may be raising it to keep a
    mistaken transaction from being applied.
    """
    is_live = needs_no_restart(changes(config, newer))
    if delays := changed_delays(config, newer):
        nodes = {n: config.nodes[n].model_copy(update={"delay_s": s}) for n, s in delays.items()}
        vars(config)["nodes"] = {**config.nodes, **nodes}
    if is_live:
        keys = {"unix_users", "server_version"}
        cluster = config.cluster.model_copy(update=newer.cluster.model_dump(include=keys))
        sections = {name: getattr(newer, name) for name in ("backup", "notify", "router", "store")}
        vars(config).update(cluster=cluster, **sections)
    return is_live


def needs_no_restart(changed: Sequence[Changed]) -> bool:
    return bool(changed) and all(map(_is_live, changed))


def _is_live(change: Changed) -> bool:
    """Whether a change needs no restart. A delay can change, but cannot be turned on or off."""
    if change.key.endswith(".delay_s"):
        return all(each.isdigit() and int(each) for each in (change.before, change.after))
    if change.key == "store.url":  # The values are quoted.
        return is_same_store(change.before[1:-1], change.after[1:-1])
    is_listed = change.key in ("router.allow", "cluster.unix_users", VERSION_KEY)
    return is_listed or change.key.startswith(("backup.", "notify."))


def changed_delays(before: Config, after: Config) -> dict[NodeId, int]:
    """The new delays of the replicas that are delayed in both configurations."""
    old = before.delays_s
    return {
        node: delay_s
        for node, delay_s in after.delays_s.items()
        if old.get(node, delay_s) != delay_s
    }
