"""Identifies the rows that a transaction changed, and makes their versions readable.

Conflicts between sites are found and shown from the binary log's row events. An *image* is one
version of a row, with each column in the log's binary form. Instead of imitating the server's types
and collations, this module asks it: `WEIGHT_STRING` says which keys are the same, and an image is
decoded or tested against unique indexes by writing it to a *scratch* copy of its table.
"""

from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from hashlib import blake2b
from typing import NamedTuple

import msgspec
import pymysql

from primacy.engines.mariadb.base_tables import held_table
from primacy.engines.mariadb.binlog.row_events import (
    WRITE,
    Image,
    RowWriter,
    Table,
    length_prefixes,
)
from primacy.engines.mariadb.connection import Connection, Row, rows, value
from primacy.engines.mariadb.sites.catalog import DATABASE
from primacy.engines.mariadb.sites.log_stream import Server, Transaction
from primacy.sqlwire.quoting import backquoted

_COLUMNS = (
    "SELECT COLUMN_KEY = 'PRI' AS is_key, EXTRA LIKE 'VIRTUAL%%' AS is_virtual,"
    " COLUMN_NAME AS name, CHARACTER_SET_NAME AS charset, COLLATION_NAME AS collation,"
    " GENERATION_EXPRESSION <=> 'ROW END' AS is_row_end"
    " FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s"
    " ORDER BY ORDINAL_POSITION"
)
_KEY_PREFIXES = (
    "SELECT COLUMN_NAME AS name, SUB_PART AS length FROM information_schema.STATISTICS"
    " WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s AND INDEX_NAME = 'PRIMARY'"
)
_KIND = (
    "SELECT TABLE_TYPE FROM information_schema.TABLES WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s"
)
_VERSIONED = "SYSTEM VERSIONED"
_PERIOD: list[Row] = [
    {"name": name, "is_key": 0, "is_virtual": 0, "is_row_end": name == "row_end"}
    for name in ("row_start", "row_end")
]
"""The hidden columns at the end of a versioned table that does not declare its own."""
_HIDDEN_COLUMNS = (
    "SELECT DISTINCT INDEX_NAME FROM information_schema.STATISTICS"
    " WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s AND INDEX_TYPE = 'HASH'"
)
"""A unique index on long values adds a hidden column with their hash to the logged rows."""


class Change(NamedTuple):
    """The net effect of a transaction on one row. None means that the row does not exist."""

    table: Table
    before: Image | None
    after: Image | None
    sample: Image
    """Any version of the row, which serves to name its key."""
    is_displaced: bool = False
    """No client deleted the row. It was removed because another row took a unique value."""


class Shape(NamedTuple):
    """A table's number of columns, and the indexes of its key columns and non-virtual ones."""

    width: int
    key: list[int]
    stored: list[int]
    weights: dict[int, str]
    """For each string, a query with the same result for all values that are one key."""
    names: list[str]
    """In lower case."""
    is_versioned: bool
    """The end of a row's period is then a part of its key, so each old version is a row."""


