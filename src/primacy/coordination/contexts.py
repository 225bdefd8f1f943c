"""Async context managers that only their user's block closes.

`asyncio.run` ends by closing all open async generators at once. If a program's generator is inside
one of primacy's contexts, which are generators too, those would be closed twice and out of order.
"""

import sys
import types
from collections.abc import AsyncIterator, Awaitable, Callable, Generator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import wraps
from typing import Any


def owned_context[**P, T](
    generator: Callable[P, AsyncIterator[T]],
) -> Callable[P, AbstractAsyncContextManager[T]]:
    """Like `asynccontextmanager`, but the event loop does not learn of the generators inside."""
    make = asynccontextmanager(generator)

    @wraps(generator)
    def context(*arguments: P.args, **keywords: P.kwargs) -> AbstractAsyncContextManager[T]:
        return _Owned(lambda: make(*arguments, **keywords))

    return context


class _Owned[T](AbstractAsyncContextManager[T]):
    """The context that `owned_context` returns. Like contextlib's, it can decorate a function."""

    def __init__(self, make: Callable[[], AbstractAsyncContextManager[T]]) -> None:
        self._make = make
        self._context = make()

    async def __aenter__(self) -> T:
        return await _unregistered(self._context.__aenter__())

    async def __aexit__(self, *error: Any) -> bool | None:
        return await self._context.__aexit__(*error)

    def __call__[**P](self, function: Callable[P, Awaitable[Any]]) -> Callable[P, Awaitable[Any]]:
        return inside_new_context(lambda: _Owned(self._make), function)


def inside_new_context[**P, T](
    make: Callable[[], AbstractAsyncContextManager[object]], function: Callable[P, Awaitable[T]]
) -> Callable[P, Awaitable[T]]:
    """Decorate a coroutine function, so that each call runs inside a context of its own."""

    @wraps(function)
    async def inside(*arguments: P.args, **keywords: P.kwargs) -> T:
        async with make():
            return await function(*arguments, **keywords)

    return inside


@types.coroutine
def _unregistered[T](work: Awaitable[T]) -> Generator[Any, Any, T]:
    """Await `work`, with the loop's hook for new generators removed during each of its steps.

    This does by hand what `await` does: it passes on whatever `work` yields to the loop, and sends
    or throws the loop's response back into it.
    """
    steps = work.__await__()
    resume: Callable[[Any], Any] = steps.send
    value: Any = None
    while True:
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(None, hooks.finalizer)
        try:
            awaited = resume(value)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            sys.set_asyncgen_hooks(*hooks)
        try:
            resume, value = steps.send, (yield awaited)
        except BaseException as error:  # noqa: BLE001 - it is passed on to `work`.
            resume, value = steps.throw, error
