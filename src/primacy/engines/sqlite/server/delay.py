"""Finds how much of its log a delayed replica may apply, from the records' commit times."""

from collections import deque

from primacy.replication.log import record
from primacy.replication.log.log import Log

READ_BYTES = 256 << 10
ARRIVALS_KEPT = 1000


def last_committed_by(log: Log, wall_s: float, *, after: int) -> int:
    """Return the index before the first durable record after `after` that is newer than `wall_s`.

    This reads the log and blocks.
    """
    until = log.durable.index
    while after < until:
        for header, _ in record.decode(log.read(after, bytes_max=READ_BYTES, until=until)):
            if header.commit_time_us > wall_s * 1e6:
                return after
            after = header.index
    return after


class Arrivals:
    """Remembers when records arrived, so that one stamped by a wrong clock cannot wait for ever."""

    def __init__(self, delay_s: float) -> None:
        self._delay_s = delay_s
        self._samples: deque[tuple[float, int]] = deque()
        """Pairs of a time and the log's durable end at that time, oldest first."""
        self._due_index = 0
        """The last index that has been here for the whole delay."""

    def waited_out(self, durable: int, now_s: float) -> int:
        """Note the log's end, and return the last index that has been here for the whole delay."""
        samples = self._samples
        # Take about `ARRIVALS_KEPT` samples in the course of one delay.
        if not samples or now_s - samples[-1][0] >= self._delay_s / ARRIVALS_KEPT:
            samples.append((now_s, durable))
        # Once a sample is as old as the delay, all records up to its index are due.
        while samples and now_s - samples[0][0] >= self._delay_s:
            _, self._due_index = samples.popleft()
        # If the log ends before an index that was sampled, it was truncated, so start again.
        if durable < self._due_index or (samples and durable < samples[-1][1]):
            samples.clear()
            self._due_index = 0
        return self._due_index
