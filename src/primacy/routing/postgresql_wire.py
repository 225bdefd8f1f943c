"""The parts of PostgreSQL's protocol that the router reads or writes itself. No I/O.

`RefusalDialogue` tells a client why the router has no server for it. `CancelledCommitDetector`
notices that a commit has stopped waiting for the replicas, which the server reports only with a
warning, followed by success. `ReadOnlyStartup` makes a session begin read-only.
"""

import ssl
import struct

import msgspec

from primacy.net.tls import Tls, TlsSession, is_client_hello
from primacy.routing.refusals import Refusal

HEADER_BYTES = 8
"""The length and the code with which a client's first packets begin."""
STARTUP_BYTES_MAX = 10_000
"""The server's own limit."""
CANCEL_REQUEST = struct.pack("!I", 80877102)
SSL_REQUEST = struct.pack("!I", 80877103)
GSS_REQUEST = struct.pack("!I", 80877104)

CANCELLED_COMMIT = b"\0RSyncRepWaitForLSN\0\0"
"""The last field of the warning that precedes the success of a commit that stopped waiting.

It names the server's function. Fields cannot contain a zero byte, so no text can imitate it.
"""

_SQLSTATE = {Refusal.NO_DATABASE: "57P03", Refusal.TOO_MANY: "53300", Refusal.NOT_ALLOWED: "28000"}
_MESSAGE_HEADER = struct.Struct("!BI")
_NOTICE = ord("N")
_FIRST_MESSAGES = (b"R", b"v")
"""An authentication request, or a protocol version before it."""


def error_response(refusal: Refusal, message: str) -> bytes:
    """Encode a fatal ErrorResponse message."""
    fields = ("SFATAL", "VFATAL", f"C{_SQLSTATE[refusal]}", "M" + message.replace("\0", ""))
    body = "\0".join(fields).encode() + b"\0\0"
    return b"E" + struct.pack("!I", len(body) + 4) + body


def as_read_only(startup: bytes) -> bytes:
    """Add `default_transaction_read_only` to a startup packet. The server takes the last value."""
    body = startup[4:-1] + b"default_transaction_read_only\0on\0\0"
    return (len(body) + 4).to_bytes(4) + body


class ReadOnlyStartup:
    """Applies `as_read_only` to the bytes that a client sends, unless they are encrypted."""

    def __init__(self) -> None:
        self._pending = b""
        self._is_done = False
        self.has_failed = False
        """Set once the client has sent something else than a startup packet in plain text."""

    def feed(self, data: bytes) -> bytes:
        """Take the client's next bytes, and return those that the server may have."""
        if self._is_done:
            return data
        passed, pending = b"", self._pending + data
        while pending[:4] == HEADER_BYTES.to_bytes(4) and pending[4:8] in (
            SSL_REQUEST,
            GSS_REQUEST,
        ):
            passed, pending = passed + pending[:HEADER_BYTES], pending[HEADER_BYTES:]
        length = int.from_bytes(pending[:4])
        is_startup = HEADER_BYTES < length <= STARTUP_BYTES_MAX and pending[4:6] == b"\0\3"
        if len(pending) < (length if is_startup else HEADER_BYTES):
            self._pending = pending
            return passed
        self._is_done, self.has_failed = True, not is_startup
        return passed + (
            as_read_only(pending[:length]) + pending[length:] if is_startup else pending
        )


