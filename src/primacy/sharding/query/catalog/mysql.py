"""Reads a MariaDB or MySQL schema from information_schema.

The server hides code from a user without the right privileges, and the planner must not take hidden
code for absent code. A hidden view therefore gets a single space as its query, and a hidden routine
is listed as unreadable. Hidden triggers may not be listed at all, so primacy's own `GATE_TRIGGER`
serves as a test. A user who cannot see it reads the triggers from `CODE_TABLE`.

The catalog's `definitions` has a text for each object, by which the schemas of shards are compared.
A routine's *guard* is a statement that primacy puts before its body, so that it raises an error on
a shard where it must not run.
"""

import re
from collections.abc import Sequence
from itertools import groupby
from typing import Any

from primacy.sharding.map.model import INTERNAL_PREFIX, Column
from primacy.sharding.query.catalog.model import (
    ROUTINES_TABLE,
    Catalog,
    Fetch,
    ForeignKey,
    Relation,
    UniqueKey,
    is_internal,
)

GUARD_LABEL = "_primacy_shard_guard"
GATE_TRIGGER = f"{INTERNAL_PREFIX}gate"
CODE_TABLE = f"{INTERNAL_PREFIX}trigger_code"
"""A copy of the triggers and of the routines and views that they use, for users who may run that
code but not see it."""
CODE_QUERY = f"SELECT kind, table_name, name, code FROM {CODE_TABLE} ORDER BY id"
_AGGREGATES = (
    "avg bit_and bit_or bit_xor count group_concat json_arrayagg json_objectagg max min std "
    "stddev stddev_pop stddev_samp st_collect sum var_pop var_samp variance"
)
_HIDDEN = "has code that this user may not see"
_VOLATILE = (
    "rand random_bytes uuid uuid_short uuid_v4 uuid_v7 sys_guid sysdate connection_id nextval"
)

_COLUMNS = """
SELECT table_schema, table_name, column_name, column_type, coalesce(collation_name, ''),
  is_nullable = 'YES', column_default, lower(extra)
FROM information_schema.columns WHERE table_schema = database() ORDER BY ordinal_position"""

_INDEXES = """
SELECT table_name, index_name, non_unique, column_name, sub_part FROM information_schema.statistics
WHERE table_schema = database() ORDER BY table_name, index_name, seq_in_index"""

# MariaDB would join these two by comparing each row of one with all rows of the other.
_REFERENTIAL_ACTIONS = """
SELECT table_name, constraint_name, update_rule, delete_rule
FROM information_schema.referential_constraints WHERE constraint_schema = database()"""
_FOREIGN_KEYS = """
SELECT table_name, constraint_name, referenced_table_name, column_name, referenced_column_name
FROM information_schema.key_column_usage
WHERE table_schema = database() AND referenced_table_name IS NOT NULL
ORDER BY 1, 2, ordinal_position"""

_VIEWS = """
SELECT table_name, replace(view_definition, concat('`', table_schema, '`.'), '')
FROM information_schema.views WHERE table_schema = database()"""

_FOREIGN_VIEWS = """
SELECT table_schema, table_name FROM information_schema.views
WHERE table_schema NOT IN (database(), 'sys', 'mysql', 'information_schema')"""

_TRIGGERS = """
SELECT event_object_table, trigger_name, action_statement FROM information_schema.triggers
WHERE event_object_schema = database()"""

_ROUTINES = """
SELECT lower(routine_name), coalesce(routine_definition, ''), is_deterministic = 'YES'
FROM information_schema.routines WHERE routine_schema = database()"""

_PARAMETERS = """
SELECT lower(specific_name), routine_type, lower(parameter_name), parameter_mode
FROM information_schema.parameters
WHERE specific_schema = database() AND ordinal_position > 0 ORDER BY 1, 2, ordinal_position"""

_CHECKS = """
SELECT constraint_name, check_clause, {} FROM information_schema.check_constraints
WHERE constraint_schema = database() ORDER BY 1, 2"""
_TABLE_OF_COLUMN_CHECK = "CASE WHEN level = 'Column' THEN table_name END"


def load(catalog: Catalog, fetch: Fetch) -> None:
    """Fill `catalog` with the current database's tables, views, triggers and routines."""
    catalog.aggregates = set(_AGGREGATES.split())
    catalog.volatile = set(_VOLATILE.split())
    columns = list(fetch(_COLUMNS))
    tables = {row[1] for row in columns}
    if ROUTINES_TABLE in tables:
        catalog.declare(fetch(f"SELECT * FROM {ROUTINES_TABLE}"))
    _add_columns(catalog, columns)
    _add_keys(catalog, fetch)
    _add_foreign_keys(catalog, fetch)
    for name, query in fetch(_VIEWS):
        if relation := catalog.relations.get(name):
            # Without the SHOW VIEW privilege the query is empty, and the view cannot be expanded.
            catalog.definitions[f"view {name}"] = relation.view = query or " "
    catalog.foreign_views = {(schema, name) for schema, name in fetch(_FOREIGN_VIEWS)}
    triggers = list(fetch(_TRIGGERS))
    for row in triggers:
        _add_trigger(catalog, *row)
    _add_routines(catalog, fetch)
    catalog.sees_triggers = any(name == GATE_TRIGGER and code for _, name, code in triggers)
    if CODE_TABLE in tables and not catalog.sees_triggers:
        _add_copied_code(catalog, fetch)
    _add_checks(catalog, fetch)


