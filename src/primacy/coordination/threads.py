"""Operating system threads and a flag to wait for, which also work under gevent and after a fork.

gevent turns `threading.Thread` into a greenlet. An event loop cannot run in one: other greenlets
would see it as their running loop, and any of them could keep it from renewing a lease.
"""

import math
import platform
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from primacy.clock import SystemClock
from primacy.pauses import doubling

POLL_FIRST_S, POLL_MAX_S = 0.001, 0.02
"""Under gevent, a waiter polls, and doubles its pause from the first value up to the second."""
BLOCK_MAX_S = 1.0
"""The longest single wait for a mutex, whose `acquire` does not accept `math.inf` as a timeout."""

_CLOCK = SystemClock()


def _gevent() -> Any:
    """Return the gevent package if it has patched threads, and otherwise None."""
    monkey = sys.modules.get("gevent.monkey")
    return sys.modules["gevent"] if monkey and monkey.is_module_patched("threading") else None


def start_thread(work: Callable[[], None], name: str) -> None:
    """Run `work` on a daemon thread of the operating system."""
    gevent = _gevent()
    if gevent is None:
        threading.Thread(target=work, name=name, daemon=True).start()
        return
    # The *hub* is gevent's scheduler for one thread. Only the main thread's has the default loop.
    if gevent.get_hub().loop.default:
        # The Azure SDK calls `platform.processor` on import, which may happen in the new thread.
        # The first call runs a program, which gevent permits only in the main thread. So make that
        # call here, and later ones return the saved answer.
        platform.processor()

    def run() -> None:
        try:
            work()
        finally:
            # A hub keeps files open, which would otherwise outlast its thread.
            gevent.get_hub().destroy(destroy_loop=True)

    gevent.monkey.get_original("_thread", "start_new_thread")(run, ())


def new_mutex() -> threading.Lock:
    """Return a lock of the operating system. Under gevent, never block on it."""
    gevent = _gevent()
    if gevent is None:
        return threading.Lock()
    mutex: threading.Lock = gevent.monkey.get_original("_thread", "allocate_lock")()
    return mutex


class Flag:
    """A flag that any thread can set, once. Waiting for it lets other greenlets run.

    Waiters block on the mutex `_held_until_set`. `_first_setter` is taken by the first `set`, so
    that only that one releases it.
    """

    def __init__(self) -> None:
        self.is_set = False
        self._held_until_set = new_mutex()
        self._first_setter = new_mutex()
        self._held_until_set.acquire()

    def set(self) -> None:
        self.is_set = True
        if self._first_setter.acquire(blocking=False):
            self._held_until_set.release()

    def wait(self, timeout_s: float = math.inf) -> bool:
        """Return whether the flag was set in time."""
        until_s = _CLOCK.now_s() + timeout_s
        pauses = doubling(POLL_FIRST_S, POLL_MAX_S)
        while not self.is_set and (left_s := until_s - _CLOCK.now_s()) > 0:
            if _gevent() is not None:
                # Blocking on the mutex would stop all greenlets of this thread, so poll instead.
                time.sleep(min(left_s, next(pauses)))  # noqa: TID251 - it switches greenlets.
            elif self._held_until_set.acquire(timeout=min(left_s, BLOCK_MAX_S)):
                self._held_until_set.release()  # Let the next waiter through.
        return self.is_set
