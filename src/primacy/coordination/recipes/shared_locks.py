"""A read-write lock and a semaphore, both granted in order of arrival.

Each contender creates an ephemeral key and looks only at the keys created before its own.
"""

import asyncio
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from primacy.coordination.acquisition import NESTED_WAIT_S, AlreadyHeld
from primacy.coordination.api import Store
from primacy.coordination.contention import line_prefix
from primacy.coordination.recipes.cache import snapshots
from primacy.coordination.recipes.keys import DEFAULT_TTL_S, HeldKey, ephemeral_key, lost
from primacy.coordination.recipes.operations import CLOCK
from primacy.errors import Conflict, Rejected

_TASKS: dict[str, "asyncio.Task[object] | None"] = {}
"""The task that holds each of this process's keys."""


@asynccontextmanager
async def in_turn(
    store: Store,
    prefix: str,
    ttl_s: float,
    value: bytes = b"",
    may_enter: Callable[[list[bytes]], bool] = lambda earlier: not earlier,
) -> AsyncIterator[HeldKey]:
    """Queue under `prefix` until `may_enter` accepts the values of the earlier contenders."""
    task = asyncio.current_task()
    async with ephemeral_key(store, prefix + uuid.uuid4().hex, value, ttl_s=ttl_s) as held:
        async with snapshots(store, prefix) as states:
            async for items in states:
                if held.key not in items:
                    raise lost(held.key)
                earlier = [each for each in items.values() if each.create < held.token]
                if may_enter([each.value for each in earlier]):
                    break
                own = [each.value for each in earlier if _TASKS.get(each.key) is task]
                if not may_enter(own) or (own and value == b"read"):  # The writer waits for `own`.
                    await CLOCK.sleep(NESTED_WAIT_S)
                    raise AlreadyHeld(
                        f"this task already holds {prefix}", hint="It is not reentrant."
                    )
        _TASKS[held.key] = task
        try:
            yield held
        finally:
            del _TASKS[held.key]


class ReadWriteLock:
    """Admits many readers or one writer. A waiting writer holds back later readers.

    It is not reentrant. A block whose lease is lost is cancelled and raises `LeaseLost`.
    """

    def __init__(self, store: Store, name: str, *, ttl_s: float = DEFAULT_TTL_S) -> None:
        self._queue = (store, line_prefix("rwlocks", name), ttl_s)

    def read(self) -> AbstractAsyncContextManager[HeldKey]:
        """Wait for all earlier writers."""
        return in_turn(*self._queue, b"read", lambda earlier: b"write" not in earlier)

    def write(self) -> AbstractAsyncContextManager[HeldKey]:
        """Wait for all earlier readers and writers."""
        return in_turn(*self._queue, b"write")


class Semaphore:
    """Admits up to `limit` holders. A block whose lease is lost raises `LeaseLost`."""

    def __init__(
        self, store: Store, name: str, limit: int, *, ttl_s: float = DEFAULT_TTL_S
    ) -> None:
        if limit < 1:
            raise Rejected(f"a semaphore cannot have a limit of {limit}", hint="Use 1 or more.")
        self._queue = (store, line_prefix("semaphores", name), ttl_s)
        self._limit = limit

    def acquire(self) -> AbstractAsyncContextManager[HeldKey]:
        """Wait for a free slot. Raises `Conflict` if an earlier contender uses another limit."""
        return in_turn(*self._queue, b"%d" % self._limit, self._may_enter)

    def _may_enter(self, earlier: list[bytes]) -> bool:
        if set(earlier) - {b"%d" % self._limit}:
            raise Conflict("the semaphore is in use with another limit", hint="Use the same one.")
        return len(earlier) < self._limit
