"""A session's prepared statements, as the messages that pass show them. No I/O.

The server is never asked to describe one outside a move. After a move they are all missing, and
each is prepared again when a request needs it.

Requests are numbered, and -1 stands for none. A `Usage` is what a statement may do, and its `steps`
are its assignments and its commands about prepared statements, in order.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from primacy.routing.moving.postgresql import known
from primacy.routing.moving.postgresql.sql_code import Assignment
from primacy.routing.moving.postgresql.sql_text import Command, Usage, Verb
from primacy.routing.moving.postgresql.traits import NAME_BYTES_MAX

TEXT_BYTES_MAX = 16 * 1024 * 1024
"""The text of further statements is not kept, so using one after a move ends the session."""
NO_TYPES = b"\0\0"
"""An empty list of parameter types in a Parse message."""

Settings = tuple[tuple[bytes, bytes | None], ...]
"""Names with their values. None stands for the default."""

_RESOLVING_NAMES = (b"search_path", b"role", b"session_authorization")
_REPORTED = frozenset(each.lower() for each in known.REPORTED_LITERAL_SETTINGS)


@dataclass(slots=True, eq=False)
class Prepared:
    name: bytes
    """This and `text` are in the encoding that `context` gives."""
    text: bytes = field(repr=False)
    """Empty if it was too long to keep."""
    types: bytes | None
    """The parameter types as in a Parse message. None if `text` is a PREPARE command."""
    usage: Usage
    overrides: Settings = ()
    """The settings for reading its text that the server had not reported."""
    context: Settings = ()
    """The settings for reading its text that the server had reported."""
    description: bytes | None = None
    """The RowDescription that the client has seen, by which it may decode rows."""
    is_complete: bool = True
    """False if the text is not known."""
    is_missing: bool = False
    """Whether the current server lacks it, because the session has moved."""
    tried_in: int = -1
    """The last request for which preparing it was tried. That one goes ahead even if it failed."""
    offered_in: int = -1
    """The request for which it was last prepared without being needed."""


class Need(NamedTuple):
    """A missing statement that a request refers to."""

    statement: Prepared
    is_run: bool
    """If not, only its name has to be taken, as for DEALLOCATE."""
    settings: Settings = ()
    """What the request itself sets before it runs the statement."""


class LiteralSettings:
    """Follows the settings that decide how a statement's constants are read.

    `unreported` merges the assignments that last for the session, for the transaction, and until
    the request ends and the server reports them. The shortest-lived value wins.
    """

    def __init__(self) -> None:
        self.reported: Settings = ()
        self.unreported: Settings = ()
        """Assignments that the server does not report, or not before the request has ended."""
        self._session: dict[bytes, bytes | None] = {}
        self._transaction: dict[bytes, bytes | None] = {}
        self._request: dict[bytes, bytes | None] = {}

    def on_parameters(self, parameters: dict[bytes, bytes]) -> None:
        names = (each for each in known.REPORTED_LITERAL_SETTINGS if each in parameters)
        self.reported = tuple((name.lower(), parameters[name]) for name in names)

    def assign(self, assignment: Assignment) -> None:
        name, value, is_local = assignment
        # This is RESET ALL.
        if name == b"all":
            self._session, self._transaction = dict.fromkeys(self._session), {}
            self._request = dict.fromkeys(_REPORTED)
        elif name in _REPORTED:
            self._request[name] = value
        elif name in known.UNREPORTED_LITERAL_SETTINGS:
            self._session.setdefault(name, None)
            self._transaction.pop(name, None)
            (self._transaction if is_local else self._session)[name] = value
        else:
            return
        self._update()

    def end_request(self) -> None:
        self._request.clear()
        self._update()

    def end_transaction(self) -> None:
        self._transaction.clear()
        self._update()

    def _update(self) -> None:
        self.unreported = tuple({**self._session, **self._transaction, **self._request}.items())


class StatementBook:
    """All prepared statements of a session, by their names in UTF-8.

    The unnamed statement is kept apart, since it changes all the time.
    """

    def __init__(self) -> None:
        self.unnamed: Prepared | None = None
        self.confirmed: dict[bytes, Prepared] = {}
        self.sent: dict[bytes, Prepared | None] = {}
        """What the requests that are still unanswered will make of some names."""
        self.has_missing = False
        self.is_new_server = False
        """No request has been sent since the move."""
        self._size_bytes = 0

    def __iter__(self) -> Iterator[Prepared]:
        yield from self.confirmed.values()
        yield from filter(None, [self.unnamed])

    def find(self, name: bytes) -> Prepared | None:
        if not name:
            return self.unnamed
        name = name[:NAME_BYTES_MAX]
        return self.sent[name] if name in self.sent else self.confirmed.get(name)

    def add(self, name: bytes, statement: Prepared) -> None:
        self.remove(name)
        if self._size_bytes + len(statement.text) > TEXT_BYTES_MAX:
            statement.text, statement.is_complete = b"", False
        self._size_bytes += len(statement.text)
        self.confirmed[name] = statement

    def remove(self, name: bytes) -> None:
        if (statement := self.confirmed.pop(name, None)) is not None:
            self._size_bytes -= len(statement.text)

    def clear(self) -> None:
        self.confirmed.clear()
        self._size_bytes = 0

    def missing_in(self, message: str) -> bytes:
        """Return the name of the missing statement that a server's message quotes, if any."""
        quoted = message.encode()
        missing = (name for name, each in self.confirmed.items() if each.is_missing)
        return next((name for name in missing if b'"%b"' % name in quoted), b"")

    def on_new_server(self) -> None:
        self.has_missing = self.is_new_server = False
        for statement in self:
            statement.is_missing = self.has_missing = self.is_new_server = True
            statement.tried_in = statement.offered_in = -1

    def needs_of(self, usage: Usage, *, depth: int = 0) -> list[Need]:
        """Return the missing statements that the SQL commands of a request refer to."""
        needs: list[Need] = []
        settings: dict[bytes, bytes | None] = {}
        seen_names: set[bytes] = set()
        for step in usage.steps:
            if not isinstance(step, Command):
                if step.name in _RESOLVING_NAMES:
                    settings[step.name] = step.value
            elif step.verb is Verb.DEALLOCATE_ALL:
                break
            elif step.name not in seen_names and (statement := self.find(step.name)):
                seen_names.add(step.name)
                if step.verb is Verb.EXECUTE and not depth:
                    needs += self.needs_of(statement.usage, depth=1)
                needs.append(Need(statement, step.verb is Verb.EXECUTE, tuple(settings.items())))
        return needs


def unmet(needs: Iterable[Need], request: int) -> list[Need]:
    """Return the needs whose statement is missing, and has not been tried for this request."""
    return [
        each for each in needs if each.statement.is_missing and each.statement.tried_in != request
    ]
