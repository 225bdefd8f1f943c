"""A MySQL session's prepared statements, each with the context in which it was prepared. No I/O.

A server fixes a statement's meaning when it prepares it, from the default database and from
settings such as `sql_mode`. The session may have changed those since. So after a *move*, which
connects the session to another server, each statement is prepared again in its original `Context`.

A *clause* is the text after SET that restores one variable, such as `@@session.sql_mode = 'ANSI'`.
The character sets share one clause, such as `NAMES utf8mb4`, under the key `NAMES`. Variables in
`READ_AT_EXECUTION` do not affect how a statement is prepared, and are left out.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import count

from primacy.routing.moving.mysql import catalog
from primacy.routing.moving.mysql.assignments import NAMES, Assignment
from primacy.routing.moving.mysql.packets import number
from primacy.routing.moving.mysql.sql_text import Request

STATEMENT_BYTES_MAX = 16 * 1024 * 1024
"""For all prepared statements of a session."""
CLAUSE_BYTES_MAX = 4096
EXECUTE_HEAD_BYTES = 10
"""In COM_STMT_EXECUTE: the command's code, the statement's ID, the flags and an iteration count."""
DATABASE = b"use"
"""A context whose database is not known has an unknown value for this pretended variable."""
AS_AT_LOGIN = b"NAMES AS AT LOGIN"
"""A placeholder for the `NAMES` clause while the session has the character sets of its login. It
is replaced by a real clause when the session is restored."""

_unknown_values = count()


@dataclass(frozen=True, slots=True)
class Context:
    """The default database, and the assignments that can change what a statement's text means."""

    database: bytes
    clauses: tuple[tuple[bytes, bytes | int], ...]
    """Pairs of a variable and its clause, in the order of assignment. An unknown value has a unique
    number instead of a clause, so that two unknown values never compare equal."""

    @property
    def is_known(self) -> bool:
        return all(isinstance(clause, bytes) for _, clause in self.clauses)

    def after(self, assignment: Assignment) -> Context:
        """Return the context after one assignment of a SET statement."""
        name, value = assignment.name, assignment.value
        if name in catalog.READ_AT_EXECUTION:
            return self
        # An assignment such as `sql_mode = concat(@@sql_mode, ...)` reads itself. The earlier value
        # is then written into it, so that the clause can stand alone. That value is what follows
        # `= ` in the earlier clause, or the global value if the session has not set the variable.
        former = dict(self.clauses).get(name, b"= @@global." + name)
        if assignment.reads_itself and isinstance(former, bytes):
            value = value.replace(b"@@" + name, former.partition(b"= ")[2])
        # Text beyond ASCII could mean something else in the character set in which it is resent.
        is_known = assignment.is_constant and value.isascii() and len(value) <= CLAUSE_BYTES_MAX
        if not is_known or (assignment.reads_itself and not isinstance(former, bytes)):
            return self.forgetting(name)
        if assignment.word == b"default":  # `SET name = DEFAULT` takes the global value.
            value = b"@@global." + name
        return self._with(name, value if name == NAMES else b"@@session.%b = %b" % (name, value))

    def forgetting(self, name: bytes) -> Context:
        """Return a context that equals no earlier one, with an unknown value for `name`."""
        return self._with(name, next(_unknown_values))

    def _with(self, name: bytes, clause: bytes | int) -> Context:
        """Put the clause last, in place of the earlier ones that it overrides."""
        # `replaced` has five names: `name` itself, the three `CHARACTER_SETS` and one more.
        # `SET NAMES` overrides all five, and any other clause only the earlier one for `name`.
        replaced = (name, *catalog.CHARACTER_SETS, b"character_set_connection")
        kept = (
            each for each in self.clauses if each[0] not in replaced[: 5 if name == NAMES else 1]
        )
        return replace(self, clauses=(*kept, (name, clause)))


