"""Follows a PostgreSQL session's messages in both directions, to know when it is idle. No I/O.

Rows and COPY data are only counted, so memory does not grow with their size. If the count of
requests is in doubt, the session appears busy, and so is never moved with a request outstanding.
Invalid framing raises `Corrupt`.

A *request* is a Query, a function call, or a *batch* of extended-protocol messages up to a Sync.
The server ends each with ReadyForQuery. `requests.py` interprets their contents. To run its own
statements within a client's batch, the router first sends a *barrier*: a Close, whose answer shows
that the server has dealt with everything before it.

A *drain* precedes a planned move: open transactions may finish, and new ones are held back. After a
move, the client's prepared statements are *missing* on the new server until they are prepared
again. `requests.book` lists them, and `requests.wanted` says which ones a held request needs.
`requests.awaited` has the outstanding answers to Parse, Describe and Close. After an *alarm*,
nothing more from this server may reach the client.
"""

from enum import Enum, auto
from typing import Literal

from primacy.routing.moving.postgresql import probe, shard_copy
from primacy.routing.moving.postgresql.read_only import without_read_write
from primacy.routing.moving.postgresql.requests import BARRIER, CLOSED, DESCRIBED, Requests
from primacy.routing.moving.postgresql.traits import Kind, Trait
from primacy.routing.moving.reasons import Alarm
from primacy.routing.pgwire import messages
from primacy.routing.postgresql_wire import CANCELLED_COMMIT

KEPT_BYTES_MAX = 1024 * 1024
"""A message that the router reads is sent on once it is whole. A longer one is read in pieces."""
ANSWER_BYTES_MAX = 256 * 1024
"""Longer errors and notices pass unread. None of those that matter is as long."""

_UNPACK = messages.HEADER.unpack_from
_QUERY, _PARSE, _BIND, _DESCRIBE, _EXECUTE, _CLOSE, _SYNC, _TERMINATE = b"QPBDECSX"
_READY, _ERROR, _NOTICE, _PARAMETER, _COPY_IN, _COMPLETE, _IDLE = b"ZENSGCI"
_PARAMETER_TYPES, _NO_DATA = b"tn"
# Sets of message types. Of a client's, the bodies of `_READ` are interpreted and `_COUNTED` are
# only counted. Of a server's, only the `_WATCHED` are read. Every header has five bytes.
_REQUESTS = frozenset(b"QPBESFDC")
_READ = frozenset(b"QPBFDC")
_COUNTED = frozenset(b"ESH")
_ENDING_REQUEST = frozenset(b"QSF")
_PREPARATIONS = frozenset(b"PDC")
_COPY_ENDS = frozenset(b"cf")
_WATCHED = frozenset(b"ZENSGC")
_ANSWERS = frozenset(b"13Tn")
_WATCHED_WHILE_PREPARING = _WATCHED | _ANSWERS | {_PARAMETER_TYPES}
_PLAIN_TAGS = frozenset((b"SELECT ", b"UPDATE ", b"INSERT ", b"DELETE ", b"BEGIN\0", b"COMMIT\0"))
"""The first seven bytes of the most frequent command tags, which need no further look."""
_SHUTDOWN_STATES = ("57P01", "57P02")
_NO_SUCH_STATEMENT = "26000"
_SEQUENCE_FUNCTIONS = ("lastval", "currval_oid")
_RUN_PORTAL = b"D\0\0\0\6P\0" + b"E\0\0\0\x09\0\0\0\0\0" + b"S\0\0\0\4"
"""Describe and Execute for the unnamed portal, and Sync. Most drivers send this after a Bind."""


class Batch(Enum):
    """The extended-protocol messages since the last Sync."""

    NONE = auto()
    PREPARING = auto()
    """Only Parse, Describe and Close, sent to an idle server. asyncpg leaves it at that."""
    EXECUTING = auto()
    FAILED = auto()
    """The server has reported an error, and skips everything up to the Sync."""


_NONE, _PREPARING, _EXECUTING, _FAILED = Batch


