"""Follows the packets of a MySQL session in both directions. No I/O.

Rows and long values are only counted. `commands.py` interprets what the client asks. After a
command that is not known, the session always appears busy, and so is never moved. Invalid framing
raises `Corrupt`.

A packet has three bytes of length and a sequence number, and one of the greatest length is
continued by the next. Data arrives in arbitrary chunks, so each direction keeps a `head`, which is
the start of a packet that cannot be judged yet, and the bytes `left` of a packet that is passing.

`continues` is set while the next packet is such a continuation, and `_is_uploading` while the
client sends the file of LOAD DATA LOCAL. `../tracker.py` has the interface.

To *move* a session is to connect it to another server. A *drain* is the time before a planned stop
of the server, in which new requests are *held* so that the session can move. `_awaited` lists the
commands whose answers are outstanding, each with the `shape` of its answer and with `ends_left`,
the number of EOF packets up to the end of the current result. `commands.is_opaque` means that the
router has stopped following the packets.
"""

from collections import deque

from primacy.routing.moving.mysql import packets
from primacy.routing.moving.mysql.commands import Awaited, Commands, Errand, Shape
from primacy.routing.moving.mysql.packets import (
    EOF,
    ERROR,
    HEADER_BYTES,
    OK,
    PAYLOAD_BYTES_MAX,
    Command,
    number,
)
from primacy.routing.moving.reasons import Alarm, Ended, Unmovable

KEPT_BYTES_MAX = 1024 * 1024
"""This much of a command is read before any of it is sent. The rest streams."""
ANSWER_HEAD_BYTES = 32
"""This much of a server's packet is enough to interpret it."""
PIPELINE_MAX = 100_000

_PREVENTED_BY_OPTION = b"\xff\x0a\x05"
"""Error 1290."""


