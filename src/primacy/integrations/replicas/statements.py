"""Finds out from its text what a statement may do besides reading. No I/O.

A kind of statement that is not listed here may do anything. What its functions do is for the server
to say; see `equivalence.py`.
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
    *("REINDEX", "OPTIMIZE", "SET", "PRAGMA", "USE"),
}
_FOR_ONE_TRANSACTION = {"TRANSACTION", "CONSTRAINTS"}
_NOT_ONLY_READING = {
    *(("FOR", each) for each in ("UPDATE", "SHARE", "NO", "KEY")),
    *(("SHARE", "MODE"), ("VALUE", "FOR"), ("SELECT", "SQL_CALC_FOUND_ROWS")),
}
_MAY_HIDE_STATE = re.compile(r";|@|set_config", re.IGNORECASE)


class Effects(NamedTuple):
    only_reads: bool = False
    """It neither writes nor locks, unless one of its functions does."""
    sets_state: bool = False
    """It changes a setting or a variable, or creates a temporary object, beyond its transaction."""
    runs_code: bool = False
    """It may do anything, as CALL does."""
    functions: frozenset[str] = frozenset()
    """The lower-case names before a query's parentheses, which include some keywords."""


def effects_of(sql: str, engine: str) -> Effects:
    if lexer.first_word(sql, engine) in ROW_CHANGES and not _MAY_HIDE_STATE.search(sql):
        return Effects()
    return (_remembered if len(sql) <= REMEMBERED_CHARS_MAX else _of_text)(sql, engine)


def _of_text(sql: str, engine: str) -> Effects:
    code = (each for each in lexer.tokens(sql, engine) if not each.is_blank)
    parts = [
        _of_statement(list(tokens), engine)
        for is_separator, tokens in groupby(code, lambda each: each.text == ";")
        if not is_separator
    ]
    return Effects(
        all(each.only_reads for each in parts),
        any(each.sets_state for each in parts),
        any(each.runs_code for each in parts),
        frozenset().union(*(each.functions for each in parts)),
    )


_remembered = lru_cache(maxsize=500)(_of_text)


def _of_statement(tokens: list[lexer.Token], engine: str) -> Effects:
    words = [each.keyword or each.text for each in tokens]
    verb = next((each for each in words if each != "("), "")
    functions = frozenset(
        name.text.strip('"`').lower()
        for name, following in pairwise(tokens)
        if following.text == "(" and name.kind in ("word", "quoted")
    )
    sets_state = "set_config" in functions or _sets_state(words, engine)
    if verb not in _QUERIES:
        return Effects(sets_state=sets_state, runs_code=verb not in _LEAVE_NO_STATE)
    has_other_work = any(
        (word, following) in _NOT_ONLY_READING
        or word == "INTO"
        or (word in ROW_CHANGES and following != "(")
        for word, following in pairwise(words)
    )
    return Effects(not (has_other_work or sets_state), sets_state, functions=functions)


def _sets_state(words: list[str], engine: str) -> bool:
    verb, second = [*words, ""][:2]
    if verb == "SET":
        is_local = engine == "postgresql" and second == "LOCAL"
        return not (is_local or second in _FOR_ONE_TRANSACTION)
    if verb == "PRAGMA":
        return any(each.lower() in QUERY_FLAGS for each in words)
    if verb == "CREATE":
        return not {"TEMP", "TEMPORARY", "PG_TEMP"}.isdisjoint(words[:6])
    pairs = set(pairwise(words))
    assigns = engine in ("mysql", "mariadb") and bool(pairs & {(":", "="), ("INTO", "@")})
    return verb == "USE" or assigns or bool(pairs & {("INTO", "TEMP"), ("INTO", "TEMPORARY")})
