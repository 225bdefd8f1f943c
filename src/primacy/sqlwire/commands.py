"""Recognizes transaction statements and pragmas, in every spelling, with SQLite's own parser.

The statement is prepared on an empty in-memory database. An authorizer notes what it would do and
turns it into a no-op.
"""

from collections.abc import Collection
from contextlib import closing
from enum import Enum
from functools import lru_cache

lazy import apsw

from primacy.errors import Rejected
from primacy.sqlwire.keywords import PRAGMAS_WRITTEN, REMEMBERED_CHARS_MAX, first_word, is_blank


class Control(Enum):
    """The statements that begin or end a transaction or a savepoint."""

    BEGIN = "begin"
    COMMIT = "commit"
    ROLLBACK = "rollback"
    SAVEPOINT = "savepoint"
    RELEASE = "release"
    ROLLBACK_TO = "rollback to"


class SeveralStatements(Rejected):
    """A text holds more than one statement."""

    def __init__(self) -> None:
        super().__init__(
            "more than one statement was sent in one call",
            hint="Send them one by one, or use batch() or executescript().",
        )


_FIRST_WORDS = frozenset({"BEGIN", "COMMIT", "END", "ROLLBACK", "SAVEPOINT", "RELEASE"})
_ON_SAVEPOINT = {
    "BEGIN": Control.SAVEPOINT,
    "RELEASE": Control.RELEASE,
    "ROLLBACK": Control.ROLLBACK_TO,
}
"""By the operation that SQLite's authorizer reports along with a savepoint's name."""


def control_of(sql: str) -> tuple[Control, str] | None:
    """The operation and the savepoint's name, or None for another kind of statement.

    Raises `Rejected` for a syntax error.
    """
    if first_word(sql) not in _FIRST_WORDS:
        return None
    operation, name = _action_of(sql)
    return (Control[operation], "") if name is None else (_ON_SAVEPOINT[operation], name)


def pragma_of(sql: str) -> tuple[str, str | None] | None:
    """A pragma's lower-case name and its argument, or None for another kind of statement."""
    if first_word(sql) != "PRAGMA":
        return None
    name, argument = _action_of(sql)
    return name.lower(), argument


def sets_pragma(sql: str, names: Collection[str]) -> bool:
    """Whether the statement gives a value to one of these pragmas. An invalid one does not."""
    text = sql.lower()
    if not any(name in text for name in names):
        return False
    try:
        name, argument = pragma_of(sql) or ("", None)
    except Rejected:
        return False
    return name in names and argument is not None


def is_repeatable_pragma(sql: str) -> bool:
    """Whether the statement is a pragma that cannot store a value in the database."""
    return first_word(sql) == "PRAGMA" and not sets_pragma(sql, PRAGMAS_WRITTEN)


def _action_of(sql: str) -> tuple[str, str | None]:
    return _prepare_cached(sql) if len(sql) <= REMEMBERED_CHARS_MAX else _prepare(sql)


def _prepare(sql: str) -> tuple[str, str | None]:
    """Return the two arguments of the statement's first call of the authorizer.

    They are the operation and any savepoint's name, or a pragma's name and any value.
    """
    actions: list[tuple[str, str | None]] = []
    texts: list[str] = []

    def record_action(_code: int, first: str | None, second: str | None, *_: str | None) -> int:
        actions.append((first or "", second))
        return apsw.SQLITE_IGNORE

    def stop(_cursor: apsw.Cursor, text: str, _bindings: object) -> bool:
        """Skip empty statements, and abort before the first real one runs."""
        texts.append(text)
        return not actions

    with closing(apsw.Connection(":memory:")) as scratch:
        scratch.authorizer = record_action
        scratch.exec_trace = stop
        try:
            scratch.execute(sql)
        except apsw.ExecTraceAbort:
            pass
        except (apsw.Error, ValueError) as error:
            raise Rejected(str(error), hint="Correct the statement.") from error
    if not is_blank(sql[sum(map(len, texts)) :]):
        raise SeveralStatements
    return actions[0]


_prepare_cached = lru_cache(maxsize=256)(_prepare)
