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
        self._noted: deque[tuple[float, int]] = deque()
        """Samples of the time and the log's durable end, about `ARRIVALS_KEPT` for each delay."""
        self._waited = 0
        """The last index that has been here for the whole delay."""

    def waited_out(self, durable: int, now_s: float) -> int:
        """Note the log's end, and return the last index that has been here for the whole delay."""
        noted = self._noted
        if not noted or now_s - noted[-1][0] >= self._delay_s / ARRIVALS_KEPT:
            noted.append((now_s, durable))
        while noted and now_s - noted[0][0] >= self._delay_s:
            self._waited = noted.popleft()[1]
        if durable < self._waited or (noted and durable < noted[-1][1]):  # The log was truncated.
            noted.clear()
            self._waited = 0
        return self._waited
