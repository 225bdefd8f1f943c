"""Implements `primacy.lock` as a decorator.

A plain function holds the lock during the call. The body of a coroutine, generator or context
manager runs after the call has returned, so the lock is held while the result is awaited, iterated
or entered. Asynchronous generators are refused.
"""

import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from functools import wraps
from typing import Any, cast

from primacy.coordination.contexts import inside_new_context, owned_context
from primacy.errors import Rejected


def decorated[F: Callable[..., Any]](function: F, lock: Any) -> F:
    """Wrap `function` so that its body runs under `lock`.

    `lock` must support `with` and `async with` from any number of threads and tasks.
    """
    if inspect.isasyncgenfunction(function) or not callable(function):
        raise _not_decoratable()
    if inspect.iscoroutinefunction(function):
        # `inside_new_context` wraps a coroutine function in `async with`. Its first argument
        # supplies the context for each call, which here is always the same lock.
        return cast("F", inside_new_context(lambda: lock, function))
    body = inspect.unwrap(function)
    # A generator under other decorators, such as `contextmanager`, runs after the call returns.
    is_deferred = inspect.isgeneratorfunction(body) or inspect.isasyncgenfunction(body)

    def call(*arguments: object, **keywords: object) -> object:
        """Stand in for any function that is not itself a coroutine or generator function."""
        # Under `@contextmanager` or `@asynccontextmanager`, the call runs none of the body.
        if is_deferred and _makes_context(function):
            return _locked_context(function(*arguments, **keywords), lock)
        with lock:
            result = function(*arguments, **keywords)
        # A plain function, such as another decorator's wrapper, may return a coroutine or a
        # generator that has yet to run. The lock is then taken a second time, while that runs.
        if inspect.iscoroutine(result):
            await_under_lock = inside_new_context(lambda: lock, lambda: result)
            return await_under_lock()
        if inspect.isgenerator(result):
            return _locked_generator(lambda: result, lock)
        if inspect.isasyncgen(result):
            raise _not_decoratable()
        # Another decorator may have made a context manager of a generator. Any other result is
        # final, even a context manager that a plain function returns, such as an open file.
        return _locked_context(result, lock) if is_deferred else result

    def iterate(*arguments: object, **keywords: object) -> Any:
        return (yield from _locked_generator(lambda: function(*arguments, **keywords), lock))

    # The wrapper of a generator function must be one too, for callers that inspect it.
    return cast("F", wraps(function)(iterate if inspect.isgeneratorfunction(function) else call))


def _makes_context(function: Callable[..., Any]) -> bool:
    """Whether its outermost decorator is one of contextlib's."""
    return bool(getattr(function, "__globals__", {}).get("__name__") == "contextlib")


def _locked_generator(make: Callable[[], Any], lock: Any) -> Any:
    with lock:
        return (yield from make())


def _locked_context(result: object, lock: Any) -> object:
    """Put the lock around a context manager, and leave any other result as it is."""
    if isinstance(result, AbstractContextManager):
        return _around(result, lock)
    return (
        _around_async(result, lock) if isinstance(result, AbstractAsyncContextManager) else result
    )


@contextmanager
def _around(context: AbstractContextManager[object], lock: Any) -> Iterator[object]:
    with lock, context as value:
        yield value


@owned_context
async def _around_async(
    context: AbstractAsyncContextManager[object], lock: Any
) -> AsyncIterator[object]:
    async with lock, context as value:
        yield value


def _not_decoratable() -> Rejected:
    return Rejected(
        "a lock decorates only functions, coroutine functions, generators and context managers",
        hint="Use `async with` inside an async generator.",
    )
