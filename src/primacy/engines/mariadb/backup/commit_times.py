"""Measures when MariaDB commits transactions, by watching its binary log grow.

The log itself has only the second in which a statement began, which a client can also set.

A restore to a point in time needs better than that. Every node measures, since any may have to
archive its log later. A replica can only measure when it applied a commit, so `log_reader.py` uses
the end of the logged second instead if that is earlier, or if there is no sample.
"""

import math
import threading
from array import array
from bisect import bisect_left
from contextlib import suppress
from functools import cache
from pathlib import Path

from primacy.clock import SystemClock
from primacy.engines.mariadb.binlog.files import binary_logs, log_number

POLL_S = 0.01
# A sample is not *timely* if the poll before it was longer ago than this.
LATE_S = 0.05
IDLE_POLLS = 30_000
SAMPLES_MAX = 1_000_000
"""This many samples take 17 MB, and cover more than two hours of uninterrupted writes."""


class CommitTimes:
    """Samples the newest file, in a thread that ends five minutes after the last `watch`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._clock = SystemClock()
        self._lock = threading.Lock()
        # For each time that the log grew: its end, its modification time, and whether the poll
        # before was recent.
        self._ends = array("Q")
        self._times = array("d")
        self._is_timely = bytearray()
        self._path: Path | None = None
        self._polled_s = -math.inf
        self._polls_left = 0

    def watch(self) -> None:
        """Start sampling, or keep it going for another `IDLE_POLLS` polls."""
        with self._lock:
            if not self._polls_left:
                self._path = None
                threading.Thread(target=self._poll, name="commit-times", daemon=True).start()
            self._polls_left = IDLE_POLLS
            self._sample()

    def reached(self, path: Path, size: int) -> tuple[float, bool]:
        """Return a time by which a file had this size, and whether it had only just reached it.

        The time is infinite if no sample has reached that size yet.
        """
        with self._lock:
            at = bisect_left(self._ends, end := _place(path, size))
            if at == len(self._ends):
                return math.inf, False
            return self._times[at], at > 0 and (self._ends[at] == end or bool(self._is_timely[at]))

    def _poll(self) -> None:
        timer = threading.Event()
        while not timer.wait(POLL_S):
            with self._lock:
                self._sample()
                self._polls_left -= 1
                if not self._polls_left:
                    return

    def _sample(self) -> None:
        """Record the log's end if it has grown.

        If the file has shrunk or vanished, the log was replaced. `_path` then stays None, which
        makes the next call discard all samples.
        """
        path, self._path = self._path, None
        now_s = self._clock.now_s()
        is_timely = now_s - self._polled_s < LATE_S
        self._polled_s = now_s
        with suppress(OSError, IndexError):
            if path is None:
                self._forget(len(self._ends))
                path = binary_logs(self._directory)[-1]
            following = _following(path)
            is_rotated = following.exists()  # First, so that the size below is the final one.
            status = path.stat()
            end = _place(path, status.st_size)
            previous = self._ends[-1] if self._ends else 0
            if end > previous:
                self._ends.append(end)
                self._times.append(status.st_mtime)
                self._is_timely.append(is_timely)
            if end >= previous:
                self._path = following if is_rotated else path
        if len(self._ends) > SAMPLES_MAX:
            self._forget(SAMPLES_MAX // 10)

    def _forget(self, count: int) -> None:
        del self._ends[:count], self._times[:count], self._is_timely[:count]


@cache
def commit_times(directory: Path) -> CommitTimes:
    """The process's one sampler, whose samples outlast failovers and outages of the archive."""
    return CommitTimes(directory)


def _place(path: Path, size: int) -> int:
    """Return a number that orders the bytes of all files: the file's number above the offset."""
    return log_number(path) << 40 | size


def _following(path: Path) -> Path:
    return path.with_suffix(f".{log_number(path) + 1:06}")
