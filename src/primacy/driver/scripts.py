"""Splits a SQL script into statements, using SQLite's own test for a complete statement."""

import re
from collections.abc import Iterator
from itertools import chain
lazy from sqlite3 import complete_statement

from primacy.sqlwire.keywords import CHANGES_ROWS, SQLITE, blanks_end, first_word, is_blank
from primacy.sqlwire.protocol import SQL_BYTES_MAX, Value

_MARKS = re.compile(rf"{SQLITE.not_code}|(?P<end>;)", re.S)
"""Matches semicolons, and the strings, names and comments in which they do not end a statement."""


def statements_in(script: str) -> Iterator[str]:
    """The statements of a script. The last one may lack its semicolon."""
    return (statement for _, statement in numbered_statements(script))


def numbered_statements(script: str, *, line: int = 1) -> Iterator[tuple[int, str]]:
    """Each statement with the line of its first word. `line` is the script's first line."""
    begin = 0
    ends = (mark.end() for mark in _MARKS.finditer(script) if mark["end"])
    for end in chain(ends, [len(script)]):
        text = script[begin:end]
        # A semicolon inside a trigger's body leaves the statement incomplete.
        if end == len(script) or is_complete(text):
            if not is_blank(text):
                yield line + text.count("\n", 0, blanks_end(text)), text.strip()
            line += text.count("\n")
            begin = end


LONG_SQL_CHARS = SQL_BYTES_MAX // 4
"""A longer statement may exceed the size limit once it is encoded as UTF-8."""

LONG_VALUE_CHARS = 500

# Matches blob and string literals, and also comments and quoted names, so as to step over them.
_VALUES = re.compile(
    rf"x'(?P<blob>[0-9a-f]*)'|(?P<text>{SQLITE.string})|{SQLITE.not_code}", re.I | re.S
)


def bound(sql: str) -> tuple[str, list[Value]]:
    """Return a script's statement and its parameters.

    If the statement may be too long to send, as in the dump of a table with large BLOBs, its long
    literals become parameters. Otherwise it has none.
    """
    if len(sql) <= LONG_SQL_CHARS or first_word(sql) not in CHANGES_ROWS:
        return sql, []
    values: list[Value] = []

    def to_parameter(match: re.Match[str]) -> str:
        """Replace a long literal by `?`. An invalid blob, with an odd length, stays."""
        blob = match["blob"]
        text = (match["text"] or "")[1:-1]
        if len(blob or text) < LONG_VALUE_CHARS or len(blob or "") % 2:
            return match[0]
        values.append(text.replace("''", "'") if blob is None else bytes.fromhex(blob))
        return "?"

    return _VALUES.sub(to_parameter, sql), values


def is_complete(text: str) -> bool:
    """Whether the text ends with a semicolon outside any string, comment or trigger body."""
    # Recent releases of SQLite take a comment that lacks its newline to be unfinished.
    return complete_statement(text.lstrip("\ufeff").encode(errors="replace").decode() + "\n")
