"""Encodes a transaction's changes as the payload of a log record.

Values keep their types, and an invalid payload raises `Corrupt`. The writer builds rows as plain
tuples, which encode like the structs below at half the cost. See
`docs/contributors/formats/changes.md`.

A payload is a list of *steps*, such as `Rows`, a `Statement` to repeat, or `Ddl`. An *image* is the
values of a row before or after a change. Rows refer to their table by a number, which a `TableMap`
in the same step explains.
"""

import zlib
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from typing import Any  # See `Cell`.

import msgspec

from primacy.errors import Corrupt
from primacy.replication.log import record

Value = None | int | float | str | bytes
Cell = Any  # Always a `Value`, but msgspec does not support a union of str and bytes.
Params = Sequence[Value] | Mapping[str, Value]

DATA = record.DATA

INSERT, DELETE, UPDATE, OPAQUE = 0, 1, 2, 3
"""Row tags. OPAQUE marks a row whose values the hook cannot read, and is never logged."""

RowTuple = tuple[object, ...]
"""(INSERT, table, rowid, values) | (DELETE, table, rowid, old) |
(UPDATE, table, rowid, rowid_new, old, columns, values) | (OPAQUE, table, rowid, rowid_new, op)"""


class Images(Enum):
    """How much of an old row a record carries."""

    FULL = "full"
    """The whole row, so that replicas can verify it and transactions can be undone."""
    MINIMAL = "minimal"
    """Only the row's key."""


