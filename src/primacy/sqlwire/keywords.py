"""Cheap lexical checks on SQLite's SQL text, used to route a statement.

They are hints. SQLite decides what a statement does when the server prepares it.
"""

import re
from functools import lru_cache

from primacy.sqlwire import lexer
from primacy.sqlwire.lexer import REMEMBERED_CHARS_MAX as REMEMBERED_CHARS_MAX

SQLITE = lexer.syntax("sqlite")

CHANGES_ROWS = frozenset({"INSERT", "UPDATE", "DELETE", "REPLACE"})
"""The statements that implicitly begin a transaction, as in Python's sqlite3."""

READS = frozenset({"SELECT", "VALUES", "EXPLAIN"})
"""The first words of statements that never write."""

MAY_READ = READS | {"WITH", "PRAGMA"}
"""The statements that are tried on a read-only connection before they go to the writer."""

PRAGMAS_WRITTEN = frozenset({"application_id", "user_version"})
"""These are stored in the database header, so changes to them are logged."""

_BLANKS = re.compile(rf"(?:{SQLITE.space}|;|{SQLITE.comment})*", re.DOTALL)
_TOKENS = re.compile(
    rf"""{SQLITE.not_code} | (?P<open>\() | (?P<close>\))
        | \b(?P<verb>SELECT|VALUES|INSERT|UPDATE|DELETE|REPLACE)\b""",
    re.I | re.S | re.X,
)
_PARAMETERS = re.compile(
    rf"""{SQLITE.not_code} | \w[\w$]* | (\?\d+ | [:@$](?:{lexer.WORD_CHARACTER}|::)+)""",
    re.S | re.X,
)
"""Captures `?1`, `:name`, `@name` or `$name`. Strings, comments and words are only skipped."""


def first_word(sql: str) -> str:
    """The statement's first word in upper case, or "" if it does not begin with a word."""
    return lexer.first_word(sql, SQLITE)


def is_query(sql: str) -> bool:
    """Whether the statement only reads. For WITH, the verb after the table expressions decides."""
    word = first_word(sql)
    if word != "WITH":
        return word in READS
    return _leads_to_query_cached(sql) if len(sql) <= REMEMBERED_CHARS_MAX else _leads_to_query(sql)


def _leads_to_query(sql: str) -> bool:
    """Whether the first verb outside all parentheses, that of the main statement, only reads."""
    depth = 0
    for token in _TOKENS.finditer(sql):
        depth += (token["open"] is not None) - (token["close"] is not None)
        if depth == 0 and token["verb"]:
            return token["verb"].upper() in READS
    return False


_leads_to_query_cached = lru_cache(maxsize=1_000)(_leads_to_query)


def is_blank(sql: str) -> bool:
    """Whether the text has only whitespace, comments and empty statements."""
    return blanks_end(sql) == len(sql)


def parameter_names(sql: str) -> list[str]:
    """The named and numbered parameters with their prefixes, in order of first appearance."""
    return list(dict.fromkeys(filter(None, _PARAMETERS.findall(sql))))


def blanks_end(sql: str) -> int:
    """Return the offset after any leading whitespace, comments and semicolons."""
    match = _BLANKS.match(sql)
    return match.end() if match is not None else 0


def folded(name: str) -> str:
    """A name in lower case. SQLite ignores the case of ASCII letters only."""
    return name.encode(errors="replace").lower().decode()


def name_of(token: lexer.Token) -> str:
    """The folded name for which a token can stand. SQLite also accepts a string as a name."""
    text = token.text
    if token.kind in ("quoted", "string"):
        text = text[1:-1].replace(2 * text[-1], text[-1])
    return folded(text)


def code_tokens(sql: str) -> list[lexer.Token]:
    """The tokens that SQLite's parser sees."""
    return [each for each in lexer.tokens(sql, SQLITE) if not each.is_blank]
