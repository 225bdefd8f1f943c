"""A blocking socket for PostgreSQL's protocol, for a thread that serves one session.

It can take the place of a `Link` during the login. Its coroutines never suspend, so `complete` runs
`Frontend` and `Backend` on it without an event loop. A closed connection raises `ConnectionError`.

A `Link` is the router's asyncio socket. `Frontend` and `Backend` carry out the login on one, at its
two ends. Unread input is `_data[_offset:]`.
"""

import socket
import threading
from collections.abc import Coroutine
from typing import Any

from primacy.clock import SystemClock
from primacy.errors import Corrupt
from primacy.net.tls import TlsSession
from primacy.routing.pgwire.messages import HEADER, violation
from primacy.runtime.freezes import ClientInput

CHUNK_BYTES = 1 << 16

_unpack = HEADER.unpack_from


class TooLong(Corrupt):
    """A message exceeds the link's limit. It has not been read."""


def complete[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that waits only for a `BlockingLink`."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    coroutine.close()
    raise RuntimeError("the coroutine needs an event loop")


class BlockingLink:
    """One thread may write while another reads."""

    def __init__(self, connected: socket.socket, message_bytes_max: int) -> None:
        self.socket = connected
        self.tls: TlsSession | None = None
        self.input: ClientInput | None = None
        """Set for a client, whose requests are dropped if they arrived while this process was
        frozen. The client may have given up on them since."""
        self._message_bytes_max = message_bytes_max
        self._tls_lock = threading.Lock()
        self._deadline_s = 0.0
        """When reads time out, or 0 if they never do."""
        self._data = b""
        self._offset = 0

    def set_deadline(self, within_s: float | None) -> None:
        """Limit the total time of all further reads, which then raise `TimeoutError`."""
        self._deadline_s = 0.0 if within_s is None else SystemClock().now_s() + within_s
        self.socket.settimeout(within_s)

    def write(self, data: bytes | bytearray) -> None:
        if self.tls is None:
            self.socket.sendall(data)
            return
        with self._tls_lock:
            self.socket.sendall(self.tls.encrypt(data))

    def _receive(self) -> bytes:
        if self._deadline_s:
            self.socket.settimeout(max(self._deadline_s - SystemClock().now_s(), 1e-6))
        if not (data := self.socket.recv(CHUNK_BYTES)):
            raise ConnectionResetError("the connection was closed")
        if self.input is not None and not self.input.admits(len(data)):
            self.socket.close()
            raise ConnectionResetError("the request arrived during a freeze")
        return data if self.tls is None else self._decrypt(self.tls, data)

    def _decrypt(self, tls: TlsSession, data: bytes) -> bytes:
        if tls.is_closed:
            raise ConnectionResetError("the connection was closed")
        with self._tls_lock:
            try:
                return tls.decrypt(data)
            finally:
                if reply := tls.output():
                    self.socket.sendall(reply)

    def fill(self, count: int) -> None:
        """Wait until `count` bytes are buffered. Afterwards the unread input is at offset 0."""
        parts = [self._data[self._offset :]]
        try:
            count -= len(parts[0])
            while count > 0:
                parts.append(self._receive())
                count -= len(parts[-1])
        finally:
            self._data = b"".join(parts)
            self._offset = 0

    # After the login.

    def peek(self) -> int:
        """Wait for the start of the next message, and return its type."""
        while self._offset == len(self._data):
            self._data = self._receive()
            self._offset = 0
        return self._data[self._offset]

    def clear(self) -> None:
        """Discard all that has arrived."""
        self._offset = len(self._data)

    def _next_end(self) -> int:
        """Wait for the whole next message, and return where it ends."""
        # A header has the type and four bytes of length. The length does not count the type.
        if len(self._data) - self._offset < 5:
            self.fill(5)
        size: int = _unpack(self._data, self._offset)[1] + 1
        if size < 5:
            raise violation("invalid message length")
        if self._offset + size > len(self._data):
            if size > self._message_bytes_max:
                raise TooLong(
                    f"a message has {size} bytes, and the limit is {self._message_bytes_max}",
                    hint="Divide the statement or the value.",
                )
            self.fill(size)
        return self._offset + size

    def take_body(self) -> bytes:
        """Return the next message without its header."""
        data, start = self._data, self._offset + 5
        end = start + int.from_bytes(data[start - 4 : start]) - 4
        # Usually the whole message is buffered. Otherwise wait for it, and check its length.
        if not start <= end <= len(data):
            end = self._next_end()
            data, start = self._data, self._offset + 5
        self._offset = end
        return data[start:end]

    def take_run(self, *, keeps_headers: bool) -> bytes:
        """Return the next message, and the following ones of its type that have arrived.

        Without `keeps_headers`, their bodies are joined.
        """
        end = self._next_end()
        data, start = self._data, self._offset
        kind = data[start]
        bodies = [] if keeps_headers else [data[start + 5 : end]]
        size = len(data)
        while end + 5 <= size:
            following, length = _unpack(data, end)
            # Stop at another type, an invalid length, or a message that is incomplete.
            if following != kind or length < 4 or end + length >= size:
                break
            if not keeps_headers:
                bodies.append(data[end + 5 : end + length + 1])
            end += length + 1
        self._offset = end
        return data[start:end] if keeps_headers else b"".join(bodies)

    # The interface of `Link`.

    @property
    def buffer(self) -> bytes:
        return self._data[self._offset :]

    def start_tls(self, session: TlsSession) -> None:
        """Treat the buffered bytes and all further ones as TLS records."""
        self.tls = session
        self._data = self._decrypt(session, self.buffer)
        self._offset = 0

    async def wait(self) -> None:
        self._data = self.buffer + self._receive()
        self._offset = 0

    async def read(self, count: int) -> bytes:
        self.fill(count)
        self._offset = count
        return self._data[:count]

    async def skip(self, count: int) -> None:
        while count:
            count -= len(await self.read(min(count, CHUNK_BYTES)))

    async def until_encrypted(self) -> None:
        while self.tls is not None and not self.tls.is_established:
            await self.wait()
