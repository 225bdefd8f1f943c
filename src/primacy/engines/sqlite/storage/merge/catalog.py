"""Describes the application's tables for merging, and refuses schemas that cannot converge.

Linked sites identify a row by its primary key, and merge its other columns one by one. A
`LinkedTable` splits rows in that way, and has the SQL to read and write them. A *folded* name is in
lower case, and a column's *rule* says how concurrent values are merged.

A schema is refused if sites could disagree on which rows are the same, as without a primary key, or
if a write has effects that depend on the rows at one site, as a cascading foreign key does.

In a row of `pragma_table_xinfo`, the fields 0, 1 and 2 are a column's position, name and type.
Field 5 is its place in the primary key, and field 6 is set if it is hidden or generated.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, lru_cache
from itertools import pairwise
from typing import NamedTuple

import apsw

from primacy.engines.sqlite.storage.images import Cell
from primacy.engines.sqlite.storage.merge import rules
from primacy.engines.sqlite.storage.merge.definitions import (
    default_of,
    fold,
    normalized,
    parse_table,
)
from primacy.engines.sqlite.storage.merge.messages import Key, Values
from primacy.engines.sqlite.storage.schema import OWN, Schema, Table
from primacy.errors import Rejected
from primacy.sqlwire.quoting import quoted

Query = Callable[[str, tuple[Cell, ...]], Iterable[Cell]]
"""The `execute` method of a SQLite connection or of a client's."""

_OBJECTS = f"""
SELECT type, name, tbl_name, sql FROM sqlite_schema
WHERE sql NOT NULL AND name NOT GLOB 'sqlite_*' AND tbl_name NOT GLOB '{OWN}*'"""
_UNIQUE = """SELECT name, origin FROM pragma_index_list(?) WHERE "unique" """
_INDEXED = "SELECT name, upper(coll) FROM pragma_index_xinfo(?) WHERE key"
KEY_COLUMNS = "SELECT name FROM pragma_table_info(?) WHERE pk ORDER BY pk"


class SchemaObject(NamedTuple):
    kind: Cell
    name: str
    table: str
    sql: str


class LinkedTable:
    """One version of a table. Values are keyed by folded name, and leave out the primary key."""

    def __init__(self, connection: apsw.Connection, table: Table) -> None:
        self.table = table
        self.name = fold(table.name)
        self.spelling = {fold(each): each for each in table.map.columns}
        info = list(connection.execute("SELECT * FROM pragma_table_xinfo(?)", (table.name,)))
        # The positions of the key's columns, in the key's order.
        self.key_at = [at for _, at in sorted((row[5], row[0]) for row in info if row[5])]
        self.key_names = [table.map.columns[at] for at in self.key_at]
        # The folded names of the other ordinary columns, by position.
        self.columns: dict[int, str] = {row[0]: fold(row[1]) for row in info if not any(row[5:])}
        self._affinities = {fold(row[1]): _affinity(row[2]) for row in info}
        self._real_at = [row[0] for row in info if _affinity(row[2]) == "REAL"]
        self._is_strict = "strict" in parse_table(table.sql).rest
        self.rules: dict[str, str] = {}
        """The columns that have another rule than last writer wins."""
        name = quoted(table.name)
        names = [quoted(each) for each in self.columns.values()]
        self.where = " AND ".join(f"{quoted(each)} = ?" for each in self.key_names)
        # The constant keeps the query valid for a table that has only key columns.
        self.select = f"SELECT {', '.join([*names, '1'])} FROM {name} WHERE {self.where}"
        self.delete = f"DELETE FROM {name} WHERE {self.where}"
        names = [*map(quoted, self.key_names), *names]
        marks = ", ".join("?" * len(names))
        self.insert_new = f"INSERT OR ABORT INTO {name}({', '.join(names)}) VALUES({marks})"
        self.insert = f"{self.insert_new} ON CONFLICT DO NOTHING"
        self.key_sql = ", ".join(map(quoted, self.key_names))
        self.find_collision = (
            f"{self.insert_new} ON CONFLICT DO UPDATE SET {names[0]} = {names[0]} "
            f"RETURNING {self.key_sql}"
        )
        """For a row that cannot be inserted: returns the key of a row that is in its way."""

    def read(self, query: Query, key: Key) -> Values | None:
        """Return the values of the row with this key, or None if there is none."""
        rows = list(query(self.select, key))
        return dict(zip(self.columns.values(), rows[0], strict=False)) if rows else None

    def update(self, columns: Iterable[str]) -> str:
        """Return an UPDATE whose parameters are the values of `columns` and then the key."""
        return _update_sql(self.table.name, tuple(columns), self.where)

    def split(self, image: Sequence[Cell]) -> tuple[Key, Values]:
        """The key and the values of a captured row."""
        if self._real_at:  # SQLite stores whole numbers as integers, and the hook shows that.
            image = list(image)
            for at in self._real_at:
                if type(image[at]) is int:
                    image[at] = float(image[at])
        values = {name: image[at] for at, name in self.columns.items()}
        # `alias` is the position of an INTEGER PRIMARY KEY, which needs no check.
        if self.table.map.alias is not None:
            return (image[self.table.map.alias],), values
        for at in self.key_at:
            value = image[at]
            is_whole = type(value) is float and value.is_integer() and at not in self._real_at
            if value is None or is_whole:  # 1.0 and 1 would be one key with two spellings.
                raise Rejected(
                    f"the primary key {self.table.name}.{self.table.map.columns[at]} cannot be "
                    f"{'NULL' if value is None else value} at a linked site",
                    hint="Give an integer, a text or a BLOB.",
                )
        return tuple([image[at] for at in self.key_at]), values

    def assigned(self, columns: Sequence[int], values: Sequence[Cell]) -> Values:
        """The values of a captured update, without keys and generated columns."""
        return {
            self.columns[at]: float(value) if type(value) is int and at in self._real_at else value
            for at, value in zip(columns, values, strict=True)
            if at in self.columns
        }

    def with_defaults(self, values: Values) -> Values:
        """Complete a row whose writer did not have all columns yet."""
        return {
            name: values[name] if name in values else self._default_of(name)
            for name in self.columns.values()
        }

    def _default_of(self, column: str) -> Cell:
        try:
            return default_of(self.definitions[column], is_strict=self._is_strict)
        except apsw.SQLError:  # Only a rebuild can add a column whose default is not constant.
            return None

    @cached_property
    def definitions(self) -> dict[str, str]:
        return parse_table(self.table.sql).columns

    def named_key(self, key: Key) -> Values:
        return dict(zip(self.key_names, key, strict=True))

    def whole(self, key: Key, values: Values) -> Values:
        """Return a row's key and values together, by folded name."""
        return dict(zip(map(fold, self.key_names), key, strict=True)) | values

    def spelled(self, values: Values) -> Values:
        """Return the values under their columns' declared names."""
        return {self.spelling.get(name, name): value for name, value in values.items()}

    def type_needed(self, column: str, rule: str) -> str:
        """The type that a column lacks for a rule. Empty if the rule fits."""
        affinity = self._affinities[column]
        if rule == rules.COUNTER:
            return "INTEGER" if affinity in ("TEXT", "REAL", "BLOB") else ""
        if rule == rules.SET or (rule == rules.MULTI_VALUE and self._is_strict):
            return "TEXT" if affinity in ("INTEGER", "REAL", "BLOB") else ""
        return ""


