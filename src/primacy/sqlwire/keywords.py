"""Cheap lexical checks on SQL text, used to route a statement.

They are hints. SQLite decides what a statement does when the server prepares it.
"""

import re
from functools import lru_cache

CHANGES_ROWS = frozenset({"INSERT", "UPDATE", "DELETE", "REPLACE"})
"""The statements that implicitly begin a transaction, as in Python's sqlite3."""

READS = frozenset({"SELECT", "VALUES", "EXPLAIN"})
"""The first words of statements that never write."""

MAY_READ = READS | {"WITH", "PRAGMA"}
"""The statements that are tried on a read-only connection before they go to the writer."""


REMEMBERED_CHARS_MAX = 2_000
"""The longest SQL text whose classification is cached. Longer texts are rarely repeated."""

_BLANKS = re.compile(r"(?:[\s;\ufeff]|--[^\n]*|/\*.*?(?:\*/|\Z))*", re.DOTALL)
_WORD = re.compile(r"[^\W\d]+")
_TOKENS = re.compile(
    r"""'[^']*' | "[^"]*" | `[^`]*` | \[[^]]*] | --[^\n]* | /\*.*?(?:\*/|\Z)
        | (?P<open>\() | (?P<close>\))
        | \b(?P<verb>SELECT|VALUES|INSERT|UPDATE|DELETE|REPLACE)\b""",
    re.I | re.S | re.X,
)
_PARAMETERS = re.compile(
    r"""'[^']*' | "[^"]*" | `[^`]*` | \[[^]]*] | --[^\n]* | /\*.*?(?:\*/|\Z) | \w[\w$]*
        | (\?\d+ | [:@$](?:[\w$]|[^\x00-\x7f]|::)+)""",
    re.S | re.X,
)


def first_word(sql: str) -> str:
    """The statement's first word in upper case, or "" if it does not begin with a word."""
    return _remembered(sql) if len(sql) <= REMEMBERED_CHARS_MAX else _found_word(sql)


def _found_word(sql: str) -> str:
    found = _WORD.match(sql) or _WORD.match(sql, blanks_end(sql))
    return found.group().upper() if found is not None else ""


_remembered = lru_cache(maxsize=1_000)(_found_word)


def is_query(sql: str) -> bool:
    """Whether the statement only reads. For WITH, the verb after the table expressions decides."""
    word = first_word(sql)
    if word != "WITH":
        return word in READS
    return _is_query_with(sql) if len(sql) <= REMEMBERED_CHARS_MAX else _leads_to_query(sql)


def _leads_to_query(sql: str) -> bool:
    depth = 0
    for token in _TOKENS.finditer(sql):
        depth += (token["open"] is not None) - (token["close"] is not None)
        if depth == 0 and token["verb"]:
            return token["verb"].upper() in READS
    return False


_is_query_with = lru_cache(maxsize=1_000)(_leads_to_query)


def is_blank(sql: str) -> bool:
    """Whether the text has only whitespace, comments and empty statements."""
    return blanks_end(sql) == len(sql)


def parameter_names(sql: str) -> list[str]:
    """The named and numbered parameters with their prefixes, in order of first appearance."""
    return list(dict.fromkeys(filter(None, _PARAMETERS.findall(sql))))


def blanks_end(sql: str) -> int:
    found = _BLANKS.match(sql)
    return found.end() if found is not None else 0
