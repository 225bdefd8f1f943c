"""Drop the requests that reached a process while it was frozen.

Their clients may have given up and written again elsewhere, and the kernel cannot tell: a client
need not close its socket, and a large request holds back the end of its connection. So a connection
is reset when it reads a byte that was already waiting at the end of a freeze. Others are kept.

A thread that does nothing else notices the freeze. A slow disk does not delay it, and the time in
which it waits for a processor or for the GIL does not count. This needs Linux.
"""

import asyncio
import math
import os
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any, cast

from primacy.clock import SystemClock
from primacy.net.network import Factory
from primacy.net.resets import reset_on_close
from primacy.runtime.priority import share_priority
from primacy.telemetry import Event, Sink

FREEZE_S = 1.0
"""A process that has not tried to run for this long was frozen."""
CHECK_EVERY_S = 0.25
QUEUED_S = 0.25
"""A connection that was opened less than this before the end of a freeze is served."""
VERDICT_WITHIN_S = 10.0
"""How long a reader waits for an overdue check."""

_TCP_INFO = struct.Struct("=44xI80xQ")
"""The fields last_data_sent and bytes_received of `struct tcp_info`."""

_now_s = SystemClock().boottime_s


class FreezeWatch:
    """Marks the waiting input of all connections after a freeze. Any thread may use it."""

    def __init__(self) -> None:
        self.inputs: set[ClientInput] = set()
        self.resumed_s = -math.inf
        """When the latest freeze was noticed, in boot time."""
        self.trusted_until_s = math.inf
        """Before this time, no freeze can have ended unnoticed."""
        self._checked = threading.Condition()
        started = threading.Event()
        threading.Thread(target=self._run, args=(started,), name="freezes", daemon=True).start()
        started.wait(VERDICT_WITHIN_S)

    def catch_up(self) -> None:
        """Block until a freeze that has just ended has been dealt with."""
        now_s = _now_s()
        with self._checked:
            self._checked.wait_for(lambda: now_s < self.trusted_until_s, VERDICT_WITHIN_S)

    def was_frozen_since(self, boottime_s: float) -> bool:
        self.catch_up()
        return boottime_s < self.resumed_s - QUEUED_S

    def _run(self, started: threading.Event) -> None:
        share_priority()
        try:
            with suppress(OSError):
                self._watch(_Activity(), started)
        finally:
            self._trust_until(math.inf)
            started.set()

    def _watch(self, activity: "_Activity", started: threading.Event) -> None:
        """Each reading of the activity encloses the clock's, so that no wait goes uncounted."""
        active_s, checked_s = activity.total_s(), _now_s()
        while True:
            self._trust_until(checked_s + FREEZE_S)
            started.set()
            time.sleep(CHECK_EVERY_S)  # noqa: TID251 - it measures the real process.
            was_active_s, previous_s = active_s, checked_s
            active_s, checked_s = activity.total_s(), _now_s()
            gap_s = checked_s - previous_s
            if gap_s >= FREEZE_S and gap_s - (activity.total_s() - was_active_s) >= FREEZE_S:
                self.resumed_s = checked_s
                for each in self.inputs.copy():
                    each.mark_waiting()

    def _trust_until(self, until_s: float) -> None:
        with self._checked:
            self.trusted_until_s = until_s
            self._checked.notify_all()


class _Activity:
    """The scheduler's statistics of the thread that creates it. Raises `OSError` without them."""

    def __init__(self) -> None:
        self._own = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        self._main = os.open("/proc/self/schedstat", os.O_RDONLY)

    def total_s(self) -> float:
        """An upper bound on the time in which the thread has run or tried to.

        While it waits for the GIL, it wakes up once in each switch interval. The exception is a
        main thread that loses its processor while it hands over the GIL, so its waits count too.
        """
        ran_ns, waited_ns, wakeups = map(int, os.pread(self._own, 100, 0).split())
        if not wakeups:
            raise OSError("the kernel keeps no scheduler statistics")
        main_waited_ns = int(os.pread(self._main, 100, 0).split()[1])
        return (ran_ns + waited_ns + main_waited_ns) / 1e9 + 2 * wakeups * sys.getswitchinterval()


@cache
def freeze_watch() -> FreezeWatch:
    """The watch of this process. Call it before the process begins to serve."""
    return FreezeWatch()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=freeze_watch.cache_clear)


class ClientInput:
    """Follows what is read from an accepted TCP socket. Create it before using the socket."""

    def __init__(self, sock: socket.socket, events: Sink) -> None:
        self._socket = sock
        self._events = events
        self._watch = watch = freeze_watch()
        self._read_bytes = self._stale_bytes = 0
        watch.catch_up()
        watch.inputs.add(self)
        if watch.resumed_s > -math.inf:
            age_ms, _ = self._statistics()  # Nothing has been sent since the handshake.
            if watch.was_frozen_since(_now_s() - age_ms / 1000):
                self.mark_waiting()

    def close(self) -> None:
        self._watch.inputs.discard(self)

    def mark_waiting(self) -> None:
        """Declare all bytes stale that the kernel has received and `admits` has not seen."""
        _, self._stale_bytes = self._statistics()

    def admits(self, count: int) -> bool:
        """Call this with the size of each read. If it is false, close the socket."""
        if _now_s() >= self._watch.trusted_until_s:
            self._watch.catch_up()
        if self._read_bytes < self._stale_bytes:
            reset_on_close(self._socket)
            self._events(Event("request-dropped", {"why": "it arrived during a freeze"}))
            return False
        self._read_bytes += count
        return True

    def _statistics(self) -> tuple[int, int]:
        try:
            info = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            return _TCP_INFO.unpack(info)
        except (OSError, ValueError, struct.error):  # It is closed, or the kernel is emulated.
            return 0, 0


def dropping_stale_input(factory: Factory, events: Sink) -> Factory:
    """Apply the rule to a server's connections. It counts raw bytes, so it must enclose TLS."""
    freeze_watch()
    return lambda: _Filter(factory(), events)


class _Filter(asyncio.Protocol):
    """Stays the protocol of the TCP transport, also if the application changes its own."""

    def __init__(self, app: asyncio.Protocol, events: Sink) -> None:
        self._app = app
        self._events = events

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._raw = cast(asyncio.Transport, transport)
        self._input = ClientInput(transport.get_extra_info("socket"), self._events)
        self._app.connection_made(cast(asyncio.Transport, _Transport(self._raw, self._set_app)))

    def _set_app(self, app: asyncio.Protocol) -> None:
        self._app = app

    def data_received(self, data: bytes) -> None:
        if self._input.admits(len(data)):
            self._app.data_received(data)
        else:
            self._raw.abort()

    def eof_received(self) -> bool | None:
        return self._app.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._input.close()
        self._app.connection_lost(exc)

    def pause_writing(self) -> None:
        self._app.pause_writing()

    def resume_writing(self) -> None:
        self._app.resume_writing()


class _Transport:
    """The methods of a TCP transport, except for `set_protocol`."""

    def __init__(
        self, raw: asyncio.Transport, set_protocol: Callable[[asyncio.Protocol], None]
    ) -> None:
        self._raw = raw
        self.set_protocol = set_protocol

    def __getattr__(self, name: str) -> Any:  # Any: the methods differ.
        method = getattr(self._raw, name)
        setattr(self, name, method)  # Later calls go straight to the transport.
        return method