def _add_checks(catalog: Catalog, fetch: Fetch) -> None:
    """MariaDB's JSON columns can be recognized only by their checks."""
    query = _CHECKS.format(_TABLE_OF_COLUMN_CHECK if catalog.engine == "mariadb" else "NULL")
    for name, clause, table in fetch(query):
        catalog.definitions[f"check {name}"] = clause
        if (found := re.match(r"json_valid\(`(.+?)`\)", clause)) and table in catalog.relations:
            catalog.relations[table].json_columns.add(found[1])


def without_guard(code: str) -> str:
    """A routine's body as its author wrote it. See `primacy.sharding.guards.mysql`."""
    found = re.fullmatch(rf"{GUARD_LABEL}: BEGIN SIGNAL [^;]*; (.*)\n; END", code, re.DOTALL)
    return found[1] if found else code


def _add_trigger(catalog: Catalog, table: str, name: str, code: str | None) -> None:
    if (relation := catalog.relations.get(table)) and not is_internal(name):
        catalog.definitions[f"trigger {name}"] = relation.triggers[name] = code or ""
        if not code:
            catalog.unreadable[name] = _HIDDEN


def _add_copied_code(catalog: Catalog, fetch: Fetch) -> None:
    """Take the code that this user cannot see from `CODE_TABLE`."""
    for kind, table, name, code in fetch(CODE_QUERY):
        catalog.unreadable.pop(name, None)
        if kind == "trigger":
            _add_trigger(catalog, table, name, code)
        elif kind == "routine":
            # Nothing says whether a routine that is not even listed is deterministic.
            catalog.volatile.update({name} - catalog.routines.keys())
            catalog.routines[name] = code
        elif relation := catalog.relations.get(name):
            relation.view = code


def _add_routines(catalog: Catalog, fetch: Fetch) -> None:
    for name, stored, is_deterministic in fetch(_ROUTINES):
        code = without_guard(stored)
        if not is_internal(name):
            catalog.definitions[f"routine {name}"] = code
            # A function and a procedure can share a name, which then stands for both bodies.
            catalog.routines[name] = f"{catalog.routines.get(name, '')};\n{code}"
            if not code:
                catalog.unreadable[name] = _HIDDEN
        if not is_deterministic:
            catalog.volatile.add(name)
    if catalog.routines:
        rows = list(fetch(_PARAMETERS))
        catalog.assigning = {row[0] for row in rows if "OUT" in (row[3] or "")}
        for (name, _), group in groupby(rows, key=lambda row: row[:2]):
            catalog.parameters.setdefault(name, []).append([row[2] for row in group])


def _add_columns(catalog: Catalog, rows: list[Sequence[Any]]) -> None:
    """Create the relations from the rows of `_COLUMNS`, which covers tables and views."""
    for schema, table, name, declared, collation, is_nullable, default, extra in rows:
        catalog.database = schema
        if is_internal(table):
            continue
        if table not in catalog.relations:
            catalog.add(Relation(table), table, "", schema)
        relation = catalog.relations[table]
        if catalog.engine == "mysql" and default is not None:
            default = _mysql_default(default, extra)
        is_generated = " generated" in extra
        relation.columns.append(
            Column(
                name,
                declared,
                collation,
                bool(is_nullable),
                default,
                is_generated,
                "auto_increment" in extra,
            )
        )
        if "invisible" in extra:
            relation.invisible.add(name)
        if found := re.search(r"on update ([\w()]+)", extra):
            relation.on_update[name] = found[1]
    for each in catalog.relations.values():
        catalog.definitions[f"table {each.name}"] = repr(each.columns)


def _mysql_default(default: str, extra: str) -> str:
    """MySQL reports a constant without quotes, and an expression with its quotes escaped."""
    if "default_generated" in extra:
        return default.replace("\\'", "'")
    return "'" + default.replace("\\", "\\\\").replace("'", "''") + "'"


def _add_keys(catalog: Catalog, fetch: Fetch) -> None:
    for (table, name, allows_duplicates), group in groupby(
        fetch(_INDEXES), key=lambda row: row[:3]
    ):
        if relation := catalog.relations.get(table):
            # Each part is a column, and the length of its prefix if only that is indexed.
            parts = [row[3:] for row in group]
            catalog.definitions[f"index {table}.{name}"] = repr((allows_duplicates, parts))
            if name == "PRIMARY":
                relation.primary_key = tuple(column for column, _ in parts)
            if not allows_duplicates:
                whole = tuple(column for column, prefix in parts if column and not prefix)
                relation.unique_keys.append(UniqueKey(name, whole))


def _add_foreign_keys(catalog: Catalog, fetch: Fetch) -> None:
    actions = {(row[0], row[1]): row[2:] for row in fetch(_REFERENTIAL_ACTIONS)}
    rows = fetch(_FOREIGN_KEYS) if actions else ()
    for (table, name, parent), group in groupby(rows, key=lambda row: row[:3]):
        if (relation := catalog.relations.get(table)) and (table, name) in actions:
            on_update, on_delete = actions[table, name]
            columns, parent_columns = zip(*(row[3:] for row in group), strict=True)
            # Whether a change of the parent can update this table's rows. The key's last field also
            # counts deleting them.
            changes_child = on_update.startswith(("SET", "CASCADE")) or on_delete.startswith("SET")
            key = ForeignKey(
                columns,
                parent,
                parent_columns,
                changes_child,
                changes_child or on_delete == "CASCADE",
            )
            relation.foreign_keys.append(key)
            catalog.definitions[f"constraint {table}.{name}"] = repr((key, on_update, on_delete))
