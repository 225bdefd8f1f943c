"""A read-write lock and a semaphore, both granted in order of arrival.

Each contender creates an ephemeral key, and the keys created before its own decide whether it may
enter. Only the first waiter watches the whole queue. Each later one watches its predecessor's key,
which that contender writes again when it enters, so a release wakes at most two waiters.

An *ephemeral* key is attached to a lease, and so disappears if its holder dies. A key's `create` is
the revision at which it was created, and `held.token` is that of this contender's own. Its value
says what the contender wants, such as "read" or "write".
"""

import asyncio
import dis
import inspect
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from operator import attrgetter
from types import CodeType
from typing import Any

from primacy.coordination.acquisition import NESTED_WAIT_S, AlreadyHeld
from primacy.coordination.api import KeyValue, Put, Store
from primacy.coordination.contention import line_prefix
from primacy.coordination.contexts import inside_new_context, owned_context
from primacy.coordination.pagination import read_snapshot
from primacy.coordination.recipes.cache import snapshots
from primacy.coordination.recipes.keys import DEFAULT_TTL_S, HeldKey, ephemeral_key, lost
from primacy.coordination.recipes.operations import CLOCK, background, next_change, retried
from primacy.errors import Conflict, LeaseLost, Rejected

RECHECK_S_PER_PLACE = 0.5
"""A waiter also reads the queue after this long for each contender before it. A predecessor that is
paused does not say that it has entered."""

Rule = Callable[[bytes, list[bytes]], bool]
"""Whether a contender may enter, given its value and those of the earlier contenders."""

_OWNERS: dict[str, tuple[asyncio.Task[object] | None, Callable[[], bool]]] = {}
"""For each key that this process holds, its task and whether only that task can release it."""


def _is_alone(_value: bytes, earlier: list[bytes]) -> bool:
    return not earlier


@owned_context
async def in_turn(
    store: Store,
    prefix: str,
    ttl_s: float,
    value: bytes = b"",
    rule: Rule = _is_alone,
    stays_with_task: Callable[[], bool] = lambda: True,
) -> AsyncIterator[HeldKey]:
    """Queue under `prefix` until `rule` admits this contender, and hold its key during the block.

    `stays_with_task` says whether only the entering task can leave the block. If so, that task gets
    `AlreadyHeld` when it would wait for itself.
    """
    async with ephemeral_key(store, prefix + uuid.uuid4().hex, value, ttl_s=ttl_s) as held:
        has_successor = await _Place(held, prefix, value, rule).wait()
        _OWNERS[held.key] = asyncio.current_task(), stays_with_task
        try:
            async with background(_say_entered(held, value, is_awaited=has_successor)):
                yield held
        finally:
            del _OWNERS[held.key]


async def _say_entered(held: HeldKey, value: bytes, *, is_awaited: bool) -> None:
    """Rewrite this contender's key to wake its successor, if it has one."""
    if is_awaited:
        with suppress(LeaseLost, Rejected):  # The successor then finds out by itself.
            await held.write(Put(held.key, value, held.lease))