class Tracker:
    """Sees every byte between a client and its servers after the login."""

    def __init__(self) -> None:
        self._awaited: deque[Awaited] = deque()
        self._client_head = bytearray()
        self._server_head = b""
        self._client_left = self._server_left = 0
        self._client_continues = self._server_continues = self._is_uploading = False
        self.commands = Commands(self._awaited)
        self.errand: Errand | None = None
        """What the router has to do before the request that is being held can pass."""
        self.obstacle: Unmovable | None = None
        """The cause of `Alarm.LEFT_BEHIND`."""
        self.alarm: Alarm | None = None
        """Set once nothing more may be passed on."""
        self.farewell = b""
        """The server's message of shutdown, for the interface. This tracker never sets it."""
        self.held_bytes = 0
        """How many bytes at the end of the client's last chunk have to be offered again."""
        self.has_quit = self.is_over = False
        """Whether the client has quit, and whether the session has ended for any reason."""
        self.is_primary_leaving = False
        """The server is a primary that is being drained, and will then refuse writes."""
        self.answer_sequence = 1
        """The number of the packet that the client expects, if the session has to end."""

    @property
    def has_all_answers(self) -> bool:
        return not (self._awaited or self._server_left or self._server_head)

    @property
    def is_waiting(self) -> bool:
        """Whether the session is between requests, possibly inside a transaction."""
        is_sending = self._client_left or self._client_head or self._client_continues
        return self.has_all_answers and not (is_sending or self.commands.is_opaque or self.is_over)

    @property
    def is_idle(self) -> bool:
        """Whether the session is between requests and outside a transaction."""
        return self.is_waiting and not self.commands.status & packets.IN_TRANSACTION

    def on_new_server(self) -> None:
        self.commands.has_moved = True

    def refuse(self, obstacle: Unmovable) -> None:
        """End the session because of `obstacle`, without passing anything more on."""
        self.alarm, self.obstacle = Alarm.LEFT_BEHIND, obstacle

    # ---- from the client

    def is_goodbye(self, data: bytes | bytearray) -> bool:
        return data.startswith(packets.command(Command.QUIT))

    def take_head(self) -> bytes:
        """Give up the beginning of the held request, because the router answers it itself."""
        head, self._client_head = bytes(self._client_head), bytearray()
        return head

    def from_client(self, data: bytes, *, is_draining: bool = False) -> bytes:
        """Take a chunk, and return what may be sent to the server.

        It stops at a command that needs an `errand`, or that a drain holds back. The caller must
        offer the last `held_bytes` of the chunk again later.
        """
        self.held_bytes, self.errand = 0, None
        if not is_draining and self._is_one_command(data):
            return self._pass_one_command(data)
        # These bytes came in earlier chunks, so the caller cannot offer them again.
        earlier_bytes = len(self._client_head)
        if earlier_bytes:
            self._client_head += data
            if not _is_readable(self._client_head, 0):
                return b""
            data, self._client_head = bytes(self._client_head), bytearray()
        sent: list[bytes] = []
        offset = 0
        while offset < len(data) and self.alarm is None:
            if self.commands.is_opaque:
                return b"".join((*sent, data[offset:]))
            if self._client_left:
                sent.append(self._stream(data[offset : offset + self._client_left]))
                offset += len(sent[-1])
            elif is_draining and offset >= earlier_bytes and self._must_hold(data, offset):
                self.held_bytes = len(data) - offset
                break
            elif not _is_readable(data, offset):
                self._client_head = bytearray(data[offset:])
                break
            else:
                end = offset + HEADER_BYTES + min(number(data, offset, 3), KEPT_BYTES_MAX)
                sent.append(self._on_packet(data[offset:end]))
                if self.errand is not None:
                    self._client_head = bytearray(data[offset:earlier_bytes])
                    self.held_bytes = len(data) - max(offset, earlier_bytes)
                    break
                offset = end
        return b"".join(sent)

    def _is_one_command(self, data: bytes) -> bool:
        """Most reads are exactly one packet, which needs none of the general bookkeeping."""
        size = len(data) - HEADER_BYTES
        return (
            0 < size <= KEPT_BYTES_MAX
            and size == data[0] | data[1] << 8 | data[2] << 16
            and not (self._client_head or self._client_left or self.commands.is_opaque)
            and self.alarm is None
        )

    def _pass_one_command(self, data: bytes) -> bytes:
        sent = self._on_packet(data)
        if self.errand is not None:
            self.held_bytes = len(data)
        return sent

    def _must_hold(self, data: bytes, offset: int) -> bool:
        """Whether a drain holds back the packet at `offset`."""
        if self._client_continues or self._is_uploading:
            return False
        if self._awaited:
            return True
        start = offset + HEADER_BYTES
        payload = data[start : start + min(number(data, offset, 3), KEPT_BYTES_MAX)]
        return not self.commands.passes_drain(payload)

    def is_follow_up(self, data: bytes) -> bool:
        """Whether a drain would let the request at the beginning of `data` through."""
        return not self._must_hold(data, 0)

    def _stream(self, part: bytes) -> bytes:
        """Account for the next part of a packet that has been partly sent, and return that part."""
        self._client_left -= len(part)
        if not self._is_uploading:
            self.commands.on_more(part, is_last=not (self._client_left or self._client_continues))
        return part

    def _on_packet(self, data: bytes) -> bytes:
        """Take a packet, or the beginning of a long one, and return what to send for it."""
        length, payload = number(data, 0, 3), data[HEADER_BYTES:]
        if self._client_continues or self._is_uploading:
            # An empty packet ends the file, unless it only completes a packet of greatest length.
            self._is_uploading &= bool(length) or self._client_continues
            self._client_left, self._client_continues = length, length == PAYLOAD_BYTES_MAX
            return data[:HEADER_BYTES] + self._stream(payload)
        try:
            payload_or_errand = self.commands.on_command(payload, is_whole=length == len(payload))
        except Unmovable as obstacle:
            self.refuse(obstacle.with_traceback(None))
            return b""
        if not isinstance(payload_or_errand, bytes):
            self.errand = payload_or_errand
            return b""
        self._client_left, self._client_continues = (
            length - len(payload),
            length == PAYLOAD_BYTES_MAX,
        )
        self.commands.is_opaque |= len(self._awaited) > PIPELINE_MAX
        # This is COM_QUIT.
        if payload[:1] == b"\x01":
            self.has_quit = self.is_over = True
        if payload_or_errand is payload:
            return data
        length += len(payload_or_errand) - len(payload)
        if length >= PAYLOAD_BYTES_MAX and len(payload_or_errand) != len(payload):
            raise packets.violation("the parameter types do not fit into the packet")
        return length.to_bytes(3, "little") + data[3:4] + payload_or_errand

    # ---- from the server

    def from_server(self, data: bytes) -> bytes:
        """Take a chunk, and return what may be sent to the client. Check `alarm` afterwards."""
        if self._server_head:
            data, self._server_head = self._server_head + data, b""
        size, offset, is_opaque = len(data), self._server_left, self.commands.is_opaque
        while offset + HEADER_BYTES <= size and not is_opaque:  # Runs once for each row.
            length = data[offset] | data[offset + 1] << 8 | data[offset + 2] << 16
            start = offset + HEADER_BYTES
            if start + min(length, ANSWER_HEAD_BYTES) > size:
                break
            if not self._awaited:  # The server announces that it is closing the connection.
                self.is_over = True
            elif length and not self._server_continues:
                awaited, first_byte = self._awaited[0], data[start]
                # Within a result, only an EOF or an error matters. Rows pass without a look.
                if not awaited.ends_left or first_byte >= EOF:
                    if self.is_primary_leaving and self._is_too_late(data, offset):
                        return data[:offset]
                    head = data[start : start + min(length, ANSWER_HEAD_BYTES)]
                    if (replacement := self._on_answer(awaited, head)) is not head:
                        data = data[:start] + replacement + data[start + len(head) :]
            self._server_continues = length == PAYLOAD_BYTES_MAX
            offset = start + length
        if offset >= size or is_opaque:
            self._server_left = max(0, offset - size)
            return data
        self._server_left, self._server_head = 0, data[offset:]
        return data[:offset]

    def _is_too_late(self, data: bytes, offset: int) -> bool:
        """Whether the packet is a read-only error from the drained primary. If so, end the session.

        A pool would keep a connection that gets this error, but replaces one that is closed.
        """
        start = offset + HEADER_BYTES
        if not data.startswith(_PREVENTED_BY_OPTION, start):
            return False
        if b"read-only" not in data[start : start + number(data, offset, 3)]:
            return False
        self.answer_sequence = data[offset + 3]
        self.refuse(Unmovable(Ended.TRANSACTION, "its transaction has outlasted the drain"))
        return True

    def _on_answer(self, awaited: Awaited, head: bytes) -> bytes:
        """Take the first packet of a result, an EOF or an error, and return what to send for it.

        A result set has two EOF packets, after its columns and after its rows. The answer to
        PREPARE has one after its parameters and one after its columns, if it has any.
        """
        first_byte = head[0]
        if first_byte == ERROR:
            self.commands.on_error(self._awaited.popleft(), number(head, 1, 2))
        elif awaited.ends_left:
            if len(head) < 9:  # A longer packet is a row that begins with a long value.
                self._on_end_of_part(awaited, head)
                if awaited.has_other_columns:  # A server says so when it prepares again by itself.
                    return packets.with_status(head, packets.METADATA_CHANGED)
        elif awaited.shape is Shape.PREPARED:
            # These are the numbers of columns and of parameters.
            awaited.ends_left = bool(number(head, 5, 2)) + bool(number(head, 7, 2))
            if not awaited.ends_left:
                self._awaited.popleft()
            return self.commands.on_prepared(awaited, head)
        elif awaited.shape is Shape.ONE_PACKET:
            self._awaited.popleft()
        elif first_byte in (OK, EOF):
            self._on_end_of_result(awaited, head)
        else:
            # The server asks for a local file, or begins a result set with its two EOF packets.
            self._is_uploading = first_byte == packets.LOCAL_FILE
            awaited.ends_left = 0 if self._is_uploading else 2
        return head

    def _on_end_of_part(self, awaited: Awaited, head: bytes) -> None:
        """Take the EOF after column or parameter definitions, or after the rows.

        A cursor's result ends after its columns, because its rows are fetched separately.
        """
        awaited.ends_left -= 1
        if awaited.shape is Shape.PREPARED:
            if not awaited.ends_left:
                self._awaited.popleft()
        elif not awaited.ends_left or number(head, 3, 2) & packets.CURSOR_EXISTS:
            awaited.ends_left = 0
            self._on_end_of_result(awaited, head)

    def _on_end_of_result(self, awaited: Awaited, head: bytes) -> None:
        if not self.commands.on_result(awaited, head) & packets.MORE_RESULTS:
            self._awaited.popleft()


def _is_readable(data: bytes | bytearray, offset: int) -> bool:
    """Whether the packet at `offset` is complete, or has at least `KEPT_BYTES_MAX`."""
    length = int.from_bytes(data[offset : offset + 3], "little")
    return len(data) - offset >= HEADER_BYTES + min(length, KEPT_BYTES_MAX)
