"""An asyncio transport that encrypts another transport.

The event loop's own TLS transport cannot start from bytes that were already read, which a port
that accepts both plain and TLS clients needs, and cannot half-close, which the router needs.
"""

import asyncio
import ssl
from collections.abc import Callable
from typing import Any, cast

from primacy.net.tls import Identity, TlsSession


def identity_of(transport: asyncio.BaseTransport) -> Identity | None:
    """The holder of the peer's certificate, or None if the peer presented none."""
    return transport.session.peer if isinstance(transport, TlsTransport) else None


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """The protocol of a TCP transport, and the transport of an application protocol.

    `on_ready` is called after the handshake. It must call `set_protocol`, or raise `ssl.SSLError`
    to refuse the peer. `on_failure` is called if the connection ends before a protocol is set.
    """

    def __init__(
        self,
        session: TlsSession,
        on_ready: Callable[[TlsTransport], None],
        on_failure: Callable[[Exception], None],
    ) -> None:
        super().__init__()
        self.session = session
        self._on_ready = on_ready
        self._on_failure = on_failure
        self._raw: asyncio.Transport
        """The TCP transport, which `take_over` sets."""
        self._app: asyncio.Protocol | None = None
        """The application's protocol, or None until the handshake is complete."""
        self._error: Exception | None = None
        self._has_sent_eof = False
        self._has_seen_eof = False

    def take_over(self, raw: asyncio.Transport, received: bytes = b"") -> None:
        """Start the handshake on an open connection, from which `received` was already read."""
        self._raw = raw
        raw.set_protocol(self)
        self.data_received(received)

    # Called by the TCP transport.

    def data_received(self, data: bytes) -> None:
        try:
            plain = self.session.decrypt(data)
            if self._app is None:
                self._send(self.session.output())
                if self.session.is_established:
                    self._on_ready(self)
        except ssl.SSLError as error:
            self._error = error
            self._send(self.session.output())
            self._raw.abort()
            return
        if plain and self._app is not None and not self._raw.is_closing():
            self._app.data_received(plain)
        # The peer has closed the TLS session, which counts as the end of its input.
        if self.session.is_closed and not self.eof_received():
            self.close()

    def eof_received(self) -> bool:
        """Tell the application once, and return whether the connection stays open for writing."""
        if self._has_seen_eof:
            return True
        self._has_seen_eof = True
        return self._app is not None and bool(self._app.eof_received())

    def connection_lost(self, exc: Exception | None) -> None:
        error = self._error or exc
        if self._app is not None:
            self._app.connection_lost(error)
        else:
            self._on_failure(error or ConnectionResetError("closed during the TLS handshake"))

    def pause_writing(self) -> None:
        if self._app is not None:
            self._app.pause_writing()

    def resume_writing(self) -> None:
        if self._app is not None:
            self._app.resume_writing()

    # Called by the application.

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._app = cast(asyncio.Protocol, protocol)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if data and not self._raw.is_closing():
            self._raw.write(self.session.encrypt(data))

    def write_eof(self) -> None:
        self._has_sent_eof = True
        self._raw.write_eof()

    def close(self) -> None:
        self._send(self.session.close())
        self._raw.close()

    def abort(self) -> None:
        self._raw.abort()

    def is_closing(self) -> bool:
        return self._raw.is_closing()

    def is_reading(self) -> bool:
        return self._raw.is_reading()

    def pause_reading(self) -> None:
        self._raw.pause_reading()

    def resume_reading(self) -> None:
        self._raw.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self._raw.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._raw.set_write_buffer_limits(high, low)

    def get_extra_info(self, name: str, default: object = None) -> Any:  # Any: as in asyncio.
        return self.session if name == "sslcontext" else self._raw.get_extra_info(name, default)

    def _send(self, data: bytes) -> None:
        """Write TLS's own messages, such as the handshake's, if that is still possible."""
        if data and not self._has_sent_eof and not self._raw.is_closing():
            self._raw.write(data)


async def start_tls(
    raw: asyncio.Transport, session: TlsSession, protocol: asyncio.Protocol
) -> TlsTransport:
    """Run a client's handshake and connect `protocol`. A failure closes the connection."""
    done: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()

    def on_ready(transport: TlsTransport) -> None:
        if not done.done():
            transport.set_protocol(protocol)
            protocol.connection_made(transport)
            done.set_result(None)

    def on_failure(error: Exception) -> None:
        if not done.done():
            done.set_result(error)

    if raw.is_closing():
        raise ConnectionResetError("closed before the TLS handshake")
    transport = TlsTransport(session, on_ready, on_failure)
    transport.take_over(raw)
    try:
        error = await done
    except asyncio.CancelledError:
        raw.abort()
        raise
    if error is not None:
        raise error
    return transport
