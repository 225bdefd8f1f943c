"""Deadlines on the clock that the guard uses."""

from primacy.clock import SystemClock

CLOCK = SystemClock()


def in_s(seconds: float) -> float:
    return CLOCK.boottime_s() + seconds
