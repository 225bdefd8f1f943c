"""Finds the schema changes of MariaDB and MySQL that give each server different values. No I/O.

The binary log has a schema change as a statement, so every replica and every restore evaluates the
default of an added column again for the existing rows. A default cannot call stored or loadable
functions, so the built-in ones listed here are all that can differ.

A default is *volatile* if it can have another value on each server, as in `ALTER TABLE t ADD c
CHAR(36) DEFAULT (UUID())`.
"""

import re
from collections.abc import Sequence
from itertools import groupby

from primacy.sqlwire.lexer import Dialect, Token, tokens
from primacy.sqlwire.table_names import TableName, leading_name, split_at_commas

_VOLATILE_FUNCTIONS = frozenset(
    """UUID UUID_SHORT UUID_V4 UUID_V7 SYS_GUID RAND RANDOM_BYTES ENCRYPT SYSDATE VERSION
    USER SESSION_USER SYSTEM_USER NEXTVAL LASTVAL SETVAL DEFAULT""".split()  # noqa: SIM905 - easier to read than a list.
)
"""NOW() and its synonyms are absent, because the log carries the statement's time."""
_VOLATILE_WORDS = frozenset(("CURRENT_USER", "CURRENT_ROLE", "SYSDATE", "NEXTVAL", "CURRVAL", "@"))
_MODIFIERS = frozenset(("IF", "NOT", "EXISTS", "COLUMN"))
_ACTIONS = ("ADD", "ALTER", "MODIFY", "CHANGE")
_MAY_MATCH = re.compile(r"ALTER\b", re.IGNORECASE)


def tables_with_volatile_defaults(sql: str, dialect: Dialect) -> list[TableName]:
    """Return the tables to which the statements in `sql` add a column with such a default."""
    if not _MAY_MATCH.search(sql):
        return []
    tables = []
    code = (each for each in tokens(sql, dialect) if not each.is_blank)
    for _, group in groupby(code, key=lambda each: each.text == ";"):
        statement = list(group)
        words = [each.keyword for each in statement]
        if "TABLE" not in words:
            continue
        start = words.index("TABLE")
        # This is a list with the last word before TABLE, apart from its modifiers.
        verb = [word for word in words[:start] if word not in ("ONLINE", "IGNORE")][-1:]
        rest = statement[start + 1 :]
        if verb == ["ALTER"] and _adds_volatile_column(rest):
            tables.append(leading_name(rest))
    return tables


def _adds_volatile_column(code: Sequence[Token]) -> bool:
    """Whether the clauses of an ALTER TABLE add a column that gets a volatile default.

    A later clause of the same statement can give an added column its default.
    """
    added_columns, volatile_columns = set(), set()
    for clause in split_at_commas(code):
        start = next((i for i, each in enumerate(clause) if each.keyword in _ACTIONS), None)
        if start is None:
            continue
        rest = [each for each in clause[start + 1 :] if each.keyword not in _MODIFIERS]
        # ADD can take several columns in parentheses.
        is_list = bool(rest) and rest[0].text == "("
        for column in split_at_commas(rest[1:-1]) if is_list else [rest]:
            name = leading_name(column).name.lower()
            if clause[start].keyword == "ADD":
                added_columns.add(name)
            if _has_volatile_default(column):
                volatile_columns.add(name)
    return bool(added_columns & volatile_columns)


def _has_volatile_default(column: Sequence[Token]) -> bool:
    words = [each.text.upper() for each in column]
    return "DEFAULT" in words and _is_volatile(words[words.index("DEFAULT") + 1 :])


def _is_volatile(words: Sequence[str]) -> bool:
    """Whether an expression can have another value on each server.

    `words` has the tokens of a column's definition from that expression on, in upper case.
    """
    for word, following in zip(words, [*words[1:], ""], strict=False):
        # These words end the default. Below, VALUE FOR is from NEXT or PREVIOUS VALUE FOR.
        if word in ("REFERENCES", "CHECK", "AFTER"):
            break
        is_call = following == "(" and word.strip("`") in _VOLATILE_FUNCTIONS
        if is_call or word in _VOLATILE_WORDS or (word, following) == ("VALUE", "FOR"):
            return True
    return False
