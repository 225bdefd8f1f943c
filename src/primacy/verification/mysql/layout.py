"""Builds the SQL that selects and hashes a range of one table's rows.

A range lies between two values of a unique index, preferably the primary key. A row is hashed as
its stored columns with commas between them. A value that could itself contain a comma is preceded
by its length, or replaced by its own hash if it can be long.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from itertools import groupby

from pymysql.converters import escape_item

from primacy.errors import Unavailable
from primacy.sqlwire.quoting import backquoted
from primacy.verification.model import Key, Range, TableGone, TableName, key_of, values_of
from primacy.verification.mysql.session import Session, qualified

_COLUMNS = """
SELECT COLUMN_NAME, DATA_TYPE, EXTRA, COLUMN_TYPE FROM information_schema.COLUMNS
WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s
  AND NOT (DATA_TYPE = 'bigint' AND GENERATION_EXPRESSION <=> 'ROW START')
ORDER BY ORDINAL_POSITION"""
"""A table that is versioned by transaction has each server's own transaction ids in `ROW START`."""
_UNIQUE_INDEXES = """
SELECT INDEX_NAME, COLUMN_NAME, COLLATION, SUB_PART, NULLABLE FROM information_schema.STATISTICS
WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s AND NON_UNIQUE = 0 AND INDEX_TYPE = 'BTREE'
ORDER BY INDEX_NAME <> 'PRIMARY', INDEX_NAME, SEQ_IN_INDEX"""

INTEGERS = frozenset({"tinyint", "smallint", "mediumint", "int", "bigint"})
_BINARY = frozenset({"binary", "varbinary"})
_ORDERED_AS_TEXT = frozenset(
    {"char", "varchar", "date", "datetime", "timestamp", "time", "uuid", "inet4", "inet6"}
)
_KEY_TYPES = INTEGERS | _BINARY | _ORDERED_AS_TEXT | {"decimal"}
"""The types that compare with a literal as their index orders them."""
_WITHOUT_COMMAS = INTEGERS | {"decimal", "year", "date", "datetime", "timestamp", "time"}
_GEOMETRY = re.compile(r"geom|(multi)?(point|linestring|polygon)")
_SHORT = _BINARY | _ORDERED_AS_TEXT | {"enum", "set", "bit"}


@dataclass(frozen=True, slots=True)
class Layout:
    """The columns of a table, each as its quoted name and its type."""

    table: str
    index: str
    """The name of the index to which `key` belongs. It means nothing if `key` is empty."""
    key: tuple[tuple[str, str], ...]
    """The leading columns of a unique index that can delimit ranges. There may be none."""
    columns: tuple[tuple[str, str], ...]
    declarations: str
    """The columns' full definitions as text, by which a change of the table is noticed."""

    def source(self, within: Range) -> str:
        """Return the FROM and WHERE clauses. They contain literals, so bind no values to them."""
        conditions = ["TRUE"]
        if within.after is not None:
            conditions.append(self._key_condition(within.after, ">", ">"))
        if within.until is not None:
            conditions.append(self._key_condition(within.until, "<", "<="))
        hint = " FORCE INDEX (PRIMARY)" if self.key and self.index == "PRIMARY" else ""
        return f"FROM {self.table}{hint} WHERE {' AND '.join(conditions)}"

    @property
    def has_geometry(self) -> bool:
        return any(_GEOMETRY.match(kind) for _, kind in self.columns)

    @property
    def order(self) -> str:
        return ", ".join(name for name, _ in self.key)

    @property
    def key_values(self) -> str:
        """The SQL that selects the key's columns as integers, text and bytes."""
        return ", ".join(_key_value(name, kind) for name, kind in self.key)

    @property
    def row_hash(self) -> str:
        """The SQL for a row's hash, in sixteen hexadecimal digits.

        No two different rows are hashed as the same text. The empty binary string makes the whole
        concatenation binary.
        """
        fields = ", ".join(f"IFNULL({_field(*column)}, 'N')" for column in self.columns)
        fields = fields or "''"  # On MySQL, all columns of a table can be virtual.
        return f"LEFT(SHA2(CONCAT_WS(',', _binary '', {fields}), 256), 16)"

    @property
    def row_bytes(self) -> str:
        """The SQL for a row's approximate size: 16 bytes, 6 for each fixed column, and the rest."""
        fixed = _WITHOUT_COMMAS | {"float", "double"}
        varying = [f"IFNULL(LENGTH({name}), 0)" for name, kind in self.columns if kind not in fixed]
        return " + ".join([str(16 + 6 * (len(self.columns) - len(varying))), *varying])

    def digest(self, within: Range, *, is_mariadb: bool) -> tuple[str, str]:
        """Return the SQL for a range's count, size and sum of hashes, and the FROM clause."""
        size, hashed, source = self.row_bytes, self.row_hash, self.source(within)
        if self.has_geometry and not is_mariadb:
            # An aggregate copies the first row's columns, which fails for the empty geometry
            # that LOAD DATA can store. The limit keeps the two queries from being merged.
            source = f"FROM (SELECT {size} AS n, {hashed} AS h {source} LIMIT {1 << 63}) hashed"
            size, hashed = "n", "h"
        return f"COUNT(*), SUM({size}), SUM(CAST(CONV({hashed}, 16, 10) AS UNSIGNED))", source

    def boundary(self, session: Session, within: Range, units: int) -> Key | None:
        """Return the key that ends the range's first `units` rows, or None if none follow."""
        if not self.key:
            return None
        rows = session.rows(
            f"SELECT {self.key_values} {self.source(within)}"
            f" ORDER BY {self.order} LIMIT 2 OFFSET {units - 1:d}"
        )
        # Without a second row, nothing is left after this key.
        return key_of(rows[0]) if len(rows) == 2 else None

    def locking(self, within: Range, *, is_mariadb: bool) -> str:
        """Return a query that keeps writers out of the range. NOWAIT can be added to it."""
        # With NOWAIT, MySQL's COUNT(*) of a whole table stops at a locked row without an error.
        mode = "LOCK IN SHARE MODE" if is_mariadb else "FOR SHARE"
        return f"SELECT SUM(1) {self.source(within)} {mode}"

    def _key_condition(self, key: Key, before_last: str, last: str) -> str:
        """Compare the key's columns with `key`, as in `a > 1 OR a = 1 AND b > 2`.

        MariaDB would use no index for `(a, b) > (1, 2)`. `last` is the operator for the last
        column, and `before_last` that for the others.
        """
        if len(key) != len(self.key):
            raise Unavailable(f"the key of {self.table} has changed", hint="Try again.")
        condition = ""
        for (name, kind), value in reversed(list(zip(self.key, values_of(key), strict=True))):
            literal = _literal(value, kind)
            if condition:
                condition = (
                    f"({name} {before_last} {literal} OR {name} = {literal} AND {condition})"
                )
            else:
                condition = f"{name} {last} {literal}"
        return condition


