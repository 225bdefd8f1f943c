"""Announces the feature level that this node supports, and records the cluster's on its disk."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from primacy.cluster import features
from primacy.coordination.api import Store
from primacy.engines.layout import Layout
from primacy.errors import PrimacyError
from primacy.node.components import Components
from primacy.node.lifecycle import read_pid_file
from primacy.runtime.features import (
    NEWEST_LEVEL,
    STOP_AND_START,
    FeatureGate,
    Level,
    declared_level,
)
from primacy.sharding import MAP_KEY
from primacy.telemetry import Event

RETRY_AFTER_S = 0.1
CHECK_EVERY_S = 1.0
CLIENTS_RETURN_WITHIN_S = 15.0
"""How long a client may take to reconnect to the store after an agent has restarted."""

SQLITE_SERVER = "primacy.engines.sqlite.server"


async def sync_feature_level(
    parts: Components,
    store: Store,
    agent: str,
    may_serve: asyncio.Event,
    old_shard_clients: Callable[[], list[str]] = list,
) -> None:
    """Run until the cluster has reached this release's level. `agent` names this process.

    It sets `may_serve` once the level shows that no node is older than release 0.8.0. Raises
    `Rejected` if the cluster is at a level that this release does not support.

    At level 10, the shards refuse the sharded drivers and gateways of release 0.8.0. Those that are
    connected to this node's member of the store therefore keep the level at 9.
    """
    state_dir = parts.config.state_dir(parts.node)
    gate = FeatureGate(state_dir)
    if gate.allows(Level.V9):
        may_serve.set()
    is_new = not gate.is_recorded
    announced_support, reported_level = None, 0
    seen_s = parts.clock.now_s()  # When such a client may last have been connected.
    while True:
        try:
            if is_new:  # It may belong to a new cluster, which begins at the newest level.
                await features.start_at_newest(store)
                is_new = False
            own_level = supported_level(state_dir)
            seen_s = parts.clock.now_s() if old_shard_clients() else seen_s
            may_return = parts.clock.now_s() - seen_s < CLIENTS_RETURN_WITHIN_S
            if may_return and not gate.allows(Level.V10) and await is_sharded_below_10(store):
                own_level = min(own_level, Level.V9.value)
            support = features.Support(own_level, agent)
            if support != announced_support:
                await features.announce(store, parts.node, support)
                announced_support = support
            level = await features.raise_level(store, parts.config.members)
            await asyncio.to_thread(gate.record, level)
        except PrimacyError, OSError:
            await parts.clock.sleep(RETRY_AFTER_S)  # Other tasks report the store and the disk.
            continue
        gate.check_supported()
        if level >= Level.V9:
            may_serve.set()
        elif level != reported_level:
            reported_level = level
            parts.events(Event("upgrade-incomplete", {"level": level, "remedy": STOP_AND_START}))
        if level == support.level == NEWEST_LEVEL:
            parts.events(Event("feature-level", {"level": level}))
            return
        await parts.clock.sleep(CHECK_EVERY_S if may_serve.is_set() else RETRY_AFTER_S)


async def is_sharded_below_10(store: Store) -> bool:
    has_map = bool((await store.range(MAP_KEY)).items)
    return has_map and await features.cluster_level(store) < Level.V10


def supported_level(state_dir: Path) -> int:
    """Return this release's level, or the lower one of a SQLite server that is still running.

    Such a server outlives an upgrade of its agent, and holds the level back until it restarts.
    """
    pid_file = Layout(state_dir).run / "db.pid"
    server = read_pid_file(pid_file, lambda arguments: SQLITE_SERVER in arguments)
    if server is None:
        return NEWEST_LEVEL
    return min(NEWEST_LEVEL, declared_level(pid_file, server.pid))
