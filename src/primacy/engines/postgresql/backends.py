"""Finds and kills the child processes of a PostgreSQL server.

Each backend has its own session and survives the postmaster until its statement ends. The guard
normally inherits and kills them. If it was killed along with its watchdog, only their process
titles still link them to this node.
"""

import asyncio
import os
from contextlib import closing, suppress
from pathlib import Path

from primacy.engines.postgresql.settings import PostgresSettings
from primacy.runtime.process_tree import kill_together
from primacy.runtime.processes import ProcessName, process_start_time, watch


def find_backends(settings: PostgresSettings) -> list[ProcessName]:
    title = f"postgres: {settings.tag}: ".encode()
    found = []
    for entry in os.scandir("/proc"):
        with suppress(OSError):
            if entry.name.isdigit() and Path(entry, "cmdline").read_bytes().startswith(title):
                pid = int(entry.name)
                if entry.stat().st_uid == (settings.owner or (os.geteuid(),))[0]:
                    found.append(ProcessName(pid, process_start_time(pid) or 0))
    return found


async def kill_backends(settings: PostgresSettings) -> None:
    """Kill what is left of a server whose postmaster has exited, and wait until it is gone."""
    for name in await asyncio.to_thread(kill_together, lambda: find_backends(settings)):
        if process := watch(name.pid, started=name.started):
            with closing(process):
                await process.exited()


def signal_child(parent: int, pid: int, number: int) -> None:
    """Signal `pid` if it is still a child of the postmaster `parent`."""
    if pid and (process := watch(pid)):
        with closing(process):
            if _status(pid)[1:2] == [b"%d" % parent]:
                process.kill(number)


def is_suspended(pid: int) -> bool:
    return _status(pid)[:1] == [b"T"]


def _status(pid: int) -> list[bytes]:
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return []
