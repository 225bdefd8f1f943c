"""Measures the use of the host's processors and memory, for the dashboard."""

import os
from pathlib import Path

from primacy.cluster.diagnostics import HostLoad

# The line is `cpu user nice system idle iowait irq softirq steal ...`. The first slice takes idle
# and iowait from the numbers, and the second takes the numbers from the line.
_IDLE_COLUMNS = slice(3, 5)
_COUNTED_COLUMNS = slice(1, 9)
"""The later columns of /proc/stat repeat the time of guests."""


class HostMeter:
    def __init__(self, proc: Path = Path("/proc")) -> None:
        self._proc = proc
        self._ticks: tuple[int, int] | None = None
        """The total and the idle ticks at the last call."""

    def read(self) -> HostLoad | None:
        """The processors' use is the mean since the last call. None if /proc is hidden."""
        try:
            with (self._proc / "stat").open() as file:
                ticks = [int(each) for each in file.readline().split()[_COUNTED_COLUMNS]]
            lines = map(str.split, (self._proc / "meminfo").read_text().splitlines())
            memory = {words[0]: int(words[1]) * 1024 for words in lines}
            total_bytes, available_bytes = memory["MemTotal:"], memory["MemAvailable:"]
        except OSError, ValueError, LookupError:
            return None
        total, idle = sum(ticks), sum(ticks[_IDLE_COLUMNS])
        before, self._ticks = self._ticks, (total, idle)
        busy = None
        if before is not None and total > before[0]:
            busy = min(1.0, max(0.0, 1 - (idle - before[1]) / (total - before[0])))
        return HostLoad(
            processors=os.cpu_count() or 1,
            busy_fraction=busy,
            memory_bytes=total_bytes,
            memory_used_bytes=total_bytes - available_bytes,
        )