def context_of(database: bytes, settings: Mapping[bytes, bytes]) -> Context:
    """Build a context from the database and the variables' values that a server has reported."""
    clauses = {
        name: b"@@session.%b = %b" % (name, value)
        for name, value in settings.items()
        if name not in catalog.READ_AT_EXECUTION
    }
    # Join the clauses of the character sets into the single one under `NAMES`.
    names = b", ".join(clauses.pop(name) for name in catalog.CHARACTER_SETS if name in clauses)
    return Context(database, ((NAMES, names), *clauses.items()))


@dataclass(slots=True, repr=False, eq=False)
class Statement:
    """A prepared statement."""

    text: bytes | None
    """None if it is too long to keep, or is not known, as after `PREPARE s FROM @text`."""
    request: Request | None
    """The router's analysis of the text, which says what executing it does to the session."""
    context: Context
    server_id: int = 0
    """The statement's ID on the current server, or 0 until it is prepared there."""
    parameter_count: int | None = None
    """None until the server has answered."""
    column_count: int = 0
    has_other_columns: bool = False
    """Whether a move has changed the number of result columns, which the next result must say."""
    types: bytes = b""
    """The parameters' types as last sent. A client sends them only when they change."""
    lacks_types: bool = False
    """Whether the current server has not been told these types, as after a move."""
    early_execute: bytes = b""
    """An EXECUTE command that was sent before the server had answered PREPARE. Its types cannot be
    located without the parameter count, so it is passed to `with_types` again after the answer."""

    def with_types(self, execute: bytes) -> bytes:
        """Remember the types in an EXECUTE command, or add them if the server needs them."""
        if self.parameter_count is None:
            self.early_execute = execute
        if not self.parameter_count:
            return execute
        # After the bitmap of NULLs, a flag says whether types follow, with two bytes each.
        flag_at = EXECUTE_HEAD_BYTES + (self.parameter_count + 7) // 8
        lacked, self.lacks_types = self.lacks_types, False
        if number(execute, flag_at, 1):  # The one-byte flag is set.
            self.types = execute[flag_at + 1 : flag_at + 1 + 2 * self.parameter_count]
        elif lacked and self.types:
            return execute[:flag_at] + b"\1" + self.types + execute[flag_at + 1 :]
        return execute


class Statements:
    """All prepared statements of one session."""

    def __init__(self, context: Context) -> None:
        self.context = context
        """The present context, which a newly prepared statement gets."""
        self.by_id: dict[int, Statement] = {}
        """By the ID that the client knows."""
        self.by_name: dict[bytes, Statement] = {}
        """Those of the SQL command PREPARE, whose text is the whole command."""
        self.postponed: set[Statement] = set()
        """Those of the present context that the current server has not been given yet."""
        # Those with an open cursor, and those with a parameter that has been sent in advance.
        self.with_cursor: set[Statement] = set()
        self.with_long_data: set[Statement] = set()
        self._kept_bytes = 0

    def __iter__(self) -> Iterator[Statement]:
        yield from self.by_id.values()
        yield from self.by_name.values()

    def new(self, text: bytes | None, request: Request | None) -> Statement:
        """Create a statement in the present context. Its text is dropped if there is no room."""
        if text is not None and self._kept_bytes + len(text) > STATEMENT_BYTES_MAX:
            text = None
        self._kept_bytes += len(text or b"")
        return Statement(text, request, self.context)

    def forget(self, statement: Statement | None) -> None:
        """Release a statement that the caller has removed from `by_id` or `by_name`."""
        if statement is not None:
            self._kept_bytes -= len(statement.text or b"")
            for members in (self.postponed, self.with_cursor, self.with_long_data):
                members.discard(statement)

    def forget_contexts(self) -> None:
        """Mark all statements' contexts as unknown, after a change at an unknown time."""
        unknown = self.context.forgetting(DATABASE)
        for statement in self:
            statement.context = unknown

    def learn_context(self, actual: Context) -> None:
        """Replace the present context with the one that the server has reported."""
        for statement in self:
            if statement.context == self.context:
                statement.context = actual
        self.context = actual
