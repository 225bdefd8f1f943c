"""Hides primacy's own tables from queries of the schema.

Schema tools try to rename or drop every table that they do not know. A query of `sqlite_schema`
therefore gets a common table expression of the same name, which leaves those tables out. A query
that names one of them, in its text or its parameters, still finds it.

For example, `SELECT name FROM sqlite_schema` becomes:

    WITH sqlite_schema AS (
        SELECT * FROM main.sqlite_schema
        WHERE tbl_name NOT GLOB '_primacy_*' AND tbl_name NOT GLOB 'sqlite_stat*'
    ) SELECT name FROM sqlite_schema
"""

import re

from primacy.sqlwire.keywords import SQLITE, blanks_end, first_word, is_query
from primacy.sqlwire.protocol import Parameters

_HIDDEN = {"_primacy": "_primacy_*", "sqlite_stat": "sqlite_stat*"}
"""The GLOB pattern for each hidden prefix. The server has statistics tables without ANALYZE too."""
_MENTION = re.compile(r"sqlite_master|sqlite_schema|table_list", re.I)
_TABLE_LIST = re.compile(r"PRAGMA\s+(main\s*\.\s*)?table_list[\s;]*", re.I)
_WITH = re.compile(r"WITH(?:\s+RECURSIVE)?\b", re.I)
# Finds the schema tables, `*` and `rowid`. Strings, comments and `(*)` match only to be skipped.
_TOKENS = re.compile(
    rf"""(?P<main>(?:\bmain|"main"|`main`|\[main]|'main')\s*\.\s*)?
        (?P<table>["`\[]?\b(?P<name>sqlite_master|sqlite_schema|pragma_table_list)\b["`\]]?)
        (?P<call>\s*\(\s*\)|\s*\()?
        | {SQLITE.string} | {SQLITE.comment}
        | \(\s*\*\s*\) | (?P<star>\*) | (?P<rowid>\browid\b)""",
    re.I | re.S | re.X,
)


def without_own_tables(sql: str) -> str:
    """The query that runs instead of `sql`, or "" if it needs no change."""
    if not _MENTION.search(sql):
        return ""
    hidden = [pattern for text, pattern in _HIDDEN.items() if text not in sql]
    # A condition in which `{0}` stands for the column with the table's name.
    visible = " AND ".join(f"{{0}} NOT GLOB '{pattern}'" for pattern in hidden)
    start = blanks_end(sql)
    if listing := _TABLE_LIST.fullmatch(sql, start):
        only_main = " AND schema = 'main'" if listing[1] else ""
        return f"SELECT * FROM pragma_table_list WHERE {visible.format('name')}{only_main}"
    if not (hidden and is_query(sql)) or first_word(sql) == "EXPLAIN":
        return ""
    tokens = list(_TOKENS.finditer(sql))
    names = {each["name"].lower() for each in tokens if each["name"]}
    # A common table expression cannot replace a call with arguments, as pragma_table_list('t').
    names -= {each["name"].lower() for each in tokens if (each["call"] or "").endswith("(")}
    # The new expression must list `rowid` as an ordinary column, which `*` would then show too.
    has_rowid = any(each["rowid"] for each in tokens)
    if has_rowid and any(each["star"] for each in tokens):
        # Such a query is left as it is, and so sees all tables.
        return ""
    if not names:
        return ""
    shadows = ", ".join(_shadow(name, visible, has_rowid=has_rowid) for name in sorted(names))
    # Remove `main.` and `()` around the names, so that they refer to the new expressions.
    query = _TOKENS.sub(
        lambda each: each["table"] if (each["name"] or "").lower() in names else each[0],
        sql[start:],
    )
    return with_table_expressions(query, shadows)


def with_table_expressions(query: str, expressions: str) -> str:
    """Add common table expressions before the query's own. It must have no leading blanks."""
    if found := _WITH.match(query):
        return f"{found[0]} {expressions},{query[found.end() :]}"
    return f"WITH {expressions} {query}"


def names_own_table(parameters: Parameters) -> bool:
    """Whether a parameter is the name of a hidden table, which the query should then find."""
    values = parameters.values() if isinstance(parameters, dict) else parameters
    return any(isinstance(each, str) and each.startswith(tuple(_HIDDEN)) for each in values)


def _shadow(name: str, visible: str, *, has_rowid: bool) -> str:
    """Return the common table expression that takes the place of the schema table `name`."""
    columns = "*, rowid AS rowid" if has_rowid else "*"
    table = "name" if name == "pragma_table_list" else "tbl_name"
    return f"{name} AS (SELECT {columns} FROM main.{name} WHERE {visible.format(table)})"
