"""Ties the names in primacy's own PostgreSQL statements to the system catalog. No I/O.

A session's `search_path` can put a user's function, operator, type or table in the place of a
built-in one. The statements are easier to read without their qualifiers, so those are added here.

For example, `SELECT now() - x::interval` becomes `SELECT pg_catalog.now() OPERATOR(pg_catalog.-)
x::pg_catalog.interval`.
"""

import re
from functools import lru_cache

from primacy.sqlwire.lexer import syntax

_SYNTAX = "coalesce extract greatest least substring"
"""The words that look like functions, but are part of the grammar."""
_KEYWORD_TYPES = "bigint boolean int integer numeric smallint"
_PART = re.compile(
    rf"""{syntax("postgresql").not_code} | %(?:\(\w+\))?s | \.\w+ | \(\*\) | (?<=SELECT\ )\*
    | ::(?P<type>\w++)(?!\.)
    | (?P<name>\bpg_(?!catalog\.|temp\.)\w+ | \b[a-z_]\w*(?=\())
    | (?<=\s)(?P<operator>[-+*/<>=~!&|]+)(?=\s)""",
    re.DOTALL | re.VERBOSE,
)
"""A type, a function or catalog, or an operator. The first line matches what must be skipped."""
_IMPLICIT_OPERATOR = re.compile(r"\bIN \((?!SELECT|TABLE)|\bUSING \(|\bnullif\(|\bCASE (?!WHEN)")


@lru_cache(maxsize=200)
def qualified(sql: str) -> str:
    """Qualify a query whose keywords are in upper case and whose operators have spaces around.

    It cannot have an assignment. All qualified operators have one precedence, so an expression
    with several needs parentheses. The forms that use `=` without naming it are refused.
    """
    if match := _IMPLICIT_OPERATOR.search(sql):
        raise ValueError(f"{match[0]!r} looks up an operator by the search path")
    sql = re.sub(r"\b(NOT )?IN (?=\()", lambda each: "<> ALL " if each[1] else "= ANY ", sql)
    return _PART.sub(_qualified_part, sql)


def _qualified_part(match: re.Match[str]) -> str:
    if match["operator"]:
        return f"OPERATOR(pg_catalog.{match['operator']})"
    if match["type"] and match["type"] not in _KEYWORD_TYPES.split():
        return f"::pg_catalog.{match['type']}"
    if match["name"] and match["name"] not in _SYNTAX.split():
        return f"pg_catalog.{match['name']}"
    return match[0]
