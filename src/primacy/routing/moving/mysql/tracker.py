"""Follows a MySQL session's packets in both directions, and maps statement IDs. No I/O.

Rows and long values are only counted. After a command that it does not know, the session always
appears busy, and so is never moved. Invalid framing raises `Corrupt`.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from primacy.routing.moving.mysql import packets, sql_text
from primacy.routing.moving.mysql.facts import Facts, Statement
from primacy.routing.moving.mysql.journal import Journal
from primacy.routing.moving.mysql.packets import (
    EOF,
    ERROR,
    HEADER_BYTES,
    OK,
    PAYLOAD_BYTES_MAX,
    Command,
    number,
)
from primacy.routing.moving.reasons import Alarm, Ended

KEPT_BYTES_MAX = 1024 * 1024
"""This much of a command is read before any of it is sent. The rest streams."""
OVERLAP_BYTES = 256
ANSWER_HEAD_BYTES = 32
PIPELINE_MAX = 100_000
FOLLOW_UPS_MAX = 3
"""How many questions about the previous statement a drain lets through."""
LAST_STATEMENT = 0xFFFFFFFF
"""On MariaDB, the ID of whichever statement was prepared last."""

_WITH_STATEMENT = frozenset(
    (
        *(Command.EXECUTE, Command.BULK_EXECUTE, Command.SEND_LONG_DATA),
        *(Command.CLOSE, Command.RESET, Command.FETCH),
    )
)
_WITH_STATUS = frozenset((Command.INIT_DB, Command.PING, Command.SET_OPTION))
_REPLICATION = frozenset((Command.REGISTER_REPLICA, Command.BINLOG_DUMP, Command.BINLOG_DUMP_GTID))
_REFUSED_KILL = (
    b"\3SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1094, MESSAGE_TEXT ="
    b" 'primacy: %d was the CONNECTION_ID() of a session on its former server'"
)


class Shape(Enum):
    """The form of an answer."""

    RESULTS = auto()
    PREPARED = auto()
    ONE_PACKET = auto()
    LOGIN = auto()


@dataclass(slots=True)
class Awaited:
    shape: Shape
    statement: Statement | None = None
    text: bytes = b""
    is_in_journal: bool = False
    request: bytes = b""
    """The command, if it runs a statement and a value that it may renew is being followed."""
    ends_left: int = 0
    """The EOF packets up to the end of the current result. 0 before its first packet."""


class Tracker:
    """Sees every byte between a client and its servers after the login."""

    def __init__(self, map_kill: Callable[[int], int | None]) -> None:
        """`map_kill` gives the current ID of the session that a KILL names, or None to refuse."""
        self._map_kill = map_kill
        self._awaited: deque[Awaited] = deque()
        self._client_head = bytearray()
        self._server_head = self._text_tail = b""
        self._client_left = self._server_left = 0
        self._client_continues = self._server_continues = False
        self._is_text = self._is_uploading = self._is_opaque = self._has_changed_user = False
        self._last_prepared: Statement | None = None
        self._last_id = self._follow_ups = 0
        self._has_moved = self._is_first = self._has_next_value = False
        self._has_conditions = self._has_left_conditions = False
        """The server, or a former one, keeps warnings or an error for SHOW WARNINGS."""
        self._has_new_warnings = False
        self._left_behind: dict[bytes, tuple[bytes, ...]] = {}
        self.facts = Facts()
        self.journal = Journal()
        self.has_lost_insert_id = self.has_asked_id = self.is_replication = False
        self.status = packets.AUTOCOMMIT
        self.option = b""
        """The argument of the last SET_OPTION command."""
        self.asks_follow_ups = False
        """Whether the client has ever asked for the previous statement's row count or warnings."""
        self.alarm: Alarm | None = None
        self.farewell = b""
        self.held_bytes = 0
        self.has_quit = self.is_over = False

    @property
    def is_waiting(self) -> bool:
        is_sending = self._client_left or self._client_head or self._client_continues
        is_split = is_sending or self._server_left or self._server_head
        return not (self._awaited or is_split or self._is_opaque or self.is_over)

    @property
    def is_idle(self) -> bool:
        return self.is_waiting and not self._is_in_transaction()

    def _is_in_transaction(self) -> bool:
        facts = self.facts
        if self.status & packets.IN_TRANSACTION or facts.has_locked_tables:
            return True
        return facts.has_next_transaction or any(s.has_long_data for s in facts.statements.values())

    def on_state_read(self) -> None:
        """Begin a new journal. The statements that are prepared can still run."""
        self.journal, self.facts.has_called = Journal(), False
        for statement in self.facts.statements.values():
            for has_escapes in (True, False):
                self.journal.on_prepare(statement.text or b"", has_escapes=has_escapes)

    def on_new_server(self) -> None:
        self._has_moved = self._is_first = True
        self._has_next_value = self._has_new_warnings = False
        self._has_left_conditions = self._has_conditions
        self._left_behind = dict(sql_text.RENEWED_BY)

    # ---- from the client

    def is_goodbye(self, data: bytes | bytearray) -> bool:
        return data.startswith(packets.command(Command.QUIT))

    @property
    def expects_follow_up(self) -> bool:
        return self.asks_follow_ups or self._has_new_warnings

    def is_follow_up(self, data: bytes) -> bool:
        """Whether `data` begins with a question that only the previous server can answer."""
        if self._has_new_warnings and data.startswith(packets.command(Command.PING)):
            return self._follow_ups < FOLLOW_UPS_MAX  # Connector/Python pings before it asks.
        text = data[HEADER_BYTES + 1 : HEADER_BYTES + min(number(data, 0, 3), KEPT_BYTES_MAX)]
        is_question = sql_text.ROW_COUNTS.search(text) or sql_text.CONDITIONS.search(text)
        return bool(is_question) and self._follow_ups < FOLLOW_UPS_MAX

    def from_client(self, data: bytes, *, is_draining: bool = False) -> bytes:
        self.held_bytes = 0
        is_resumed = bool(self._client_head)
        if is_resumed:
            self._client_head += data
            if not _is_readable(self._client_head, 0):
                return b""
            data, self._client_head = bytes(self._client_head), bytearray()
        sent: list[bytes] = []
        offset = 0
        while offset < len(data) and self.alarm is None:
            if self._is_opaque:
                return b"".join((*sent, data[offset:]))
            if self._client_left:
                sent.append(self._stream(data[offset : offset + self._client_left]))
                offset += len(sent[-1])
            elif is_draining and not (is_resumed and not offset) and self._must_hold(data, offset):
                self.held_bytes = len(data) - offset
                break
            elif _is_readable(data, offset):
                end = offset + HEADER_BYTES + min(number(data, offset, 3), KEPT_BYTES_MAX)
                sent.append(self._on_packet(data[offset:end]))
                offset = end
            else:
                self._client_head = bytearray(data[offset:])
                break
        return b"".join(sent)

    def _is_within_request(self) -> bool:
        is_logging_in = bool(self._awaited) and self._awaited[-1].shape is Shape.LOGIN
        return self._client_continues or self._is_uploading or is_logging_in

    def _must_hold(self, data: bytes, offset: int) -> bool:
        if self._is_within_request():
            return False
        if self._awaited:
            return True
        return not self._is_in_transaction() and not self.is_follow_up(data[offset:])

    def _stream(self, part: bytes) -> bytes:
        self._client_left -= len(part)
        if self._is_text:
            self.facts.on_text(b"(" + self._text_tail + part, is_whole=False)
            self._text_tail = (self._text_tail + part)[-OVERLAP_BYTES:]
        return part

    def _on_packet(self, data: bytes) -> bytes:
        """Take a packet, or the beginning of a long one, and return what to send for it."""
        length, payload = number(data, 0, 3), data[HEADER_BYTES:]
        is_within, was_continued = self._is_within_request(), self._client_continues
        self._client_continues = length == PAYLOAD_BYTES_MAX
        if is_within:
            self._is_uploading &= bool(length) or was_continued
            self._is_text &= was_continued
            self._client_left = length
            return data[:HEADER_BYTES] + self._stream(payload)
        self._client_left = length - len(payload)
        changed = self._on_command(payload, is_whole=not self._client_left)
        if changed is payload:
            return data
        length += len(changed) - len(payload)
        if length >= PAYLOAD_BYTES_MAX and len(changed) != len(payload):
            raise packets.violation("the parameter types do not fit into the packet")
        return b"" if self.alarm else length.to_bytes(3, "little") + data[3:4] + changed

    def _on_command(self, payload: bytes, *, is_whole: bool) -> bytes:
        kind = payload[0] if payload else -1
        self._is_text = kind in (Command.QUERY, Command.PREPARE)
        if self._is_text:
            return self._on_sql(payload, is_whole=is_whole)
        if kind in _WITH_STATEMENT:
            return self._on_statement(kind, payload)
        if kind == Command.KILL and len(payload) == 5:
            return self._on_sql(b"\3KILL %d" % number(payload, 1, 4), is_whole=True)
        if kind == Command.QUIT:
            self.has_quit = self.is_over = True
        elif kind == Command.FIELD_LIST:
            self._await(Awaited(Shape.RESULTS, ends_left=1))
        elif kind == Command.STATISTICS:
            self._await(Awaited(Shape.ONE_PACKET))
        elif kind == Command.CHANGE_USER:
            return self._on_change_user(payload)
        elif kind in _WITH_STATUS or kind == Command.RESET_CONNECTION:
            self._on_simple(kind, payload)
        else:
            self._is_opaque = True
            self.is_replication = kind in _REPLICATION
        return payload

    def _on_simple(self, kind: int, payload: bytes) -> None:
        if kind == Command.RESET_CONNECTION:
            self.facts, self.has_lost_insert_id = Facts(), False
            self._has_conditions = self._has_left_conditions = False
            self.journal.on_reset()
        elif kind == Command.INIT_DB:
            self.journal.add(payload, payload)
        self.facts.context += kind == Command.INIT_DB
        self._follow_ups += kind == Command.PING and self._has_new_warnings
        if kind == Command.SET_OPTION:
            self.option = payload[1:3]
            self.facts.explained[b"com_set_option"] += 1
        is_in_journal = kind in (Command.RESET_CONNECTION, Command.INIT_DB)
        self._await(Awaited(Shape.RESULTS, is_in_journal=is_in_journal))

    def _on_change_user(self, payload: bytes) -> bytes:
        """Its proof depends on the scramble of the client's first server."""
        if self._has_moved:
            self.alarm = Alarm.LEFT_BEHIND
            return b""
        self.facts = Facts()
        self._has_changed_user = True
        self._await(Awaited(Shape.LOGIN))
        return payload

    def _await(self, awaited: Awaited) -> None:
        self._awaited.append(awaited)
        self._is_opaque |= len(self._awaited) > PIPELINE_MAX

    def _on_sql(self, payload: bytes, *, is_whole: bool) -> bytes:
        text = payload[1:]
        self._text_tail = text[-OVERLAP_BYTES:]
        has_escapes = not self.status & packets.NO_BACKSLASH_ESCAPES
        if not is_whole:
            self.journal.on_unread_text()
        if payload[0] == Command.PREPARE:
            self.journal.on_prepare(text, has_escapes=has_escapes)
            statement = self._last_prepared = self.facts.prepare(text if is_whole else None)
            if b"@" in text:
                self.facts.on_text(b"(" + text, is_whole=is_whole)
            self._await(Awaited(Shape.PREPARED, statement))
            return payload
        if self._needs_former_server(text):
            return b""
        commands = sql_text.commands(text)
        is_in_journal = self.journal.on_query(text, commands, has_escapes=has_escapes)
        tracked = self.facts.on_text(text, is_whole=is_whole, commands=commands)
        self._await(
            Awaited(Shape.RESULTS, None, tracked, is_in_journal, self._if_needed_later(payload))
        )
        if commands[0] == b"kill" and (kill := sql_text.KILL.fullmatch(text)):
            if (target := self._map_kill(int(kill[1]))) is None:
                return _REFUSED_KILL % int(kill[1])
            return b"%b%b%d" % (payload[:1], text[: kill.start(1)], target)
        return payload

    def _if_needed_later(self, payload: bytes) -> bytes:
        """Keep a command only if its answer may renew the warnings or the insert ID."""
        return payload if self._has_conditions or self.has_lost_insert_id else b""

    def _needs_former_server(self, text: bytes) -> bool:
        """Raise the alarm for a statement that would get a wrong answer because of a move."""
        lower = text.lower()
        is_first, self._is_first = self._is_first, False
        asks_count = (b"row" in lower or b"gtid" in lower) and bool(
            sql_text.ROW_COUNTS.search(text)
        )
        may_ask = b"warning" in lower or b"error" in lower or b"diagnostics" in lower
        asks_conditions = may_ask and bool(sql_text.CONDITIONS.search(text))
        self._follow_ups = self._follow_ups + 1 if asks_count or asks_conditions else 0
        self.asks_follow_ups |= self._follow_ups > 0
        self._has_new_warnings = False
        is_lost = (is_first and asks_count) or (asks_conditions and self._has_left_conditions)
        is_lost |= self.has_lost_insert_id and bool(sql_text.INSERT_ID.search(text))
        self.has_asked_id |= b"connection_id" in lower
        for name, commands in tuple(self._left_behind.items()):
            is_lost |= asks_count and name in lower.replace(b"sql_calc_found_rows", b"")
            if sql_text.commands(text)[0] in commands:
                del self._left_behind[name]
        if self._has_moved and not self._has_next_value and b"val" in lower:
            self._has_next_value = bool(sql_text.NEXT_VALUE.search(text))
            is_lost |= not self._has_next_value and bool(sql_text.LAST_VALUE.search(text))
        if is_lost:
            self.alarm = Alarm.LEFT_BEHIND
        return is_lost

    def _on_statement(self, kind: int, payload: bytes) -> bytes:
        statements, client_id = self.facts.statements, number(payload, 1, 4)
        is_last = client_id == LAST_STATEMENT
        statement = self._last_prepared if is_last else statements.get(client_id)
        if self._has_moved and not (is_last and self._awaited):
            server_id = statement.server_id if statement else 0
            payload = payload[:1] + server_id.to_bytes(4, "little") + payload[5:]
        if statement is not None:
            payload = self._use(kind, statement, payload)
        if kind == Command.CLOSE:
            self.facts.forget(statements.pop(self._last_id if is_last else client_id, None))
        elif kind != Command.SEND_LONG_DATA and self.alarm is None:
            request = self._if_needed_later(payload) if kind == Command.EXECUTE else b""
            self._await(
                Awaited(Shape.RESULTS, statement, request=request, ends_left=kind == Command.FETCH)
            )
        return payload

    def _use(self, kind: int, statement: Statement, payload: bytes) -> bytes:
        statement.has_long_data = kind == Command.SEND_LONG_DATA
        statement.has_cursor &= kind == Command.FETCH
        if kind != Command.EXECUTE:
            return payload
        text = statement.text or b""
        if self._needs_former_server(text):
            return b""
        if sql_text.commands(text)[0] in (b"set", b"call"):
            self.facts.on_text(text, is_whole=False)
        elif self.facts.has_next_transaction and sql_text.USES_TABLE.search(text):
            self.facts.has_next_transaction = False
        return statement.with_types(payload)

    # ---- from the server

    def from_server(self, data: bytes) -> bytes:
        if self._server_head:
            data, self._server_head = self._server_head + data, b""
        size, offset = len(data), self._server_left
        while offset + HEADER_BYTES <= size and not self._is_opaque:  # Runs once for each row.
            length = data[offset] | data[offset + 1] << 8 | data[offset + 2] << 16
            start = offset + HEADER_BYTES
            if start + min(length, ANSWER_HEAD_BYTES) > size:
                break
            if not self._awaited:  # The server announces that it is closing the connection.
                self.is_over = True
            elif length and not self._server_continues:
                awaited, first = self._awaited[0], data[start]
                if not awaited.ends_left or first >= EOF:
                    head = data[start : start + min(length, ANSWER_HEAD_BYTES)]
                    if (changed := self._on_answer(awaited, head)) is not head:
                        data = data[:start] + changed + data[start + len(head) :]
            self._server_continues = length == PAYLOAD_BYTES_MAX
            offset = start + length
        if offset >= size or self._is_opaque:
            self._server_left = max(0, offset - size)
            return data
        self._server_left, self._server_head = 0, data[offset:]
        return data[:offset]

    def _on_answer(self, awaited: Awaited, head: bytes) -> bytes:
        first = head[0]
        if first == ERROR:
            self._on_error(awaited)
        elif awaited.ends_left:
            if len(head) < 9:  # A longer packet is a row that begins with a long value.
                self._on_end_of_part(awaited, head)
        elif awaited.shape is Shape.PREPARED and awaited.statement is not None:
            return self._on_prepared(awaited, awaited.statement, head)
        elif awaited.shape is Shape.ONE_PACKET:
            self._awaited.popleft()
        elif first == OK or (first == EOF and awaited.shape is Shape.RESULTS):
            self._on_end_of_result(awaited, head)
        elif awaited.shape is Shape.RESULTS:
            self._is_uploading = first == packets.LOCAL_FILE
            awaited.ends_left = 0 if self._is_uploading else 2
        return head

    def _on_error(self, awaited: Awaited) -> None:
        """An error has no status. Without autocommit, a transaction may have begun."""
        self._awaited.popleft()
        self._has_conditions, self._has_left_conditions = True, False
        if awaited.shape is Shape.PREPARED:
            self.facts.forget(awaited.statement)
        elif not self.status & packets.AUTOCOMMIT:
            self.status |= packets.IN_TRANSACTION

    def _on_end_of_part(self, awaited: Awaited, head: bytes) -> None:
        awaited.ends_left -= 1
        if awaited.shape is Shape.PREPARED:
            if not awaited.ends_left:
                self._awaited.popleft()
        elif not awaited.ends_left or number(head, 3, 2) & packets.CURSOR_EXISTS:
            awaited.ends_left = 0
            self._on_end_of_result(awaited, head)

    def _on_end_of_result(self, awaited: Awaited, head: bytes) -> None:
        self.status, warning_count = packets.decode_ok(head)
        if warning_count:
            self._has_conditions = self._has_new_warnings = True
            self._has_left_conditions = False
        if awaited.request:
            self._note_renewed(awaited, head, has_warnings=warning_count > 0)
        if awaited.statement is not None:
            cursor = self.status & (packets.CURSOR_EXISTS | packets.LAST_ROW_SENT)
            awaited.statement.has_cursor = cursor == packets.CURSOR_EXISTS
        if not self.status & packets.MORE_RESULTS:
            self._awaited.popleft()
            if awaited.text:
                self.facts.on_success(awaited.text)
            if awaited.is_in_journal:
                self.journal.confirm()

    def _note_renewed(self, awaited: Awaited, head: bytes, *, has_warnings: bool) -> None:
        text = (awaited.statement.text or b"") if awaited.statement else awaited.request[1:]
        if not has_warnings and sql_text.CLEARS_CONDITIONS.match(text):
            self._has_conditions = self._has_left_conditions = False
        if self.has_lost_insert_id and head[0] == OK and (found := packets.insert_id_of(head)):
            self.has_lost_insert_id = sql_text.may_give_id(text, awaited.request, found)

    def _on_prepared(self, awaited: Awaited, statement: Statement, head: bytes) -> bytes:
        statement.server_id, statement.parameter_count = number(head, 1, 4), number(head, 7, 2)
        if statement.early_execute:
            statement.with_types(statement.early_execute)
            statement.early_execute = b""
        awaited.ends_left = bool(number(head, 5, 2)) + bool(statement.parameter_count)
        if not awaited.ends_left:
            self._awaited.popleft()
        self._last_id = (
            (self._last_id + 1) % LAST_STATEMENT if self._has_moved else statement.server_id
        )
        self.facts.statements[self._last_id] = statement
        if not self._has_moved:
            return head
        return head[:1] + self._last_id.to_bytes(4, "little")[: len(head) - 1] + head[5:]

    def check_movable(self) -> None:
        if self._has_changed_user:
            self.facts.block(Ended.LOGIN, "it has changed its user")
        self.facts.check_movable()


def kill_target(data: bytes | bytearray) -> int | None:
    """Return the ID in `data` if that is one whole request to kill a session."""
    if not HEADER_BYTES < len(data) == number(bytes(data[:3]), 0, 3) + HEADER_BYTES < 256:
        return None
    kind, argument = data[HEADER_BYTES], bytes(data[HEADER_BYTES + 1 :])
    if kind == Command.KILL:
        return number(argument, 0, 4)
    is_kill = kind == Command.QUERY and b"kill" in argument.lower()
    return int(found[1]) if is_kill and (found := sql_text.KILL.fullmatch(argument)) else None


def _is_readable(data: bytes | bytearray, offset: int) -> bool:
    length = int.from_bytes(data[offset : offset + 3], "little")
    return len(data) - offset >= HEADER_BYTES + min(length, KEPT_BYTES_MAX)
