"""Announces the feature level that this node supports, and records the cluster's on its disk."""

import asyncio
from pathlib import Path

from primacy.cluster import features
from primacy.coordination.api import Store
from primacy.engines.layout import Layout
from primacy.errors import PrimacyError
from primacy.health.doctor.releases import router_level
from primacy.node.components import Components
from primacy.node.lifecycle import read_pid_file
from primacy.runtime.features import NEWEST_LEVEL, FeatureGate, declared_level
from primacy.telemetry import Event

RETRY_AFTER_S = 0.1
CHECK_EVERY_S = 1.0

SQLITE_SERVER = "primacy.engines.sqlite.server"


async def sync_feature_level(parts: Components, store: Store, agent: str) -> None:
    """Run until the cluster has reached this release's level. `agent` names this process.

    Raises `Rejected` if the cluster is at a level that this release does not support.
    """
    state_dir = parts.config.state_dir(parts.node)
    gate = FeatureGate(state_dir)
    is_blank = parts.node in parts.config.data_nodes and not Layout(state_dir).data.exists()
    announced_support = None
    while True:
        try:
            # A node without data may belong to a new cluster, which begins at the newest level.
            if is_blank:
                await features.start_at_newest(store)
                is_blank = False
            own_level = min(supported_level(state_dir), router_level(parts.config, parts.node))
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
        if level == support.level == NEWEST_LEVEL:
            parts.events(Event("feature-level", {"level": level}))
            return
        await parts.clock.sleep(CHECK_EVERY_S)


def supported_level(state_dir: Path) -> int:
    """Return this release's level, or the lower one of a SQLite server that is still running.

    Such a server outlives an upgrade of its agent, and holds the level back until it restarts.
    """
    pid_file = Layout(state_dir).run / "db.pid"
    server = read_pid_file(pid_file, lambda arguments: SQLITE_SERVER in arguments)
    if server is None:
        return NEWEST_LEVEL
    return min(NEWEST_LEVEL, declared_level(pid_file, server.pid))
