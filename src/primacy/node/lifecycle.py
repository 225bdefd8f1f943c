"""Pid files, signal handling and event logging for the agent and the router."""

import asyncio
import contextlib
import os
import secrets
import signal
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from primacy.errors import Rejected
from primacy.node.event_log import event_sink as event_sink
from primacy.runtime.files import is_full, new_file
from primacy.runtime.processes import arguments_of, find_processes, own_name, process_start_time

STARTED = "started="
"""Precedes the start time in a pid file, which is needed because pids are reused.

The files of database servers lack it.
"""


class Halt(Rejected):
    """The agent cannot run until an operator acts, so its service manager must not restart it."""


class ProcessLifecycle:
    """Identifies this run of the process and coordinates its exit or restart.

    Slow components stop first, while the lease is still being renewed, to keep the time without
    renewals short.
    """

    def __init__(self) -> None:
        self.name = secrets.token_hex(4)
        """Differs for each run, so that others can tell that the process has restarted."""
        self.should_restart = False
        self.is_leaving = False
        """The node was removed or moved, so its database and router must stop with the agent."""
        self.before_restart: Callable[[], object] = lambda: None
        """Called once the event loop has ended. A drill uses it to keep the agent away."""
        self._end: Callable[[], object] = lambda: None
        self._task_to_stop_first: asyncio.Task[None] | None = None

    def set_stop_callback(self, end: Callable[[], object]) -> None:
        self._end = end

    def stop_first(self, slow: asyncio.Task[None]) -> None:
        """Have `end` cancel this task, and wait for it, before it stops everything else."""
        self._task_to_stop_first = slow

    def end(self) -> None:
        """Stop the process's work, after cancelling and awaiting the task given to `stop_first`."""
        if self._task_to_stop_first is None or self._task_to_stop_first.done():
            self._end()
            return
        self._task_to_stop_first.add_done_callback(lambda _: self._end())
        self._task_to_stop_first.cancel()

    def restart(self) -> None:
        self.should_restart = True
        self.end()


async def until_signal(
    work: Callable[[], Awaitable[None]], lifecycle: ProcessLifecycle | None = None
) -> None:
    """Run `work` until SIGTERM, SIGINT or `lifecycle` cancels it."""
    loop = asyncio.get_running_loop()
    running = asyncio.current_task()
    if running is None:
        return
    end: Callable[[], object] = running.cancel
    if lifecycle is not None:
        lifecycle.set_stop_callback(running.cancel)
        end = lifecycle.end
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, end)
    with contextlib.suppress(asyncio.CancelledError):
        await work()


@contextmanager
def pid_file(path: Path, *, note: str = "") -> Iterator[bool]:
    """Write a pid file and remove it on exit.

    `note` is a word for the file's readers, such as the digest of a router's settings. Yields False
    if the disk is full, because the process must run even then.
    """
    try:
        yield write_pid_file(path, note)
    finally:
        path.unlink(missing_ok=True)


def write_pid_file(path: Path, note: str) -> bool:
    """Write the pid file atomically. Return False if the disk is full."""
    process = own_name()
    fields = [str(process.pid), *([note] if note else []), f"{STARTED}{process.started}"]
    temporary = path.with_name(path.name + ".new")
    try:
        with os.fdopen(new_file(temporary, mode=0o644), "w") as file:
            file.write(" ".join(fields) + "\n")
        temporary.replace(path)
    except OSError as error:
        if not is_full(error):
            raise
        return False
    return True


class RunningProcess(NamedTuple):
    """A running process and the note from its pid file."""

    pid: int
    started: int
    note: str


def read_pid_file(path: Path, matches: Callable[[list[str]], bool]) -> RunningProcess | None:
    """Return the running process that a pid file names, if `matches` accepts its arguments.

    The file survives a crash and its pid may be reused, in a container usually by this very
    process.
    """
    try:
        number, *rest = path.read_text().split()
        pid = int(number)
    except OSError, ValueError:
        return None
    start_marks = [word for word in rest if word.startswith(STARTED)]
    started = process_start_time(pid)
    is_reused = started is None or (start_marks and start_marks != [f"{STARTED}{started}"])
    if is_reused or pid == os.getpid() or not matches(arguments_of(pid)):
        return None
    return RunningProcess(
        pid, started or 0, " ".join(word for word in rest if word not in start_marks)
    )


def find_by_arguments(matches: Callable[[list[str]], bool]) -> RunningProcess | None:
    """Find a process whose pid file was deleted or did not fit on the disk.

    This scans all processes of the host, which takes milliseconds.
    """
    return next((RunningProcess(*process, "") for process in find_processes(matches)), None)
