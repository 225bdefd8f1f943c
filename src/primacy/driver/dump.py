"""Writes a database as SQL, for `Connection.iterdump` and the shell's `.dump`.

The form is that of the sqlite3 shell: foreign keys are off, and a virtual table is restored from
its shadow tables. Unlike the dumps of that shell and of apsw, it needs no local file or write
lock, keeps rowids, and is split into transactions that stay within the server's limits.
"""

import math
import re
from collections.abc import Callable, Collection, Iterable, Iterator

from primacy.driver.exceptions import StatementRefused
from primacy.driver.scripts import is_complete
from primacy.sqlwire.protocol import Row, Value
from primacy.sqlwire.quoting import quoted

Ask = Callable[[str], Iterable[Row]]
"""Runs a query. Its rows are read to the end before the next query."""

OWN_PREFIX = "_primacy_"
"""primacy's own tables belong to one cluster and are left out."""

THE_END = "-- The dump is whole."
"""The last line, by which a truncated dump can be recognized."""

STATEMENT_CHARS = 100_000
TRANSACTION_CHARS = 1 << 20

_CONTROL_CHARACTERS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Characters that text files and terminals do not pass on unchanged."""


def dumped(ask: Ask, *, only: str = "") -> Iterator[str]:
    """The statements that recreate the database, or the table or view named `only`."""
    kinds = _tables(ask, only)
    yield "PRAGMA foreign_keys=OFF;"
    yield "BEGIN TRANSACTION;"
    size = 0
    for statement in _statements(ask, kinds, is_whole=not only):
        if size and size + len(statement) > TRANSACTION_CHARS:
            yield "COMMIT;"
            yield "BEGIN TRANSACTION;"
            size = 0
        size += len(statement)
        yield statement
    yield "COMMIT;"
    yield "PRAGMA foreign_keys=DEFAULT;"
    yield THE_END


def _tables(ask: Ask, only: str) -> dict[bytes, tuple[Value, bool]]:
    """By folded name: the kind of each table or view, and whether it has rowids."""
    tables = {}
    for _, name, kind, _, without_rowid, *_ in ask("PRAGMA main.table_list"):
        # A shadow table such as `docs_content` holds data of the virtual table `docs`.
        owner = str(name).rpartition("_")[0] if kind == "shadow" else name
        is_wanted = not only or _folded(only) == _folded(owner)
        if is_wanted and not str(name).startswith(("sqlite_", OWN_PREFIX)):
            tables[_folded(name)] = kind, not without_rowid
    if only and not tables:
        raise StatementRefused(f"no such table: {only}", hint="List the tables with .tables.")
    return tables


def _statements(
    ask: Ask, kinds: dict[bytes, tuple[Value, bool]], *, is_whole: bool
) -> Iterator[str]:
    # Ordinary tables come first, then virtual ones, then indexes and views, and triggers last.
    schema = [
        (kind, str(name), str(sql), *kinds[_folded(table)])
        for kind, name, table, sql in ask(
            "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE sql IS NOT NULL "
            "ORDER BY type = 'trigger', type <> 'table', rootpage = 0, rowid"
        )
        if _folded(table) in kinds
    ]
    for kind, name, sql, table_kind, has_rowid in schema:
        if kind == "table" and table_kind == "virtual":  # Its shadow tables are full by now.
            yield "PRAGMA writable_schema=ON;"
            yield (
                "INSERT INTO sqlite_master(type,name,tbl_name,rootpage,sql)"
                f"VALUES('table',{_string(name)},{_string(name)},0,{_string(sql)});"
            )
            yield "PRAGMA writable_schema=RESET;"
            continue
        yield terminated(sql)
        if kind == "table":
            yield from _rows(ask, name, has_rowid=has_rowid)
    yield from _counters_and_statistics(ask, kinds)
    for pragma in ("user_version", "application_id") if is_whole else ():
        ((value,),) = ask(f"PRAGMA {pragma}")
        if value:
            yield f"PRAGMA {pragma}={literal(value)};"


def _rows(ask: Ask, name: str, *, has_rowid: bool) -> Iterator[str]:
    table = quoted(name)
    info = list(ask(f"PRAGMA main.table_xinfo({table})"))
    columns = [quoted(str(column)) for _, column, *_, hidden in info if not hidden]
    rowid = _hidden_rowid(ask, table, info) if has_rowid else ""
    # Rowids from 1 without gaps come back by themselves if the rows are inserted in order.
    if rowid:
        ((has_gaps,),) = ask(
            f"SELECT min({rowid}) <> 1 OR max({rowid}) <> count(*) FROM main.{table}"
        )
        columns += [rowid] if has_gaps else []
    names = ", ".join(columns)
    order = f" ORDER BY {rowid}" if rowid else ""
    into = f"INSERT INTO {table} ({names}) VALUES"
    values: list[str] = []
    size = 0
    for row in ask(f"SELECT {names} FROM main.{table}{order}"):
        text = f"({', '.join(map(literal, row))})"
        if values and size + len(text) > STATEMENT_CHARS:
            yield f"{into} {', '.join(values)};"
            values = []
            size = 0
        values.append(text)
        size += len(text)
    if values:
        yield f"{into} {', '.join(values)};"


def _hidden_rowid(ask: Ask, table: str, info: list[Row]) -> str:
    """A name for the table's rowid, or "" if it is the primary key. `info` is its `table_xinfo`."""
    origins = [origin for _, _, _, origin, *_ in ask(f"PRAGMA main.index_list({table})")]
    # A primary key without an index of its own is the rowid.
    if any(key_place for *_, key_place, _hidden in info) and "pk" not in origins:
        return ""
    taken = {str(name).lower() for _, name, *_ in info}
    return next((name for name in ("rowid", "_rowid_", "oid") if name not in taken), "")


