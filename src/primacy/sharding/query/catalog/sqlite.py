"""Reads a SQLite schema by recreating each table in an empty database in memory.

The result depends only on the statements that create the table, so a process does that only once.

One query fetches all CREATE statements from a shard. SQLite's pragmas then describe each table's
columns, indexes and foreign keys locally, without further requests and without a parser of our own.
"""

import re
from contextlib import closing, suppress
from dataclasses import replace
from itertools import groupby
from typing import Any

import apsw
import apsw.ext

from primacy.engines.sqlite.functions import register_functions
from primacy.sharding.map.model import Column
from primacy.sharding.query.catalog.model import (
    ROUTINES_TABLE,
    Catalog,
    Fetch,
    ForeignKey,
    Relation,
    UniqueKey,
    is_internal,
)
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import find, top_level

REMEMBERED_TABLES_MAX = 50_000

_remembered: dict[tuple[str, ...], Relation] = {}
"""By the statements that create them. They are shared by all catalogs, and must not change."""

_OBJECTS = (
    "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE sql IS NOT NULL ORDER BY rowid"
)
_EXTERNAL_CONTENT = re.compile(
    r"""CREATE VIRTUAL .*?\bcontent\s*=\s*(\w+|'[^']+'|"[^"]+")""", re.IGNORECASE | re.DOTALL
)
"""A full-text index that reads another table whenever it is used, as a policy would."""


def load(catalog: Catalog, fetch: Fetch) -> None:
    """Fill `catalog` from a shard, on which `fetch` runs a query.

    Each relation is registered under its unqualified name, which "" stands for, and under `main`.
    """
    everything = list(fetch(_OBJECTS))
    objects = [
        row
        for row in everything
        if not (is_internal(row[1]) or is_internal(row[2]) or row[1].startswith("sqlite_"))
    ]
    catalog.definitions = {f"{kind} {name}": sql for kind, name, _, sql in objects}
    if any(row[1] == ROUTINES_TABLE for row in everything):
        catalog.declare(fetch(f"SELECT * FROM {ROUTINES_TABLE}"))
    _add_functions(catalog, fetch)
    statements: dict[str, list[str]] = {}
    for kind, _, table, sql in objects:
        if kind in ("table", "index"):
            statements.setdefault(table, []).append(sql)
    with closing(open_embedded(catalog)) as database:
        for kind, name, _, sql in objects:
            if kind == "table":
                catalog.add(_described(database, name, statements), name, "", "main")
            elif kind == "view":
                catalog.add(Relation(name, view=_view_query(sql)), name, "", "main")
    for kind, name, table, sql in objects:
        if kind == "trigger" and (owner := catalog.find("", table)):
            tokens = top_level(sql, "sqlite")
            triggers = owner.triggers | {name: sql[tokens[find(tokens, "WHEN", "BEGIN")].start :]}
            catalog.add(replace(owner, triggers=triggers), owner.name, "", "main")


def _described(database: apsw.Connection, name: str, statements: dict[str, list[str]]) -> Relation:
    """Create a table in the empty `database`, describe it, and roll back.

    `statements` has, by table name, the statements that create the table and its indexes.
    """
    definition = statements[name]
    if content := _EXTERNAL_CONTENT.match(
        definition[0]
    ):  # FTS4 may take its columns from that table.
        source = content[1].strip("'\"").lower()
        definition = [
            each[0] for other, each in statements.items() if other.lower() == source
        ] + definition
    if (relation := _remembered.get(key := tuple(definition))) is None:
        database.execute("BEGIN")
        for sql in definition:
            with suppress(apsw.SQLError):  # Only the servers may have its module.
                database.execute(sql)
        relation = _table(database, name)
        database.execute("ROLLBACK")
        if content:
            relation.policies["content"] = f"EXISTS (SELECT 1 FROM {content[1]})"
        if len(_remembered) >= REMEMBERED_TABLES_MAX:
            _remembered.clear()
        if relation.columns:
            _remembered[key] = relation
    return relation


def _add_functions(catalog: Catalog, fetch: Fetch) -> None:
    catalog.volatile = {"random", "randomblob", "rand"}
    for name, is_built_in, kind, _, _, flags in fetch("PRAGMA function_list"):
        # The kind is "s" for a scalar function, and "a" or "w" for an aggregate or window one.
        if kind != "s":
            catalog.aggregates.add(name)
        if not is_built_in:
            catalog.routines[name] = ""
            if kind == "s" and not flags & apsw.SQLITE_DETERMINISTIC:
                catalog.volatile.add(name)


