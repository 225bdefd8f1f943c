"""Limit the HTTP request rate, because the server shares an interpreter with the agent."""

import asyncio

from primacy.clock import Clock

REQUESTS_PER_S_MAX = 100.0
"""Enough for fifty load balancers that each check twice a second.

At about 2 ms per request, this leaves four fifths of a core for the agent.
"""

BURST_MAX = 20.0
"""The number of requests allowed at once after an idle period."""


class RateLimiter:
    """Queues requests. Await `turn` before each one; a cancelled waiter uses no capacity."""

    def __init__(
        self, clock: Clock, *, per_s: float = REQUESTS_PER_S_MAX, burst: float = BURST_MAX
    ) -> None:
        self._clock = clock
        self._per_s = per_s
        self._burst = burst
        self._next_s = clock.now_s()
        """The earliest time of the next request. It lags behind the clock by at most one burst."""
        self._queue = asyncio.Lock()

    @property
    def has_waiters(self) -> bool:
        return self._queue.locked()

    async def turn(self) -> None:
        async with self._queue:
            now_s = self._clock.now_s()
            self._next_s = max(self._next_s, now_s - self._burst / self._per_s)
            if self._next_s > now_s:
                await self._clock.sleep(self._next_s - now_s)
            self._next_s += 1 / self._per_s
