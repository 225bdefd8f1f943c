"""Builds the SQL that applies logged rows to one table.

It uses OR ABORT to override the table's conflict clauses. Their effects are already in the log, so
a conflict means that the replica has diverged.

An UPDATE or DELETE also compares the old values, if the log has them, so it changes nothing in a
row that differs from the primary's. The caller checks that exactly one row has changed:

    DELETE FROM "t" WHERE "id" = ? AND ("id" IS ? COLLATE BINARY AND "a" IS ? COLLATE BINARY)

A *keyed* table is one WITHOUT ROWID. In `table.map`, `alias` is the column that is the rowid,
`stored` has the generated columns, and `key` the primary key of a keyed table, all as positions.
The `old` values of a row are its whole image before the change, or None.
"""

from collections.abc import Callable
from typing import assert_never

from primacy.engines.sqlite.storage.images import Delete, Insert, Row, Update, Value, quoted
from primacy.engines.sqlite.storage.schema import Table

Binding = tuple[Value, ...]

UPDATES_MAX = 256
"""The limit on cached UPDATE statements per table. Each set of changed columns has its own."""


class TableSql:
    """The statements for one version of a table."""

    def __init__(self, table: Table) -> None:
        self.table = table
        columns = table.map.columns
        self._quoted_columns = [quoted(name) for name in columns]
        self._written_columns = [at for at in range(len(columns)) if at not in table.map.stored]
        # Generated columns are in the log too, but are never written.
        self._writes_every_column = len(self._written_columns) == len(columns)
        self._where = _where(table)
        self.is_as_logged = self._writes_every_column and (
            table.is_keyed or table.map.alias is not None
        )
        """Whether a logged insert's values can be bound without conversion."""
        # The rowid is none of the declared columns, so it has to be written separately.
        self._has_rowid_column = not table.is_keyed and table.map.alias is None
        # The cached UPDATEs, by the changed columns, whether old values are compared, and whether
        # the rowid changes.
        self._updates: dict[tuple[tuple[int, ...], bool, bool], str] = {}
        name = quoted(table.name)
        names = [self._quoted_columns[at] for at in self._written_columns]
        if self._has_rowid_column:
            names.insert(0, table.rowid_name)
        marks = ", ".join("?" * len(names))
        self.insert = f"INSERT OR ABORT INTO {name}({', '.join(names)}) VALUES({marks})"
        self.delete = f"DELETE FROM {name} WHERE {self._where}"
        self.delete_old = f"{self.delete}{self._old_values_condition()}"
        self.exists = f"SELECT 1 FROM {name} WHERE {self._where}"
        self.inserted: Callable[[Insert], Binding] = self._make_inserted()

    def of(self, row: Row) -> tuple[str, Binding]:
        """The SQL and parameters that apply a row change."""
        match row:
            case Update():
                return self._update(row)
            case Insert():
                return self.insert, self.inserted(row)
            case Delete():
                if row.old is None:
                    return self.delete, (row.rowid,)
                return self.delete_old, (*self.key(row.rowid, row.old), *row.old)
            case _:
                assert_never(row)

    def regardless(self, row: Row) -> tuple[str, Binding]:
        """Like `of`, for a change that was based on wrong data.

        Old values are not compared. A change that conflicts with a row is left out, because that
        row exists nowhere else, while the author's data is kept.
        """
        if isinstance(row, Delete):
            return self.delete, self.key(row.rowid, row.old)
        sql, binding = self.of(row)
        if isinstance(row, Update) and row.old:
            sql, binding = sql.removesuffix(self._old_values_condition()), binding[: -len(row.old)]
        return sql.replace("OR ABORT", "OR IGNORE", 1), binding

    def key(self, rowid: int, old: Binding | None) -> Binding:
        """Return the parameters that identify a row: its rowid, or its key from the old values."""
        if not self.table.is_keyed:
            return (rowid,)
        return tuple(map((old or ()).__getitem__, self.table.map.key))

    def _make_inserted(self) -> Callable[[Insert], Binding]:
        """Return a function that gives the parameters of `insert` for a logged row."""
        written = self._written_columns
        if self._writes_every_column:
            if self._has_rowid_column:
                return lambda row: (row.rowid, *row.values)
            return lambda row: row.values
        if self._has_rowid_column:
            return lambda row: (row.rowid, *(row.values[at] for at in written))
        return lambda row: tuple(row.values[at] for at in written)

    def _update(self, row: Update) -> tuple[str, Binding]:
        is_moved = row.rowid != row.rowid_new and self._has_rowid_column
        cache_key = (row.columns, row.old is not None, is_moved)
        sql = self._updates.get(cache_key)
        if sql is None:
            if len(self._updates) >= UPDATES_MAX:
                self._updates.clear()
            sql = self._updates[cache_key] = self._update_sql(*cache_key)
        values = row.values
        if stored := self.table.map.stored:
            values = tuple(
                value for at, value in zip(row.columns, values, strict=True) if at not in stored
            )
        rowid_new = (row.rowid_new,) if is_moved else ()
        return sql, (*values, *rowid_new, *self.key(row.rowid, row.old), *(row.old or ()))

    def _update_sql(self, columns: tuple[int, ...], has_old: bool, is_moved: bool) -> str:  # noqa: FBT001  # The cache key.
        stored = self.table.map.stored
        sets = [f"{self._quoted_columns[at]} = ?" for at in columns if at not in stored]
        if is_moved:
            sets.append(f"{self.table.rowid_name} = ?")
        old_values = self._old_values_condition() if has_old else ""
        name = quoted(self.table.name)
        return f"UPDATE OR ABORT {name} SET {', '.join(sets)} WHERE {self._where}{old_values}"

    def _old_values_condition(self) -> str:
        """The conditions that compare a row with its old image.

        They are grouped because SQLite limits expression depth to 1000. The comparison is binary
        because a key may distinguish 'a' from 'A' even if its column does not.
        """
        comparisons = [f"{name} IS ? COLLATE BINARY" for name in self._quoted_columns]
        groups = (comparisons[at : at + 100] for at in range(0, len(comparisons), 100))
        return "".join(f" AND ({' AND '.join(group)})" for group in groups)


def _where(table: Table) -> str:
    if not table.is_keyed:
        return f"{quoted(table.rowid_name)} = ?"
    return " AND ".join(f"{quoted(table.map.columns[at])} = ?" for at in table.map.key)