class Tracker:
    """Sees every byte between a client and its servers, apart from the router's own statements."""

    def __init__(self) -> None:
        self.requests = Requests()
        self.is_read_only = False
        """Whether the client has used a read-only port."""
        # The number of completed requests, and so the number of the oldest outstanding one.
        self._answered = 0
        self._pending = 0
        """The requests whose ReadyForQuery is outstanding."""
        self._batch = _NONE
        self._status = _IDLE
        self._is_copying = False
        self._syncs_since_execute = 0
        self._partial = bytearray()
        """The beginning of a client's message, which has not been sent."""
        # The length that `_partial` must reach before it is looked at again.
        self._wanted_bytes = 0
        # The beginning of a server's message, which has not been passed on.
        self._server_head = b""
        self._client_left = self._server_left = 0
        """The bytes of the current message that have not arrived yet."""
        self._piece: bytearray | None = None
        """What has not been read yet of a long statement, which is that of `_long_request`."""
        self._long_request = 0
        self._barrier: bool | None = None
        """Whether the server has answered the router's Close, if one has been sent."""
        self._replacement = (-1, b"")
        """The request's number and the error of the last `replace_error`, or -1 for none."""
        self.parameters: dict[bytes, bytes] = {}
        """The values that the client was last told."""
        self.awaits_follow_up = False
        """Whether a drain lets through a request for the key of the row just inserted."""
        # How many bytes at the end of the client's last chunk must be offered again.
        self.held_bytes = 0
        self.copy: shard_copy.Copy | None = None
        """A COPY TO that is held until the session has entered it in `copy_refusals`."""
        self.copy_refusals: dict[shard_copy.Copy, bytes] = {}
        self.has_quit = False
        self.is_over = False
        """The client has said goodbye, or has been sent a fatal error."""
        self.alarm: Alarm | None = None
        # The server's message that raised the alarm. It was withheld from the client.
        self.farewell = b""
        self.lacked_statement = b""
        """The cause of `Alarm.LEFT_BEHIND`, unless that is a sequence's value."""

    @property
    def is_waiting(self) -> bool:
        """Whether the server has answered everything, and no message is partly sent."""
        is_answered = self._batch is _NONE or (
            self._batch is _PREPARING and not self.requests.awaited
        )
        is_split = self._client_left or self._partial or self._server_left or self._server_head
        return is_answered and not self._pending and not is_split and not self.is_over

    @property
    def is_idle(self) -> bool:
        """Whether the session is waiting for its client, outside any transaction."""
        return self._status == _IDLE and self.is_waiting

    @property
    def status(self) -> bytes:
        return bytes([self._status])

    @property
    def request(self) -> int:
        """The number of the request to which the client's next message belongs."""
        return self._answered + self._pending

    def set_parameter(self, name: bytes, value: bytes) -> None:
        self.parameters[name] = value
        self.requests.on_parameters(self.parameters)

    # ---- from the client

    def is_goodbye(self, data: bytes | bytearray) -> bool:
        return data.startswith(messages.TERMINATE)

    def from_client(self, data: bytes, *, is_draining: bool = False) -> bytes:  # noqa: C901, PLR0912 - a call costs time in every request.
        """Take a chunk, and return the bytes that may be sent to the server.

        It stops at a request that needs a missing statement, and while draining at one that may
        begin a transaction.
        """
        self.held_bytes = kept = 0
        self.requests.wanted = self.copy = None
        if self._partial:
            kept = len(self._partial)
            self._partial += data
            if len(self._partial) < self._wanted_bytes:
                return b""
            data, self._partial = bytes(self._partial), bytearray()
        size = len(data)
        offset = self._continue_message(data) if self._client_left else 0
        while offset < size:
            if is_draining and offset >= kept and self._must_hold(data, offset):
                return self._hold(data, offset, kept)
            if size - offset < 5:
                return self._keep(data, offset, 5)
            kind, length = _UNPACK(data, offset)
            end = offset + length + 1
            if kind in _READ and 4 <= length < KEPT_BYTES_MAX and end <= size:
                if kind in (_QUERY, _PARSE):
                    if self.is_read_only:
                        data = self._kept_read_only(kind, data, offset + 5, end)
                    if b"copy" in data[offset:end].lower():
                        if not (checked := self._checked_copy(data[offset:end])):
                            return self._hold(data, offset, kept)
                        data = data[:offset] + checked + data[end:]
                        size, end = len(data), offset + len(checked)
                is_taken = self._read(kind, data[offset + 5 : end])
                if kind == _BIND and is_taken and data.startswith(_RUN_PORTAL, end):
                    end += self._run_portal()
            elif kind in _COUNTED and length >= 4 and end <= size:
                is_taken = self._count(kind)
            elif kind in _READ and size < min(end, offset + KEPT_BYTES_MAX):
                return self._keep(data, offset, min(length + 1, KEPT_BYTES_MAX))
            else:
                is_taken = self._stream(kind, data, offset, end)
            if not is_taken:
                return self._hold(data, offset, kept)
            offset = end
        return data

    def _checked_copy(self, message: bytes) -> bytes:
        """Return a Query or Parse, or its refusal, or nothing if it has a COPY that must wait."""
        kind, body = message[:1], message[5:]
        text = body.split(b"\0", 2)[kind == b"P" and b"\0" in body]
        has_escapes = self.parameters.get(b"standard_conforming_strings") == b"off"
        copy = shard_copy.find(text, is_first=self._batch is _NONE, has_escapes=has_escapes)
        if copy is None:
            return message
        if (refusal := self.copy_refusals.pop(copy, None)) is None:
            self.copy = copy
            return b""
        return shard_copy.with_text(kind, body, refusal) if refusal else message

    def _kept_read_only(self, kind: int, data: bytes, start: int, end: int) -> bytes:
        has_escapes = self.parameters.get(b"standard_conforming_strings") == b"off"
        body = data[start:end]
        changed = without_read_write(body, is_parse=kind == _PARSE, has_escapes=has_escapes)
        return data if changed is body else data[:start] + changed + data[end:]

    def _stream(self, kind: int, data: bytes, offset: int, end: int) -> bool:
        """Account for a message that is sent on as it arrives. False means that it has to wait."""
        if end < offset + 5:
            raise messages.violation("invalid message length")
        if kind not in _READ:
            self._count(kind)
            self._client_left = max(end - len(data), 0)
            return True
        start = offset + KEPT_BYTES_MAX
        if not self._begin_long(kind, data[offset + 5 : start]):
            return False
        self._client_left = end - start
        self._continue_message(data[start:])
        return True

    def _keep(self, data: bytes, offset: int, wanted_bytes: int) -> bytes:
        """Buffer the message at `offset` until it has `wanted_bytes`. Return what precedes it."""
        self._partial, self._wanted_bytes = bytearray(data[offset:]), wanted_bytes
        return data[:offset]

    def _hold(self, data: bytes, offset: int, kept: int) -> bytes:
        """Stop at `offset`, and leave the last `held_bytes` for the caller to offer again.

        The first `kept` bytes of `data` came from earlier chunks, so they stay in the buffer.
        """
        self._partial, self._wanted_bytes = bytearray(data[offset:kept]), 0
        self.held_bytes = len(data) - max(offset, kept)
        return data[:offset]

    def _must_hold(self, data: bytes, offset: int) -> bool:
        """Whether a drain holds back the message at `offset`."""
        requests = self.requests
        is_preparing = self._batch is _PREPARING and bool(requests.awaited)
        is_in_batch = is_preparing or self._batch in (_EXECUTING, _FAILED)
        if data[offset] not in _REQUESTS or self._is_copying or is_in_batch:
            return False
        if self._pending or self._status != _IDLE:
            return self._pending > 0
        # The session is idle. It may go on reading a cursor WITH HOLD, or ask for its new row's
        # key.
        return not requests.has_cursor and not (
            self.awaits_follow_up and self.is_follow_up(data[offset:])
        )

    def is_follow_up(self, data: bytes | bytearray) -> bool | None:
        """Whether the first message may follow an insert in a drain. None until it is whole."""
        length = int.from_bytes(data[1:5])
        if len(data) < 5 or len(data) <= length < KEPT_BYTES_MAX:
            return None
        is_short = length < KEPT_BYTES_MAX
        return is_short and self.requests.is_follow_up(bytes(data[:1]), bytes(data[5 : length + 1]))

    def _read(self, kind: int, body: bytes) -> bool:
        """Account for a whole message, or return False if it has to wait."""
        requests, batch, pending = self.requests, self._batch, self._pending
        # A message is alone if nothing that was sent before it is outstanding.
        request, is_alone = self._answered + pending, not pending and batch is _NONE
        is_taken = True
        if batch is _FAILED:
            pass
        elif kind == _QUERY:
            is_taken = requests.on_query(body[:-1], request, is_alone=is_alone)
        elif kind == _BIND:
            is_taken = requests.on_bind(body, request, is_alone=is_alone)
        elif kind == _DESCRIBE:
            is_taken = requests.on_describe(body, request, is_alone=is_alone)
        elif kind == _PARSE:
            is_taken = requests.on_parse(body, request, is_alone=is_alone)
        elif kind == _CLOSE:
            requests.on_close(body, request)
        else:
            requests.on_call(body)
        return is_taken and self._count(kind)

    def _run_portal(self) -> int:
        """Account for `_RUN_PORTAL` in one step, and return its length."""
        if self._batch is not _FAILED:
            self.requests.on_last_describe(self._answered + self._pending)
        self._syncs_since_execute = 0
        self._count(_SYNC)
        return len(_RUN_PORTAL)

    def _count(self, kind: int) -> Literal[True]:
        """Update the count of requests and the batch for one message, which never has to wait."""
        if kind in _ENDING_REQUEST:
            if kind == _SYNC and self._is_copying:  # The server ignores it then.
                return True
            self._syncs_since_execute = self._syncs_since_execute + 1 if kind == _SYNC else 0
            self._pending += 1
            self._batch, self._barrier = _NONE, None
            if self.requests.literals.unreported:
                self.requests.literals.end_request()
        elif kind in _REQUESTS:
            self._barrier, batch = None, self._batch
            if kind == _EXECUTE:
                self._syncs_since_execute = 0
            if batch is _NONE or batch is _PREPARING:
                is_preparing = kind in _PREPARATIONS and not self._pending
                self._batch = _PREPARING if is_preparing else _EXECUTING
        elif kind in _COPY_ENDS:
            self._is_copying = False
            self._syncs_since_execute = 0
        elif kind == _TERMINATE:
            self.is_over = self.has_quit = True
        return True

    def _begin_long(self, kind: int, piece: bytes) -> bool:
        """Account for the first piece of a long message, or return False if it has to wait."""
        if kind not in (_QUERY, _PARSE) or self._batch is _FAILED:
            return self._read(kind, piece)
        request, is_alone = self.request, not self._pending and self._batch is _NONE
        if not self.requests.on_long(piece, request, is_parse=kind == _PARSE, is_alone=is_alone):
            return False
        self._count(kind)
        self._piece, self._long_request = bytearray(), request
        return True

    def _continue_message(self, data: bytes) -> int:
        """Take the next part of a message that has been partly sent, and return its length."""
        end = min(len(data), self._client_left)
        self._client_left -= end
        if (piece := self._piece) is not None:
            piece += data[:end]
            if not self._client_left or len(piece) >= KEPT_BYTES_MAX:
                self._piece = bytearray() if self._client_left else None
                self.requests.on_piece(
                    bytes(piece), self._long_request, is_last=self._piece is None
                )
        return end

    # ---- the router's own statements between the client's

    @property
    def is_settled(self) -> bool:
        """Whether the server has answered all that was sent, even in the middle of a batch."""
        is_answered = self._batch is _NONE or self._barrier is True
        return is_answered and not (self._pending or self._server_left or self._server_head)

    @property
    def is_in_batch(self) -> bool:
        return self._batch is not _NONE

    def barrier(self) -> bytes:
        """Return what has to be sent, once, for the session to become settled."""
        if self._batch is _NONE or self._barrier is not None:
            return b""
        self._barrier = False
        self.requests.awaited.append((self.request, CLOSED, BARRIER, None))
        return probe.CLOSE + messages.FLUSH

    def on_synced(self, status: bytes = b"") -> None:
        """The router's own Sync has ended a batch, or the session is ending without one."""
        self._batch, self._barrier = _NONE, None
        self._status = status[0] if status else self._status
        self.requests.book.sent.clear()

    def abandon(self) -> None:
        """The held request will never be sent, so the client can be told why."""
        self.on_synced()
        self._partial.clear()

    def on_batch_begun(self) -> None:
        """The router has sent messages without a Sync, which may have begun a transaction."""
        if self._batch is _NONE:
            self._batch = _PREPARING

    def on_batch_failed(self) -> None:
        """One of the router's statements has failed, and the client has been sent that error."""
        self._batch = _FAILED

    def replace_error(self, error: bytes) -> None:
        """Explain by this error why the next request does not find its statement."""
        self._replacement = (self.request, error)

    # ---- from the server

    def from_server(self, data: bytes) -> bytes:
        """Take a chunk, and return what may be sent to the client. Check `alarm` afterwards."""
        if self._server_head:
            data, self._server_head = self._server_head + data, b""
        size, offset = len(data), self._server_left
        watched = _WATCHED_WHILE_PREPARING if self.requests.awaited else _WATCHED
        last_header = size - 5
        while offset <= last_header:  # Runs once for each row.
            kind, length = _UNPACK(data, offset)
            end = offset + length + 1
            if kind in watched and length <= ANSWER_BYTES_MAX:
                if end > size:
                    break
                if kind == _READY:
                    self._on_ready(data[offset + 5] if length > 4 else 0)
                elif kind == _COMPLETE and data[offset + 5 : min(end, offset + 12)] in _PLAIN_TAGS:
                    pass
                elif (instead := self._observe(kind, data[offset + 5 : end])) is not None:
                    self._server_left = 0
                    if self.alarm is None:
                        return data[:offset] + instead + self.from_server(data[end:])
                    self.farewell = data[offset:end]
                    return data[:offset]
            offset = end
        if offset >= size:
            self._server_left = offset - size
            return data
        self._server_left, self._server_head = 0, data[offset:]
        return data[:offset]

    def _on_ready(self, status: int) -> None:
        requests = self.requests
        self._status, self._is_copying = status, False
        if not self._pending:
            detail = b"a sequence of messages that the router cannot follow"
            return requests.activity.add(Trait(Kind.OTHER_STATE, detail))
        self._pending -= 1
        self._answered += 1
        if (
            requests.awaited
            or requests.book.sent
            or requests.commands
            or requests.literals.unreported
        ):
            # The client has sent nothing after this request.
            is_last = not self._pending and self._batch is _NONE
            requests.on_ready(self._answered - 1, is_last=is_last, is_idle=status == _IDLE)
        return None

    def _observe(self, kind: int, body: bytes) -> bytes | None:
        """Return what the client gets in place of the message, if not the message itself.

        Empty bytes drop the message, as for the answer to a barrier.
        """
        requests = self.requests
        if kind in _ANSWERS:
            kind = DESCRIBED if kind == _NO_DATA else kind
            if requests.awaited and requests.on_answer(kind, body, self._answered):
                self._barrier = True
                return b""
        elif kind == _COMPLETE:
            is_last = self._pending == 1 and self._batch is _NONE
            requests.on_tag(body, self._answered, is_last=is_last)
        elif kind == _PARAMETER:
            self.set_parameter(*messages.decode_parameter_status(body))
        elif kind == _COPY_IN:
            self._begin_copy()
        elif kind != _PARAMETER_TYPES:
            return self._observe_report(kind, body)
        elif requests.awaited:
            requests.on_parameter_types(body, self._answered)
        return None

    def _begin_copy(self) -> None:
        """The server ignores each Sync that was sent after the Execute of a COPY FROM STDIN."""
        self._is_copying = True
        if self._syncs_since_execute:
            self._pending -= self._syncs_since_execute
            self._syncs_since_execute = 0
            self._batch = _EXECUTING

    def _observe_report(self, kind: int, body: bytes) -> bytes | None:
        """Take an error or a notice, and return a replacement as `_observe` does.

        A cancelled wait for replicas, the shutdown of an idle session, and an error about something
        that stayed on the former server each raise an alarm.
        """
        report = messages.decode_report(body)
        # A server announces its shutdown with a fatal error, or with a warning if it is immediate.
        is_last = kind == _NOTICE or report.is_fatal
        is_undefined = report.sqlstate == "55000" and report.routine in _SEQUENCE_FUNCTIONS
        lacks_sequence = is_undefined and self.requests.has_left_sequences
        if kind == _NOTICE and body.endswith(CANCELLED_COMMIT):
            self.alarm = Alarm.CANCELLED_COMMIT
        elif is_last and report.sqlstate in _SHUTDOWN_STATES and self._is_waiting_within_chunk():
            self.alarm = Alarm.SHUTDOWN
        elif kind == _ERROR and (lacks_sequence or self._lacks_statement(report)):
            self.alarm = Alarm.LEFT_BEHIND
        elif kind == _ERROR:
            self.is_over |= report.is_fatal
            self._is_copying = False
            if not self._pending and self._batch is not _NONE:
                self._batch = _FAILED
            if report.sqlstate == _NO_SUCH_STATEMENT and self._replacement[0] == self._answered:
                error, self._replacement = self._replacement[1], (-1, b"")
                return error
        return None if self.alarm is None else b""

    def _is_waiting_within_chunk(self) -> bool:
        """Return `is_waiting` from inside `from_server`, where `_server_left` is out of date."""
        self._server_left = 0
        return self.is_waiting

    def _lacks_statement(self, report: messages.Report) -> bool:
        """Whether stored code has failed to find a statement that has not been prepared again."""
        if report.sqlstate == _NO_SUCH_STATEMENT and self._replacement[0] != self._answered:
            self.lacked_statement = self.requests.book.missing_in(report.text)
        return bool(self.lacked_statement)

    def on_new_server(self) -> None:
        """Forget the former server's batch and alarm, and note what has stayed behind there."""
        self.on_synced()
        self.alarm, self.farewell, self.awaits_follow_up = None, b"", False
        self.requests.has_left_sequences |= self.requests.activity.has_used_sequences
        self.requests.book.on_new_server()
