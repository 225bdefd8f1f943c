"""Which processes belong to a demo's directory, by what it says of them and by what /proc says."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from primacy.runtime.processes import ProcessName, family, process_start_time

OWN_MODULES = "\0primacy."
"""In the command line of whatever runs a module of ours."""


def live_pid(file: Path, *, of: str) -> int | None:
    """The process that the file names, if it lives and is ours."""
    try:
        pid = int(file.read_text().split()[0])
    except (FileNotFoundError, ValueError, IndexError):
        return None
    return pid if _is_ours(pid, of=of) else None


def live_guard(file: Path, *, of: str) -> tuple[int, int] | None:
    """Guard and database, from the moment at which the guard runs: a database that is starting has
    not written its own number yet."""
    try:
        told = msgspec.json.decode(file.read_bytes(), type=_GuardTold)
    except (FileNotFoundError, msgspec.DecodeError, msgspec.ValidationError):
        return None
    guard, database = told.guard[0], told.database[0]
    return (guard, database) if _is_ours(guard, of=of) and _is_ours(database, of=of) else None


class _GuardTold(msgspec.Struct, frozen=True):
    """What the guard's status file is read for: process id and start time of each."""

    guard: tuple[int, int]
    database: tuple[int, int]


def _is_ours(pid: int, *, of: str) -> bool:
    """It lives, and its command line names our directory: a number may have been given to somebody
    else's process meanwhile."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        command = Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return False
    return state not in "ZX" and of in command


def live_parent(pid: int, *, of: str) -> int | None:
    """None where its own is gone: whoever inherits orphans, the system's first process perhaps, is
    not ours to kill."""
    try:
        parent = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    except (FileNotFoundError, ProcessLookupError):
        return None
    return parent if _is_ours(parent, of=of) else None


def kill_unnamed(root: Path) -> int:
    """SIGKILL what was started for this directory and stands in none of its files: a guard whose
    agent was killed in that very moment, and its database. Returns how many there were."""
    found = [
        name for leader in _own_programs(root) for name in family(leader) if name.pid != os.getpid()
    ]
    for name in found:
        with already_gone():
            os.kill(name.pid, signal.SIGKILL)
    return len(found)


def _own_programs(root: Path) -> Iterator[ProcessName]:
    """Of primacy, and not of whoever looks at a file there."""
    for entry in Path("/proc").iterdir():
        if not entry.name.isdecimal() or int(entry.name) == os.getpid():
            continue
        with suppress(FileNotFoundError, ProcessLookupError):  # It has just ended.
            command = (entry / "cmdline").read_bytes().decode(errors="replace")
            started = process_start_time(int(entry.name))
            if OWN_MODULES in command and str(root) in command and started is not None:
                yield ProcessName(int(entry.name), started)


@contextmanager
def already_gone() -> Iterator[None]:
    """A process that ended by itself in the meantime is as dead as we wanted it."""
    try:
        yield
    except ProcessLookupError:
        return
