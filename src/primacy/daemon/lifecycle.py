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

import msgspec

from primacy.clock import Clock
from primacy.model import NodeId
from primacy.runtime.files import is_full, new_file
from primacy.runtime.processes import arguments_of, find_processes, own_name, process_start_time
from primacy.runtime.stderr import tell
from primacy.telemetry import Event, Sink

STARTED = "started="
"""In a pid file, before the time at which the process began: a number alone is no name. Files of
earlier releases do not have it, nor have those of database servers."""


class ProcessLifecycle:
    """Identifies this run of the process and coordinates its exit or restart.

    Slow components stop first, while the lease is still being renewed, to keep the time without
    renewals short.
    """

    def __init__(self) -> None:
        self.name = secrets.token_hex(4)
        self.is_to_begin_again = False
        self.is_leaving = False
        """The node was removed or moved, so its database and router must stop with the agent."""
        self.before_restart: Callable[[], object] = lambda: None
        self._end: Callable[[], object] = lambda: None
        self._slow: asyncio.Task[None] | None = None

    def ends_by(self, end: Callable[[], object]) -> None:
        self._end = end

    def ends_first(self, slow: "asyncio.Task[None]") -> None:
        self._slow = slow

    def end(self) -> None:
        if self._slow is None or self._slow.done():
            self._end()
            return
        self._slow.add_done_callback(lambda _: self._end())
        self._slow.cancel()

    def begin_again(self) -> None:
        self.is_to_begin_again = True
        self.end()


async def until_signal(
    work: Callable[[], Awaitable[None]], instance: ProcessLifecycle | None = None
) -> None:
    """SIGTERM and SIGINT cancel the work, and so does `instance`; it cleans up and ends."""
    loop = asyncio.get_running_loop()
    running = asyncio.current_task()
    if running is None:
        return
    end: Callable[[], object] = running.cancel
    if instance is not None:
        instance.ends_by(running.cancel)
        end = instance.end
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, end)
    with contextlib.suppress(asyncio.CancelledError):
        await work()


@contextmanager
def pid_file(path: Path, *, note: str = "") -> Iterator[bool]:
    """Says who runs, for operators and tests; removed at a clean end. A full disk has no place for
    it, and what runs is needed all the same: then it yields False."""
    try:
        yield is_noted(path, note)
    finally:
        path.unlink(missing_ok=True)


def is_noted(path: Path, note: str) -> bool:
    """Writes it, whole or not at all. False: the disk is full."""
    own = own_name()
    words = [str(own.pid), *([note] if note else []), f"{STARTED}{own.started}"]
    beside = path.with_name(path.name + ".new")
    try:
        with os.fdopen(new_file(beside, mode=0o644), "w") as file:
            file.write(" ".join(words) + "\n")
        beside.replace(path)
    except OSError as error:
        if not is_full(error):
            raise
        return False
    return True


class Noted(NamedTuple):
    """What a pid file says of a process that lives."""

    pid: int
    started: int
    note: str


def noted(path: Path, is_it: Callable[[list[str]], bool]) -> Noted | None:
    """The living process that the file names, if `is_it` by its arguments. A file outlives a crash,
    and its number is given again: in a container to this very process, as a rule."""
    try:
        number, *rest = path.read_text().split()
        pid = int(number)
    except (OSError, ValueError):
        return None
    said = [word for word in rest if word.startswith(STARTED)]
    started = process_start_time(pid)
    is_another = started is None or (said and said != [f"{STARTED}{started}"])
    if is_another or pid == os.getpid() or not is_it(arguments_of(pid)):
        return None
    return Noted(pid, started or 0, " ".join(word for word in rest if word not in said))


def unnoted(is_it: Callable[[list[str]], bool]) -> Noted | None:
    """The same without a file: the disk was full when it began, or somebody has cleaned up. Looks
    at every process of the host once, which takes milliseconds."""
    return next((Noted(*process, "") for process in find_processes(is_it)), None)


def event_sink(clock: Clock, node: NodeId, *, is_json: bool) -> Sink:
    """One line per event on standard error."""

    def write(event: Event) -> None:
        wall_s = clock.wall_s()
        if is_json:
            fields = {"at_s": round(wall_s, 3), "node": node, "event": event.name, **event.fields}
            line = msgspec.json.encode(fields).decode()
        else:
            line = f"{wall_s:.3f} {node} {event}"
        tell(line)

    return write
