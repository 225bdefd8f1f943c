"""Keeps a wrong time of day from doing harm that outlasts its correction. No I/O.

A process sees a step of the wall clock, but not whether the step was the error or the correction.
`TimeOfDay` therefore offers the earlier and the later of both times until the new one has lasted.

A mark that only moves forward, such as the last tick of a schedule, may still be set too far ahead.
`Gaps` remember the stretches of time that such a mark has jumped, so that they remain usable.
"""

from collections.abc import Callable

STEP_S = 10.0
"""A smaller change of the wall clock against the monotonic one is followed at once."""

TRUSTED_AFTER_S = 3600.0
"""After a step, the new time is trusted once it has lasted this long."""

GAPS_KEPT = 8
"""This many of the newest gaps are kept, and as many of the widest."""

type Gaps = tuple[tuple[int, int], ...]
"""Intervals that exclude both of their ends, oldest first."""


class TimeOfDay:
    """Bounds on the true time, given that either the time before a step or after it is right."""

    def __init__(self, wall_s: Callable[[], float], monotonic_s: Callable[[], float]) -> None:
        self._wall_s = wall_s
        self._monotonic_s = monotonic_s
        self._stepped_at_s = monotonic_s()
        # The wall clock minus the monotonic one: its trusted value, and its latest.
        self._trusted_offset_s = self._offset_s = wall_s() - self._stepped_at_s

    def earliest_s(self) -> float:
        """The time for deciding that something has expired, and for stamping a write."""
        return min(self._times_s())

    def latest_s(self) -> float:
        """The time from which to count how long something must be kept."""
        return max(self._times_s())

    def _times_s(self) -> tuple[float, float]:
        """Return the wall clock's time, and the time that it would show without a recent step."""
        now_s = self._monotonic_s()
        wall_s = self._wall_s()
        if abs(wall_s - now_s - self._offset_s) > STEP_S:
            self._stepped_at_s = now_s
        self._offset_s = wall_s - now_s
        is_near = abs(self._offset_s - self._trusted_offset_s) <= STEP_S
        if is_near or now_s - self._stepped_at_s >= TRUSTED_AFTER_S:
            self._trusted_offset_s = self._offset_s
            return wall_s, wall_s
        return wall_s, now_s + self._trusted_offset_s


def with_gap(gaps: Gaps, low: int, high: int) -> Gaps:
    """Add a gap that is newer than the others, and keep only the newest and the widest."""
    gaps = (*gaps, (low, high))
    widest = sorted(gaps, key=lambda gap: gap[1] - gap[0], reverse=True)[:GAPS_KEPT]
    return tuple(gap for gap in gaps if gap in widest or gap in gaps[-GAPS_KEPT:])


def is_in_gap(gaps: Gaps, time: int) -> bool:
    return any(low < time < high for low, high in gaps)


def used_until(gaps: Gaps, time: int) -> Gaps:
    """Take `time`, and what precedes it, out of the gap that contains it."""
    return tuple((time if low < time < high else low, high) for low, high in gaps)
