"""Share one reading among all open pages, so that more pages add no load on the store."""

import asyncio
from collections.abc import Awaitable, Callable

from primacy.clock import Clock
from primacy.errors import PrimacyError

KEEP_S = 1.0


class Cached[T]:
    """Calls `read` for one caller at a time, and reuses its result or error for `keep_s`."""

    def __init__(
        self, read: Callable[[], Awaitable[T]], clock: Clock, keep_s: float = KEEP_S
    ) -> None:
        self._keep_s = keep_s
        self._read = read
        self._clock = clock
        self._lock = asyncio.Lock()
        self._until_s = float("-inf")
        self._result: T | PrimacyError

    async def get(self) -> T:
        async with self._lock:
            if self._clock.now_s() >= self._until_s:
                try:
                    self._result = await self._read()
                except PrimacyError as error:
                    self._result = error
                self._until_s = self._clock.now_s() + self._keep_s
        if isinstance(self._result, PrimacyError):
            raise self._result
        return self._result
