"""A framed connection with one timer, used by both ends of the pull protocol.

Payloads are delivered complete and in order, and never after `end` or `abort`.
"""

import asyncio
from typing import Protocol, cast

from primacy.errors import Corrupt
from primacy.net.network import peer_address
from primacy.net.tcp import set_options
from primacy.replication.pull.messages import UNAUTHENTICATED_BYTES_MAX
from primacy.runtime.loops import call_not_before
from primacy.wire import FrameDecoder


class LinkOwner(Protocol):
    """A link's callbacks. They run on the event loop and must not block or raise."""

    def opened(self, link: Link) -> None: ...

    def payload_received(self, link: Link, payload: bytes) -> None: ...

    def timer_expired(self, link: Link) -> None:
        """The timer set by `wake_in` has expired."""
        ...

    def closed(self, link: Link, reason: str) -> None:
        """The connection was lost. Called once, and never after `end` or `abort`."""
        ...


class Link(asyncio.Protocol):
    """One connection, which passes its events to a `LinkOwner`.

    It accepts only small messages until `allow` raises the limit after authentication.
    """

    def __init__(self, owner: LinkOwner) -> None:
        self._owner = owner
        self.received_bytes = 0
        self._decoder = FrameDecoder(size_max=UNAUTHENTICATED_BYTES_MAX)
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._collected: list[bytes] = []
        self._collecting: asyncio.TimerHandle | None = None
        self._is_over = False

    # asyncio callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is not a subclass.
        set_options(self._transport)
        self._owner.opened(self)

    def data_received(self, data: bytes) -> None:
        if self._is_over:
            return
        self.received_bytes += len(data)
        try:
            payloads = self._decoder.feed(data)
        except Corrupt as error:
            self._fail(error.what)
            return
        for payload in payloads:
            if self._is_over:
                return
            self._owner.payload_received(self, payload)

    def connection_lost(self, error: Exception | None) -> None:
        self._fail("the other end closed the connection" if error is None else str(error))

    # Public interface

    @property
    def peer(self) -> str:
        """The peer's host and port, for display."""
        return peer_address(self._transport) if self._transport else "unknown"

    def allow(self, size_max: int) -> None:
        self._decoder.allow(size_max)

    def send(self, frame: bytes) -> None:
        """Buffer a frame without blocking. The caller must limit how much it sends."""
        self._collected.append(frame)
        self.flush()

    def send_within(self, frame: bytes, delay_s: float) -> None:
        """Like `send`, but write at most once in `delay_s`. After a pause, write at once."""
        self._collected.append(frame)
        if self._collecting is None:
            self._end_batch(delay_s)

    def flush(self) -> None:
        """Write what `send_within` has collected."""
        frames, self._collected = self._collected, []
        if frames and self._transport is not None and not self._is_over:
            self._transport.write(b"".join(frames))

    def _end_batch(self, delay_s: float) -> None:
        """Write the collected frames. If there were any, collect again for `delay_s`."""
        self._collecting = None
        if self._collected and not self._is_over:
            loop = asyncio.get_running_loop()
            self._collecting = loop.call_later(delay_s, self._end_batch, delay_s)
        self.flush()

    def pause(self) -> None:
        """Stop reading until `resume`, to apply backpressure to the peer."""
        if self._transport is not None and not self._is_over:
            self._transport.pause_reading()

    def resume(self) -> None:
        if self._transport is not None and not self._is_over:
            self._transport.resume_reading()

    def wake_in(self, delay_s: float) -> None:
        """Set the timer, replacing any earlier one."""
        self._stop_timer()
        if not self._is_over:
            self._timer = call_not_before(delay_s, lambda: self._owner.timer_expired(self))

    def end(self) -> None:
        """Stop receiving, and close once buffered data has been sent."""
        if self._finish() and self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        self._finish()
        if self._transport is not None:
            self._transport.abort()

    def _fail(self, reason: str) -> None:
        if self._finish():
            if self._transport is not None:
                self._transport.abort()
            self._owner.closed(self, reason)

    def _finish(self) -> bool:
        """Mark the link as ended, and return whether it was still open."""
        self._stop_timer()
        was_over, self._is_over = self._is_over, True
        return not was_over

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
