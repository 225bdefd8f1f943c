"""The cluster-wide feature level, kept in any `Store`.

Every agent announces the level that its node supports. When all nodes support a higher level, any
of them raises the cluster's. See `primacy.runtime.features` for what a level means.
"""

from collections.abc import Collection

import msgspec

from primacy.coordination.api import Compare, KeyValue, Put, Store, Txn, absent, unchanged
from primacy.coordination.records import read
from primacy.model import NodeId, Revision
from primacy.replication.records import (
    CONFIG_SEEN_PREFIX,
    EPOCH_KEY,
    ConfigSeen,
    decoded,
    encoded,
)
from primacy.runtime.features import FIRST_LEVEL, NEWEST_LEVEL, Level, level_too_low
from primacy.runtime.features import LEVEL_KEY as LEVEL_KEY

SUPPORT_PREFIX = "cluster/features/nodes/"


class Support(msgspec.Struct, frozen=True):
    """The highest level that all processes of one node support."""

    level: int
    agent: str
    """The agent process that announced it. An earlier release that is started afterwards leaves
    this record in place, but reports another process in its `ConfigSeen`."""


async def cluster_level(store: Store) -> int:
    return (await _read_level(store))[0]


async def require_level(store: Store, needed: Level, what: str) -> None:
    """Raise `Rejected`, naming `what`, unless the cluster has reached `needed`."""
    level = await cluster_level(store)
    if level < needed:
        raise level_too_low(what, needed, level)


async def require_current(store: Store) -> None:
    """Raise `Rejected` if the cluster may have nodes of a release before 0.8.0."""
    if await cluster_level(store) < Level.V9 and (await store.range(EPOCH_KEY)).items:
        await require_level(store, Level.V9, "this command")


async def start_at_newest(store: Store) -> None:
    """Give a cluster that has never had a primary the newest level."""
    await store.txn(Txn((absent(EPOCH_KEY), absent(LEVEL_KEY)), (_put_level(NEWEST_LEVEL),)))


async def announce(store: Store, node: NodeId, support: Support) -> None:
    await store.txn(Txn(then=(Put(SUPPORT_PREFIX + node, encoded(support)),)))


async def node_levels(store: Store, nodes: Collection[NodeId]) -> dict[NodeId, int]:
    """The level that each node supports."""
    return (await _read_support(store, nodes))[0]


async def raise_level(store: Store, nodes: Collection[NodeId]) -> int:
    """Raise the level to what all `nodes` support, and return the level in effect."""
    level, mod = await _read_level(store)
    levels, compares = await _read_support(store, nodes)
    common = min(levels.values())
    if common <= level:
        return level
    result = await store.txn(Txn((unchanged(LEVEL_KEY, mod), *compares), (_put_level(common),)))
    return common if result.is_success else level


def _put_level(level: int) -> Put:
    return Put(LEVEL_KEY, msgspec.msgpack.encode(level))


async def _read_level(store: Store) -> tuple[int, Revision]:
    level, mod = await read(store, LEVEL_KEY, int)
    return (FIRST_LEVEL if level is None else level), mod


async def _read_support(
    store: Store, nodes: Collection[NodeId]
) -> tuple[dict[NodeId, int], list[Compare]]:
    """Return the level that each node supports, and comparisons for a transaction.

    A node counts as `FIRST_LEVEL` unless its present agent has announced a level. The comparisons
    fail if any of the agents that did so has restarted since.
    """
    items: dict[str, KeyValue] = {}
    for prefix in (SUPPORT_PREFIX, CONFIG_SEEN_PREFIX):
        items |= {item.key: item for item in (await store.range(prefix, is_prefix=True)).items}
    levels = dict.fromkeys(nodes, FIRST_LEVEL)
    compares = []
    for node in nodes:
        announced = items.get(SUPPORT_PREFIX + node)
        seen = items.get(CONFIG_SEEN_PREFIX + node)
        if announced is None or seen is None:
            continue
        support = decoded(Support, announced.value)
        if support.agent == decoded(ConfigSeen, seen.value).agent:
            levels[node] = support.level
            compares.append(unchanged(seen.key, seen.mod))
    return levels, compares