@contextmanager
def held_layout(session: Session, table: TableName) -> Iterator[Layout]:
    """Yield a table's layout, and keep its definition from changing during the block."""
    with session.holding(table):
        yield _layout_of(session, table)


def _layout_of(session: Session, table: TableName) -> Layout:
    """Describe the table. Its key is the usable start of the first unique index that has one."""
    described = session.rows(_COLUMNS, table.schema, table.name)
    if not described:
        raise TableGone(table)
    kinds = {name: kind for name, kind, extra, _ in described if "VIRTUAL" not in extra}
    index = ""
    key: list[tuple[str, str]] = []
    indexes = session.rows(_UNIQUE_INDEXES, table.schema, table.name)
    for index, grouped in groupby(indexes, key=lambda part: part[0]):  # noqa: B007 - used below.
        parts = list(grouped)
        # Stop at a column that is indexed only by a prefix, can be NULL, is sorted in another
        # direction than the first, or has an unsuitable type.
        for _, name, direction, prefix, is_nullable in parts:
            if (
                prefix
                or is_nullable
                or direction != parts[0][2]
                or kinds.get(name) not in _KEY_TYPES
            ):
                break
            key.append((backquoted(name), kinds[name]))
        if key:
            break
    return Layout(
        table=qualified(table),
        index=index,
        key=tuple(key),
        columns=tuple((backquoted(name), kind) for name, kind in kinds.items()),
        declarations=str(described),
    )


def _key_value(name: str, kind: str) -> str:
    if kind in INTEGERS:
        return f"{name} + 0"
    return name if kind in _BINARY else f"CAST({name} AS CHAR)"


def _field(name: str, kind: str) -> str:
    """Return the SQL for one column's part of the text that is hashed."""
    if kind in _WITHOUT_COMMAS:
        return name
    if kind in ("float", "double"):  # Their own text is rounded.
        return f"{name} + 0e0"
    value = f"CAST({name} AS BINARY)"
    if kind in _SHORT:
        return f"CONCAT(LENGTH({value}), ':', {value})"
    return f"SHA2({name}, 256)"  # A result above max_allowed_packet would become NULL.


def _literal(value: object, kind: str) -> str:
    if isinstance(value, bytes):
        return f"X'{value.hex()}'"
    if kind == "decimal":
        try:
            return f"{Decimal(str(value)):f}"
        except InvalidOperation as error:
            raise Unavailable("the type of a key has changed", hint="Try again.") from error
    return str(escape_item(value, "utf8mb4"))