class RefusalDialogue:
    """Negotiates encryption as a server would, and answers the startup packet with an error.

    libpq hides an error that comes any earlier, and then tries no other host.
    """

    def __init__(self, error: bytes, tls: Tls | None) -> None:
        self._error = error
        self._tls = tls and msgspec.structs.replace(tls, cluster="")
        """An empty `cluster` turns off the check of the cluster's name in a client's certificate.
        The database accepts any certificate of the authority, so the router does too."""
        self._session: TlsSession | None = None
        self._pending = b""
        # The requests for encryption that the client has not made yet. Each is allowed once.
        self._requests = {SSL_REQUEST, GSS_REQUEST}
        self.is_done = False
        self.cancel_request = b""
        """The client's packet, if it is a cancel request. That gets no answer."""

    def receive(self, data: bytes) -> bytes:
        """Take bytes from the client and return those to send. Close once `is_done` is set."""
        if self._session is not None:
            return self._receive_encrypted(self._session, data)
        self._pending += data
        if self._tls and len(self._pending) >= HEADER_BYTES and is_client_hello(self._pending):
            return self._start_tls(self._tls)  # The client uses sslnegotiation=direct.
        if not self._has_packet():
            return b""
        request = self._pending[4:HEADER_BYTES]
        if request not in self._requests:
            return self._answer()
        self._requests.remove(request)
        self._pending = self._pending[HEADER_BYTES:]
        if request == SSL_REQUEST and self._tls:
            return b"S" + self._start_tls(self._tls)
        return b"N" + self.receive(b"")

    def _start_tls(self, tls: Tls) -> bytes:
        tls.context(is_server=True).set_alpn_protocols(["postgresql"])
        self._session = TlsSession(tls, is_server=True)
        data, self._pending = self._pending, b""
        return self._receive_encrypted(self._session, data)

    def _receive_encrypted(self, session: TlsSession, data: bytes) -> bytes:
        try:
            self._pending += session.decrypt(data)
            if not self._has_packet():
                return session.output()
            answer = self._answer()
            # Closing now would tell the client that its cancel request has been carried out.
            return session.encrypt(answer) + session.close() if answer else session.output()
        except ssl.SSLError:
            self.is_done = True
            return session.output()

    def farewell(self) -> bytes:
        """Return what to send once a cancel request has been dealt with."""
        return b"" if self._session is None else self._session.close()

    def _answer(self) -> bytes:
        """End the dialogue, and return the error, or b"" if the packet is a cancel request."""
        self.is_done = True
        if self._pending[4:HEADER_BYTES] != CANCEL_REQUEST:
            return self._error
        self.cancel_request = self._pending
        return b""

    def _has_packet(self) -> bool:
        """Whether the client's packet is complete, or too long to be valid.

        Closing before the whole packet is read would reset the connection and lose the error.
        """
        if len(self._pending) < HEADER_BYTES:
            return False
        length = int.from_bytes(self._pending[:4])
        return length <= len(self._pending) or length > STARTUP_BYTES_MAX


class CancelledCommitDetector:
    """Follows the message boundaries in a server's output, and reads only the end of notices.

    Its memory use is constant. It sees nothing in an encrypted connection.
    """

    def __init__(self) -> None:
        self._has_started = False
        self._is_opaque = False
        self._partial_header = b""
        self._remaining_bytes = 0
        """The part of the current message that has not arrived yet."""
        self._notice_tail: bytes | None = None
        """The last bytes so far of the current message, if that is a notice."""

    def feed(self, data: bytes) -> bool:
        """Take the next chunk, and return whether the warning ends in it."""
        if not self._has_started:
            data = data.lstrip(b"N")  # Each declines one kind of encryption.
            self._has_started = bool(data)
            # Any other beginning, such as the S that accepts TLS, means that nothing can be read.
            self._is_opaque = self._has_started and not data.startswith(_FIRST_MESSAGES)
        if self._is_opaque:
            return False
        if self._partial_header:
            data = self._partial_header + data
            self._partial_header = b""
        offset = self._remaining_bytes
        size = len(data)
        if self._notice_tail is not None and self._read_notice(self._notice_tail, data, 0, offset):
            return True
        last_header = size - _MESSAGE_HEADER.size
        unpack = _MESSAGE_HEADER.unpack_from
        while offset <= last_header:  # Runs once for each row.
            kind, length = unpack(data, offset)
            offset += length + 1
            if kind == _NOTICE and self._read_notice(b"", data, offset - length + 4, offset):
                return True
        self._remaining_bytes = max(0, offset - size)
        self._partial_header = data[offset:]
        return False

    def _read_notice(self, earlier: bytes, data: bytes, start: int, end: int) -> bool:
        """Read a notice's part `data[start:end]`, and return whether it ends the warning.

        `earlier` is the notice's tail from former chunks. `end` is past the data if more is to
        come.
        """
        tail = (earlier + data[start:end])[-len(CANCELLED_COMMIT) :]
        is_complete = end <= len(data)
        self._notice_tail = None if is_complete else tail
        return is_complete and tail == CANCELLED_COMMIT
