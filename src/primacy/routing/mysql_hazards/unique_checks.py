"""Rewrites the assignments that may turn a session's `unique_checks` off. No I/O.

With that hint and without foreign key checks, MariaDB fills an empty table in a bulk mode. An error
then undoes earlier statements too, but leaves them in the binary log. Every dump sets both, so the
hint is dropped instead of being refused.
"""

import re
from collections.abc import Iterator

from primacy.routing.mysql_hazards.statements import session_assignments, statements_in
from primacy.sqlwire import lexer

_DECLARED = re.compile(r"(?i)(\bdeclare|[(,]|\bin|out)\s*`?unique_checks`?\s+[a-z]")
"""A parameter or local variable, which hides the system variable of the same name."""
_UNCERTAIN = re.compile(r"(?is)sql_mode.*?[\\\[]|\Z")
"""After a change of `sql_mode`, a backslash or a bracket can change where a string ends."""


def changes_in(sql: str, syntax: lexer.Syntax) -> Iterator[tuple[int, int, str]]:
    """Yield the start and end of each part that has to be replaced, and its replacement."""
    for statement in statements_in(sql, syntax) if "unique_checks" in sql.lower() else ():
        for name, value in session_assignments(statement):
            first, word = value[0], value[0].text.strip("'\"`").lower()
            if name != "unique_checks" or word in ("1", "on", "true", "default"):
                continue
            if _DECLARED.search(sql) and not re.search("@ @|SESSION |LOCAL ", statement.words):
                continue
            if len(value) == 1 and word in ("0", "off", "false"):
                yield first.start, first.end, "1"
            else:
                yield first.start, first.start, "1 OR "


def kept_on(text: bytes, normalised: bytes, syntax: lexer.Syntax) -> bytes:
    """Return the text with those changes, except where it could be data.

    `normalised` is the text in the same length, without ambiguous multibyte characters.
    """
    sql = normalised.decode("latin-1")
    certain_until = next(_UNCERTAIN.finditer(sql)).end()
    for start, end, replacement in sorted(changes_in(sql, syntax), reverse=True):
        if end <= certain_until:
            text = text[:start] + replacement.encode() + text[end:]
    return text
