"""The clock interface. Other modules take a `Clock`, so that tests can use virtual time."""

import asyncio
import time
from typing import Protocol

_BOOTTIME = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""Clients also run on macOS, where CLOCK_MONOTONIC counts sleep, and on Windows."""


class Clock(Protocol):
    """Monotonic, boot and wall-clock time, and sleeping."""

    def now_s(self) -> float:
        """Monotonic seconds, for waiting and for ages. Never compared across hosts."""
        ...

    def boottime_s(self) -> float:
        """CLOCK_BOOTTIME: monotonic, and counts suspension. For lease deadlines on one host."""
        ...

    def wall_s(self) -> float:
        """Seconds since 1970, for timestamps. Safety never depends on it."""
        ...

    async def sleep(self, delay_s: float) -> None: ...


class SystemClock:
    """The clock of this machine."""

    def now_s(self) -> float:
        return time.monotonic()

    def boottime_s(self) -> float:
        return time.monotonic() if _BOOTTIME is None else time.clock_gettime(_BOOTTIME)

    def wall_s(self) -> float:
        return time.time()

    async def sleep(self, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
