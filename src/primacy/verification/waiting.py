"""Polling for the blocking readers."""

import threading
from collections.abc import Iterator

from primacy.clock import SystemClock

FIRST_PAUSE_S = 0.001
PAUSE_MAX_S = 0.02


def attempts(within_s: float) -> Iterator[None]:
    """Yield at once, and then after growing pauses until the time is over."""
    clock = SystemClock()
    deadline_s = clock.now_s() + within_s
    pause_s = FIRST_PAUSE_S
    # Waiting for it only sleeps.
    never_set = threading.Event()
    yield
    while clock.now_s() < deadline_s:
        never_set.wait(pause_s)
        pause_s = min(1.5 * pause_s, PAUSE_MAX_S)
        yield
