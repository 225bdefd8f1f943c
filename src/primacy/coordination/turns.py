"""The queue of the threads and tasks of one process that enter the same lock object.

It takes no mutex, so a finalizer or a signal handler can leave it at any moment.
"""

import asyncio
import math
from collections import deque
from contextlib import suppress

from primacy.coordination.acquisition import Caller
from primacy.coordination.threads import Flag


class Turn:
    """One caller's place. Creating it joins `queue`, and the first in the queue has its turn."""

    def __init__(self, queue: deque[Turn], caller: Caller) -> None:
        self.caller = caller
        self._queue = queue
        self._has_come = Flag()
        self._loop = None if caller.is_blocking else asyncio.get_running_loop()
        self._has_come_async = asyncio.Event()
        queue.append(self)

    @property
    def is_first(self) -> bool:
        return self._queue[0] is self

    def would_wait_for_itself(self) -> bool:
        """Whether another caller in the queue cannot go on while this one waits."""
        others = (each for each in self._queue.copy() if each is not self)
        return any(self.caller.suspends(each.caller) for each in others)

    def wait(self, timeout_s: float | None) -> bool:
        """Block until the turn has come. Return False after `timeout_s`."""
        return self._has_come.wait(math.inf if timeout_s is None else timeout_s)

    async def wait_async(self, timeout_s: float | None) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._has_come_async.wait()
        return self.is_first

    def leave(self) -> None:
        self._queue.remove(self)
        with suppress(IndexError):
            self._queue[0].wake()

    def wake(self) -> None:
        self._has_come.set()
        if self._loop is not None:
            with suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self._has_come_async.set)
