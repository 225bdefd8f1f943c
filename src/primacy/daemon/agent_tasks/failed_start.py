"""Restarts the agent when its server cannot start and the configuration file has changed.

A rolling restart needs a primary, and a bad setting can leave the cluster without one. This way,
applying the previous file always undoes it.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from primacy.cluster.actions import Start
from primacy.cluster.snapshot import SnapshotSlot
from primacy.config.changes import changes
from primacy.errors import Rejected
from primacy.node.components import Components
from primacy.operations.config_sync import parsed
from primacy.telemetry import Event
from primacy.textfile import read_text

CHECK_EVERY_S = 2.0


async def restart_for_new_settings(
    parts: Components, snapshots: SnapshotSlot, restart: Callable[[], None]
) -> None:
    section = f"{parts.config.cluster.engine}."
    while True:
        await parts.clock.sleep(CHECK_EVERY_S)
        # `failures` names the planner's actions whose last attempt has failed.
        if snapshots.newest is None or Start.__name__ not in snapshots.newest.view.failures:
            continue
        with suppress(Rejected):
            text = await asyncio.to_thread(read_text, parts.path)
            newer, problems = parsed(text, parts.config.directory)
            changed = changes(parts.config, newer) if newer and not problems else []
            if keys := [each.key for each in changed if each.key.startswith(section)]:
                parts.events(Event("settings-reloaded", {"keys": " ".join(keys)}))
                return restart()
