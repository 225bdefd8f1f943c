"""Keeps the binary log while another node is being copied or catches up.

The servers have no replication slots. Every node holds its own log instead, since any of them may
become the upstream. A node whose agent is down holds nothing, and neither does a disk that is
getting full.
"""

import asyncio
import os
import shutil
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from primacy.clock import Clock
from primacy.coordination.api import Store
from primacy.coordination.pagination import read_all
from primacy.engines.mariadb.binlog.files import binary_logs
from primacy.engines.mariadb.connection import rows
from primacy.engines.mariadb.server import run_as_maintenance
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.errors import PrimacyError
from primacy.replication.records import NODES_PREFIX, NodeStatus, decoded
from primacy.runtime.timeofday import TimeOfDay

EVERY_S = 15.0
SILENT_AFTER_S = 600.0
"""A node that has published no status for this long no longer needs the log."""
FREE_SHARE_MIN = 0.1
AHEAD_MAX_S = 3600.0
"""A file that is dated this far in the future was written under a wrong clock."""


async def retain_log(
    settings: MariaDbSettings, store: Store, clock: Clock, log_end: Callable[[], int]
) -> None:
    """Hold or release the log every `EVERY_S`, until cancelled.

    `log_end` returns this node's last sequence. Another node is behind if it lacks what this one
    had a round earlier.
    """
    earlier_end = 0
    time = TimeOfDay(clock.wall_s, clock.now_s)
    while True:
        await clock.sleep(EVERY_S)
        with suppress(PrimacyError, OSError):
            await asyncio.to_thread(redate_logs, settings.layout.data, time.latest_s())
            items = (await read_all(store, NODES_PREFIX)).items
            statuses = (decoded(NodeStatus, each.value) for each in items)
            is_needed = is_log_needed(settings, statuses, earlier_end, clock.wall_s())
            disk = shutil.disk_usage(settings.layout.data)
            await hold_log(settings, is_held=is_needed and disk.free > FREE_SHARE_MIN * disk.total)
        earlier_end = log_end()


def redate_logs(data: Path, wall_s: float) -> None:
    """Give the present time to files that were closed under a clock that was ahead.

    The server expires its logs in order, so such a file would keep all later ones as well.
    """
    for path in binary_logs(data)[:-1]:
        if path.stat().st_mtime > wall_s + AHEAD_MAX_S:
            os.utime(path, (wall_s, wall_s))


def is_log_needed(
    settings: MariaDbSettings, statuses: Iterable[NodeStatus], sequence: int, wall_s: float
) -> bool:
    """Whether another live node is being copied, or has not yet received `sequence`."""
    return any(
        each.donor is not None or each.received.sequence < sequence
        for each in statuses
        if each.node != settings.node
        and each.node in settings.peers
        and wall_s - each.wall_s < SILENT_AFTER_S
    )


async def hold_log(settings: MariaDbSettings, *, is_held: bool) -> None:
    """Turn the server's expiry of logs off, or back on unless backups hold the log too.

    The file `copy_hold` records this for the next start and for the archiver, which also purges
    logs. The archiver's own file is `log_hold`.
    """
    layout = settings.layout
    if is_held:
        await asyncio.to_thread(layout.copy_hold.touch)
    elif not layout.copy_hold.exists():
        return
    expiry_s = 0 if is_held or layout.log_hold.exists() else settings.log_expiry_s
    statement = "SET GLOBAL binlog_expire_logs_seconds = %s"
    await run_as_maintenance(settings, lambda connection: rows(connection, statement, expiry_s))
    if not is_held:
        await asyncio.to_thread(layout.copy_hold.unlink)