@lru_cache(maxsize=256)
def _update_sql(table: str, columns: tuple[str, ...], where: str) -> str:
    assignments = " = ?, ".join(map(quoted, columns))
    return f"UPDATE OR ABORT {quoted(table)} SET {assignments} = ? WHERE {where}"


def _affinity(declared: str) -> str:
    """Return the affinity of a declared type by SQLite's rules, or "" if none of them matches."""
    marks = {"INTEGER": "INT", "TEXT": "CHAR CLOB TEXT", "BLOB": "BLOB", "REAL": "REAL FLOA DOUB"}
    for affinity, parts in marks.items():
        if any(part in declared.upper() for part in parts.split()):
            return affinity
    return ""


def objects_of(query: Query) -> set[SchemaObject]:
    """The application's schema, including the two pragmas that are stored in the file."""
    return {SchemaObject(*row) for row in query(_OBJECTS, ())} | {
        SchemaObject("pragma", name, "", f"PRAGMA {name} = {value}")
        for name in ("user_version", "application_id")
        for (value,) in query(f"PRAGMA {name}", ())
    }


def check_objects(connection: apsw.Connection, schema: Schema, objects: set[SchemaObject]) -> None:
    """Raises `Rejected` with every problem of these objects and its remedy."""
    problems = [
        f"table {name} {problem}"
        for name in sorted({each.table for each in objects if each.kind in ("table", "index")})
        for problem in _table_problems(connection, schema, name)
    ]
    for trigger in sorted(each for each in objects if each.kind == "trigger"):
        problems += (f"trigger {trigger.name} {each}" for each in _trigger_problems(trigger.sql))
    if problems:
        raise Rejected(
            f"linked sites cannot keep this schema consistent: {'; '.join(problems)}",
            hint="Change the schema as described and try again.",
        )


def _trigger_problems(sql: str) -> Iterator[str]:
    """Yield a problem if a trigger calls last_insert_rowid() or changes() after an insert.

    Key generation replaces a trigger's insert, which these two functions would not notice.
    """
    words = normalized(sql)
    if "into" not in words:
        return
    rest = words[words.index("into") :]
    following = set(pairwise(rest[rest.index(";") :]))
    for function in ("last_insert_rowid", "changes"):
        if (function, "(") in following:
            yield (
                f"calls {function}() after an insert: "
                "use NEW in an AFTER INSERT trigger on that table instead"
            )


def _table_problems(connection: apsw.Connection, schema: Schema, name: str) -> Iterator[str]:
    if name not in schema.tables:
        yield "is a virtual table: use an ordinary table, or keep it in an unlinked cluster"
        return
    if schema.tables[name].is_opaque:
        yield "has a VIRTUAL generated column: make the column STORED"
    if "" in (name, *schema.tables[name].map.columns):
        yield "has an empty name, or a column with an empty name: rename it"
    yield from _key_problems(connection, name)


def _key_problems(connection: apsw.Connection, name: str) -> Iterator[str]:
    """The problems of a table's primary, unique and foreign keys."""
    key = {(column, "BINARY") for (column,) in connection.execute(KEY_COLUMNS, (name,))}
    if not key:
        yield "has no primary key: add one, such as id INTEGER PRIMARY KEY"
    for index, origin in list(connection.execute(_UNIQUE, (name,))):
        if origin == "pk":
            indexed = list(connection.execute(_INDEXED, (index,)))
            declared = {connection.column_metadata("main", name, each)[1] for each, _ in key}
            if key != set(indexed) or set(map(fold, declared)) != {"binary"}:
                yield "has a collation in its primary key: remove COLLATE and store normalized keys"
    actions = 'SELECT DISTINCT "table", on_update, on_delete FROM pragma_foreign_key_list(?)'
    for parent, *found in connection.execute(actions, (name,)):
        for action in sorted(set(found) - {"NO ACTION", "RESTRICT"}):
            yield (
                f"has a foreign key to {parent} with {action}, which would miss rows written at "
                "other sites: remove the action, and change the child rows explicitly"
            )
