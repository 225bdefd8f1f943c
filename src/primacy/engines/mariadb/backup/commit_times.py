"""Measures when MariaDB commits transactions, by watching its binary log grow.

The log itself has only the second in which a statement began, which a client can also set.
"""

import threading
from collections import deque
from contextlib import suppress
from pathlib import Path

POLL_S = 0.01
IDLE_POLLS = 3000
SAMPLES_MAX = 60_000


class CommitTimes:
    """Samples one file at a time, in a thread that ends 30 s after the last call of `watch`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._growth: deque[tuple[str, int, int, float]] = deque(maxlen=SAMPLES_MAX)
        """A file's name, its size before and after, and its modification time."""
        self._path, self._size, self._polls_left = Path(), 0, 0

    def watch(self, path: Path) -> None:
        with self._lock:
            if path != self._path or not self._polls_left:
                self._path, self._size = path, path.stat().st_size
            if not self._polls_left:
                threading.Thread(target=self._poll, name="commit-times", daemon=True).start()
            self._polls_left = IDLE_POLLS
            self._sample()

    def time_s(self, path: Path, end: int) -> float | None:
        """Return when a file reached the size `end`, if that was seen. Forgets earlier samples."""
        with self._lock:
            while self._growth:
                name, before, after, time_s = self._growth[0]
                if (name, after) >= (path.name, end):
                    return time_s if name == path.name and before < end else None
                self._growth.popleft()
            return None

    def _poll(self) -> None:
        timer = threading.Event()
        while not timer.wait(POLL_S):
            with self._lock:
                self._sample()
                self._polls_left -= 1
                if not self._polls_left:
                    return

    def _sample(self) -> None:
        with suppress(OSError):
            status = self._path.stat()
            if status.st_size > self._size:
                self._growth.append((self._path.name, self._size, status.st_size, status.st_mtime))
            self._size = status.st_size
