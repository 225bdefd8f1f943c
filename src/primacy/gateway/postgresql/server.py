"""Keeps the gateway's worker processes running. They all accept from one listening socket.

This process has no threads and does not import the planner, so it can fork at any time.

It replaces a worker that ends, and kills one that hangs. The workers inherit three things:
`counts`, shared memory with each one's number of sessions; `inboxes`, sockets over which they pass
cancel requests to each other; and the `lifeline`, a pipe that closes when this process ends.
"""

import mmap
import os
import select
import signal
import socket
import threading
import traceback
from collections.abc import Iterator
from contextlib import suppress
from typing import NoReturn

from primacy.errors import PrimacyError
from primacy.gateway.postgresql.place import Place
from primacy.gateway.postgresql.place import Settings as Settings
from primacy.runtime.descriptors import allow_open_files
from primacy.runtime.hangs import CHECK_EVERY_S, HangLimits, Reply, Unanswered, judge
from primacy.runtime.imports import resolve_lazy_imports
from primacy.runtime.systemd_watchdog import Reporter
from primacy.telemetry import Event, Sink
lazy from primacy.gateway.postgresql.worker import Worker

OPEN_FILES = 65_536
HANG_LIMITS = HangLimits(blocked_checks=8, cpu_s=30.0)


class _Child:
    """A worker as the main process sees it. It shows that it is alive by setting a shared byte."""

    def __init__(self, place: Place, lifeline: tuple[int, int]) -> None:
        self.index = place.index
        self._events = place.events
        self._heartbeat = mmap.mmap(-1, 1)
        self._unanswered = Unanswered(HANG_LIMITS)
        self.pid = os.fork()
        if not self.pid:
            _work(place, lifeline, self._heartbeat)

    def kill_if_hung(self) -> None:
        if self._heartbeat[0]:
            self._heartbeat[0] = 0
            self._unanswered = Unanswered(HANG_LIMITS)
        elif reason := judge(self._unanswered, Reply.PENDING, self.pid):
            os.kill(self.pid, signal.SIGKILL)
            name = "gateway worker"
            self._events(
                Event("process-hung", {"process": name, "pid": self.pid, "reason": reason})
            )


def serve(settings: Settings, listener: socket.socket, events: Sink) -> None:
    """Run until SIGTERM or SIGINT. The workers end with this process, even if it is killed."""
    allow_open_files(OPEN_FILES)
    resolve_lazy_imports()  # A worker may have to be replaced after an upgrade.
    counts = memoryview(mmap.mmap(-1, 4 * settings.workers)).cast("i")
    inboxes = [socket.socketpair(type=socket.SOCK_DGRAM) for _ in range(settings.workers)]
    lifeline = os.pipe()
    systemd = Reporter()
    workers: dict[int, _Child] = {}
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    host, port = listener.getsockname()[:2]
    events(Event("gateway-listening", {"host": host, "port": port, "workers": settings.workers}))
    try:
        while True:
            for index in set(range(settings.workers)) - {each.index for each in workers.values()}:
                child = _Child(Place(settings, listener, index, counts, inboxes, events), lifeline)
                workers[child.pid] = child
            systemd.report()
            # This only sleeps.
            select.select([], [], [], CHECK_EVERY_S)
            for pid, code in _ended_children():
                index = workers.pop(pid).index if pid in workers else -1
                if index >= 0:
                    counts[index] = 0  # Its sessions no longer count against the limit.
                events(Event("gateway-worker-ended", {"worker": index, "status": code}))
            for child in workers.values():
                child.kill_if_hung()
    except KeyboardInterrupt:
        pass
    finally:
        systemd.close()
        for pid in workers:
            with suppress(ProcessLookupError, ChildProcessError):
                os.kill(pid, signal.SIGKILL)  # A hung one would not notice the lifeline's end.
                os.waitpid(pid, 0)


def _ended_children() -> Iterator[tuple[int, int]]:
    """Yield the pid and the exit code of each child that has ended."""
    with suppress(ChildProcessError):
        pid, status = os.waitpid(-1, os.WNOHANG)
        while pid:
            yield pid, os.waitstatus_to_exitcode(status)
            pid, status = os.waitpid(-1, os.WNOHANG)


def _work(place: Place, lifeline: tuple[int, int], heartbeat: mmap.mmap) -> NoReturn:
    """Run a worker in the forked process. It never returns."""

    def beat_until_parent_ends() -> None:
        while not select.select([lifeline[0]], [], [], CHECK_EVERY_S)[0]:
            heartbeat[0] = 1
        os._exit(0)

    try:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        os.close(lifeline[1])
        threading.Thread(target=beat_until_parent_ends, daemon=True).start()
        Worker(place).serve()
    except PrimacyError as error:
        place.events(Event("gateway-worker-failed", {"reason": str(error)}))
    except BaseException:  # noqa: BLE001 - it must not return into the parent's code.
        traceback.print_exc()
    finally:
        os._exit(1)
