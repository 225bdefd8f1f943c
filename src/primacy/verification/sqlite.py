"""Fingerprints of a SQLite database file, which a server may be writing.

Digests cover rowids, stored values with their types, and AUTOINCREMENT counters. The reader opens
the file by itself, so the hashing takes no time from the server's process.

`model.Reader` describes the methods. All nodes get a snapshot at one log position in three steps:
the replicas `pause`, the primary opens its snapshot in `pin`, and each replica applies the log up
to exactly that position in `join`.

A `Range` is the rows of a table whose key is above `after` and at most `until`. Its size is counted
in *units*, which are rows here. Copies are compared by the digests of ranges, and a range that
differs is divided until it is a *leaf*, whose rows are few enough to list. `DEFINITIONS` is a
pseudo-table whose rows are the schema's objects.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from hashlib import sha256
from itertools import islice
from pathlib import Path
from typing import Any

import apsw
import msgspec

from primacy.engines.sqlite.storage import position as position_row
from primacy.engines.sqlite.storage.failures import is_damage
from primacy.engines.sqlite.storage.schema import LOCAL, SEQUENCE
from primacy.errors import Corrupt, PrimacyError, Unavailable
from primacy.model import Epoch, Position
from primacy.sqlwire.quoting import quoted
from primacy.verification.model import (
    DEFINITIONS,
    KEY_BYTES_MAX,
    LISTED_ROWS_MAX,
    Certainty,
    Digest,
    Key,
    Range,
    RowHashes,
    Table,
    TableGone,
    TableName,
    Value,
    describe_keys,
    key_of,
    show_key,
    values_of,
)
from primacy.verification.waiting import attempts

BUSY_MS = 2000
PAUSE_S = 2.0
"""A paused applier resumes by itself after this long."""
CATCH_UP_S = 0.25
"""How long a paused replica's lead over the primary may last. Commits may be waiting for it."""
BATCH_ROWS_MAX = 16
"""A row has at most 8 MiB, which bounds the memory of a batch."""
LONG_KEYS_SKIPPED_MAX = 1000
"""A key that ends a range must be short, and is looked for among this many rows."""
LEAF_ROWS = 32
PROBED_ROWS = 1000
"""A table's size is estimated from this many rows."""

HoldApplier = Callable[[int, float], None]
"""Tells a replica's server to apply up to an index (0: no further) and then to wait for some
seconds (0: to resume)."""

_PAGES = "SELECT count(*), total(pgsize) FROM (SELECT pgsize FROM dbstat WHERE name = ? LIMIT ?)"
_STATISTICS = "name LIKE 'sqlite!_stat%' ESCAPE '!'"
_TABLES = f"""
SELECT name FROM sqlite_schema
WHERE type = 'table' AND rootpage > 0 AND name <> '{LOCAL}' AND NOT {_STATISTICS}"""
_DEFINITIONS = f"""(
SELECT type || ' ' || name AS object, tbl_name, sql FROM sqlite_schema
WHERE NOT {_STATISTICS} AND name <> '{SEQUENCE}'
UNION ALL SELECT 'pragma user_version', NULL, user_version FROM pragma_user_version
UNION ALL SELECT 'pragma application_id', NULL, application_id FROM pragma_application_id)"""
# A value of 2 marks a virtual generated column.
_STORED_COLUMNS = "SELECT name, hidden <> 2 FROM pragma_table_xinfo(?) ORDER BY cid"
_PRIMARY_KEY = "SELECT name, desc, coll FROM pragma_index_xinfo(?) WHERE key ORDER BY seqno"
"""Given a table's name, this pragma has rows only for a WITHOUT ROWID table."""

_encode = msgspec.msgpack.Encoder().encode


