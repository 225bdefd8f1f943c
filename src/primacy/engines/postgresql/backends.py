"""Finds and kills the child processes of a PostgreSQL server.

Each backend has its own session and survives the postmaster until its statement ends. The guard
normally inherits and kills them. If it was killed along with its watchdog, only their process
titles still link them to this node.
"""

import asyncio
import os
import re
from contextlib import closing, suppress

from primacy.engines.postgresql.settings import NODE_PREFIX, PostgresSettings
from primacy.runtime.activity import children
from primacy.runtime.process_tree import kill_together
from primacy.runtime.processes import ProcessName, process_start_time, read_proc_file, watch

_WITHOUT_CLIENT = re.compile(
    rb"checkpointer( performing .*)?|(sys)?logger|archiver( (archiving|last was|failed on) .*)?"
    rb"|io worker \d+|walsender %b\w+ .*" % NODE_PREFIX.encode()
)
"""The titles of the processes that serve no client, including the senders to other nodes."""


def find_backends(settings: PostgresSettings) -> list[ProcessName]:
    """Return this node's server processes, by their title and their user."""
    title = f"postgres: {settings.tag}: ".encode()
    backends = []
    for entry in os.scandir("/proc"):
        with suppress(OSError):
            pid = int(entry.name) if entry.name.isdigit() else 0
            has_title = pid and read_proc_file(pid, "cmdline").startswith(title)
            # The server runs as its owner, a pair of user and group ID, or else as this user.
            if has_title and entry.stat().st_uid == (settings.owner or (os.geteuid(),))[0]:
                backends.append(ProcessName(pid, process_start_time(pid) or 0))
    return backends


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
            # The slice is the parent's ID, or empty if the process has exited.
            if _stat_fields(pid)[1:2] == [b"%d" % parent]:
                process.kill(number)


def child_titled(parent: int, kind: bytes) -> int:
    """Return the postmaster's child of this kind, such as `archiver`, or 0 if it has none."""
    return next((pid for pid in children(parent) if _title(pid).startswith(kind)), 0)


def has_sessions(parent: int) -> bool:
    """Whether the postmaster `parent` has a child that is not known to serve no client."""
    return not all(_WITHOUT_CLIENT.fullmatch(title) for title in _titles(parent))


def startup_process(parent: int) -> int:
    """Return the ID of the process that replays WAL, or 0 if there is none."""
    return child_titled(parent, b"startup")


def _titles(parent: int) -> list[bytes]:
    return [title for pid in children(parent) if (title := _title(pid))]


def _title(pid: int) -> bytes:
    """Return what follows `postgres: CLUSTER_NAME: `, or nothing if the process has exited."""
    try:
        return read_proc_file(pid, "cmdline").rstrip(b"\0 ").split(b": ", 2)[-1]
    except OSError:
        return b""


def is_suspended(pid: int) -> bool:
    return _stat_fields(pid)[:1] == [b"T"]


def is_sleeping(pid: int) -> bool:
    """Whether a process waits for something other than the disk, or runs at this instant."""
    return _stat_fields(pid)[:1] in ([b"S"], [b"R"])


def _stat_fields(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat, beginning with the state and the parent's id."""
    try:
        return read_proc_file(pid, "stat").rpartition(b")")[2].split()
    except OSError:
        return []
