"""Runs a coroutine for a blocking program, on a thread with an event loop of its own.

A blocking lock uses it like this. The coroutine acquires the lock and calls `pause`. The caller
then runs its `with` block while the loop renews the lease. `resume` lets the coroutine continue and
release the lock.
"""

import asyncio
import os
import selectors
import sys
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Self

from primacy.coordination.threads import Flag, start_thread
from primacy.errors import Unavailable

END_WAIT_MAX_S = 15.0
"""How long a caller waits for the coroutine's cleanup, which has shorter limits of its own.

The thread may be unable to run, for example if the caller is a finalizer that holds a lock which
the thread needs. The cleanup then finishes later.
"""

_LOOP_THREADS: set[int] = set()
"""The ids of the running threads of this module."""


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        """Use poll instead of epoll, whose registrations a forked child shares and can remove."""
        selector = getattr(selectors, "PollSelector", selectors.DefaultSelector)
        try:
            super().__init__(selector())
        except OSError:
            self._closed = True  # Otherwise its finalizer fails on the attributes that it lacks.
            raise


def may_block() -> bool:
    """Whether the calling code can wait for one of these threads.

    It cannot if it is a finalizer that has interrupted such a thread, or if Python is shutting
    down.
    """
    return threading.get_ident() not in _LOOP_THREADS and not sys.is_finalizing()


class LoopThread[T]:
    """Entering starts the coroutine. Leaving cancels it, unless it was resumed, and waits for it.

    The coroutine can `pause` once, to let the calling thread work while the loop keeps running.
    """

    def __init__(self, work: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self._work = work
        self._pid = os.getpid()
        self._task: asyncio.Task[T] | None = None
        self._resumed: asyncio.Event | None = None
        self._is_resumed = self._is_cancelled = False
        self._paused_or_ended = Flag()
        self._ended = Flag()
        self._results: list[T] = []
        """Empty until the coroutine has returned, and then its result, which may be None."""
        self._error: BaseException | None = None

    def __enter__(self) -> Self:
        if not may_block():
            raise Unavailable(
                "a lock cannot be used from a finalizer now",
                hint="Do this work before the program exits, or in an atexit function.",
            )
        try:
            start_thread(self._run, "primacy-lock")
        except BaseException:  # Ctrl-C, perhaps after the thread has started.
            self._cancel()
            raise
        return self

    def __exit__(self, *_error: object) -> None:
        if os.getpid() == self._pid:  # A forked child does not have the thread.
            if not self._is_resumed:
                self._cancel()
            if may_block():
                self._ended.wait(END_WAIT_MAX_S)

    @property
    def has_ended(self) -> bool:
        return self._ended.is_set

    async def pause(self) -> None:
        """Called by the coroutine. Returns after `resume`."""
        self._resumed = asyncio.Event()
        self._paused_or_ended.set()
        await self._resumed.wait()

    def wait_for_pause(self) -> None:
        """Return once the coroutine has paused, or raise the error with which it ended."""
        self._paused_or_ended.wait()
        if self._error is not None:
            raise self._error

    def resume(self) -> None:
        if self._resumed is not None:
            self._call_soon(self._resumed.set)
            self._is_resumed = True

    def result(self) -> T:
        """Wait for the coroutine to end, and return its result or raise its error."""
        self._ended.wait()
        if self._error is not None:
            raise self._error
        return self._results[0]

    def _cancel(self) -> None:
        self._is_cancelled = True
        if self._task is not None:
            self._call_soon(self._task.cancel)

    def _call_soon(self, callback: Callable[[], object]) -> None:
        if self._task is not None and os.getpid() == self._pid:
            with suppress(RuntimeError):  # The loop is closed, so the coroutine has ended.
                self._task.get_loop().call_soon_threadsafe(callback)

    def _run(self) -> None:
        _LOOP_THREADS.add(threading.get_ident())
        try:
            with asyncio.Runner(loop_factory=_Loop) as runner:
                loop = runner.get_loop()
                self._task = loop.create_task(self._work())
                if self._is_cancelled:
                    self._task.cancel()
                self._results.append(loop.run_until_complete(self._task))
        except BaseException as error:  # noqa: BLE001 - the calling thread raises it.
            self._error = error
        finally:
            _LOOP_THREADS.discard(threading.get_ident())
            self._ended.set()
            self._paused_or_ended.set()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_LOOP_THREADS.clear)  # A new thread can reuse an id.
