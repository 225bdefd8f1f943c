"""Finds out from its text what a statement may do besides reading. No I/O.

A kind of statement that is not listed here may do anything. What its functions and relations are
is for the server to say; see `equivalence.py`.

A framework may send a statement to a replica only if it just reads, and if the connection has no
state that the replica's would lack. `words` is always one statement's tokens, with keywords in
upper case.
"""

import re
from functools import lru_cache
from itertools import groupby, pairwise
from typing import NamedTuple

from primacy.sqlwire import lexer
from primacy.sqlwire.protocol import QUERY_FLAGS

REMEMBERED_CHARS_MAX = 20_000

_QUERIES = {"SELECT", "WITH", "VALUES", "TABLE"}
ROW_CHANGES = {"INSERT", "UPDATE", "DELETE", "REPLACE", "MERGE"}
_LEAVE_NO_STATE = ROW_CHANGES | {
    *("BEGIN", "START", "COMMIT", "END", "ROLLBACK", "SAVEPOINT", "RELEASE", "LOCK", "UNLOCK"),
    *("CREATE", "ALTER", "DROP", "RENAME", "TRUNCATE", "COMMENT", "GRANT", "REVOKE", "REFRESH"),
    *("COPY", "NOTIFY", "LISTEN", "UNLISTEN", "SHOW", "DESCRIBE", "EXPLAIN", "ANALYZE", "VACUUM"),
    *("REINDEX", "OPTIMIZE", "SET", "PRAGMA", "USE", "XA"),
}
"""The first words of statements that run no arbitrary code. `_sets_state` judges them."""
_FOR_ONE_TRANSACTION = {"TRANSACTION", "CONSTRAINTS"}
"""After SET, these words change nothing beyond the transaction."""
_NOT_ONLY_READING = {
    *(("FOR", each) for each in ("UPDATE", "SHARE", "NO", "KEY")),
    *(("SHARE", "MODE"), ("VALUE", "FOR"), ("SELECT", "SQL_CALC_FOUND_ROWS")),
}
"""Pairs of words with which a query locks rows, uses a sequence or leaves a row count."""
_NAME_THE_SERVER = {"READ_ONLY", "HOSTNAME", "PORT", "SERVER_ID"}
"""The variables of MariaDB and MySQL with which a query asks where it runs."""
_MAY_HIDE_STATE = re.compile(r";|@|set_config|pg_settings", re.IGNORECASE)
_NAME = r"""(?:"[^"]*+")++|(?:`[^`]*+`)++|(?<![\w$])(?![0-9$])[\w$]++"""
"""A name in double quotes, in backquotes or without quotes."""
_NAME_OR_CALL = re.compile(rf"({_NAME})\s*+(\()?")
_INSERT_TARGET = re.compile(rf"\A[\w\s]*?\bINTO\s+(?:(?:{_NAME})\.?)++", re.IGNORECASE)
"""An INSERT up to its table, whose list of columns would otherwise look like a call."""


class Effects(NamedTuple):
    only_reads: bool = False
    """It neither writes nor locks, unless one of its functions does."""
    sets_state: bool = False
    """It changes a setting or a variable, or creates a temporary object, beyond its transaction."""
    runs_code: bool = False
    """It may do anything, as CALL does."""
    functions: frozenset[str] = frozenset()
    """The lower-case names before its parentheses, which include some keywords."""
    names: frozenset[str] = frozenset()
    """The other names in a query, among which are those of its relations."""


def effects_of(sql: str, engine: str) -> Effects:
    """Return what the statements in `sql` may do. The result is cached unless the text is long."""
    return (_remembered if len(sql) <= REMEMBERED_CHARS_MAX else _analyze)(sql, engine)


def _analyze(sql: str, engine: str) -> Effects:
    # `without_data` removes the strings and comments.
    text = _INSERT_TARGET.sub("", lexer.without_data(sql, engine))
    names = set(_NAME_OR_CALL.findall(text))
    functions = frozenset(name.strip('"`').lower() for name, is_call in names if is_call)
    if lexer.first_word(sql, engine) in ROW_CHANGES and not _MAY_HIDE_STATE.search(text):
        return Effects(functions=functions)  # A bulk insert has too many tokens to look at each.
    code = (each for each in lexer.tokens(sql, engine) if not each.is_blank)
    statements = [
        [each.keyword or each.text for each in tokens]
        for is_separator, tokens in groupby(code, lambda each: each.text == ";")
        if not is_separator
    ]
    if not any(map(_evaluates_expressions, statements)):
        functions = frozenset()
    sets_state = "set_config" in functions or any(_sets_state(each, engine) for each in statements)
    return Effects(
        only_reads=not sets_state and all(_only_reads(each, engine) for each in statements),
        sets_state=sets_state,
        runs_code=any(map(_runs_code, statements)),
        functions=functions,
        names=frozenset(_as_stored(name) for name, is_call in names if not is_call),
    )


_remembered = lru_cache(maxsize=500)(_analyze)


def _as_stored(name: str) -> str:
    """Return a name as PostgreSQL stores it, folding only ASCII letters outside quotes."""
    return name[1:-1].replace('""', '"') if name[0] == '"' else name.encode().lower().decode()


def _verb_of(words: list[str]) -> str:
    return next((each for each in words if each != "("), "")


def _evaluates_expressions(words: list[str]) -> bool:
    """Whether the statement calls its functions, unlike a definition, which only names them."""
    return _verb_of(words) in {*_QUERIES, *ROW_CHANGES, "EXPLAIN"} or "SELECT" in words


def _runs_code(words: list[str]) -> bool:
    is_block = words[:3] == ["BEGIN", "NOT", "ATOMIC"]
    return is_block or _verb_of(words) not in _QUERIES | _LEAVE_NO_STATE


def _only_reads(words: list[str], engine: str) -> bool:
    """Whether it is a query that neither locks, writes, nor uses the session's variables."""
    has_variables = engine in ("mysql", "mariadb")
    return _verb_of(words) in _QUERIES and not any(
        (word, following) in _NOT_ONLY_READING
        or word == "INTO"
        # With a parenthesis, it is a function such as REPLACE().
        or (word in ROW_CHANGES and following != "(")
        # Each `@` is a token, so the second one of `@@name` is judged by the name.
        or (has_variables and word == "@" and following not in {"@", *_NAME_THE_SERVER})
        for word, following in pairwise(words)
    )


def _sets_state(words: list[str], engine: str) -> bool:
    """Whether the statement leaves a setting, a variable or a temporary object in the session."""
    verb, second = [*words, ""][:2]
    if verb == "SET":
        is_local = engine == "postgresql" and second == "LOCAL"
        return not (is_local or second in _FOR_ONE_TRANSACTION)
    if verb == "PRAGMA":
        return any(each.lower() in QUERY_FLAGS for each in words)
    if verb == "CREATE":
        return not {"TEMP", "TEMPORARY", "PG_TEMP"}.isdisjoint(words[:6])
    if "UPDATE" in words and not {"PG_SETTINGS", '"pg_settings"'}.isdisjoint(words):
        return True
    pairs = set(pairwise(words))
    assigns = engine in ("mysql", "mariadb") and bool(pairs & {(":", "="), ("INTO", "@")})
    return verb == "USE" or assigns or bool(pairs & {("INTO", "TEMP"), ("INTO", "TEMPORARY")})