class Versions:
    """Caches table definitions, so use it briefly, and only while holding `channels.exclusive`."""

    def __init__(self, own: Server, stack: ExitStack) -> None:
        self._own = own
        self._stack = stack
        self._shapes: dict[Table, Shape | None] = {}
        self._session: tuple[Connection, RowWriter] | None = None
        # The table of which the scratch table is a copy at present.
        self._scratch_of: Table | None = None

    def shape(self, table: Table) -> Shape | None:
        """Return the table's shape, or None if conflicts in it are not tracked.

        That applies to sequences, to dropped and keyless tables, and to primacy's.
        """
        shape = self._any_shape(table)
        return shape if shape and shape.key else None

    def _any_shape(self, table: Table) -> Shape | None:
        if table not in self._shapes:
            self._shapes[table] = _shape(self._own.sql, table)
        return self._shapes[table]

    def indexes(self, table: Table, columns: Sequence[str]) -> list[int]:
        """Return where these columns are in an image, or nothing if it lacks one of them."""
        names = shape.names[: table.width] if (shape := self._any_shape(table)) else []
        wanted = [each.lower() for each in columns]
        return list(map(names.index, wanted)) if set(wanted) <= set(names) else []

    def weights(self, table: Table, columns: Sequence[str], image: Image) -> tuple[object, ...]:
        """Return the values of some columns in the form in which an index compares them."""
        shape = self._any_shape(table)
        return self._weights(shape, self.indexes(table, columns), image) if shape else ()

    def _weights(self, shape: Shape, indexes: Sequence[int], image: Image) -> tuple[object, ...]:
        return tuple(
            value(self._own.sql, shape.weights[at], cell.hex())
            if (cell := image[at]) is not None and at in shape.weights
            else cell
            for at in indexes
        )

    def changes(
        self, transaction: Transaction, only: Container[str] | None = None
    ) -> dict[str, Change]:
        """Map the id of each row, a hash of its table and key, to its change."""
        net_changes: dict[str, Change] = {}
        for row_id, step in self.steps(transaction):
            if only is None or row_id in only:
                first = net_changes.pop(row_id, step)
                net_changes[row_id] = step._replace(before=first.before, sample=first.sample)
        return net_changes

    def steps(self, transaction: Transaction) -> Iterator[tuple[str, Change]]:
        """Yield each row's id and change, in order.

        An update becomes a delete and an insert, since it may change the key.
        """
        for event in transaction.events():
            if shape := self.shape(table := event.table):
                for before, after in event.changes():
                    if before:
                        removal = Change(table, before, None, before, event.is_displacing)
                        yield self._row_id(table, shape, before), removal
                    if after:
                        yield self._row_id(table, shape, after), Change(table, None, after, after)

    def _row_id(self, table: Table, shape: Shape, image: Image) -> str:
        identity = table.database, table.name, self._weights(shape, shape.key, image)
        return blake2b(msgspec.msgpack.encode(identity), digest_size=16).hexdigest()

    def are_equal(self, table: Table, one: Image | None, other: Image | None) -> bool:
        """Whether two versions of a row agree in all columns that are not virtual."""
        shape = self.shape(table)
        if one is None or other is None or shape is None:
            return one == other
        return all(one[at] == other[at] for at in shape.stored if at < min(len(one), len(other)))

    def readable(self, table: Table, image: Image | None) -> dict[str, object] | None:
        """Have the server decode a row, by inserting it into an empty copy of its table."""
        if image is None:
            return None
        period = "FOR SYSTEM_TIME ALL" if (it := self.shape(table)) and it.is_versioned else ""
        try:
            with self._scratch(table) as (sql, writer, scratch):
                writer.write(scratch, WRITE, [image])
                (row,) = rows(sql, f"SELECT * FROM {DATABASE}.scratch {period}")
        except pymysql.MySQLError:  # The table has been altered since.
            row = {f"@{at}": each for at, each in enumerate(image, 1)}
        return {name: _json_value(each) for name, each in row.items()}

    @contextmanager
    def collisions(
        self, table: Table, images: Sequence[Image]
    ) -> Iterator[Callable[[Image | None], bool]]:
        """Yield a function that asks the server whether a row shares a unique value with these."""
        with self._scratch(table) as (_, writer, scratch):
            for image in images:
                writer.try_write(scratch, WRITE, image)
            yield lambda image: not writer.fits(scratch, image)

    @contextmanager
    def _scratch(self, table: Table) -> Iterator[tuple[Connection, RowWriter, Table]]:
        """An empty copy of a table, in a transaction that is rolled back."""
        if self._session is None:
            sql = self._stack.enter_context(self._own.connect())
            self._session = sql, self._own.writer(sql)
        sql, writer = self._session
        if self._scratch_of != table:
            self._scratch_of = None
            original = backquoted(table.database, table.name)
            rows(sql, f"CREATE OR REPLACE TABLE {DATABASE}.scratch LIKE {original}")
            self._scratch_of = table
        sql.begin()
        try:
            yield sql, writer, Table(DATABASE, "scratch", table.columns)
        finally:
            sql.rollback()


@contextmanager
def row_versions(own: Server) -> Iterator[Versions]:
    with ExitStack() as stack:
        yield Versions(own, stack)


def _shape(sql: Connection, table: Table) -> Shape | None:
    """Read a table's shape from the server, or return None if it has no rows to track."""
    names = table.database, table.name
    kind = value(sql, _KIND, *names)
    if table.database == DATABASE or kind not in ("BASE TABLE", _VERSIONED):
        return None
    with held_table(sql, backquoted(*names)) as is_table:
        columns = [*rows(sql, _COLUMNS, *names)] if is_table else []
    if kind == _VERSIONED and not any(each["is_row_end"] for each in columns):
        columns += _PERIOD
    stored = [at for at, each in enumerate(columns[: table.width]) if not each["is_virtual"]]
    key = [at for at in stored if columns[at]["is_key"]]
    key += [at for at in stored if key and columns[at]["is_row_end"] and at not in key]
    indexed_lengths = {each["name"]: each["length"] for each in rows(sql, _KEY_PREFIXES, *names)}
    weights = {
        at: _weight_query(columns[at], prefix_bytes, indexed_lengths.get(columns[at]["name"]))
        for at, prefix_bytes in enumerate(length_prefixes(table))
        # Strings are the values that begin with their length.
        if prefix_bytes and at in stored
    }
    width = len(columns) + len(rows(sql, _HIDDEN_COLUMNS, *names))
    column_names = [str(each["name"]).lower() for each in columns]
    return Shape(width, key, stored, weights, column_names, kind == _VERSIONED)


def _weight_query(column: Row, prefix_bytes: int, indexed_length: object) -> str:
    """Return a query that turns a key's value into what its index compares.

    A key may ignore case, accents, trailing spaces, and all but its first characters.
    """
    text = f"SUBSTRING(UNHEX(%s), {prefix_bytes + 1})"
    if collation := column.get("collation"):
        text = f"CONVERT({text} USING {column['charset']}) COLLATE {collation}"
    if indexed_length:
        text = f"LEFT({text}, {indexed_length})"
    if collation and "nopad" not in str(collation):
        text = f"RTRIM({text})"
    return f"SELECT WEIGHT_STRING({text})"


def _json_value(cell: object) -> object:
    if isinstance(cell, bytes):
        return {"hex": cell.hex()}
    return cell if isinstance(cell, int | float | None) else str(cell)
