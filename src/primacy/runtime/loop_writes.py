"""Decides when a small write to a log may block the event loop.

Handing such a write to a thread costs about as much as the write. It therefore runs on the event
loop, for as long as the disk is fast and the loop has no client to keep waiting.
"""

from collections.abc import Callable

from primacy.clock import Clock

SLOW_WRITE_S = 0.02
SLOW_FOR_S = 10.0
"""After a slow write on the event loop, the thread is used for this long."""


class LoopWrites:
    """Says whether a write may run on the event loop, and times those that do.

    `may_block` returns whether the loop has no client to keep waiting.
    """

    def __init__(self, clock: Clock, may_block: Callable[[], bool]) -> None:
        self._clock = clock
        self._may_block = may_block
        self._slow_until_s = 0.0

    def are_allowed(self) -> bool:
        return self._clock.now_s() >= self._slow_until_s and self._may_block()

    def run[T](self, work: Callable[[], T]) -> T:
        """Call `work` on the event loop. If it is slow, disallow such writes for `SLOW_FOR_S`."""
        began_s = self._clock.now_s()
        try:
            return work()
        finally:
            if (now_s := self._clock.now_s()) - began_s > SLOW_WRITE_S:
                self._slow_until_s = now_s + SLOW_FOR_S
