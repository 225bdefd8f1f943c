"""Reads the statements in a session's requests, and matches the server's answers to them. No I/O.

A request is a Query, or the messages up to a Sync. Each has a number, by which whatever still
awaits an answer when the request ends is known to have failed or to have been skipped.

Three records are kept: the `book` of prepared statements, the session's `activity`, and the
settings that decide how `literals` are read. A `Usage` says what one statement may do
(`sql_text.py`).

After a move, a prepared statement is *missing* until the router has prepared it on the new server.
A message that needs one waits, and `wanted` tells the session what to prepare. `is_alone` means
that no earlier message is still in progress.

The *router's own* messages are those that it adds to the client's. `book.confirmed` has the
statements that the server has accepted. `book.sent` has what unanswered requests will make of a
name, where None means that they remove it. A statement's `types` is None if PREPARE made it.

In a `Usage`, the `traits` are the kinds of session state that the text may leave, and the `nodes`
are the names through which it may reach stored code. `bound` lists its calls of `set_config` with
parameters. Only a statement that `is_special` needs more than its traits and nodes recorded.
"""

from collections import deque
from dataclasses import replace
from enum import Enum, auto
from typing import NamedTuple

from primacy.errors import Corrupt
from primacy.routing.moving.postgresql import known, sql_text, traits
from primacy.routing.moving.postgresql.activity import USAGES_MAX, Activity
from primacy.routing.moving.postgresql.known import Effect
from primacy.routing.moving.postgresql.sql_code import Assignment
from primacy.routing.moving.postgresql.sql_text import Command, Role, Usage, Verb
from primacy.routing.moving.postgresql.statements import (
    LiteralSettings,
    Need,
    Prepared,
    StatementBook,
    unmet,
)
from primacy.routing.moving.postgresql.traits import ANY, NAME_BYTES_MAX, Kind, Trait
from primacy.routing.pgwire import messages

LAST_QUERY_BYTES_MAX = 2000
PARSED, CLOSED, DESCRIBED = b"13T"
"""The message types of ParseComplete, CloseComplete and RowDescription."""
BARRIER = b"\0"
"""Stands for the name in the router's own Close, which no client's name can be."""

_STATELESS_OIDS = frozenset((715, 764, 765, 767, *range(952, 959), 964, 1004, 3170, 3171, 3172))
"""The functions for large objects, which are what clients call by their OIDs."""
_NOTHING = Usage()
_OTHER = Role.OTHER
_UTF8 = ((b"client_encoding", b"UTF8"),)
_OF_WHOLE_QUERY = (b"client_encoding", b"standard_conforming_strings")
"""The server applies these to a whole query string, so a SET within the string has no effect on
it."""
_CLOSING_CURSORS = (b"CLOSE CURSOR", b"CLOSE CURSOR ALL", b"DISCARD ALL")


class Way(Enum):
    """How missing statements are prepared again."""

    IN_BATCH = auto()
    """Among the client's own extended-protocol messages, whose transaction a Sync would end."""
    APART = auto()
    """In a transaction or savepoint of the router's."""
    IF_POSSIBLE = auto()
    """The same, for statements that the request may or may not need."""


class Wanted(NamedTuple):
    """The missing statements for which a message waits, and how to prepare them."""

    way: Way
    needs: list[Need]


