"""Executes the driver's I/O effects on an asyncio event loop.

`AsyncRunner.run` drives a generator of `Session`: it performs each effect that the generator
yields, and sends back the result or throws in the error. `effects.py` lists the effects.

A session has up to two sockets, one through the router and one direct (see `direct.py`). Requests
use the *active* one. The *spare* one is only watched, and its loss ends the session.
"""

import asyncio
import math
from collections.abc import Callable
from typing import cast

from primacy.driver.effects import (
    Close,
    Connect,
    Effect,
    Exchange,
    Pause,
    Receive,
    Send,
    StartTls,
    Steps,
    Swap,
    Unsolicited,
)
from primacy.driver.exceptions import InterfaceError
from primacy.net.keepalive import (
    SILENT_S,
    keepalive_within,
    set_keepalive,
)
from primacy.net.resets import reset_on_close
from primacy.net.threads import open_transport
from primacy.net.tls import TlsSession
from primacy.net.tls_transport import start_tls

READ_AHEAD_MAX = 1 << 20
"""With this many unread bytes, the socket is not read."""


class _Stream(asyncio.Protocol):
    """One socket. A single timer serves all its waits, which is cheaper than one per request."""

    def __init__(self, on_lost: Callable[[_Stream], None]) -> None:
        self.transport: asyncio.Transport
        self.loop = asyncio.get_running_loop()
        self.unread = b""
        self.is_over = False
        self._on_lost = on_lost
        self._waiter: asyncio.Future[bytes] | None = None
        self._timer: asyncio.TimerHandle | None = None
        # When the current wait ends, and when the timer fires, which may be earlier.
        self._deadline_s = self._timer_at_s = math.inf

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        keepalive = keepalive_within(SILENT_S, limits_sending=True)
        set_keepalive(transport.get_extra_info("socket"), keepalive)

    def data_received(self, data: bytes) -> None:
        waiter = self._waiter
        if waiter is not None and not waiter.done():
            waiter.set_result(data)
            return
        self.unread += data
        if len(self.unread) > READ_AHEAD_MAX and not self.is_over:
            self.transport.pause_reading()

    def connection_lost(self, _error: Exception | None) -> None:
        self.is_over = True
        if self._timer is not None:
            self._timer.cancel()
        # Wake the waiter. Empty data stands for the end of the stream.
        self.data_received(b"")
        self._on_lost(self)

    def write_if_open(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data)

    def take(self) -> bytes:
        """Return and clear the bytes that arrived while nothing was waiting for them."""
        data, self.unread = self.unread, b""
        if len(data) > READ_AHEAD_MAX and not self.is_over:
            self.transport.resume_reading()
        return data

    def next_data(self, within_s: float) -> asyncio.Future[bytes]:
        """A future for the next bytes, which are b"" at the end. It may raise `TimeoutError`."""
        self._waiter = waiter = self.loop.create_future()
        self._deadline_s = self.loop.time() + within_s
        if self._deadline_s < self._timer_at_s:
            self._set_timer()
        return waiter

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at_s = self._deadline_s
        self._timer = self.loop.call_at(self._timer_at_s, self._on_timer)

    def _on_timer(self) -> None:
        """Time the current wait out, or start again if the timer was set for an earlier wait."""
        is_due = self._deadline_s <= self._timer_at_s
        self._timer_at_s = math.inf
        if self._waiter is None or self._waiter.done():
            return
        if is_due:
            self._waiter.set_exception(TimeoutError())
        else:
            self._set_timer()


class AsyncRunner:
    """Runs the steps of one call at a time."""

    def __init__(self) -> None:
        self.is_busy = False
        self._active: _Stream | None = None
        self._spare: _Stream | None = None

    async def run[T](self, steps: Steps[T]) -> T:
        """Perform the effects of `steps`, and return its result.

        A cancellation is thrown into the steps, which then close the connection.
        """
        if self.is_busy:
            steps.close()
            raise InterfaceError(
                "another task is using this connection", hint="Open a connection for each task."
            )
        self.is_busy = True
        try:
            effect = next(steps)
            while True:
                try:
                    if type(effect) is Exchange:
                        outcome = await self._exchange(effect)
                    else:
                        outcome = await self._carry_out(effect)
                except BaseException as error:  # noqa: BLE001 - the steps raise it again.
                    effect = steps.throw(error)
                else:
                    effect = steps.send(outcome)
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            self.is_busy = False

    def send_nowait(self, data: bytes) -> None:
        """Send without waiting, from any thread, as a dropped cursor needs to."""
        if (stream := self._active) is not None and not stream.loop.is_closed():
            stream.loop.call_soon_threadsafe(stream.write_if_open, data)

    def close(self, *, resets: bool = False) -> None:
        """Close both sockets. With `resets`, the active one ends with a TCP reset."""
        if resets and self._active is not None:
            reset_on_close(self._active.transport.get_extra_info("socket"))
        # Each swap discards the socket that is active.
        self._swap(discard=True)
        self._swap(discard=True)

    def _swap(self, *, discard: bool) -> None:
        """Make the spare socket the active one. The former becomes the spare, or is closed."""
        former = self._active
        self._active, self._spare = self._spare, None if discard else former
        if discard and former is not None:
            former.transport.abort()

    def _on_lost(self, stream: _Stream) -> None:
        if stream is self._spare and self._active is not None:
            self._active.transport.abort()

    def _exchange(self, exchange: Exchange) -> asyncio.Future[bytes]:
        """Send a request, or raise `Unsolicited` if an idle socket has data or has ended."""
        stream = self._active
        if stream is None or stream.unread or stream.transport.is_closing():
            raise Unsolicited(b"" if stream is None else stream.take())
        if self._spare is not None and (self._spare.unread or self._spare.is_over):
            raise Unsolicited(self._spare.take())
        stream.transport.write(exchange.data)
        return stream.next_data(exchange.within_s)

    async def _carry_out(self, effect: Effect) -> bytes:
        """Perform one effect. The result is the received bytes, or empty for other effects."""
        match effect:
            case Connect(host, within_s):
                if self._active is not None:
                    self.close()
                stream = _Stream(self._on_lost)
                async with asyncio.timeout(within_s):
                    await open_transport(host.host, host.port, lambda: stream)
                self._active = stream
            case StartTls(tls, within_s):
                stream = self._connected()
                session = TlsSession(tls, is_server=False)
                stream.take()  # Plain bytes must not pass for encrypted ones.
                async with asyncio.timeout(within_s):
                    stream.transport = await start_tls(stream.transport, session, stream)
            case Send(data, _):
                self._connected().transport.write(data)
            case Receive(within_s):
                return await self._receive(within_s)
            case Exchange():
                return await self._exchange(effect)
            case Swap(discard):
                self._swap(discard=discard)
            case Close(resets):
                self.close(resets=resets)
            case Pause(seconds):
                await asyncio.sleep(seconds)  # noqa: TID251 - the I/O layer uses real time.
        return b""

    async def _receive(self, within_s: float) -> bytes:
        if (stream := self._active) is None:
            return b""
        return (
            stream.take() if stream.unread or stream.is_over else await stream.next_data(within_s)
        )

    def _connected(self) -> _Stream:
        if self._active is None or self._active.transport.is_closing():
            raise ConnectionError("the server closed the connection")
        return self._active
