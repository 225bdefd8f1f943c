"""Interprets a MySQL client's commands and their outcomes, and maps statement IDs. No I/O.

`tracker.py` finds the packets, and calls this module for each command and each end of a result. A
command that expects an answer joins the queue of `Awaited`. Its outcome updates `facts`, the
session's lasting state, and `previous`, the values that a statement leaves for the next.

A command that needs I/O first yields an `Errand`, which the session carries out. After a move, for
example, a *postponed* statement is prepared again only when it is needed. The client keeps its ID,
which is from then on replaced with the new server's in each command.

An unknown command makes the session *opaque*: its bytes pass unread, and it never moves.

A *payload* begins with the command's code, so `payload[1:]` is its SQL text and `b"\3"` begins a
query. A `Request` is what `sql_text.py` has found in that text, with a *step* for each statement.
It is *ordinary* if it leaves no lasting state, except through stored code. The `guard`, if there is
one, refuses statements that would not replicate.

A *drain* is the time before a switchover in which the router holds back new work. A *follow-up* is
a question about the previous statement, such as SHOW WARNINGS, which only its server can answer. A
value in `previous.lost` stayed behind on the former server.
"""

from collections import deque
from dataclasses import dataclass
from enum import Enum, auto

from primacy.routing.moving.mysql import packets, sql_text
from primacy.routing.moving.mysql.assignments import Scope
from primacy.routing.moving.mysql.catalog import READ_AT_EXECUTION
from primacy.routing.moving.mysql.code import Reader
from primacy.routing.moving.mysql.effects import Name, Trait, Value
from primacy.routing.moving.mysql.facts import Facts, Origin
from primacy.routing.moving.mysql.packets import OK, Command, number
from primacy.routing.moving.mysql.previous import FOLLOW_UPS_MAX, Previous
from primacy.routing.moving.mysql.sql_text import Request
from primacy.routing.moving.mysql.statements import DATABASE, Statement
from primacy.routing.moving.mysql.unreplicated import ReplicationGuard, Review
from primacy.routing.moving.reasons import Ended, Unmovable
from primacy.routing.mysql_hazards import unique_checks
from primacy.routing.mysql_hazards.search import Kind

LAST_STATEMENT = 0xFFFFFFFF
"""On MariaDB, the ID of whichever statement was prepared last."""

_WITH_STATEMENT = frozenset(
    (
        *(Command.EXECUTE, Command.BULK_EXECUTE, Command.SEND_LONG_DATA),
        *(Command.CLOSE, Command.RESET, Command.FETCH),
    )
)
_SIMPLE = frozenset((Command.INIT_DB, Command.PING, Command.SET_OPTION, Command.RESET_CONNECTION))
_ADMINISTRATIVE = {0x07: b"FLUSH STATUS", 0x0D: b"DO 0"}
"""COM_REFRESH, which can reset the counters, and COM_DEBUG, each as a similar statement."""
_REPLICATION = frozenset((Command.REGISTER_REPLICA, Command.BINLOG_DUMP, Command.BINLOG_DUMP_GTID))
_QUERY = int(Command.QUERY)
_REFUSED_KILL = (
    b"\3SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1094, MESSAGE_TEXT ="
    b" 'primacy: %d was the CONNECTION_ID() of a session on its former server'"
)


class Shape(Enum):
    """The form of an answer."""

    RESULTS = auto()
    PREPARED = auto()
    ONE_PACKET = auto()


@dataclass(slots=True)
class Awaited:
    """A command whose answer has not arrived in full."""

    shape: Shape
    request: Request | None = None
    statement: Statement | None = None
    payload: bytes = b""
    """The command, if its outcome cannot be judged from `request` alone."""
    ends_left: int = 0
    """The EOF packets up to the end of the current result. 0 before its first packet."""
    has_other_columns: bool = False
    """A move has changed the number of the statement's columns, which the client must be told."""


@dataclass(frozen=True, slots=True)
class PrepareAgain:
    """Prepare these statements on the current server."""

    statements: tuple[Statement, ...]
    is_answered: bool = False
    """The request uses the statement, and a failure is to be its answer."""


