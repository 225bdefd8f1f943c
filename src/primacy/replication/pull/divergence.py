"""Find the last common point of two logs in few round trips. No I/O.

Records are hash-chained, so logs that agree at an index also agree below it.

Each round compares the logs at up to `POINTS_MAX` evenly spaced indexes, and continues between the
last one that matches and the first one that differs.
"""

from collections.abc import Mapping

from primacy.replication.log.record import Point
from primacy.replication.pull.messages import POINTS_MAX


class Search:
    """Searches the inclusive range `low` to `high`, which both logs must contain."""

    def __init__(self, low: int, high: int) -> None:
        self.common: Point | None = None
        """The last point found in both logs so far, which is the result once `ask` is empty."""
        self._low = low - 1
        """The highest index known to match. Initially it is just below the range."""
        self._high = high + 1
        """The lowest index known to differ. Initially it is just above the range."""

    def ask(self) -> tuple[int, ...]:
        """The indexes to compare next; empty when the answer is known."""
        count = self._high - self._low - 1
        if count <= 0:
            return ()
        if count <= POINTS_MAX:
            return tuple(range(self._low + 1, self._high))
        indexes = (
            self._low + 1 + (count - 1) * step // (POINTS_MAX - 1) for step in range(POINTS_MAX)
        )
        return tuple(dict.fromkeys(indexes))

    def learn(self, own: Mapping[int, Point | None], other: Mapping[int, Point | None]) -> bool:
        """Narrow the range. Returns False if a log has lost a point and the search must restart.

        `own` and `other` have each log's point at the indexes from `ask`, or None if it lacks one.
        """
        for index in sorted(own):
            point = own[index]
            if point is None or other.get(index) is None:
                return False
            if point != other[index]:
                self._high = min(self._high, index)
                break
            if index > self._low:
                self._low = index
                self.common = point
        return True
