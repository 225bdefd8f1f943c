"""Tells a lock's holder of its loss, through a blocking event and the `on_lost` callback.

Both watch the lease's deadline themselves, so neither needs the event loop that renews the lease.
"""

import asyncio
import logging
import math
import os
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from primacy.clock import SystemClock
from primacy.coordination.lease_state import LOOK_S, LeaseState
from primacy.coordination.threads import Flag, new_mutex, start_thread

PATIENCE_SHARE = 0.02
"""The fraction of the TTL for which a notice waits for a busy event loop or a slow callback.

The next holder cannot start until 5% of the TTL after the deadline.
"""
INHERITED_LOOK_S = 0.01
"""How often a forked child looks at the lease, because its parent cannot wake it."""

_CLOCK = SystemClock()
_LOG = logging.getLogger("primacy")
_PENDING: set[LossNotice] = set()
"""The notices with a callback whose lock is held. A forked child delivers them too."""


class LossNotice:
    """Calls `on_lost` at most once in each process, with the reason for the loss.

    With a `loop`, the call is made there unless that loop is blocked or has stopped.
    """

    def __init__(
        self,
        state: LeaseState,
        ttl_s: float,
        on_lost: Callable[[str], object] | None,
        loop: asyncio.AbstractEventLoop | None,
    ) -> None:
        self.state = state
        self._patience_s = PATIENCE_SHARE * ttl_s
        self._on_lost = on_lost
        self._loop = loop
        self._loop_thread = threading.get_ident()
        self._delivered = Flag()
        self._unclaimed = new_mutex()
        """Taken for good by the first thread that delivers the notice."""
        self._waiters: set[Flag] = set()
        if on_lost is None:
            self._delivered.set()
        else:
            _PENDING.add(self)
            start_thread(self._watch, "primacy-on-lost")

    def wake(self) -> None:
        """Make all waiting threads of this process look at the lease again."""
        for waiter in self._waiters.copy():
            waiter.set()

    def wait_until(self, condition: Callable[[], bool], timeout_s: float = math.inf) -> bool:
        """Wait for a condition that changes only with the lease's state or before a `wake`."""
        until_s = _CLOCK.now_s() + timeout_s
        while True:
            waiter = Flag()
            self._waiters.add(waiter)
            try:
                if condition():
                    return True
                if (left_s := until_s - _CLOCK.now_s()) <= 0:
                    return False
                look_s = INHERITED_LOOK_S if self.state.is_inherited else LOOK_S
                # After a release, the deadline no longer limits the wait.
                is_running = self.state.is_held or self.state.lost_reason is not None
                waiter.wait(min(left_s, look_s, self.state.left_s if is_running else math.inf))
            finally:
                self._waiters.discard(waiter)

    def await_delivery(self) -> None:
        """After a loss, give the callback a moment to finish."""
        if self.state.lost_reason is not None:
            self._delivered.wait(self._patience_s)

    def deliver(self) -> None:
        """Call the callback now if the lease is lost, unless another thread has begun to."""
        reason = self.state.lost_reason
        if reason is None or self._on_lost is None or not self._unclaimed.acquire(blocking=False):
            return
        try:
            if asyncio.iscoroutine(result := self._on_lost(reason)):
                self._run(result)
        except Exception as error:  # noqa: BLE001 - it is logged.
            if self._needs_loop(error):
                self._call_on_loop(self._on_lost, reason)
            else:
                _LOG.exception("on_lost raised an exception")
        finally:
            self._delivered.set()

    def _run(self, call: Coroutine[Any, Any, Any]) -> None:
        """Run an `async def` callback on the holder's event loop, or else on a new one."""
        if self._loop is not None and self._loop.is_running():
            asyncio.run_coroutine_threadsafe(call, self._loop)
        else:
            start_thread(lambda: asyncio.run(call), "primacy-on-lost")

    def _needs_loop(self, error: Exception) -> bool:
        """Whether the callback failed only because it was called outside its event loop."""
        is_elsewhere = self._loop is not None and threading.get_ident() != self._loop_thread
        return is_elsewhere and isinstance(error, RuntimeError) and "event loop" in str(error)

    def _call_on_loop(self, callback: Callable[..., object], *arguments: object) -> bool:
        if self._loop is not None:
            with suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(callback, *arguments)
                return True
        return False

    def _watch(self) -> None:
        """Wait for the lease to end, and deliver a loss here unless the loop does so in time."""
        self.wait_until(lambda: not self.state.is_held)
        if self.state.lost_reason is not None and self._call_on_loop(self.deliver):
            self._delivered.wait(self._patience_s)
        self.deliver()
        _PENDING.discard(self)

    def watch_in_child(self) -> None:
        """Start watching again after a fork, which leaves the child no thread and no loop."""
        self._loop = None
        if self.state.is_held:
            start_thread(self._watch, "primacy-on-lost")


class ThreadLost(threading.Event):
    """An event that also counts as set from the moment at which a lease is lost."""

    def __init__(self, notice: LossNotice) -> None:
        super().__init__()
        self._notice = notice
        self._is_set_by_caller = False

    def is_set(self) -> bool:
        return self._is_set_by_caller or self._notice.state.lost_reason is not None

    def set(self) -> None:
        self._is_set_by_caller = True
        self._notice.wake()

    def clear(self) -> None:
        self._is_set_by_caller = False

    def wait(self, timeout: float | None = None) -> bool:
        if self._notice.wait_until(self.is_set, math.inf if timeout is None else timeout):
            self._notice.await_delivery()
        return self.is_set()


def _watch_in_child() -> None:
    for notice in _PENDING.copy():
        notice.watch_in_child()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_watch_in_child)
