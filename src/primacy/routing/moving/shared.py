"""Lets sessions that ask a server the same question at about the same time share one answer."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field

from primacy.clock import Clock

KEYS_MAX = 1000


@dataclass(slots=True)
class _Entry[T]:
    latest: tuple[float, T] | None = None
    """When the reading began, and its result."""
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)


class SharedReadings[T]:
    """Readings under one key take turns, and each serves all callers that were waiting for it."""

    def __init__(self) -> None:
        self._entries: dict[Hashable, _Entry[T]] = {}

    async def get(
        self, key: Hashable, read: Callable[[], Awaitable[T]], clock: Clock, *, age_s: float = 0.0
    ) -> T:
        """Return the result of a reading that began at most `age_s` before this call."""
        if len(self._entries) >= KEYS_MAX:
            self._entries.clear()
        entry, since_s = self._entries.setdefault(key, _Entry()), clock.now_s() - age_s
        async with entry.turn:
            # `latest` is the time at which a reading began, and its result.
            if entry.latest is None or entry.latest[0] <= since_s:
                entry.latest = (clock.now_s(), await read())
            return entry.latest[1]
