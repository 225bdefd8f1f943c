"""A script as its statements, by SQLite's own rule for where one ends."""

import re
from collections.abc import Iterator

from primacy.sqlwire.keywords import CHANGES_ROWS, first_word, is_blank
from primacy.sqlwire.protocol import SQL_BYTES_MAX, Value

_MARKS = re.compile(
    r"""'[^']*' | "[^"]*" | `[^`]*` | \[[^]]*] | --[^\n]* | /\*.*?\*/ | (?P<end>;)""", re.S | re.X
)
"""Semicolons, and what may hold some that end nothing."""


def statements_in(script: str) -> Iterator[str]:
    """Each without what is around it. The last one may lack its semicolon."""
    begin = 0
    for mark in _MARKS.finditer(script):
        if mark["end"] and is_complete(script[begin : mark.end()]):
            statement = script[begin : mark.end()].strip()
            if not is_blank(statement):
                yield statement
            begin = mark.end()
    rest = script[begin:].strip()
    if not is_blank(rest):
        yield rest


LONG_SQL_CHARS = SQL_BYTES_MAX // 4
"""Beyond it a statement may be too long in UTF-8."""

LONG_VALUE_CHARS = 1_000

_VALUES = re.compile(
    r"""x'(?P<blob>[0-9a-f]*)' | '(?P<text>[^']*(?:''[^']*)*)'
        | "[^"]*" | `[^`]*` | \[[^]]*] | --[^\n]* | /\*.*?\*/""",
    re.I | re.S | re.X,
)


def bound(sql: str) -> tuple[str, list[Value]]:
    """A statement of a script, and its parameters: none, but where it is too long to be sent. Then
    its long values are, as in the dump of a table that has pictures."""
    if len(sql) <= LONG_SQL_CHARS or first_word(sql) not in CHANGES_ROWS:
        return sql, []
    values: list[Value] = []

    def taken(found: re.Match[str]) -> str:
        blob, text = found["blob"], found["text"]
        if len(blob or text or "") < LONG_VALUE_CHARS:
            return found[0]
        values.append(text.replace("''", "'") if blob is None else bytes.fromhex(blob))
        return "?"

    return _VALUES.sub(taken, sql), values


def is_complete(text: str) -> bool:
    """Whether a statement ends here: not inside a string, a comment or a trigger."""
    from sqlite3 import complete_statement  # Not at import: most programs run no scripts.

    return complete_statement(text)
