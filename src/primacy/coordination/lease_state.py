"""Whether a lease is still held, as any thread or forked process can read it.

The answer comes from the deadline and the clock, so it is right whatever has happened to the task
that renews the lease. The state is in shared memory, so that a forked child sees its parent's
renewals and its release.
"""

import asyncio
import mmap
import os
from contextlib import suppress
from typing import Literal

from primacy.clock import Clock

LOOK_S = 1.0
"""The longest sleep between clock checks.

Timers stop while a host is suspended, but the lease keeps running out.
"""

_HELD, _LOST, _RELEASED = 0, 1, 2
_PHASE_AT, _REASON_AT, _SIZE = 8, 16, 1024
"""The page holds the deadline as a double, the phase as a byte, and the reason as padded text."""


class LeaseState:
    """A lease's deadline, and whether it is held, lost or released. The last two are final.

    Only the keeper's event loop extends or ends the lease, but any reader notes that it has
    expired.
    """

    def __init__(self, clock: Clock, deadline_boottime_s: float) -> None:
        self._clock = clock
        self._pid = os.getpid()
        self._page = mmap.mmap(-1, _SIZE)  # Anonymous memory, which forked children share.
        self._deadline = memoryview(self._page)[:_PHASE_AT].cast("d")
        self._deadline[0] = deadline_boottime_s

    @property
    def deadline_boottime_s(self) -> float:
        return self._deadline[0]

    @property
    def left_s(self) -> float:
        now_s = self._clock.boottime_s()  # First, so that a delay here cannot fake an expiry.
        return self._deadline[0] - now_s

    @property
    def is_held(self) -> bool:
        return self._phase() == _HELD

    @property
    def is_inherited(self) -> bool:
        """Whether this process was forked from the one that acquired the lease."""
        return os.getpid() != self._pid

    @property
    def lost_reason(self) -> str | None:
        """Why the lease is lost. None while it is held, and after this process has released it."""
        phase = self._phase()
        if phase == _LOST:
            return self._page[_REASON_AT:].rstrip(b"\0").decode(errors="replace")
        if phase == _RELEASED and self.is_inherited:
            return "the process that acquired it has released it"
        return None

    def extend(self, deadline_boottime_s: float) -> None:
        self._deadline[0] = deadline_boottime_s

    def explain(self, reason: str) -> None:
        """Set the reason to report if the lease is lost from now on."""
        if self._page[_PHASE_AT] == _HELD:
            size = _SIZE - _REASON_AT
            self._page[_REASON_AT:] = reason.encode(errors="replace")[:size].ljust(size, b"\0")

    def lose(self, reason: str) -> None:
        self.explain(reason)
        self._end(_LOST)

    def release(self) -> None:
        self._end(_RELEASED)

    def _end(self, phase: int) -> None:
        if self._phase() == _HELD and not self.is_inherited:
            self._page[_PHASE_AT] = phase

    def _phase(self) -> int:
        if self.left_s <= 0 and self._page[_PHASE_AT] == _HELD:
            self._page[_PHASE_AT] = _LOST
        return self._page[_PHASE_AT]


class AsyncLost(asyncio.Event):
    """An event that also counts as set from the moment at which a lease is lost."""

    def __init__(self, state: LeaseState) -> None:
        super().__init__()
        self._state = state

    def is_set(self) -> bool:
        return super().is_set() or self._state.lost_reason is not None

    async def wait(self) -> Literal[True]:
        while not self.is_set():
            pause_s = min(self._state.left_s, LOOK_S) if self._state.is_held else LOOK_S
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await super().wait()
        return True
