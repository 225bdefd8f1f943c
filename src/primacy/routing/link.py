"""A socket at which the router itself speaks a database's protocol, with TLS started on demand.

Received bytes go to `receiver` if one is set. Otherwise they are buffered for a task to read.

Session mode uses one for the client and one for its current server. A session reads the buffer
during the login and for the router's own statements, and sets `receiver` while it only forwards.

The base class, `Side` in `pipe.py`, is one socket of a session. Its `other` is the opposite socket,
and `hold` and `release` pause and resume reading for a given reason.

Those reasons are a full opposite socket (`OTHER_IS_FULL`), a full `buffer` (`EARLY_IS_FULL`), and a
large read that is still being handled in pieces (`BACKLOG`). `_silence` notices a peer that has
stopped answering.
"""

import asyncio
import fcntl
import ssl
import termios
from collections.abc import Callable

from primacy.net.tls import TlsSession
from primacy.routing.pipe import HIGH_WATER_BYTES, PauseReason, Side


class Link(Side):
    """A socket that can outlive `other`. It passes on back-pressure, but not its own closing."""

    parses_messages = True

    def __init__(self, on_change: Callable[[], None], may_pass: Callable[[], bool] | None) -> None:
        """If `may_pass` is false when data arrives, the data is dropped and the socket reset."""
        super().__init__(on_change)
        self._may_pass = may_pass
        self._arrived = asyncio.Event()
        # Whether this socket's write buffer is full.
        self._is_full = False
        self.buffer = bytearray()
        self.receiver: Callable[[bytes], None] | None = None
        self.tls: TlsSession | None = None
        self.is_withheld = False
        """Set once data has been dropped because `may_pass` was false."""
        self.sent_bytes = 0

    @property
    def has_unsent(self) -> bool:
        """Whether this process or the kernel has data that the peer has not acknowledged."""
        if not self.is_open:
            return False
        fd = self.transport.get_extra_info("socket").fileno()
        queued = fcntl.ioctl(fd, termios.TIOCOUTQ, bytes(4))
        return self.transport.get_write_buffer_size() > 0 or any(queued)

    def take_over(self, side: Side, received: bytes) -> None:
        """Replace `side` as the protocol of its socket. `received` is what `side` has read."""
        self._transport = side.transport
        self._transport.set_protocol(self)
        side.release(PauseReason.BACKLOG)  # Later, it would undo a pause of this link.
        self._silence = side._silence  # noqa: SLF001 - of the base class.
        if self._silence is not None:
            self._silence.on_silence = self._on_silence
        self._receive(received)

    def start_tls(self, session: TlsSession) -> None:
        """Treat the buffered bytes and all further ones as TLS records."""
        self.tls = session
        received = self.take()
        # `_receive` counts these bytes again, once they are decrypted.
        self.byte_count -= len(received)
        self._receive(received)

    def pair(self, other: Link | None) -> None:
        """Make `other` the opposite socket, in place of any earlier one. None only unpairs.

        Each of the two is then read only while the other can be written.
        """
        if isinstance(old := self.other, Link):
            old.other = self.other = None
            old.release(PauseReason.OTHER_IS_FULL)
            self.release(PauseReason.OTHER_IS_FULL)
        if other is not None:
            self.other, other.other = other, self
            for each in (self, other):
                if each._is_full:  # noqa: SLF001 - of the same class.
                    each.pause_writing()

    def _receive(self, data: bytes) -> None:
        """Decrypt arriving bytes, and pass them to `receiver` or else to the buffer."""
        if self._may_pass is not None and not self._may_pass():
            self.is_withheld = True
            self.abort()
            return
        if self.tls is not None:
            data = self._decrypt(self.tls, data)
        self.byte_count += len(data)
        if self.receiver is not None:
            self.receiver(data)
            return
        self.buffer += data
        if len(self.buffer) > HIGH_WATER_BYTES:
            self.hold(PauseReason.EARLY_IS_FULL)
        self._arrived.set()
        self._on_change()

    def _decrypt(self, tls: TlsSession, data: bytes) -> bytes:
        """Return the plaintext. Handshake messages and alerts go out through the plain `write`."""
        was_established = tls.is_established
        try:
            plain = tls.decrypt(data)
        except ssl.SSLError:
            super().write(tls.output())
            super().close()
            return b""
        if not was_established:
            super().write(tls.output())
        if tls.is_closed:
            asyncio.get_running_loop().call_soon(self.close)
        return plain

    def eof_received(self) -> bool:
        """Handle any input that is still queued, and let the transport close the socket."""
        if self._backlog is not None:
            self._backlog.flush()
        return False

    def connection_lost(self, _error: Exception | None) -> None:
        self.is_gone = True
        self._silence = None
        self._arrived.set()
        self._on_change()

    def pause_writing(self) -> None:
        self._is_full = True
        super().pause_writing()

    def resume_writing(self) -> None:
        self._is_full = False
        super().resume_writing()

    def write(self, data: bytes | bytearray) -> None:
        transport = self._transport
        if data and transport is not None and not (self.is_gone or transport.is_closing()):
            self.sent_bytes += len(data)
            transport.write(data if self.tls is None else self.tls.encrypt(data))
            if self._silence is not None:
                self._silence.note_write()

    def close(self) -> None:
        if self.tls is not None and self.is_open:
            super().write(self.tls.close())
        super().close()

    def take(self, count: int | None = None) -> bytes:
        """Remove and return the first `count` buffered bytes, or all."""
        data = bytes(self.buffer[:count])
        del self.buffer[:count]
        if len(self.buffer) <= HIGH_WATER_BYTES:
            self.release(PauseReason.EARLY_IS_FULL)
        return data

    async def wait(self) -> None:
        """Wait for more input. Raises `ConnectionError` if the connection has ended."""
        if self.is_gone:
            raise ConnectionResetError("the connection was closed")
        self._arrived.clear()
        self.release(PauseReason.EARLY_IS_FULL)
        await self._arrived.wait()

    async def read(self, count: int) -> bytes:
        """Return exactly `count` bytes, which the caller must have bounded."""
        while len(self.buffer) < count:
            await self.wait()
        return self.take(count)

    async def skip(self, count: int) -> None:
        """Discard the next `count` bytes without buffering them all."""
        while count := count - len(self.take(count)):
            await self.wait()

    async def until_encrypted(self) -> None:
        while self.tls is not None and not self.tls.is_established:
            await self.wait()
