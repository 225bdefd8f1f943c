"""The event loop of a long-lived process: uvloop where it is installed, asyncio's own elsewhere."""

import asyncio
import concurrent.futures
import gc
from collections.abc import Callable, Coroutine

lazy import uvloop

from primacy.runtime.priority import share_priority

TIMER_SLACK_S = 0.0015
"""uvloop counts whole milliseconds, so its timers may fire this much too early."""

LAST_LOOK_S = 0.001
"""A pause in which the loop reads its sockets. After a stall, uvloop runs all timers first."""

COLLECT_AFTER = 2000
"""The most new objects between two garbage collections. Commands allow far more, to start quickly.

A closed TLS connection is a cycle of a few dozen objects, which holds 30 kB or more outside Python.
"""


def new_event_loop() -> asyncio.AbstractEventLoop:
    try:
        return uvloop.new_event_loop()
    except ImportError:
        return asyncio.new_event_loop()


def call_not_before(delay_s: float, callback: Callable[[], object]) -> asyncio.TimerHandle:
    """Like `call_later`, for callers that would set the timer again and again if it fired early."""
    return asyncio.get_running_loop().call_later(
        delay_s + TIMER_SLACK_S if delay_s > 0 else 0.0, callback
    )


def run[T](main: Coroutine[object, object, T]) -> T:
    """Like `asyncio.run`, but first freeze existing objects to shorten garbage collections."""
    gc.freeze()
    gc.set_threshold(min(gc.get_threshold()[0], COLLECT_AFTER))
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        # Importing this class by name would fail in a thread that has outlived the main thread.
        pool = concurrent.futures.ThreadPoolExecutor
        threads = pool(thread_name_prefix="asyncio", initializer=share_priority)
        runner.get_loop().set_default_executor(threads)
        return runner.run(main)