class TableMap(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Describes the table to which `number` refers in this step."""

    number: int
    name: str
    columns: tuple[str, ...]
    key: tuple[int, ...]
    """The primary key columns of a WITHOUT ROWID table. Empty if rows are identified by rowid."""
    stored: tuple[int, ...]
    """Generated columns, which appear in row images but are never written."""
    alias: int | None
    """The column that is the rowid (INTEGER PRIMARY KEY)."""
    primary: tuple[int, ...] = ()
    """The columns of any other primary key, for the change feed. Old records lack it."""


class Insert(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=INSERT):
    table: int
    rowid: int
    values: tuple[Cell, ...]


class Delete(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=DELETE):
    table: int
    rowid: int
    old: tuple[Cell, ...] | None


class Update(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=UPDATE):
    table: int
    rowid: int
    rowid_new: int
    old: tuple[Cell, ...] | None
    columns: tuple[int, ...]
    """The changed columns, in the same order as `values`."""
    values: tuple[Cell, ...]


Row = Insert | Delete | Update


class Rows(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=0):
    """Row changes, all of which must be applied in this order."""

    tables: tuple[msgspec.Raw, ...]
    """Encoded `TableMap`s. They are kept as bytes so that known ones need not be decoded again."""
    rows: list[Row]

    @property
    def maps(self) -> dict[int, TableMap]:
        decoded = map(decode_table, self.tables)
        return {each.number: each for each in decoded}


class Statement(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A statement to replay, with all its inputs other than the database."""

    sql: str
    params: list[Cell] | dict[str, Cell]
    now_ms: int
    seed: int
    last_insert_rowid: int
    """The value before the statement ran."""
    rows_affected: int
    rows_digest: int
    """A digest of all changed rows, including by triggers and cascades, to detect divergence."""


class Ddl(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A schema change, or another statement that every node runs itself."""

    sql: str


class StatementWithPragmas(Statement, frozen=True, tag=4):
    """A statement that ran with other pragmas than the defaults."""

    pragmas: dict[str, int]


class DdlWithPragmas(Ddl, frozen=True, tag=5):
    """A schema change whose result depends on these pragmas."""

    pragmas: dict[str, int]


class Counter(msgspec.Struct, frozen=True, array_like=True):
    """A row of `sqlite_sequence` before and after a change, with None if it is absent."""

    rowid: int
    old: tuple[Cell, Cell] | None
    new: tuple[Cell, Cell] | None


class Counters(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Changes to AUTOINCREMENT counters, which no hook reports. Ignored inserts cause them too."""

    counters: list[Counter]


class Published(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=8):
    """Messages for linked sites, each with its stamp. Replicas skip it."""

    stamps: list[int]
    messages: list[bytes]


Step = Rows | Statement | Ddl | Counters | StatementWithPragmas | DdlWithPragmas | Published
_NoRows = Statement | Ddl | Counters | StatementWithPragmas | DdlWithPragmas | Published

Event = RowTuple | Statement | Ddl | Counters | Published
"""A change as the writer records it."""

_ENCODER = msgspec.msgpack.Encoder()
_TABLES = msgspec.msgpack.Decoder(TableMap)
_DECODER = msgspec.msgpack.Decoder(list[Step])
encode = _ENCODER.encode


def table_bytes(table: TableMap) -> msgspec.Raw:
    """Encode a table map once, for reuse in every record that refers to the table."""
    return msgspec.Raw(_ENCODER.encode(table))


def decode_table(raw: msgspec.Raw) -> TableMap:
    """Decode a table map, or raise `Corrupt`."""
    try:
        return _TABLES.decode(raw)
    except msgspec.DecodeError as error:
        raise _unreadable(raw, error) from error


def encode_events(events: Iterable[Event], tables: Mapping[int, msgspec.Raw]) -> bytes:
    """Encode a transaction's changes in order. Consecutive rows form one step."""
    steps: list[object] = []
    rows: list[RowTuple] = []
    for event in events:
        if type(event) is tuple:
            rows.append(event)
            continue
        if rows:
            steps.append(_rows_step(rows, tables))
            rows = []
        steps.append(event)
    if rows:
        steps.append(_rows_step(rows, tables))
    return encode(steps)


def decode_events(payload: bytes) -> list[Event]:
    """The inverse of `encode_events`, except that a row's values come back as lists."""
    events: list[Event] = []
    for step in msgspec.msgpack.decode(payload):
        # A step is an array that begins with its tag. `Rows` is `[0, tables, rows]`.
        if step[0] == 0:
            events += map(tuple, step[2])
        else:
            events.append(msgspec.convert(step, _NoRows))
    return events


def kind_of(events: Iterable[Event]) -> record.Kind:
    """Return the kind of record for these events: DDL, or else STATEMENT, or else ROWS."""
    types = set(map(type, events))
    if types <= {tuple, Published}:
        return record.Kind.ROWS
    if any(issubclass(each, Ddl) for each in types):
        return record.Kind.DDL
    has_statement = any(issubclass(each, Statement) for each in types)
    return record.Kind.STATEMENT if has_statement else record.Kind.ROWS


def _rows_step(rows: list[RowTuple], tables: Mapping[int, msgspec.Raw]) -> object:
    """Build a `Rows` step as a plain tuple, with the maps of the tables that it uses."""
    maps = {row[1]: tables[row[1]] for row in rows}  # type: ignore[index]  # Row[1] is a number.
    return (0, tuple(maps.values()), rows)


def decode(payload: bytes) -> list[Step]:
    """Decode a record's payload, or raise `Corrupt`."""
    try:
        return _DECODER.decode(payload)
    except msgspec.DecodeError as error:  # Includes `ValidationError`.
        raise _unreadable(payload, error) from error


def _unreadable(data: bytes | msgspec.Raw, error: Exception) -> Corrupt:
    return Corrupt(
        f"a change of {len(bytes(data))} bytes cannot be read: {error}",
        hint="It may come from a newer release. Upgrade this node or clone it.",
    )


def digest(rows: Iterable[RowTuple], names: Mapping[int, str]) -> int:
    """A digest of row changes that is independent of their order and of local table numbers.

    It is the sum of the CRCs of (table name, tag, remaining fields) for all rows.
    """
    total = 0
    for row in rows:
        named = (names[row[1]], row[0], row[2:])  # type: ignore[index]  # Row[1] is a number.
        total += zlib.crc32(encode(named))
    return total & 0xFFFF_FFFF
