"""Polling for a condition, where no event announces it."""

import inspect
from collections.abc import Awaitable, Callable
from typing import overload

from primacy.clock import Clock


@overload
async def wait_until[T](
    probe: Callable[[], Awaitable[T]], clock: Clock, *, within_s: float, every_s: float
) -> T: ...
@overload
async def wait_until[T](
    probe: Callable[[], T], clock: Clock, *, within_s: float, every_s: float
) -> T: ...
async def wait_until[T](
    probe: Callable[[], Awaitable[T] | T], clock: Clock, *, within_s: float, every_s: float
) -> T:
    """Call `probe` until it returns a true value or `within_s` have passed; return its last value.

    The probe runs at least once, and is not interrupted at the deadline.
    """
    deadline_s = clock.now_s() + within_s
    while True:
        result = probe()
        value: T = await result if inspect.isawaitable(result) else result
        if value or clock.now_s() >= deadline_s:
            return value
        await clock.sleep(every_s)
