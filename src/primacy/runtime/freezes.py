"""Drop the requests that reached a process while it was frozen.

Their clients may have given up and written again elsewhere, and the kernel cannot tell: a client
need not close its socket, and a large request holds back the end of its connection. So a connection
is reset when it reads a byte that was already waiting at the end of a freeze. Others are kept.

A freeze is a late timer together with proof that the kernel has stopped the process. A timer alone
is late on a busy host or behind a stalled disk too. This needs Linux.

Two threads give that proof. One wakes up four times a second. The other sleeps for ever, so the
kernel wakes it only to stop the whole process. It is a freeze if the first has not run for a second
and the second was woken meanwhile. The first then notes how many bytes each connection has
received, and reads wait until it has done so.
"""

import asyncio
import math
import os
import re
import signal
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
"""A shorter stop of the process is no freeze."""
CHECK_EVERY_S = 0.25
QUEUED_S = 0.25
"""A connection that was opened less than this before the end of a freeze is served."""
VERDICT_WITHIN_S = 10.0
"""How long a reader waits for an overdue check."""

_TCP_INFO = struct.Struct("=44xI80xQ")
"""The fields last_data_sent and bytes_received of `struct tcp_info`."""

_STATE_AND_SLEEPS = re.compile(rb"^(?:State|voluntary_ctxt_switches):\s+(\w+)", re.MULTILINE)
"""Finds two values in a thread's `status` file: its state and its voluntary context switches."""
_STATUS_BYTES_MAX = 1 << 16

_now_s = SystemClock().boottime_s


class FreezeWatch:
    """Marks the waiting input of all connections after a freeze. Any thread may use it."""

    def __init__(self) -> None:
        self.inputs: set[ClientInput] = set()
        self.resumed_s = -math.inf
        """When the latest freeze was noticed, in boot time."""
        self.trusted_until_s = math.inf
        """Before this time, no freeze can have ended unnoticed."""
        self._check_done = threading.Condition()
        started = threading.Event()
        threading.Thread(target=self._run, args=(started,), name="freezes", daemon=True).start()
        started.wait(VERDICT_WITHIN_S)

    def catch_up(self) -> None:
        """Block until a freeze that has just ended has been dealt with."""
        now_s = _now_s()
        with self._check_done:
            self._check_done.wait_for(lambda: now_s < self.trusted_until_s, VERDICT_WITHIN_S)

    def was_frozen_since(self, boottime_s: float) -> bool:
        """Whether a freeze has ended more than `QUEUED_S` after this time. It may block briefly."""
        self.catch_up()
        return boottime_s < self.resumed_s - QUEUED_S

    def _run(self, started: threading.Event) -> None:
        share_priority()
        try:
            with suppress(OSError):
                self._watch(_Sleeper(), started)
        finally:
            self._trust_until(math.inf)
            started.set()

    def _watch(self, sleeper: _Sleeper, started: threading.Event) -> None:
        """Check for a freeze every `CHECK_EVERY_S`, and mark the waiting input after one.

        The sleeper is read before the earlier reading of the clock and again after the later one,
        so that no stop between the two is missed.
        """
        status, checked_s = sleeper.status(), _now_s()
        while True:
            self._trust_until(checked_s + FREEZE_S)
            started.set()
            time.sleep(CHECK_EVERY_S)  # noqa: TID251 - it measures the real process.
            previous_status, previous_s = status, checked_s
            status, checked_s = sleeper.status(), _now_s()
            if checked_s - previous_s >= FREEZE_S and sleeper.status() != previous_status:
                self.resumed_s = checked_s
                for each in self.inputs.copy():
                    each.mark_waiting()

    def _trust_until(self, until_s: float) -> None:
        with self._check_done:
            self.trusted_until_s = until_s
            self._check_done.notify_all()


class _Sleeper:
    """A thread that sleeps for ever. Raises `OSError` if the kernel does not report on it.

    The kernel wakes it only to stop or resume the whole process, as for SIGSTOP, a cgroup's freezer
    or a debugger. The scheduler's statistics would not do: a thread that waits for the GIL can be
    held up by any other that waits for a processor.
    """

    def __init__(self) -> None:
        thread = threading.Thread(target=self._sleep, name="sleeper", daemon=True)
        thread.start()
        self._file = os.open(f"/proc/self/task/{thread.native_id}/status", os.O_RDONLY)
        previous = None
        while (status := self.status()) != previous or b"R" in status:  # It is still starting.
            previous = status
            time.sleep(2 * sys.getswitchinterval())  # noqa: TID251 - as above.

    def status(self) -> list[bytes]:
        """Its state, and how often it has gone to sleep."""
        return _STATE_AND_SLEEPS.findall(os.pread(self._file, _STATUS_BYTES_MAX, 0))

    @staticmethod
    def _sleep() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        while True:
            signal.pause()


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
        # The first `_stale_bytes` of the stream arrived before the end of a freeze.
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
        """Return the milliseconds since data was last sent, and the bytes received so far."""
        try:
            info = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            return _TCP_INFO.unpack(info)
        except OSError, ValueError, struct.error:  # It is closed, or the kernel is emulated.
            return 0, 0


def dropping_stale_input(
    factory: Factory, events: Sink, *, on_end: Callable[[], None] = lambda: None
) -> Factory:
    """Wrap a server's protocol factory, so that connections with stale input are reset.

    It counts raw bytes, so it must enclose TLS. `on_end` is called when a connection is lost.
    """
    freeze_watch()
    return lambda: _Filter(factory(), events, on_end)


class _Filter(asyncio.Protocol):
    """Passes a connection's input to the application's protocol, unless it is stale.

    It stays the protocol of the TCP transport, also if the application changes its own.
    """

    def __init__(self, app: asyncio.Protocol, events: Sink, on_end: Callable[[], None]) -> None:
        self._app = app
        self._events = events
        self._on_end = on_end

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
        self._on_end()
        self._app.connection_lost(exc)

    def pause_writing(self) -> None:
        self._app.pause_writing()

    def resume_writing(self) -> None:
        self._app.resume_writing()


class _Transport:
    """A TCP transport whose `set_protocol` replaces the protocol behind the `_Filter`."""

    def __init__(
        self, raw: asyncio.Transport, set_protocol: Callable[[asyncio.Protocol], None]
    ) -> None:
        self._raw = raw
        self.set_protocol = set_protocol

    def __getattr__(self, name: str) -> Any:  # Any: the methods differ.
        method = getattr(self._raw, name)
        setattr(self, name, method)  # Later calls go straight to the transport.
        return method