def open_embedded(catalog: Catalog) -> apsw.Connection:
    """Open an empty database. Functions that only the servers have can be named but not called."""
    database = apsw.Connection(":memory:")
    register_functions(database)

    def missing(name: str) -> Any:
        def fail(*_: object) -> None:
            raise refused(
                f"{name} exists only on the servers and cannot combine rows of several shards"
            )

        return fail

    known = {row[0] for row in database.execute("PRAGMA function_list")}
    for name in catalog.routines.keys() - known:
        database.create_scalar_function(name, missing(name), deterministic=True)
    database.collation_needed(lambda opened, name: opened.create_collation(name, missing(name)))
    return database


def empty_copy(catalog: Catalog) -> apsw.Connection:
    """Return an in-memory database with the catalog's tables, indexes and views, and no rows."""
    database = open_embedded(catalog)
    for label, sql in catalog.definitions.items():
        if label.startswith(("table ", "index ", "view ")):
            with suppress(apsw.SQLError):  # A virtual table has created its own shadow tables.
                database.execute(sql)
    return database


def result_names(database: apsw.Connection, sql: str) -> list[str]:
    """The names of a statement's result columns, or none if only a server can prepare it."""
    try:
        return [name for name, _ in apsw.ext.query_info(database, sql).description]
    except apsw.Error:
        return []


def _view_query(sql: str) -> str:
    """Return the query of CREATE VIEW, in a CTE if the view has a list of column names."""
    tokens = top_level(sql, "sqlite")
    index = find(tokens, "AS")
    query = sql[tokens[index].end : tokens[-1].end]
    if (names := tokens[index - 1]).kind == "group":
        return f"WITH _view{names.text} AS ({query}) SELECT * FROM _view"
    return query


def _table(database: apsw.Connection, name: str) -> Relation:
    """Describe a table of `database` from its pragmas."""

    def pragma(which: str, argument: str) -> list[Any]:
        return list(database.execute(f"SELECT * FROM pragma_{which}(?)", (argument,)))

    columns = pragma("table_xinfo", name)
    indexes = pragma("index_list", name)
    # In `table_xinfo`, field 1 is the name, and field 5 the place in the primary key or 0.
    primary_key = tuple(row[1] for row in sorted(columns, key=lambda row: row[5]) if row[5])
    relation = Relation(name, primary_key=primary_key)
    # Only an INTEGER PRIMARY KEY has no index of its own.
    is_rowid = bool(primary_key) and all(row[3] != "pk" for row in indexes)
    # `hidden` is 1 for a virtual table's hidden column, and 2 or 3 for a generated one.
    for _, column, declared, is_required, default, key_position, hidden in columns:
        collation = database.column_metadata("main", name, column)[1].upper()
        is_auto = is_rowid and bool(key_position)
        relation.columns.append(
            Column(
                column,
                declared,
                collation,
                not (is_required or is_auto),
                default,
                hidden > 1,
                is_auto,
            )
        )
        if hidden == 1:
            relation.invisible.add(column)
    if is_rowid:
        relation.unique_keys.append(UniqueKey("PRIMARY KEY", primary_key))
    # An index's part counts only if it is a column, with its own collation or the binary one.
    comparable = {(c.name, each) for c in relation.columns for each in (c.collation, "BINARY")}
    for _, index, is_unique, origin, _ in indexes:
        if is_unique:
            # The name and collation of each key column of the index.
            parts = [(row[2], row[4].upper()) for row in pragma("index_xinfo", index) if row[5]]
            label = {"pk": "PRIMARY KEY", "u": "UNIQUE"}.get(origin, index)
            relation.unique_keys.append(
                UniqueKey(label, tuple(p[0] for p in parts if p in comparable))
            )
    for _, group in groupby(pragma("foreign_key_list", name), key=lambda row: row[0]):
        _, _, parent, child_columns, parent_columns, on_update, on_delete, _ = zip(
            *group, strict=True
        )
        # Whether an action can update a child row. A cascading delete only removes it.
        changes = on_update[0].startswith(("SET", "CASCADE")) or on_delete[0].startswith("SET")
        has_action = changes or on_delete[0] == "CASCADE"
        relation.foreign_keys.append(
            ForeignKey(
                child_columns, parent[0], tuple(filter(None, parent_columns)), changes, has_action
            )
        )
    return relation