class _Place:
    """One contender's wait."""

    def __init__(self, held: HeldKey, prefix: str, value: bytes, rule: Rule) -> None:
        self._held = held
        self._prefix = prefix
        self._value = value
        self._rule = rule

    async def wait(self) -> bool:
        """Return when the contender may enter, with whether a later one has arrived.

        The first loop runs while the predecessor is itself waiting, and watches only its key. The
        second runs once this contender is the first waiter, and watches the whole queue.
        """
        store = self._held.store
        while True:
            line = await retried(lambda: read_snapshot(store, self._prefix))
            earlier = [each for each in line.items if each.create < self._held.token]
            earlier.sort(key=attrgetter("create"))
            if all(each.key != self._held.key for each in line.items):
                raise lost(self._held.key)
            if self._may_enter(earlier):
                return len(line.items) > len(earlier) + 1
            await self._refuse_nesting(earlier)
            *before, predecessor = earlier
            # The predecessor may enter, so this contender is the first that has to wait.
            if self._rule(predecessor.value, [each.value for each in before]):
                break
            with suppress(TimeoutError):
                async with asyncio.timeout(RECHECK_S_PER_PLACE * len(earlier)):
                    await next_change(store, predecessor.key, line.revision, is_prefix=False)
        async with snapshots(store, self._prefix, line) as states:
            while True:
                items = await anext(states)
                if self._held.key not in items:
                    raise lost(self._held.key)
                earlier = [each for each in earlier if each.key in items]
                if self._may_enter(earlier):
                    return len(items) > len(earlier) + 1

    def _may_enter(self, earlier: list[KeyValue]) -> bool:
        return self._rule(self._value, [each.value for each in earlier])

    async def _refuse_nesting(self, earlier: list[KeyValue]) -> None:
        """Raise `AlreadyHeld` if this task would wait for itself, even after a short delay."""
        if self._waits_for_own_task(earlier):
            await CLOCK.sleep(NESTED_WAIT_S)
            if self._waits_for_own_task(earlier):
                hint = "It is not reentrant."
                raise AlreadyHeld(f"this task already holds {self._prefix}", hint=hint)

    def _waits_for_own_task(self, earlier: list[KeyValue]) -> bool:
        task = asyncio.current_task()
        owners = ((each, _OWNERS[each.key]) for each in earlier if each.key in _OWNERS)
        own = [each for each, (owner, stays) in owners if owner is task and stays()]
        # The task's own keys may block it directly. A reader is also stuck if it waits at all: the
        # writer before it waits for this task's earlier key.
        return bool(own) and (self._value == b"read" or not self._may_enter(own))


class ReadWriteLock:
    """Admits many readers or one writer. A waiting writer holds back later readers.

    It is not reentrant. A block whose lease is lost is cancelled and raises `LeaseLost`.
    """

    def __init__(self, store: Store, name: str, *, ttl_s: float = DEFAULT_TTL_S) -> None:
        self._queue = (store, line_prefix("rwlocks", name), ttl_s)

    def read(self) -> AbstractAsyncContextManager[HeldKey]:
        """Wait for all earlier writers."""
        return in_turn(*self._queue, b"read", _may_read_or_write)

    def write(self) -> AbstractAsyncContextManager[HeldKey]:
        """Wait for all earlier readers and writers."""
        return in_turn(*self._queue, b"write", _may_read_or_write)


def _may_read_or_write(value: bytes, earlier: list[bytes]) -> bool:
    return b"write" not in earlier if value == b"read" else not earlier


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
        """Wait for a free slot. Raises `Conflict` if an earlier contender uses another limit.

        A slot that was entered on an `AsyncExitStack` can be released by any task.
        """
        return _Slot(lambda stays: in_turn(*self._queue, b"%d" % self._limit, self._admits, stays))

    def _admits(self, value: bytes, earlier: list[bytes]) -> bool:
        if set(earlier) - {value}:
            raise Conflict("the semaphore is in use with another limit", hint="Use the same one.")
        return len(earlier) < self._limit


class _Slot(AbstractAsyncContextManager[HeldKey]):
    """A semaphore's slot, which notes whether it is entered by an `async with` statement.

    Such a slot is released by the same task, which must therefore not wait for it. One that is
    entered in another way may have been handed to another task.
    """

    def __init__(
        self, make: Callable[[Callable[[], bool]], AbstractAsyncContextManager[HeldKey]]
    ) -> None:
        self._make = make
        self._entered_at: tuple[CodeType, int] | None = None
        self._context = make(lambda: self._entered_at is not None and _is_block(*self._entered_at))

    async def __aenter__(self) -> HeldKey:
        frame = inspect.currentframe()
        if (caller := frame and frame.f_back) is not None:
            self._entered_at = caller.f_code, caller.f_lasti
        del frame, caller
        return await self._context.__aenter__()

    async def __aexit__(self, *error: Any) -> bool | None:
        return await self._context.__aexit__(*error)

    def __call__(self, function: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        return inside_new_context(lambda: _Slot(self._make), function)


def _is_block(code: CodeType, offset: int) -> bool:
    """Whether the instruction at `offset` is the head of an `async with` in a coroutine."""
    awaits = [
        each.arg
        for each in dis.get_instructions(code)
        if each.opname == "GET_AWAITABLE" and each.offset < offset
    ]
    return bool(code.co_flags & inspect.CO_COROUTINE) and awaits[-1:] == [1]  # 1 is `__aenter__`.
