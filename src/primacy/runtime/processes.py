"""Identify processes, find them in /proc and wait for their exit.

Process ids are reused, so a process is identified by its id and start time. `Watched` holds a
pidfd, which cannot signal the wrong process and reports an exit without polling. Zombies count as
exited. A descendant that has left both its parent and its session is not found.

The guard imports this module, so it uses only the standard library and loads asyncio lazily.
"""

import errno
import os
import select
import signal
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import NamedTuple
lazy import asyncio

from primacy.runtime.pidfd import pidfd_open, pidfd_send_signal

_STATE, _PARENT, _SESSION, _STARTED = 0, 1, 3, 19
"""Indices of fields 3, 4, 6 and 22 of /proc/PID/stat, counted from after the command name."""


class ProcessName(NamedTuple):
    """Identifies a process within one boot, even if its pid is reused."""

    pid: int
    started: int
    """The start time in clock ticks since boot."""


class _Entry(NamedTuple):
    name: ProcessName
    parent: int
    session: int
    is_zombie: bool
    is_stopped: bool


@cache
def boot_id() -> bytes:
    """Return the kernel's 16-byte boot id, which cannot change while a process runs."""
    text = Path("/proc/sys/kernel/random/boot_id").read_text()
    return bytes.fromhex(text.strip().replace("-", ""))


def process_start_time(pid: int) -> int | None:
    """Return the start time in clock ticks since boot, or None if there is no such process."""
    entry = _entry(pid)
    return None if entry is None else entry.name.started


def is_stopped(process: ProcessName) -> bool:
    """Whether a signal has suspended the process."""
    entry = _entry(process.pid)
    return entry is not None and entry.name == process and entry.is_stopped


def own_name() -> ProcessName:
    return ProcessName(os.getpid(), process_start_time(os.getpid()) or 0)


def family(leader: ProcessName, *, with_session: bool = True) -> list[ProcessName]:
    """Return the running processes among `leader`, its session and their descendants.

    Orphans are found by session id, which is not reused while they run. Reading all of /proc takes
    milliseconds, so keep this off the event loop.
    """
    entries = [entry for entry in map(_entry, _pids()) if entry is not None]
    name_by_pid = {entry.name.pid: entry.name for entry in entries}
    is_reused = leader.pid in name_by_pid and name_by_pid[leader.pid] != leader
    if is_reused:
        return []
    members = {leader.pid}
    members.update(
        entry.name.pid
        for entry in entries
        if with_session and entry.session == leader.pid and entry.name.started >= leader.started
    )
    previous_count = 0
    while previous_count != len(members):  # Repeat until a round adds no descendant.
        previous_count = len(members)
        members.update(entry.name.pid for entry in entries if entry.parent in members)
    return [entry.name for entry in entries if entry.name.pid in members and not entry.is_zombie]


def children(pid: int) -> list[ProcessName]:
    """Return the direct children of `pid`, excluding zombies."""
    entries = (_entry(other) for other in _pids())
    return [e.name for e in entries if e is not None and e.parent == pid and not e.is_zombie]


def arguments_of(pid: int) -> list[str]:
    """Return the command line of a process, or an empty list if it has exited."""
    try:
        command = Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return []
    return os.fsdecode(command).split("\0")[:-1]


def find_processes(matches: Callable[[list[str]], bool]) -> list[ProcessName]:
    """Return the other running processes whose command line matches. Reads all of /proc."""
    entries = (_entry(pid) for pid in _pids() if pid != os.getpid() and matches(arguments_of(pid)))
    return [entry.name for entry in entries if entry is not None and not entry.is_zombie]


