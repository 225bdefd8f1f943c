"""Measures the work of a process and its children, to tell a long operation from a stuck one."""

import math
import os
import threading
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

PROGRESS_BYTES = 1 << 20
PROGRESS_TICKS = 50
"""Half a second of processor time. This much, or `PROGRESS_BYTES` of I/O, counts as progress.
An idle server takes a while to use as much as either."""
RUNNABLE_PER_CPU = 2
LOOP_SAMPLES = 10
LOOP_SAMPLE_S = 0.003


class Activity(NamedTuple):
    """Totals since the processes began."""

    io_bytes: int = 0
    cpu_ticks: int = 0

    def has_advanced(self, before: Activity) -> bool:
        """Whether a noticeable amount of work lies between the two.

        The totals can also fall, when a child exits, which counts too.
        """
        return (
            abs(self.io_bytes - before.io_bytes) >= PROGRESS_BYTES
            or abs(self.cpu_ticks - before.cpu_ticks) >= PROGRESS_TICKS
        )


def children(pid: int) -> list[int]:
    """Return the children of a process's main thread."""
    try:
        return [int(each) for each in Path(f"/proc/{pid}/task/{pid}/children").read_bytes().split()]
    except OSError:
        return []


def activity(pid: int) -> Activity:
    """Sum up `pid` and its descendants. What cannot be read counts as zero."""
    io_bytes = cpu_ticks = 0
    pending = [pid]
    while pending:
        pending += children(process := pending.pop())
        with suppress(OSError):
            # The command name is in parentheses and may contain spaces, so count from its end.
            fields = Path(f"/proc/{process}/stat").read_bytes().rpartition(b")")[2].split()
            # These two fields are the time in user and in kernel mode.
            cpu_ticks += int(fields[11]) + int(fields[12])
            # The file begins with `rchar: N` and `wchar: N`, the bytes read and written.
            counters = Path(f"/proc/{process}/io").read_bytes().split()
            io_bytes += int(counters[1]) + int(counters[3])
    return Activity(io_bytes, cpu_ticks)


def is_overloaded(pid: int) -> bool:
    """Whether far more threads of a process tree want a processor than there are processors."""
    # How many more runnable threads are tolerated. The search ends when it is exceeded.
    spare_threads = RUNNABLE_PER_CPU * len(os.sched_getaffinity(0))
    pending = [pid]
    while pending and spare_threads >= 0:
        pending += children(process := pending.pop())
        with suppress(OSError):
            for thread in Path(f"/proc/{process}/task").iterdir():
                with suppress(OSError):
                    spare_threads -= 1 if _is_runnable(thread) else 0
                if spare_threads < 0:
                    break
    return spare_threads < 0


def is_loop_overloaded(pid: int) -> bool:
    """Like `is_overloaded`, for a server that answers from one event loop in its main thread.

    That thread alone is enough, if it mostly uses a processor or waits for one. Blocks briefly.
    """
    runnable_count = 0
    with suppress(OSError):
        for _ in range(LOOP_SAMPLES):
            if _is_runnable(Path(f"/proc/{pid}")):
                runnable_count += 1
            threading.Event().wait(LOOP_SAMPLE_S)
    return 2 * runnable_count >= LOOP_SAMPLES or is_overloaded(pid)


def _is_runnable(thread: Path) -> bool:
    """Whether the thread's state, which follows the command name in `stat`, is R."""
    return (thread / "stat").read_bytes().rpartition(b")")[2].startswith(b" R")


class ProgressWatch:
    """Remembers when a process tree last did a noticeable amount of work."""

    def __init__(self, pid: int, now_s: float, *, within_s: float = math.inf) -> None:
        """Work that takes longer than `within_s` to become noticeable does not count."""
        self._within_s = within_s
        self._pid = pid
        # When the watch began, progress was last seen, the totals were last measured, and the
        # baseline was taken.
        self.began_s = self._advanced_s = self._measured_s = self._baseline_s = now_s
        # `done` has the totals at the last progress. Further work is counted from `_baseline`.
        self.done = self._baseline = Activity()

    def idle_s(self, now_s: float) -> float:
        """Return the time since the last progress. It measures at most four times a second."""
        if now_s - self._measured_s >= 0.25:
            self._measured_s = now_s
            if (current := activity(self._pid)).has_advanced(self._baseline):
                self.done = self._baseline = current
                self._advanced_s = self._baseline_s = now_s
            # Too little was done in `within_s`. Start counting anew, so that it cannot add up.
            elif now_s - self._baseline_s >= self._within_s:
                self._baseline = current
                self._baseline_s = now_s
        return now_s - self._advanced_s
