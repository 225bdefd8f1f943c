"""Ends a request that waits too long for a lock or for a frozen host, from outside its session.

A thread asks about a request that is late, and cancels it if it is waiting rather than working.
"""

import os
import threading
from collections.abc import Callable, Generator
from contextlib import closing

from primacy.driver.connection import monotonic_s

TICK_S = 0.05


class RequestWatch:
    """A context manager for one request."""

    def __init__(
        self,
        timeout_s: float,
        waits: Callable[[], Generator[float]],
        cancel: Callable[[], None],
    ) -> None:
        """`waits` yields, whenever it is asked, how long the request has been waiting."""
        self.has_cancelled = False
        self.due_s = monotonic_s() + timeout_s
        self._timeout_s = timeout_s
        self._waits = waits
        self._cancel = cancel
        self._ended = threading.Event()
        self._cancelling = threading.Lock()

    def __enter__(self) -> None:
        _timer.add(self)

    def __exit__(self, *_: object) -> None:
        _timer.watches.discard(self)
        with self._cancelling:  # A late cancel request would end the next statement.
            self._ended.set()

    def follow(self) -> None:
        """Check on an overdue request until it ends, and cancel it if it has waited too long."""
        with closing(self._waits()) as waits:
            for waited_s in waits:
                if waited_s >= self._timeout_s:
                    with self._cancelling:
                        if not self._ended.is_set():
                            self.has_cancelled = True
                            self._cancel()
                if self._ended.wait(max(self._timeout_s - waited_s, TICK_S)):
                    return


class _Timer:
    """One thread for all watches, since most end within a millisecond."""

    def __init__(self) -> None:
        self.reset()
        os.register_at_fork(after_in_child=self.reset)

    def reset(self) -> None:
        self.watches: set[RequestWatch] = set()
        self._has_work = threading.Event()
        # It is never released, so only the first `add` starts the thread.
        self._started = threading.Lock()

    def add(self, watch: RequestWatch) -> None:
        self.watches.add(watch)
        if not self._has_work.is_set():
            self._has_work.set()
        if self._started.acquire(blocking=False):
            _start(self._run)

    def _run(self) -> None:
        # Waiting for an event that is never set serves as a sleep.
        never = threading.Event()
        while self._has_work.wait():
            self._has_work.clear()
            while not never.wait(TICK_S) and self.watches:
                now_s = monotonic_s()
                for each in [watch for watch in self.watches.copy() if watch.due_s <= now_s]:
                    self.watches.discard(each)
                    _start(each.follow)


def _start(work: Callable[[], None]) -> None:
    threading.Thread(target=work, name="primacy-request-watch", daemon=True).start()


_timer = _Timer()
