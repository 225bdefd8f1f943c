"""Formats statements for `set_trace_callback`."""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress

from primacy.driver.dump import literal
from primacy.sqlwire.keywords import SQLITE
from primacy.sqlwire.protocol import Parameters, Statement

_TOKENS = re.compile(rf"{SQLITE.not_code} | \w[\w$]* | (\?\d* | [:@$]\w+)", re.S | re.X)
"""Captures a parameter. Strings, comments and words are matched only to skip them."""


def tracer(
    callback: Callable[[str], object], level: Callable[[], str | None]
) -> Callable[[Sequence[Statement]], None]:
    """Return a function that passes each execution to `callback`, with its values filled in.

    `level` returns the isolation level, which sqlite3 shows after BEGIN.
    """

    def trace(statements: Sequence[Statement]) -> None:
        for statement in statements:
            sql = f"BEGIN {level() or ''}" if statement.sql == "BEGIN" else statement.sql
            for parameters in statement.rows:
                with suppress(Exception):  # As in sqlite3, tracing cannot fail a statement.
                    callback(_expand(sql, parameters))

    return trace


def _expand(sql: str, parameters: Parameters) -> str:
    """Replace the parameters with literals. As in SQLite, a new one takes the next number."""
    numbers: dict[str, int] = {}
    highest = 0

    def replace(token: re.Match[str]) -> str:
        nonlocal highest
        if not (name := token[1]):
            return token[0]
        if isinstance(parameters, dict):
            return literal(parameters[name[1:]])
        is_named = name[0] != "?"
        number = numbers.setdefault(name, highest + 1) if is_named else int(name[1:] or highest + 1)
        highest = max(highest, number)
        return literal(parameters[number - 1])

    return _TOKENS.sub(replace, sql)