class Requests:
    """Each `on_` method for a client's message returns False if it has to wait for `wanted`."""

    def __init__(self) -> None:
        self.activity = Activity()
        self.book = StatementBook()
        self.literals = LiteralSettings()
        self.wanted: Wanted | None = None
        self.awaited: deque[tuple[int, int, bytes, Prepared | None]] = deque()
        """For each Parse, Close and Describe: its request, its answer, a name and a statement."""
        self.commands: deque[tuple[int, bytes, bytes, Prepared | None]] = deque()
        """The same for PREPARE and DEALLOCATE, with the tag as the answer."""
        self.reader = sql_text.STANDARD
        self._codec: str | None = None
        self._last_bind: tuple[bytes, Prepared | None] = (b"", None)
        """The portal and the statement of the last Bind."""
        self._long_text: tuple[bytes, Prepared | None] = (b"", None)
        """What has to precede the next piece of a long text, and the statement of its Parse."""
        self.last_query = b""
        self.last_role = Role.OTHER
        """Whether the last statement was an insert, or a commit directly after one. The client
        may then be about to ask for the new row's key."""
        self.insert_count = 0
        self.has_asked_for_sequence = False
        self.has_left_sequences = False
        """A former server may have values for `currval` and `lastval`."""
        self.has_cursor = False
        """The server has listed a cursor WITH HOLD, and none has been closed since."""

    def on_parameters(self, parameters: dict[bytes, bytes]) -> None:
        """Take the settings that the server reports, which decide how SQL text is read."""
        has_escapes = parameters.get(b"standard_conforming_strings") == b"off"
        self.reader = sql_text.WITH_ESCAPES if has_escapes else sql_text.STANDARD
        self._codec = sql_text.codec_of(parameters.get(b"client_encoding", b""))
        self.literals.on_parameters(parameters)

    def in_utf8(self, text: bytes) -> bytes:
        if self._codec is None or text.isascii():
            return text
        return text.decode(self._codec, "replace").encode()

    # ---- the client's messages

    def on_query(self, text: bytes, request: int, *, is_alone: bool) -> bool:
        usage = self.reader.read(text if self._codec is None else self.in_utf8(text))
        book = self.book
        if book.has_missing and self._waits(
            book.needs_of(usage), Way.APART, request, usage, is_alone
        ):
            return False
        book.unnamed, self.last_query = None, text[:LAST_QUERY_BYTES_MAX]
        self._run(usage, request, None)
        if usage.executes:
            self.awaited.append((request, DESCRIBED, b"", book.find(usage.executes)))
        return True

    def on_parse(self, body: bytes, request: int, *, is_alone: bool) -> bool:
        name, _, rest = body.partition(b"\0")
        text, _, types = rest.partition(b"\0")
        usage = self.reader.read(text if self._codec is None else self.in_utf8(text))
        return self._parse(Prepared(name, text, types, usage), request, is_alone=is_alone)

    def _parse(self, statement: Prepared, request: int, *, is_alone: bool) -> bool:
        book, usage = self.book, statement.usage
        name = statement.name and self.in_utf8(statement.name)[:NAME_BYTES_MAX]
        if book.has_missing:
            needs = [each for each in book.needs_of(usage) if each.is_run]
            if name and (taken := book.find(name)):
                needs.append(Need(taken, is_run=False))
            if self._waits(needs, Way.IN_BATCH, request, usage, is_alone):
                return False
        statement.overrides = self.literals.unreported
        if not name:
            book.unnamed = statement
        elif book.find(name) is None:
            book.sent[name] = statement
        self.awaited.append((request, PARSED, name, statement))
        return True

    def on_bind(self, body: bytes, request: int, *, is_alone: bool) -> bool:
        portal, _, rest = body.partition(b"\0")
        name = rest[: rest.find(b"\0")]
        statement = self.book.find(name if self._codec is None else self.in_utf8(name))
        if statement is not None:
            if self.book.has_missing and self._waits_for(statement, request, is_alone=is_alone):
                return False
            self.last_query = statement.text
            self._run(statement.usage, request, body)
        self._last_bind = (portal, statement)
        return True

    def on_describe(self, body: bytes, request: int, *, is_alone: bool) -> bool:
        """Take a Describe, whose body is `S` and a statement's name, or `P` and a portal's."""
        if body.startswith(b"S"):
            statement = self.book.find(self.in_utf8(body[1:-1]))
            is_needed = statement is not None and self.book.has_missing
            if statement and is_needed and self._waits_for(statement, request, is_alone=is_alone):
                return False
        else:
            statement = self._last_bind[1] if body[1:-1] == self._last_bind[0] else None
        self.awaited.append((request, DESCRIBED, b"", statement))
        return True

    def on_last_describe(self, request: int) -> None:
        """Take a Describe of the unnamed portal, after which the request awaits no other answer.

        Its answer cannot be mistaken for a later one, so it is awaited only if it is news.
        """
        portal, statement = self._last_bind
        if not portal and statement is not None and statement.description is None:
            self.awaited.append((request, DESCRIBED, b"", statement))

    def on_close(self, body: bytes, request: int) -> None:
        name = self.in_utf8(body[1:-1])[:NAME_BYTES_MAX] if body.startswith(b"S") else b""
        if name:
            self.book.sent[name] = None
        elif body.startswith(b"S"):
            self.book.unnamed = None
        self.awaited.append((request, CLOSED, name, None))

    def on_call(self, body: bytes) -> None:
        """Take a FunctionCall message, which begins with the function's OID."""
        self.last_role = Role.OTHER
        self.activity.add(traits.WRITES)
        if int.from_bytes(body[:4]) not in _STATELESS_OIDS:
            self.activity.add(Trait(Kind.OTHER_STATE, b"a function that it called by its OID"))

    def on_long(self, body: bytes, request: int, *, is_parse: bool, is_alone: bool) -> bool:
        """Take the first piece of a Query or a Parse that is too long to keep."""
        name, _, text = body.partition(b"\0") if is_parse else (b"", b"", body)
        usage, carried = self.reader.read_piece(self.in_utf8(text))
        statement = Prepared(name, b"", b"", usage, is_complete=False) if is_parse else None
        if statement is not None:
            if not self._parse(statement, request, is_alone=is_alone):
                return False
        elif self._waits(self.book.needs_of(usage), Way.APART, request, usage, is_alone):
            return False
        else:
            self.book.unnamed, self.last_query = None, b""
            self._run(usage, request, None)
        self._long_text = (carried, statement)
        return True

    def on_piece(self, text: bytes, request: int, *, is_last: bool) -> None:
        """Take a later piece of a long text. Here `is_last` means that the text ends with it."""
        carried, statement = self._long_text
        text = carried + self.in_utf8(text)
        if is_last:
            usage, self._long_text = self.reader.read(text.partition(b"\0")[0]), (b"", None)
        else:
            usage, carried = self.reader.read_piece(text)
            self._long_text = (carried, statement)
        if statement is None:
            self._run(usage, request, None)
        else:
            before = statement.usage
            nodes, found = before.nodes | usage.nodes, before.traits | usage.traits
            bound = before.bound + usage.bound
            statement.usage = replace(
                before, nodes=nodes, traits=found, bound=bound, has_strings=True, is_special=True
            )

    def is_follow_up(self, kind: bytes, body: bytes) -> bool:
        """Whether a message asks for a sequence's value, or may come just before that question."""
        if kind in (b"Q", b"P"):
            # A Query begins with its text. In a Parse, the text follows the statement's name.
            text = body.split(b"\0", 2)[kind == b"P" and b"\0" in body]
            usage = self.reader.read(self.in_utf8(text))
        elif kind == b"B":
            statement = self.book.find(self.in_utf8(body.partition(b"\0")[2].partition(b"\0")[0]))
            usage = statement.usage if statement else _NOTHING
        else:
            return kind != b"F"
        return usage.asks_for_sequence or usage.role is Role.TIDIES

    def _waits_for(self, statement: Prepared, request: int, *, is_alone: bool) -> bool:
        """Whether this statement, or one that it executes, has to be prepared first."""
        needs = [*self.book.needs_of(statement.usage), Need(statement, is_run=True)]
        return self._waits(needs, Way.IN_BATCH, request, statement.usage, is_alone)

    def _waits(
        self,
        needs: list[Need],
        way: Way,
        request: int,
        usage: Usage,
        is_alone: bool,  # noqa: FBT001 - private.
    ) -> bool:
        """Return whether statements have to be prepared first, and if so set `wanted`.

        A function can execute what PREPARE has made, so those are offered to any request.
        """
        book = self.book
        # Before the first request after a move, offer what PREPARE has made. Before a request that
        # lists the prepared statements, offer all of them. Each is offered once per request.
        if is_alone and (book.is_new_server or usage.lists_statements):
            offered = book.confirmed.values()
            listed = (each for each in offered if usage.lists_statements or each.types is None)
            if optional := [
                each for each in listed if each.is_missing and each.offered_in != request
            ]:
                self.wanted = Wanted(
                    Way.IF_POSSIBLE, [Need(each, is_run=True) for each in optional]
                )
                return True
        book.is_new_server = False
        if needs := unmet(needs, request):
            self.wanted = Wanted(way, needs)
        return bool(needs)

    def _run(self, usage: Usage, request: int, bind: bytes | None, *, depth: int = 0) -> None:
        """Record that a statement runs. `depth` counts the EXECUTE commands that led to it."""
        activity = self.activity
        if not usage.is_special:
            self.last_role = _OTHER
        else:
            self._follow_role(usage)
            for step in usage.steps:
                if isinstance(step, Assignment):
                    self._assign(step)
                elif depth < 2:
                    self._command(step, request, depth)
            if usage.bound and bind is not None:
                self._assign_bound(usage, bind)
            activity.on_special(usage)
        activity.used.add(usage)
        if len(activity.used) > USAGES_MAX:
            activity.fold()

    def _follow_role(self, usage: Usage) -> None:
        """Update `last_role`. What a driver sends in between (`TIDIES`) leaves it unchanged."""
        self.has_asked_for_sequence |= usage.asks_for_sequence
        self.insert_count += usage.role is Role.INSERTS
        if usage.role is Role.COMMITS and self.last_role is not Role.INSERTS:
            self.last_role = Role.OTHER
        elif usage.role is not Role.TIDIES:
            self.last_role = usage.role

    def _assign(self, assignment: Assignment) -> None:
        self.activity.on_assignment(assignment)
        self.literals.assign(assignment)

    def _assign_bound(self, usage: Usage, bind: bytes) -> None:
        """Record the calls of `set_config` whose arguments are parameters of this Bind."""
        try:
            values = messages.decode_values(bind, messages.decode_bind(bind)[1])
        except Corrupt:
            values = []

        def resolved(given: bytes | int | None) -> bytes | None:
            if not isinstance(given, int):
                return given
            value = values[given] if 0 <= given < len(values) else ANY
            return value and self.in_utf8(value)

        for given_name, given_value, is_local in usage.bound:
            name, value = (resolved(given_name) or b"").lower(), resolved(given_value)
            self._assign(Assignment(name, value, is_local))
            self.activity.add_setting(name if len(name) < 1000 else None, value, is_local=is_local)

    def _command(self, command: Command, request: int, depth: int) -> None:
        """Record a PREPARE, EXECUTE or DEALLOCATE. In `book.sent`, None means a removed name."""
        book, name = self.book, command.name
        if command.verb is Verb.EXECUTE:
            if statement := book.find(name):
                if statement.usage.bound:  # Its arguments are not read.
                    self._assign_bound(statement.usage, b"")
                self._run(statement.usage, request, None, depth=depth + 1)
        elif command.verb is Verb.DEALLOCATE_ALL:
            book.sent = dict.fromkeys((*book.confirmed, *book.sent))
        elif command.usage is None:  # DEALLOCATE of one name.
            book.sent[name] = None
            self.commands.append((request, b"DEALLOCATE", name, None))
        else:
            overrides = tuple(
                each for each in self.literals.unreported if each[0] not in _OF_WHOLE_QUERY
            )
            overrides += _UTF8 if self._codec and not command.text.isascii() else ()
            statement = Prepared(name, command.text, None, command.usage, overrides)
            statement.is_complete = bool(command.text)
            self.activity.mention(command.usage.traits)  # A function may execute it.
            if book.find(name) is None:
                book.sent[name] = statement
            self.commands.append((request, b"PREPARE", name, statement))

    # ---- the server's answers

    def on_answer(self, kind: int, body: bytes, request: int) -> bool:
        """Take an answer to a Parse, Close or Describe. Return whether it ends a `BARRIER`."""
        awaited_request, awaited_kind, name, statement = self.awaited[0]
        if awaited_request != request or awaited_kind != kind:
            return False
        self.awaited.popleft()
        if statement is None:  # A Close, or a Describe of an unknown statement.
            if name:
                self.book.remove(name)
            return name == BARRIER
        if kind == DESCRIBED:
            if statement.description is None:
                statement.description = body
        else:
            statement.context = self.literals.reported
            if name:
                self.book.add(name, statement)
        return False

    def on_parameter_types(self, body: bytes, request: int) -> None:
        """Take a ParameterDescription, and keep the types that the server has chosen."""
        awaited_request, kind, _, statement = self.awaited[0]
        is_own = awaited_request == request and kind == DESCRIBED
        if is_own and statement is not None and statement.types is not None:
            statement.types = body

    def on_tag(self, tag: bytes, request: int, *, is_last: bool) -> None:
        """Take a CommandComplete. `is_last` means that the client has sent no later request."""
        tag = tag.rstrip(b"\0 0123456789")
        effect = known.COMMANDS.get(tag)
        # ASK means that only the server can say whether the command has left state behind. ENDS
        # means that it has left state which can be neither read nor restored.
        if effect is Effect.ASK:
            self.activity.add(traits.CHANGES)
        elif effect in (None, Effect.ENDS):
            detail = b"" if effect else b", which the router does not know"
            self.activity.add(Trait(Kind.OTHER_STATE, tag[:NAME_BYTES_MAX] + detail))
        if self.commands and self.commands[0][:2] == (request, tag):
            _, _, name, statement = self.commands.popleft()
            self.book.remove(name)
            if statement is not None:
                statement.context = self.literals.reported
                self.book.add(name, statement)
        elif tag in (b"PREPARE", b"DEALLOCATE"):
            self.activity.add(traits.CHANGES)
        if tag in (b"DEALLOCATE ALL", b"DISCARD ALL"):
            self.book.clear()
        if tag in (b"DISCARD ALL", b"DISCARD SEQUENCES"):
            self.has_left_sequences = False
        if tag == b"DISCARD ALL" and is_last:
            self.activity.on_discard_all()
            self.literals.assign(Assignment(b"all", None, is_local=False))
            self.literals.end_request()
        self.has_cursor &= tag not in _CLOSING_CURSORS

    def on_ready(self, request: int, *, is_last: bool, is_idle: bool) -> None:
        """End a request, and forget whatever the server has left unanswered in it."""
        while self.awaited and self.awaited[0][0] <= request:
            _, kind, _, statement = self.awaited.popleft()
            if kind == PARSED and statement is self.book.unnamed:
                self.book.unnamed = None
        while self.commands and self.commands[0][0] <= request:
            self.commands.popleft()
        if not self.awaited and not self.commands and is_last:
            self.book.sent.clear()
        if is_idle and is_last:
            self.literals.end_transaction()
