"""Builds the SQL that applies logged rows to one table.

It uses OR ABORT to override the table's conflict clauses. Their effects are already in the log, so
a conflict means that the replica has diverged.

An UPDATE or DELETE also compares the old values, if the log has them, so it changes nothing in a
row that differs from the primary's. The caller checks that exactly one row has changed:

    DELETE FROM "t" WHERE "id" = ? AND ("id" IS ? COLLATE BINARY AND "a" IS ? COLLATE BINARY)

A *keyed* table is one WITHOUT ROWID. In `table.map`, `alias` is the column that is the rowid,
`stored` has the generated columns, and `key` the primary key of a keyed table, all as positions.
The `old` values of a row are its whole image before the change. With minimal images they are None,
except in a keyed table, where nothing else identifies the row.
"""

from collections.abc import Callable
from typing import assert_never

from primacy.engines.sqlite.storage.images import Delete, Insert, Row, Update, Value
from primacy.engines.sqlite.storage.schema import Table
from primacy.sqlwire.quoting import quoted

Binding = tuple[Value, ...]

UPDATES_MAX = 256
"""The limit on cached UPDATE statements per table. Each set of changed columns has its own."""


class TableSql:
    """The statements for one version of a table."""

    def __init__(self, table: Table) -> None:
        self.table = table
        columns = table.map.columns
        self._quoted = [quoted(name) for name in columns]
        self._written = [at for at in range(len(columns)) if at not in table.map.stored]
        # The table is *whole* if it has no generated column, so that every logged value is written.
        self._is_whole = len(self._written) == len(columns)
        self._where = _where(table)
        self.is_as_logged = self._is_whole and (table.is_keyed or table.map.alias is not None)
        """Whether a logged insert's values can be bound without conversion."""
        # The rowid is none of the declared columns, so it has to be written separately.
        self._has_rowid_column = not table.is_keyed and table.map.alias is None
        # The cached UPDATEs, by the changed columns, whether old values are compared, and whether
        # the rowid changes.
        self._updates: dict[tuple[tuple[int, ...], bool, bool], str] = {}
        name = quoted(table.name)
        names = [self._quoted[at] for at in self._written]
        if self._has_rowid_column:
            names.insert(0, table.rowid_name)
        marks = ", ".join("?" * len(names))
        self.insert = f"INSERT OR ABORT INTO {name}({', '.join(names)}) VALUES({marks})"
        self.delete = f"DELETE FROM {name} WHERE {self._where}"
        self.delete_old = f"{self.delete}{self._same()}"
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
        """Like `of`, but the SQL applies a change regardless of whether it fits this node's rows.

        This is for the records of a primary whose data has turned out to be wrong. They have been
        acknowledged, so they are applied as far as they fit, and old values are not compared. A
        change that conflicts with a row here is skipped: replacing the row would lose it, whereas
        the change survives in that primary's data, which is kept when the node is cloned.
        """
        if isinstance(row, Delete):
            return self.delete, self.key(row.rowid, row.old)
        sql, binding = self.of(row)
        if isinstance(row, Update) and row.old:
            sql, binding = sql.removesuffix(self._same()), binding[: -len(row.old)]
        return sql.replace("OR ABORT", "OR IGNORE", 1), binding

    def key(self, rowid: int, old: Binding | None) -> Binding:
        """Return the parameters that identify a row: its rowid, or its key from the old values."""
        if not self.table.is_keyed:
            return (rowid,)
        assert old is not None  # The log always has the old values of a keyed table.
        return tuple([old[at] for at in self.table.map.key])

    def _make_inserted(self) -> Callable[[Insert], Binding]:
        """Return a function that gives the parameters of `insert` for a logged row."""
        written = self._written
        if self._is_whole:
            if self._has_rowid_column:
                return lambda row: (row.rowid, *row.values)
            return lambda row: row.values
        if self._has_rowid_column:
            return lambda row: (row.rowid, *(row.values[at] for at in written))
        return lambda row: tuple(row.values[at] for at in written)

    def _update(self, row: Update) -> tuple[str, Binding]:
        is_moved = row.rowid != row.rowid_new and self._has_rowid_column
        shape = (row.columns, row.old is not None, is_moved)
        sql = self._updates.get(shape)
        if sql is None:
            if len(self._updates) >= UPDATES_MAX:
                self._updates.clear()
            sql = self._updates[shape] = self._update_sql(*shape)
        values = row.values
        if stored := self.table.map.stored:
            values = tuple(v for at, v in zip(row.columns, values, strict=True) if at not in stored)
        rowid_new = (row.rowid_new,) if is_moved else ()
        return sql, (*values, *rowid_new, *self.key(row.rowid, row.old), *(row.old or ()))

    def _update_sql(self, columns: tuple[int, ...], has_old: bool, is_moved: bool) -> str:  # noqa: FBT001  # The shape.
        stored = self.table.map.stored
        sets = [f"{self._quoted[at]} = ?" for at in columns if at not in stored]
        if is_moved:
            sets.append(f"{self.table.rowid_name} = ?")
        same = self._same() if has_old else ""
        name = quoted(self.table.name)
        return f"UPDATE OR ABORT {name} SET {', '.join(sets)} WHERE {self._where}{same}"

    def _same(self) -> str:
        """The conditions that compare a row with its old image.

        They are grouped because SQLite limits expression depth to 1000. The comparison is binary
        because a key may distinguish 'a' from 'A' even if its column does not.
        """
        same = [f"{name} IS ? COLLATE BINARY" for name in self._quoted]
        groups = (same[at : at + 100] for at in range(0, len(same), 100))
        return "".join(f" AND ({' AND '.join(group)})" for group in groups)


def _where(table: Table) -> str:
    if not table.is_keyed:
        return f"{quoted(table.rowid_name)} = ?"
    return " AND ".join(f"{quoted(table.map.columns[at])} = ?" for at in table.map.key)