@dataclass(frozen=True, slots=True)
class ConfirmSequences:
    """Check that the current server has a previous value for these sequences."""

    sequences: frozenset[Name]


@dataclass(frozen=True, slots=True)
class RestoreRowCount:
    # Make ROW_COUNT() return 1 again, as it did on the former server.
    pass


@dataclass(frozen=True, slots=True)
class TranslateKill:
    """Find out which connection the ID in a KILL means now, and put it in `kill_targets`."""

    wanted: int


@dataclass(frozen=True, slots=True)
class ChangeUser:
    """Carry out COM_CHANGE_USER, which is a new login."""

    payload: bytes


Errand = PrepareAgain | ConfirmSequences | RestoreRowCount | TranslateKill | ChangeUser | Review
"""What the router does before it offers a command again, or instead of passing it on."""


class Commands:
    def __init__(self, awaited: deque[Awaited]) -> None:
        self._awaited = awaited
        self._last_prepared: Statement | None = None
        # The ID that the client was given for the statement prepared last.
        self._last_id = 0
        self._unread: tuple[bytes, bytes] | None = None
        """The first word of a long statement, and what has not been read of it."""
        self.facts = Facts(Origin())
        self.previous = Previous(self.facts.origin.engine)
        # The status flags of the server's latest answer.
        self.status = packets.AUTOCOMMIT
        self.guard: ReplicationGuard | None = None
        self.option = b""
        """The argument of the last SET_OPTION command."""
        self.kill_targets: dict[int, int | None] = {}
        """The current ID of the session that the next KILL names, or None to refuse it."""
        self.has_moved = self.is_opaque = self.is_replication = False

    def begin(self, origin: Origin, status: int) -> None:
        """Take a login, or a change of user."""
        self.facts, self.status, self._last_prepared = Facts(origin), status, None
        self.previous.on_reset(origin.engine)
        if self.guard is not None:
            self.guard.on_reset()

    def on_reset(self) -> None:
        """Take COM_RESET_CONNECTION, which clears the session's state and keeps its login."""
        self.facts, self._last_prepared = self.facts.after_reset(), None
        self.facts.journal.on_reset()
        if self.guard is not None:
            self.guard.on_reset()
        self.previous.on_reset(self.facts.origin.engine)

    def passes_drain(self, payload: bytes) -> bool:
        """Whether a command continues something that the session has begun on this server."""
        if self.status & packets.IN_TRANSACTION or self.facts.is_busy:
            return True
        kind, previous = payload[0] if payload else -1, self.previous
        if kind == Command.PING:  # Connector/Python pings before it asks.
            return previous.has_new_warnings and previous.follow_ups < FOLLOW_UPS_MAX
        if kind in (Command.QUERY, Command.PREPARE):
            return previous.is_follow_up(sql_text.read(payload[1:], self._reader()))
        statement = self._statement_of(payload) if kind == Command.EXECUTE else None
        is_question = statement and statement.request and previous.is_follow_up(statement.request)
        return bool(is_question) or kind == Command.CLOSE

    def _reader(self) -> Reader:
        return self.facts.reader(self.status)

    # ---- from the client

    def on_command(self, payload: bytes, *, is_whole: bool) -> bytes | Errand:
        """Return the payload to send, or an errand after which this is called again.

        `is_whole` is false for the beginning of a long command. Raises `Unmovable`.
        """
        kind = payload[0] if payload else -1
        if kind == _QUERY:
            return self._on_query(payload, is_whole=is_whole)
        if kind in _WITH_STATEMENT:
            return self._on_statement(kind, payload)
        if kind == Command.PREPARE:
            request = self._read(payload, is_whole=is_whole)
            if request.may_bypass_log:
                payload, request = self._with_unique_checks(payload, request, is_whole=is_whole)
            if is_whole and self._may_kill_hard(request, payload):
                payload = payload[:1] + sql_text.with_soft_kills(payload[1:], self._reader())
            statement = self.facts.statements.new(payload[1:] if is_whole else None, request)
            self._last_prepared = statement
            self._awaited.append(Awaited(Shape.PREPARED, statement=statement))
        elif kind in _SIMPLE:
            return self._on_simple(kind, payload)
        elif kind == Command.KILL and len(payload) == 5:
            return self._on_query(b"\3KILL %d" % number(payload, 1, 4), is_whole=True)
        elif kind == Command.CHANGE_USER and is_whole:
            return ChangeUser(payload)
        else:
            self._on_other(kind)
        return payload

    def _on_other(self, kind: int) -> None:
        """Expect the answer to a rare command. An unknown one makes the session opaque."""
        if kind == Command.FIELD_LIST:
            self._awaited.append(Awaited(Shape.RESULTS, ends_left=1))
        elif kind == Command.STATISTICS:
            self._awaited.append(Awaited(Shape.ONE_PACKET))
        elif kind in _ADMINISTRATIVE:
            request = sql_text.read(_ADMINISTRATIVE[kind], self._reader())
            self._awaited.append(Awaited(Shape.RESULTS, request))
        elif kind != Command.QUIT:
            self.is_opaque, self.is_replication = True, kind in _REPLICATION

    def _read(self, payload: bytes, *, is_whole: bool) -> Request:
        reader = self._reader()
        if is_whole:
            return sql_text.read(payload[1:], reader)
        text, rest = reader.cut(payload[1:])
        request = sql_text.read_beginning(text, reader)
        self._unread = (request.steps[-1].kind, rest)
        return request

    def on_more(self, part: bytes, *, is_last: bool) -> None:
        """Take a further part of a command that is too long to keep."""
        if self._unread is None:
            return
        (kind, rest), reader = self._unread, self._reader()
        text, rest = (rest + part, b"") if is_last else reader.cut(rest + part)
        self._unread = None if is_last else (kind, rest)
        self.facts.on_unseen(sql_text.continued(kind, text, reader))

    def _on_simple(self, kind: int, payload: bytes) -> bytes | Errand:
        statements = self.facts.statements
        if kind == Command.INIT_DB and statements.postponed and payload[1:] != self.facts.database:
            return PrepareAgain(tuple(statements.postponed))
        if kind == Command.RESET_CONNECTION:
            self.on_reset()
        elif kind == Command.SET_OPTION:
            self.option = payload[1:3]
            # The server counts this as a SET. Only an unexplained count means unseen settings.
            self.facts.explained[b"set_option"] += 1
        if kind == Command.PING and self.previous.has_new_warnings:
            self.previous.follow_ups += 1
        self.previous.lost.discard(Value.ROW_COUNT)
        self._awaited.append(Awaited(Shape.RESULTS, payload=payload))
        return payload

    def _on_query(self, payload: bytes, *, is_whole: bool) -> bytes | Errand:
        """Rewrite unsafe SET and KILL statements, and return the payload or an errand."""
        request = self._read(payload, is_whole=is_whole)
        if request.may_bypass_log:
            payload, request = self._with_unique_checks(payload, request, is_whole=is_whole)
        if (kill := request.steps[0].number) and len(request.steps) == 1:
            if (wanted := int(kill[0])) not in self.kill_targets:
                return TranslateKill(wanted)
            if (target := self.kill_targets.pop(wanted)) is None:
                payload = _REFUSED_KILL % wanted
            else:
                payload = b"%b%d%b" % (
                    payload[: kill.start() + 1],
                    target,
                    payload[kill.end() + 1 :],
                )
        if is_whole and not request.is_ordinary and self._may_kill_hard(request, payload):
            payload = payload[:1] + sql_text.with_soft_kills(payload[1:], self._reader())
        return self._admit(request, None, payload) or payload

    def _with_unique_checks(
        self, payload: bytes, request: Request, *, is_whole: bool
    ) -> tuple[bytes, Request]:
        if not any(it.kind is Kind.UNIQUE_CHECKS for step in request.steps for it in step.hazards):
            return payload, request
        text, reader = payload[1:], self._reader()
        payload = payload[:1] + unique_checks.kept_on(text, reader.normalised(text), reader.syntax)
        return payload, self._read(payload, is_whole=is_whole)

    def _may_kill_hard(self, request: Request, payload: bytes) -> bool:
        if self.facts.origin.engine != "mariadb":
            return False
        if request.is_block:
            return b"kill" in payload.lower()
        return any(step.kind == b"kill" for step in request.steps)

    def _admit(
        self, request: Request, statement: Statement | None, payload: bytes
    ) -> Errand | None:
        """Return an errand that has to come first, or else record the request as sent."""
        facts, previous = self.facts, self.previous
        # Resolving replaces each EXECUTE with the statement that it runs.
        resolved_request = request if request.is_ordinary else facts.resolved(request)
        if self.has_moved and (errand := self._errand_before(resolved_request)):
            self._unread = None
            return errand
        if self.guard is not None and not self.guard.lets_pass(resolved_request):
            self._unread = None
            return Review(resolved_request, statement, payload)
        previous.on_request(resolved_request)
        facts.on_sent(resolved_request)
        # The payload is kept only to judge whether an insert renews a lost LAST_INSERT_ID().
        if Value.INSERT_ID not in previous.lost:
            payload = b""
        elif statement is not None:
            payload += statement.text or b""
        self._awaited.append(Awaited(Shape.RESULTS, request, statement, payload))
        return None

    def _errand_before(self, request: Request) -> Errand | None:
        """Return what a moved session must restore or check before this request, if anything."""
        previous, postponed = self.previous, self.facts.statements.postponed
        if postponed and not request.is_ordinary and _may_affect_preparing(request):
            return PrepareAgain(tuple(postponed))
        effects = request.effects
        may_matter = effects.sequences_read or effects.sequences_drawn or previous.sequence_readers
        if may_matter and (sequences := previous.unconfirmed(request, self.facts.database)):
            return ConfirmSequences(frozenset(sequences))
        is_counting = request.asks and Value.ROW_COUNT in request.steps[0].asks & previous.lost
        return RestoreRowCount() if is_counting and previous.has_changed_one_row else None

    def _statement_of(self, payload: bytes) -> Statement | None:
        client_id = number(payload, 1, 4)
        if client_id == LAST_STATEMENT:
            return self._last_prepared
        return self.facts.statements.by_id.get(client_id)

    def _on_statement(self, kind: int, payload: bytes) -> bytes | Errand:
        """Handle a command about a prepared statement, whose ID is in bytes 1 to 4."""
        statements, statement = self.facts.statements, self._statement_of(payload)
        client_id = number(payload, 1, 4)
        # False while the answer to its PREPARE is outstanding, so that it has no ID to translate.
        is_answered = statement is None or statement.parameter_count is not None
        if self.has_moved and is_answered:
            # A `server_id` of 0 means that the current server does not have the statement.
            if statement and not statement.server_id and kind != Command.CLOSE:
                return self._prepare_again(statement, kind)
            server_id = statement.server_id if statement else 0
            payload = payload[:1] + server_id.to_bytes(4, "little") + payload[5:]
        if kind == Command.CLOSE:
            is_last = client_id == LAST_STATEMENT
            statements.forget(statements.by_id.pop(self._last_id if is_last else client_id, None))
            self._last_prepared = None if statement is self._last_prepared else self._last_prepared
        elif kind == Command.SEND_LONG_DATA:
            statements.with_long_data.update(filter(None, [statement]))
        elif (
            statement is None or statement.request is None or kind in (Command.RESET, Command.FETCH)
        ):
            # The answer to FETCH has rows without a header, and ends with one EOF packet.
            is_fetch = kind == Command.FETCH
            statements.with_long_data -= set() if is_fetch else {statement}
            self._awaited.append(Awaited(Shape.RESULTS, statement=statement, ends_left=is_fetch))
        else:
            if errand := self._admit(statement.request, statement, payload):
                return errand
            statements.with_long_data.discard(statement)
            if statement.has_other_columns:
                self._awaited[-1].has_other_columns, statement.has_other_columns = True, False
            return statement.with_types(payload) if kind == Command.EXECUTE else payload
        return payload

    def _prepare_again(self, statement: Statement, kind: int) -> PrepareAgain:
        if statement not in self.facts.statements.postponed:
            detail = "it uses a statement that could not be prepared again as it was at first"
            raise Unmovable(Ended.STATEMENT, detail)
        return PrepareAgain((statement,), is_answered=kind != Command.SEND_LONG_DATA)

    # ---- from the server

    def on_error(self, awaited: Awaited, code: int) -> None:
        """An error has no status. Without autocommit, a transaction may have begun."""
        self.previous.on_conditions()
        if awaited.shape is Shape.PREPARED:
            self.facts.statements.forget(awaited.statement)
            self._last_prepared = (
                None if awaited.statement is self._last_prepared else self._last_prepared
            )
            return
        if not self.status & packets.AUTOCOMMIT:
            self.status |= packets.IN_TRANSACTION
        if awaited.statement is not None:
            self.facts.statements.with_cursor.discard(awaited.statement)
        if awaited.request is not None and not awaited.request.is_ordinary:
            self.facts.on_failure(awaited.request, code)

    def on_result(self, awaited: Awaited, head: bytes) -> int:
        """Take the end of one result, and return the server's status."""
        status, warning_count = packets.decode_ok(head)
        self.status, facts, previous, request = status, self.facts, self.previous, awaited.request
        if warning_count:
            previous.on_conditions()
            previous.has_new_warnings = True
        elif previous.has_conditions and request is not None:
            previous.has_conditions = not previous.clears_conditions(request.steps[-1])
        if awaited.statement is not None:
            if status & (packets.CURSOR_EXISTS | packets.LAST_ROW_SENT) == packets.CURSOR_EXISTS:
                facts.statements.with_cursor.add(awaited.statement)
            else:
                facts.statements.with_cursor.discard(awaited.statement)
        if awaited.payload:
            self._on_outcome(awaited, head)
        if request is not None and not request.is_ordinary:
            if not status & packets.MORE_RESULTS:
                facts.on_success(request)
            elif request.after_definition is not None:
                facts.on_unseen(request.after_definition)
        if facts.has_next_transaction and status & packets.IN_TRANSACTION:
            facts.has_next_transaction = False
        return status

    def _on_outcome(self, awaited: Awaited, head: bytes) -> None:
        """Note a change of database, or the ID that an insert has generated."""
        payload, facts = awaited.payload, self.facts
        if payload[0] == Command.INIT_DB:
            facts.on_use(payload[1:])
            facts.journal.on_use(payload)
        elif awaited.request and head[0] == OK and (insert_id := packets.insert_id_of(head)):
            self.previous.on_insert_id(awaited.request, payload, insert_id)

    def on_prepared(self, awaited: Awaited, head: bytes) -> bytes:
        """Return the answer's first packet, with the ID that the client is to use."""
        statement, statements = awaited.statement, self.facts.statements
        if statement is None:
            return head
        statement.server_id, statement.parameter_count = number(head, 1, 4), number(head, 7, 2)
        statement.column_count = number(head, 5, 2)
        statement.context = statements.context  # Earlier requests may have been in flight.
        if statement.early_execute:
            statement.with_types(statement.early_execute)
            statement.early_execute = b""
        # Until the first move the client gets the server's IDs. Afterwards the router counts on.
        self._last_id = self._last_id % (LAST_STATEMENT - 1) + 1
        if not self.has_moved:
            self._last_id = statement.server_id
        statements.by_id[self._last_id] = statement
        if not self.has_moved:
            return head
        return head[:1] + self._last_id.to_bytes(4, "little")[: len(head) - 1] + head[5:]


def _may_affect_preparing(request: Request) -> bool:
    """Whether the request may change the database or a setting under which SQL is prepared.

    Postponed statements must be prepared before it, so that they keep their meaning.
    """
    if request.is_block or Trait.SETS_TRANSACTION in request.effects.traits:
        return True
    return any(
        step.kind in (DATABASE, b"call", b"execute")
        or any(
            each.scope is Scope.SESSION and each.name not in READ_AT_EXECUTION
            for each in step.assignments or ()
        )
        for step in request.steps
    )