def _counters_and_statistics(ask: Ask, tables: Collection[bytes]) -> Iterator[str]:
    """The AUTOINCREMENT counters and the query planner's statistics."""

    def rows_of(name: str) -> list[Row]:
        if not list(ask(f"SELECT 1 FROM sqlite_schema WHERE name = '{name}'")):
            return []
        return [row for row in ask(f"SELECT * FROM main.{name}") if _folded(row[0]) in tables]

    for table, highest in rows_of("sqlite_sequence"):
        yield f"DELETE FROM sqlite_sequence WHERE name = {literal(table)};"
        yield f"INSERT INTO sqlite_sequence VALUES ({literal(table)}, {literal(highest)});"
    # The first ANALYZE creates the table of statistics, and the second loads its new rows.
    if statistics := rows_of("sqlite_stat1"):
        yield "ANALYZE sqlite_master;"
        values = (f"({', '.join(map(literal, row))})" for row in statistics)
        yield f"INSERT INTO sqlite_stat1 VALUES {', '.join(values)};"
        yield "ANALYZE sqlite_master;"


def terminated(sql: str) -> str:
    """A definition with its semicolon, which a trailing comment must not swallow."""
    return next((sql + end for end in (";", "\n;", "*/;") if is_complete(sql + end)), sql + ";")


def _folded(name: Value) -> bytes:
    return str(name).encode().lower()  # SQLite ignores the case of ASCII letters only.


def _string(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def literal(value: Value) -> str:
    """Format a value as a SQL literal."""
    match value:
        case None:
            return "NULL"
        case int():
            return str(value)
        case float() if math.isinf(value):
            return "9e999" if value > 0 else "-9e999"
        case float():
            return repr(value)
        case bytes():
            return f"x'{value.hex()}'"
        case str() if _CONTROL_CHARACTERS.search(value):
            return f"CAST(x'{value.encode().hex()}' AS TEXT)"
        case str():
            return _string(value)
