"""Rotates the logs in a node's state directory, keeping one older file of each.

A log is copied and then truncated. It keeps its inode, so that neither its writer, which appends,
nor its readers have to open it again. Lines that are written between those two steps are lost.

Every rotation then appends a line that no other rotation has written. The router relies on this:
even if the log has grown back to its former size, it cannot have its former contents.
"""

import asyncio
import os
import stat
import time
from contextlib import suppress
from pathlib import Path

from primacy.clock import Clock
from primacy.runtime.files import new_file

LOG_BYTES_MAX = 64 << 20
ROTATED_LOGS = ("guard/server.out", "guard/guard.log", "server.log", "agent.log")
"""`agent.log` gets this large only as standard error. Otherwise its writers rename it earlier."""
CHECK_EVERY_S = 5.0


async def keep_logs_bounded(state_dir: Path, clock: Clock) -> None:
    """Run until cancelled."""
    while True:
        await asyncio.to_thread(rotate_logs, state_dir)
        await clock.sleep(CHECK_EVERY_S)


def rotate_logs(state_dir: Path) -> None:
    """Rotate each log that exceeds `LOG_BYTES_MAX`. Blocks."""
    for name in ROTATED_LOGS:
        with suppress(OSError):  # Not every engine has every log, and the disk has its own check.
            _rotate(state_dir / name)


def _rotate(path: Path) -> None:
    """Copy the log to `PATH.1` and truncate it, if it is too large.

    The database's user can replace some logs, so links and special files are left alone.
    """
    log = os.open(path, os.O_RDWR | os.O_APPEND | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        details = os.fstat(log)
        is_plain_file = stat.S_ISREG(details.st_mode) and details.st_nlink == 1
        if not is_plain_file or details.st_size <= LOG_BYTES_MAX:
            return
        with suppress(OSError):  # On a full disk, freeing the space matters more than the copy.
            _copy_end(log, details.st_size, path.with_name(f"{path.name}.1"))
        os.ftruncate(log, 0)
        os.write(log, b"primacy rotated this log at %d ns\n" % time.time_ns())
    finally:
        os.close(log)


def _copy_end(log: int, size_bytes: int, target: Path) -> None:
    """Copy the log, or only its end if it has grown far beyond the limit."""
    bytes_max = 2 * LOG_BYTES_MAX
    copy = new_file(target)
    try:
        os.sendfile(copy, log, max(0, size_bytes - bytes_max), bytes_max)
    finally:
        os.close(copy)
