"""Keeps the gateway's worker processes running. They all accept from one listening socket.

This process has no threads and does not import the planner, so it can fork at any time.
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
from primacy.telemetry import Event, Sink

OPEN_FILES = 65_536
RESTART_AFTER_S = 1.0


def serve(settings: Settings, listener: socket.socket, events: Sink) -> None:
    """Run until SIGTERM or SIGINT. The workers end with this process, even if it is killed."""
    allow_open_files(OPEN_FILES)
    counts = memoryview(mmap.mmap(-1, 4 * settings.workers)).cast("i")
    inboxes = [socket.socketpair(type=socket.SOCK_DGRAM) for _ in range(settings.workers)]
    lifeline = os.pipe()
    workers: dict[int, int] = {}
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    host, port = listener.getsockname()[:2]
    events(Event("gateway-listening", {"host": host, "port": port, "workers": settings.workers}))
    try:
        while True:
            for index in set(range(settings.workers)) - set(workers.values()):
                if not (pid := os.fork()):
                    _work(Place(settings, listener, index, counts, inboxes, events), lifeline)
                workers[pid] = index
            for pid, code in _ended_children():
                if (index := workers.pop(pid, -1)) >= 0:
                    counts[index] = 0  # Its sessions no longer count against the limit.
                events(Event("gateway-worker-ended", {"worker": index, "status": code}))
            select.select([], [], [], RESTART_AFTER_S)
    except KeyboardInterrupt:
        pass
    finally:
        os.close(lifeline[1])
        for pid in workers:
            with suppress(ChildProcessError):
                os.waitpid(pid, 0)


def _ended_children() -> Iterator[tuple[int, int]]:
    """Wait until a child ends. Yield its pid and exit code, and those of all others that have."""
    pid, status = os.wait()
    with suppress(ChildProcessError):
        while pid:
            yield pid, os.waitstatus_to_exitcode(status)
            pid, status = os.waitpid(-1, os.WNOHANG)


def _work(place: Place, lifeline: tuple[int, int]) -> NoReturn:
    def end_with_parent() -> None:
        os.read(lifeline[0], 1)
        os._exit(0)

    try:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        os.close(lifeline[1])
        threading.Thread(target=end_with_parent, daemon=True).start()
        from primacy.gateway.postgresql.worker import Worker

        Worker(place).serve()
    except PrimacyError as error:
        place.events(Event("gateway-worker-failed", {"reason": str(error)}))
    except BaseException:  # noqa: BLE001 - it must not return into the parent's code.
        traceback.print_exc()
    finally:
        os._exit(1)