class Watched:
    """A process that is watched by its pidfd. Close it when done."""

    def __init__(self, name: ProcessName, pidfd: int) -> None:
        """Use `watch` instead, which checks that `pidfd` refers to `name`."""
        self.name = name
        self._pidfd = pidfd
        self._exit: asyncio.Future[None] | None = None

    def fileno(self) -> int:
        """Return the pidfd, which becomes readable when the process exits."""
        return self._pidfd

    def has_exited(self) -> bool:
        """Whether the process has exited. After `close`, whether its exit had been observed."""
        if self._pidfd < 0:
            return self._exit is not None and not self._exit.cancelled()
        poll = select.poll()
        poll.register(self._pidfd, select.POLLIN)
        return bool(poll.poll(0))

    def kill(self, signal_number: int = signal.SIGKILL) -> None:
        """Send a signal to this process. Does nothing after its exit or after `close`."""
        if self._pidfd < 0:
            return
        try:
            pidfd_send_signal(self._pidfd, signal_number)
        except ProcessLookupError:
            return  # It has already exited.

    async def exited(self) -> None:
        """Return when the process has exited. Any number of tasks may wait."""
        await asyncio.shield(self.exit_future(asyncio.get_running_loop()))

    def exit_future(self, loop: asyncio.AbstractEventLoop) -> asyncio.Future[None]:
        """Return a future that completes on exit, or is cancelled by `close`.

        Every call must pass the same loop.
        """
        if self._exit is None:
            self._exit = self._listen(loop)
        return self._exit

    def close(self) -> None:
        """Stop watching. Tasks that still wait are cancelled."""
        if self._pidfd < 0:
            return
        if self._exit is not None and not self._exit.done():
            if not self._exit.get_loop().is_closed():
                self._exit.get_loop().remove_reader(self._pidfd)
            self._exit.cancel()
        os.close(self._pidfd)
        self._pidfd = -1

    def _listen(self, loop: asyncio.AbstractEventLoop) -> asyncio.Future[None]:
        future: asyncio.Future[None] = loop.create_future()

        def on_readable() -> None:
            loop.remove_reader(self._pidfd)
            if not future.done():
                future.set_result(None)

        loop.add_reader(self._pidfd, on_readable)
        return future


def watch(pid: int, *, started: int | None = None) -> Watched | None:
    """Watch `pid`. Return None if it no longer exists or its start time is not `started`.

    Without `started`, any process with that pid is accepted.
    """
    try:
        pidfd = pidfd_open(pid)
    except OSError as error:
        # After a reboot, a recorded pid can be a thread's. Kernels differ in their error for that.
        if error.errno in (errno.ESRCH, errno.ENOENT, errno.EINVAL):
            return None
        raise
    start_time = process_start_time(pid)
    watched = Watched(ProcessName(pid, 0 if start_time is None else start_time), pidfd)
    # The start time is read after opening the pidfd. If it matches, the process already had this
    # pid when the pidfd was opened.
    if start_time is None or (started is not None and start_time != started):
        watched.close()
        return None
    return watched


def reap(pid: int) -> None:
    """Reap a child that has exited. Does nothing if `pid` is not a child of this process."""
    try:
        os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:
        return  # Already reaped, or not a child.


def _pids() -> list[int]:
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]  # noqa: PTH208 -- no Path object for each process: this runs while a database is being fenced


def read_proc_file(pid: int, name: str) -> bytes:
    """Read the first 4096 bytes of /proc/PID/NAME.

    It uses no file object, which would triple the cost of a search through all processes.
    """
    fd = os.open(f"/proc/{pid}/{name}", os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(fd, 4096)
    finally:
        os.close(fd)


def _entry(pid: int) -> _Entry | None:
    """Parse /proc/PID/stat. Return None if the process is gone or hidden."""
    try:
        text = read_proc_file(pid, "stat")
    except FileNotFoundError, ProcessLookupError, PermissionError:  # The last with `hidepid`.
        return None
    fields = text[text.rindex(b")") + 2 :].split()
    return _Entry(
        name=ProcessName(pid, int(fields[_STARTED])),
        parent=int(fields[_PARENT]),
        session=int(fields[_SESSION]),
        is_zombie=fields[_STATE] in (b"Z", b"X"),
        is_stopped=fields[_STATE] == b"T",
    )
