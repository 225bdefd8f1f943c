"""Writes a node's events to standard error, and a copy to a file in its state directory."""

import atexit
import os
import queue
import re
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from primacy.clock import Clock
from primacy.model import NodeId
from primacy.runtime.priority import share_priority
from primacy.runtime.stderr import STDERR, print_error
from primacy.telemetry import Event, Sink, log_time

LOG_NAME = "agent.log"
OLDER_LOG_NAME = "agent.log.1"
LOG_BYTES_MAX = 8 << 20
"""At this size the file replaces the older one."""
LINES_QUEUED_MAX = 10_000
"""Further lines are left out of the file while its disk hangs."""
FLUSH_WITHIN_S = 0.2

REPEAT_AFTER_S = 10.0
_PER_CONNECTION = ("router-held", "router-refused")
_DURATION = re.compile(r"[\d.]+ s\b")

_FILES: list[LogFile] = []


def event_sink(clock: Clock, node: NodeId, *, is_json: bool, state_dir: Path | None = None) -> Sink:
    """Return a sink that writes one line for each event to standard error.

    The line also goes to the log file in `state_dir`, unless standard error already is that file.
    """
    file: LogFile | None = None
    show: Callable[[str], None] = print_error
    if state_dir is not None and _is_stderr(state_dir / LOG_NAME):
        # Standard error is then a file on a disk that may hang, so a thread writes to it.
        show = LogFile(print_error).append
    elif state_dir is not None:
        file = LogFile(partial(_append, state_dir / LOG_NAME))

    repeats = _Repeats()

    def write(event: Event) -> None:
        if repeats.is_repeat(event, clock.now_s()):
            return
        wall_s = clock.wall_s()
        time = log_time(wall_s)
        line = f"{time} {node} {event}"
        if file is not None:
            file.append(line)
        if is_json:
            fields = {"at_s": round(wall_s, 3), "node": node, "event": event.name, **event.fields}
            line = msgspec.json.encode({"time": time} | fields).decode()
        show(line)

    return write


class _Repeats:
    """Finds the events that would flood a log: countdowns, and those of each waiting client."""

    def __init__(self) -> None:
        self._decision = ""
        self._reasons: set[str] = set()
        self._forget_at_s = 0.0

    def is_repeat(self, event: Event, now_s: float) -> bool:
        """Events that differ only in a duration count as equal."""
        if event.name != "decided" and event.name not in _PER_CONNECTION:
            return False
        text = _DURATION.sub("", str(event))
        if event.name == "decided":  # A return to an earlier decision is news.
            previous, self._decision = self._decision, text
            return text == previous
        if now_s >= self._forget_at_s:
            self._reasons, self._forget_at_s = set(), now_s + REPEAT_AFTER_S
        is_known = text in self._reasons
        self._reasons.add(text)
        return is_known


@atexit.register
def flush_log() -> None:
    """Wait briefly for the queued lines. Call it before `exec` and `os._exit`."""
    for file in _FILES:
        file.flush()


class LogFile:
    """Appends lines in a thread, so that a slow disk cannot delay the renewal of a lease."""

    def __init__(self, write: Callable[[str], None]) -> None:
        self._write = write
        self._queue: queue.SimpleQueue[str | threading.Event] = queue.SimpleQueue()
        threading.Thread(target=self._run, name="log-file", daemon=True).start()
        _FILES.append(self)

    def append(self, line: str) -> None:
        if self._queue.qsize() < LINES_QUEUED_MAX:
            self._queue.put(line)

    def flush(self) -> None:
        written = threading.Event()
        self._queue.put(written)
        written.wait(FLUSH_WITHIN_S)

    def _run(self) -> None:
        share_priority()
        while True:
            item = self._queue.get()
            if isinstance(item, threading.Event):
                item.set()
                continue
            with suppress(OSError):  # Standard error still has the line.
                self._write(item)


def _append(path: Path, line: str) -> None:
    """Append a line, and rotate a full file.

    The file is opened for each line, because a node's processes share it and any may rotate it.
    """
    fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    try:
        os.write(fd, f"{line}\n".encode(errors="backslashreplace"))
        status = os.fstat(fd)
        if status.st_size >= LOG_BYTES_MAX and os.path.samestat(status, path.stat()):
            path.replace(path.with_name(OLDER_LOG_NAME))
    finally:
        os.close(fd)


def _is_stderr(path: Path) -> bool:
    with suppress(OSError):
        return os.path.samestat(os.fstat(STDERR), path.stat())
    return False
