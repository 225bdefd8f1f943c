"""Limits on the number, speed and header size of HTTP connections.

uvicorn limits idle time between requests, but not how slowly a client sends or reads, so a few slow
clients could occupy every connection. This protocol closes slow connections and evicts idle ones,
which keeps room for health checks. Excess connections are closed without a response, because a 503
costs as much as a normal request.
"""

import asyncio
from typing import Any

import h11
from uvicorn.protocols.http.h11_impl import H11Protocol

from primacy.net.unix_users import GONE, STATE_KEY, UnixUsers

CONNECTIONS_MAX = 64
"""At this limit, a new connection evicts the one that has been idle longest.

If none is idle, the new connection is closed.
"""

HEAD_WITHIN_S = 5.0
"""Time allowed for request headers, from connecting or from a later request's first byte."""


READ_WITHIN_S = 5.0
"""Time allowed for a client to read its response once the kernel's buffers are full."""


class LimitedProtocol(H11Protocol):
    """One HTTP connection, with a timer for late request headers and one for unread output."""

    _header_timer: asyncio.TimerHandle | None = None
    _output_timer: asyncio.TimerHandle | None = None
    quiet_since_s = 0.0
    """The loop's time when the connection was made or its last response was completed."""

    def __init__(self, *, unix_users: UnixUsers, **arguments: Any) -> None:  # Any: uvicorn's.
        super().__init__(**arguments)
        self._unix_users = unix_users

    @property
    def is_quiet(self) -> bool:
        """Whether no response is in progress.

        The unread body of an answered request does not count, because a client could send it
        forever.
        """
        is_answering = self.conn.our_state in (h11.SEND_RESPONSE, h11.SEND_BODY)
        return not is_answering and self._output_timer is None and not self.transport.is_closing()

    def connection_made(  # type: ignore[override]  # uvicorn narrows the transport, as it may.
        self, transport: asyncio.Transport
    ) -> None:
        # The application decides, since health checks and requests with a token are open to all.
        refusal = self._unix_users.refusal(transport)
        self.app_state = {STATE_KEY: refusal}
        super().connection_made(transport)
        self.quiet_since_s = self.loop.time()
        if refusal == GONE or (len(self.connections) > CONNECTIONS_MAX and not self._free_slot()):
            transport.close()
            return
        # Start the read timeout as soon as the kernel cannot take all output. Otherwise a client
        # could keep a closing connection open indefinitely.
        transport.set_write_buffer_limits(high=0)
        self._start_header_timer()

    def _free_slot(self) -> bool:
        """Close the connection that has been idle longest. Return False if none is idle."""
        others = (each for each in self.connections if isinstance(each, LimitedProtocol))
        idle_connections = [each for each in others if each is not self and each.is_quiet]
        if idle_connections:
            min(idle_connections, key=lambda each: each.quiet_since_s).transport.close()
        return bool(idle_connections)

    def on_response_complete(self) -> None:
        self.quiet_since_s = self.loop.time()
        super().on_response_complete()

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        # h11 calls the client idle until the headers of its next request are complete.
        if self.conn.their_state is not h11.IDLE:
            self._cancel_header_timer()
        elif self._header_timer is None:
            self._start_header_timer()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._output_timer = self.loop.call_later(READ_WITHIN_S, self.transport.abort)

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._output_timer is not None:
            self._output_timer.cancel()
            self._output_timer = None

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_header_timer()
        if self._output_timer is not None:
            self._output_timer.cancel()
        super().connection_lost(exc)

    def _start_header_timer(self) -> None:
        self._header_timer = self.loop.call_later(HEAD_WITHIN_S, self._close)

    def _cancel_header_timer(self) -> None:
        if self._header_timer is not None:
            self._header_timer.cancel()
            self._header_timer = None

    def _close(self) -> None:
        """Close the connection if the headers are still incomplete when their timer expires."""
        self._header_timer = None
        if not self.transport.is_closing() and self.conn.their_state is h11.IDLE:
            self.transport.close()