@dataclass(frozen=True, slots=True)
class _Layout:
    """The SQL fragments that read one table."""

    source: str
    key: tuple[str, ...]
    """The leading expressions of the storage order that run in one direction."""
    collations: tuple[str, ...]
    order: str
    columns: tuple[str, ...]

    def select(self, columns: Collection[str], within: Range) -> tuple[str, list[Value]]:
        # SQLite uses an index for a row value only if the collation is on the right.
        marks = ", ".join(f"?{collation}" for collation in self.collations)
        conditions = ["1"]
        values: list[Value] = []
        for operator, end in ((">", within.after), ("<=", within.until)):
            if end is not None:
                conditions.append(f"({', '.join(self.key)}) {operator} ({marks})")
                values += values_of(end)
        where = " AND ".join(conditions)
        sql = f"SELECT {', '.join(columns)} FROM {self.source} WHERE {where} ORDER BY {self.order}"
        return sql, values


class SqliteReader:
    """Implements `Reader`. `hold` is needed only for `pause` and `join`."""

    certainty = Certainty.PAUSE

    def __init__(self, path: Path, hold: HoldApplier | None = None) -> None:
        self._path = path
        self._hold = hold
        self._connection: apsw.Connection | None = None
        self._is_paused = False

    def version(self) -> str:
        """Return the release series, which must be equal for digests to be comparable."""
        return "3"

    def tables(self) -> list[Table]:
        with self._connected() as connection:
            names = sorted(name for (name,) in connection.execute(_TABLES))
            pages = connection.pragma("page_count") - connection.pragma("freelist_count")
            file_bytes: int = pages * connection.pragma("page_size")
        weights = [self._weight(TableName("", "", name)) for name in names]
        total = sum(weights) or 1
        return [Table(DEFINITIONS)] + [
            Table(TableName("", "", name), file_bytes * weight // total)
            for name, weight in zip(names, weights, strict=True)
        ]

    def measure(self, pages_max: int) -> Iterator[tuple[str, int, bool]]:
        """Yield each table's name and bytes, and whether it has more than could be read.

        SQLite has to read a table to know its size. The large tables share `pages_max`.
        """
        with self._connected() as connection:
            names = [name for (name,) in connection.execute(_TABLES)]
            is_small = connection.pragma("page_count") <= pages_max

            def size(name: str, limit: int) -> tuple[str, int, bool]:
                pages, size_bytes = connection.execute(_PAGES, (name, limit)).get
                return name, int(size_bytes), pages == limit

            sizes = [size(name, -1 if is_small else pages_max // len(names) + 1) for name in names]
            large_count = sum(is_cut for _, _, is_cut in sizes)
            for name, size_bytes, is_cut in sizes:
                yield size(name, pages_max // large_count) if is_cut else (name, size_bytes, False)

    def _weight(self, table: TableName) -> int:
        """Guess a table's share of the file, since SQLite would have to read it to know."""
        with suppress(PrimacyError), self._connected() as connection:
            layout = _layout(connection, table)
            lengths = [f"octet_length({each})" for each in layout.columns]
            probe = f"{layout.select(lengths, Range(table))[0]} LIMIT {PROBED_ROWS}"
            sizes = [sum(filter(None, row)) + len(row) for row in connection.execute(probe)]
            if len(sizes) < PROBED_ROWS:
                return sum(sizes)
            low, high = _integer_ends(connection, layout) or (0, 0)
            # Scale the probe by the span of the integer keys, as an estimate of the row count.
            return int(sum(sizes)) * min(max(1, (high - low) // PROBED_ROWS), 1 << 20)
        return 0

    def boundary(self, within: Range, units: int) -> Key | None:
        """Return a key at or soon after the first `units` rows, or None if there is none."""
        with self._connected() as connection:
            layout = _layout(connection, within.table)
            sql, values = layout.select(layout.key, within)
            sql += f" LIMIT {LONG_KEYS_SKIPPED_MAX} OFFSET {units - 1:d}"
            cursor = connection.execute(sql, values)
            try:
                keys = (key_of(row) for row in cursor if None not in row)
                return next((key for key in keys if sum(map(len, key)) <= KEY_BYTES_MAX), None)
            except UnicodeDecodeError:  # Such a key cannot be bound as text.
                return None
            finally:
                cursor.close(force=True)

    def leaf_units(self, table: TableName) -> int:
        del table
        return LEAF_ROWS

    def units(self, within: Range, row_count: int) -> int:
        del within
        return row_count

    def seek(self, table: TableName, fraction: float) -> Key | None:
        """Return a key at about this fraction of the table, or None if that would be slow."""
        with self._connected() as connection:
            layout = _layout(connection, table)
            if table == DEFINITIONS:
                count = connection.execute(f"SELECT count(*) FROM {layout.source}").get
                return self.boundary(Range(table), 1 + int(fraction * count))
            ends = _integer_ends(connection, layout)
        return ends and key_of([ends[0] + int(fraction * (ends[1] - ends[0] - 1))])

    def digest(self, within: Range) -> Digest:
        def hashed(rows: Iterator[tuple[Any, ...]]) -> Digest:
            state = sha256()
            count = size_bytes = 0
            while batch := list(islice(rows, BATCH_ROWS_MAX)):
                data = _encode(batch)
                state.update(data)
                count += len(batch)
                size_bytes += len(data)
            return Digest(count, size_bytes, state.hexdigest()[:32])

        try:
            with self._selected(within, as_bytes=False) as (rows, _):
                return hashed(rows)
        except UnicodeDecodeError:
            with self._selected(within, as_bytes=True) as (rows, _):
                return hashed(rows)

    def rows(self, within: Range) -> RowHashes | None:
        """Return each row's key and hash, or None if there are too many rows."""
        with self._selected(within, as_bytes=True) as (rows, key_width):
            listed = [
                (show_key(_typed(row[: 2 * key_width])), sha256(_encode(row)).hexdigest()[:16])
                for row in islice(rows, LISTED_ROWS_MAX + 1)
            ]
        return frozenset(listed) if len(listed) <= LISTED_ROWS_MAX else None

    @contextmanager
    def _selected(
        self, within: Range, *, as_bytes: bool
    ) -> Iterator[tuple[Iterator[tuple[Any, ...]], int]]:
        """Yield the rows, which begin with their key, and the width of that key.

        With `as_bytes`, each value follows its type, and text is undecoded: it may not be UTF-8.
        """
        with self._connected() as connection:
            layout = _layout(connection, within.table)
            columns = [*layout.key, *(each for each in layout.columns if each not in layout.key)]
            if as_bytes:
                columns = [
                    f"typeof({each}), iif(typeof({each}) = 'text', CAST({each} AS BLOB), {each})"
                    for each in columns
                ]
            cursor = connection.execute(*layout.select(columns, within))
            try:
                yield cursor, len(layout.key)
            finally:
                cursor.close(force=True)

    def describe(self, within: Range) -> str:
        return describe_keys(within)

    def shape(self, within: Range) -> str:
        """Return a value that reveals DDL which shows through a snapshot. SQLite has none."""
        del within  # A snapshot includes the schema.
        return ""

    def begin(self, database: str = "") -> None:
        self.begin_at_position(database)

    def begin_at_position(self, database: str = "") -> str:
        """Open a snapshot, and return its log position."""
        del database
        with self._connected() as connection:
            connection.execute("ROLLBACK; BEGIN" if connection.in_transaction else "BEGIN")
        return str(self._applied())

    def close(self) -> None:
        self._resume()
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close(force=True)

    def position(self, *, is_strict: bool) -> str:
        del is_strict
        return str(self._applied())

    def reach(self, position: str, within_s: float) -> None:
        """Wait until this copy has applied `position`, or raise `Unavailable`."""
        if not any(self._applied() >= _parsed(position) for _ in attempts(within_s)):
            raise Unavailable(f"it has not applied position {position}", hint="Try again.")

    def pause(self) -> str:
        """Stop a replica's applier for a moment, and return its position."""
        self._hold_at(0)
        return str(self._applied())

    @contextmanager
    def pin(self, within: Range, paused: Collection[str]) -> Iterator[str]:
        """On the primary, open a snapshot at or after all `paused` positions. Yield its own."""
        del within
        self.reach(str(max(map(_parsed, paused))), CATCH_UP_S)
        yield self.begin_at_position()

    def join(self, within: Range, position: str) -> None:
        """On a replica, apply the log up to exactly `position`, and open a snapshot there."""
        del within
        try:
            self._hold_at(_parsed(position).sequence)
            self.reach(position, PAUSE_S)
            reached = self.begin_at_position()
        finally:
            self._resume()
        if reached != position:
            raise Unavailable(f"it has gone past position {position}", hint="Try again.")

    def _hold_at(self, until: int) -> None:
        if self._hold is None:
            raise Unavailable("this copy has no server to pause", hint="Compare a running node.")
        self._is_paused = True
        self._hold(until, PAUSE_S)

    def _resume(self) -> None:
        if self._is_paused and self._hold is not None:
            self._is_paused = False
            with suppress(PrimacyError):  # The pause also ends by itself.
                self._hold(0, 0.0)

    def _applied(self) -> Position:
        with self._connected() as connection:
            return position_row.read(connection).position

    @contextmanager
    def _connected(self) -> Iterator[apsw.Connection]:
        try:
            if self._connection is None:
                self._connection = apsw.Connection(str(self._path), flags=apsw.SQLITE_OPEN_READONLY)
                self._connection.set_busy_timeout(BUSY_MS)
            yield self._connection
        except apsw.Error as error:
            if is_damage(error):
                raise Corrupt(f"SQLite: {error}", hint="See `primacy status`.") from error
            raise Unavailable(f"SQLite: {error}", hint="Try again.") from error


def _layout(connection: apsw.Connection, table: TableName) -> _Layout:
    """Describe a table, with its rowid as the key or, without one, its primary key."""
    if table == DEFINITIONS:
        return _Layout(_DEFINITIONS, ("object",), ("",), "object", ("tbl_name", "sql"))
    if table.name == SEQUENCE:  # Its rowids depend on the order of the first inserts.
        return _Layout(SEQUENCE, ("name",), ("",), "name, seq", ("seq",))
    described = connection.execute(_STORED_COLUMNS, (table.name,)).fetchall()
    if not described:
        raise TableGone(table)
    source = quoted(table.name)
    columns = tuple(f"{source}.{quoted(str(name))}" for name, is_stored in described if is_stored)
    parts = connection.execute(_PRIMARY_KEY, (table.name,)).fetchall()
    if not parts:
        taken = {str(name).lower() for name, _ in described}
        # A user's column can hide each of the rowid's three names.
        free = [name for name in ("rowid", "_rowid_", "oid") if name not in taken]
        alias = "SELECT name FROM pragma_table_xinfo(?) WHERE pk"
        rowid = free[0] if free else quoted(connection.execute(alias, (table.name,)).get)
        return _Layout(source, (rowid,), ("",), rowid, columns)
    names = [f"{source}.{quoted(str(name))}" for name, _, _ in parts]
    collations = [f" COLLATE {quoted(str(collation))}" for _, _, collation in parts]
    is_reversed = [is_descending != parts[0][1] for _, is_descending, _ in parts]
    order = ", ".join(
        name + collation + (" DESC" if reverse else "")
        for name, collation, reverse in zip(names, collations, is_reversed, strict=True)
    )
    # Only the columns before the first change of direction can delimit a range.
    width = [*is_reversed, True].index(True)
    return _Layout(source, tuple(names[:width]), tuple(collations[:width]), order, columns)


def _integer_ends(connection: apsw.Connection, layout: _Layout) -> tuple[int, int] | None:
    """Return the lowest and highest key, if the key is one integer."""
    if len(layout.key) != 1:
        return None
    ends = (f"(SELECT {end}({layout.key[0]}) FROM {layout.source})" for end in ("min", "max"))
    checked = (f"iif(typeof({each}) = 'integer', {each}, NULL)" for each in ends)
    low, high = connection.execute(f"SELECT {', '.join(checked)}").get
    return None if low is None or high is None else (low, high)


def _typed(pairs: tuple[Any, ...]) -> list[object]:
    """Turn alternating types and values, as `as_bytes` selects them, into values for display."""
    return [
        value.decode(errors="replace") if kind == "text" else value
        for kind, value in zip(pairs[::2], pairs[1::2], strict=True)
    ]


def _parsed(position: str) -> Position:
    epoch, _, index = position.partition("/")
    return Position(Epoch(int(epoch)), int(index))
