"""A database as the SQL that makes it again: `Connection.iterdump`, `.dump` of the shell."""

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from primacy.driver.ordering import Link, rows_in_order, tables_in_order
from primacy.sqlwire.protocol import Row, Value

Ask = Callable[[str], Iterable[Row]]
"""Runs a query. Its rows are read to their end before the next is asked."""

OWN_PREFIX = "_primacy"
"""primacy's own tables belong to one cluster, and are not part of a dump."""


_SEARCH = re.compile(
    r"""CREATE\s+VIRTUAL\s+TABLE\b.*?\bUSING\s+fts\d\b
        (?:.*?[(,]\s*content\s*=\s*['"]?(?P<content>\w*))?""",
    re.I | re.S | re.X,
)
"""Full-text search: its rows are found by rowid. `content`: the table that has their text; empty:
nobody has it."""


THE_END = "-- The dump is whole."
"""Its last line. One that broke off would load as far as it goes."""

STATEMENT_CHARS = 100_000
TRANSACTION_CHARS = 4 << 20
"""So much is put together: many rows at a time are quick to load, and a transaction has limits in
bytes and in seconds."""


class _Table(NamedTuple):
    sql: str
    columns: list[str]
    """Those that can be written."""
    parents: set[str]
    links: list[Link]
    """To itself."""


def dumped(ask: Ask, *, only: str = "") -> Iterator[str]:
    """Statements in an order in which they can be run; `only`: one table. Rows of shadow tables are
    left out: their virtual table makes them again."""
    yield "BEGIN;"
    size = 0
    for statement in _statements(ask, only):
        if size and size + len(statement) > TRANSACTION_CHARS:
            yield "COMMIT;"
            yield "BEGIN;"
            size = 0
        size += len(statement)
        yield statement
    yield "COMMIT;"
    yield THE_END


def _statements(ask: Ask, only: str) -> Iterator[str]:
    kinds = {
        str(name): str(kind)
        for _, name, kind, *_ in list(ask("PRAGMA table_list"))
        if not str(name).startswith(("sqlite_", OWN_PREFIX))
    }
    schema = list(
        ask(
            "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE sql IS NOT NULL "
            "ORDER BY type = 'table' DESC, type = 'index' DESC, rowid"
        )
    )
    wanted = [
        (str(kind), str(name), str(sql))
        for kind, name, table, sql in schema
        if str(table) in kinds and kinds[str(table)] != "shadow" and only in ("", str(table))
    ]
    tables = {name: _table(ask, name, sql) for kind, name, sql in wanted if kind == "table"}
    searches = {name: _SEARCH.match(table.sql) for name, table in tables.items()}
    for name in tables_in_order(_parents(tables)):
        search = searches[name]
        yield f"{tables[name].sql};"
        if search is None or search["content"] is None:
            yield from _rows(ask, name, tables[name], has_rowid=search is not None)
    for name, search in searches.items():
        if search is not None and search["content"]:  # Of a table that is full by now.
            yield f"INSERT INTO {quoted_name(name)} ({quoted_name(name)}) VALUES ('rebuild');"
    yield from _sequences(ask, set(tables))
    for kind, _, sql in wanted:
        if kind != "table":
            yield f"{sql};"


def _table(ask: Ask, name: str, sql: str) -> _Table:
    columns: list[str] = []
    keys: dict[int, str] = {}
    for _, column, _, _, _, place_in_key, hidden in list(
        ask(f"PRAGMA table_xinfo({quoted_name(name)})")
    ):
        if hidden == 0:
            columns.append(str(column))
        if place_in_key:
            keys[int(str(place_in_key))] = str(column)
    places = {column.lower(): place for place, column in enumerate(columns)}
    parents: set[str] = set()
    own: dict[object, list[tuple[str, str]]] = {}
    for number, place, parent, child, key, *_ in list(
        ask(f"PRAGMA foreign_key_list({quoted_name(name)})")
    ):
        parents.add(str(parent).lower())
        if str(parent).lower() == name.lower():
            implied = keys.get(int(str(place)) + 1, "") if key is None else str(key)
            own.setdefault(number, []).append((str(child).lower(), implied.lower()))
    links = [
        Link(tuple(places[child] for child, _ in pairs), tuple(places[key] for _, key in pairs))
        for pairs in own.values()
        if all(child in places and key in places for child, key in pairs)  # Else it is generated.
    ]
    return _Table(sql, columns, parents, links)


def _parents(tables: Mapping[str, _Table]) -> dict[str, list[str]]:
    return {
        name: [each for each in tables if each.lower() in table.parents]
        for name, table in tables.items()
    }


def _rows(ask: Ask, name: str, table: _Table, *, has_rowid: bool) -> Iterator[str]:
    """Several of them in a statement."""
    if not table.columns:
        return
    names = ", ".join([*map(quoted_name, table.columns), *(["rowid"] if has_rowid else [])])
    into = f"INSERT INTO {quoted_name(name)} ({names}) VALUES"
    values: list[str] = []
    size = 0
    for group in rows_in_order(ask(f"SELECT {names} FROM {quoted_name(name)}"), table.links):
        made = [f"({', '.join(map(literal, row))})" for row in group]
        if values and size + sum(map(len, made)) > STATEMENT_CHARS:
            yield f"{into} {', '.join(values)};"
            values, size = [], 0
        values += made
        size += sum(map(len, made))
    if values:
        yield f"{into} {', '.join(values)};"


def _sequences(ask: Ask, tables: set[str]) -> Iterator[str]:
    """AUTOINCREMENT goes on where it was."""
    if not list(ask("SELECT 1 FROM sqlite_schema WHERE name = 'sqlite_sequence'")):
        return
    for name, highest in list(ask("SELECT name, seq FROM sqlite_sequence")):
        if name in tables:
            yield f"DELETE FROM sqlite_sequence WHERE name = {literal(name)};"
            yield f"INSERT INTO sqlite_sequence VALUES ({literal(name)}, {literal(highest)});"


def quoted_name(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def literal(value: Value) -> str:
    """A value as SQL."""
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
        case str() if "\0" in value:
            return f"CAST(x'{value.encode().hex()}' AS TEXT)"
        case str():
            return "'" + value.replace("'", "''") + "'"
