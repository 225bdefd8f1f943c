"""Splits MariaDB's row events into rows, and builds such events for the BINLOG statement.

Values stay in the log's encoding. Applying them as events is exact for every type, and runs no
triggers.

A *table map* event gives a table's name and column types. Each row event after it has a table id of
six bytes, two bytes of flags, the number of columns, a bitmap of those present, and the *images*:
one for each inserted or deleted row, and two for each updated one. An image is a bitmap of NULLs
followed by the other values, without separators. Splitting it thus needs only each type's size.
"""

import zlib
from base64 import b64encode
from collections.abc import Iterator, Sequence
from io import BytesIO
from typing import NamedTuple

import pymysql
from pymysql.constants import ER
from pymysql.constants import FIELD_TYPE as TYPE

from primacy.engines.mariadb.binlog.events import HEADER, TABLE_MAP, checksum_bytes, uncompressed
from primacy.engines.mariadb.connection import Connection, integer, rows
from primacy.engines.mariadb.errors import code_of
from primacy.errors import Conflict
from primacy.sqlwire.table_names import TableName

# These are the type codes of the row events. `COMPRESSED` maps each compressed type to its own.
WRITE = 23
UPDATE = 24
DELETE = 25
COMPRESSED = {166: WRITE, 167: UPDATE, 168: DELETE}
NO_FOREIGN_KEY_CHECKS = 0x02
NO_CHECK_CONSTRAINTS = 0x80
DISPLACING = NO_FOREIGN_KEY_CHECKS | NO_CHECK_CONSTRAINTS
"""The flags of an insert that removes the rows that have its unique values. The server logs these
removals with the same flags, which tells them apart from a client's deletes."""

Image = tuple[bytes | None, ...]
"""The encoded values of a row."""

_ENDS_STATEMENT = 0x01
_TABLE_ID = (1).to_bytes(6, "little")
_FIXED_BYTES = {TYPE.TINY: 1, TYPE.SHORT: 2, TYPE.INT24: 3, TYPE.LONG: 4, TYPE.LONGLONG: 8}
_FIXED_BYTES |= {TYPE.YEAR: 1, TYPE.DATE: 3, TYPE.TIME: 3, TYPE.TIMESTAMP: 4, TYPE.DATETIME: 8}
_WHOLE_SECONDS_BYTES = {17: 4, 18: 5, 19: 3}
"""TIMESTAMP, DATETIME and TIME in the format that allows fractions."""
_COMPRESSED_BLOB = 140
_COMPRESSED_VARCHAR = 141


class Table(NamedTuple):
    database: str
    name: str
    columns: bytes
    """The rest of the table map event: the number of columns and their types."""

    @classmethod
    def parse(cls, body: bytes) -> Table:
        data = BytesIO(body[8:])
        # Each name has a byte for its length before it, and a zero after it.
        names = [data.read(data.read(1)[0] + 1)[:-1] for _ in range(2)]
        database, name = (each.decode(errors="backslashreplace") for each in names)
        return cls(database, name, data.read())

    @property
    def width(self) -> int:
        return _read_count(BytesIO(self.columns))

    @property
    def table_name(self) -> TableName:
        return TableName(self.database, self.name)

    @property
    def label(self) -> str:
        return f"{self.database}.{self.name}"


class RowEvent(NamedTuple):
    table: Table
    kind: int
    flags: int
    images: bytes

    @classmethod
    def parse(cls, table: Table, kind: int, body: bytes) -> RowEvent | None:
        """Return None if the event leaves out columns."""
        data = BytesIO(body[8:])
        plain_kind = COMPRESSED.get(kind, kind)
        width = _read_count(data)
        for _ in range(2 if plain_kind == UPDATE else 1):
            # Every column's bit must be set. An update has a bitmap for each of its two images.
            if ~_read_bitmap(data, width) & ((1 << width) - 1):
                return None
        images = data.read()
        if kind in COMPRESSED:
            images = uncompressed(images)
        return cls(table, plain_kind, int.from_bytes(body[6:8], "little"), images)

    @property
    def is_displacing(self) -> bool:
        return self.flags & DISPLACING == DISPLACING

    def changes(self) -> Iterator[tuple[Image | None, Image | None]]:
        """Yield each row before and after its change."""
        data = BytesIO(self.images)
        sizes = _sizes(self.table)
        while data.tell() < len(self.images):
            before = None if self.kind == WRITE else _read_image(data, sizes)
            yield before, None if self.kind == DELETE else _read_image(data, sizes)


class RowWriter:
    """Applies row events in a session. The global `slave_exec_mode` governs them."""

    def __init__(self, sql: Connection, description: bytes) -> None:
        """`description` is the first event of one of the server's log files."""
        self._sql = sql
        self._has_checksums = bool(checksum_bytes(description))
        self._server_id = integer(sql, "SELECT @@session.server_id")
        self._time_s = integer(sql, "SELECT UNIX_TIMESTAMP()")
        rows(sql, "SET binlog_annotate_row_events = OFF")
        rows(sql, "BINLOG %s", b64encode(description).decode())

    def write(
        self, table: Table, kind: int, images: Sequence[Image | None], flags: int = 0
    ) -> None:
        """Insert or delete rows, without checking foreign keys or cascading."""
        if packed := b"".join(_packed(each) for each in images if each):
            self.apply(RowEvent(table, kind, flags | NO_FOREIGN_KEY_CHECKS, packed))

    def try_write(self, table: Table, kind: int, image: Image | None) -> bool:
        """Return False for a duplicate value or a missing row. Call it inside a transaction."""
        try:
            self.write(table, kind, [image])
        except pymysql.MySQLError as error:
            is_expected = code_of(error) in (ER.DUP_ENTRY, ER.KEY_NOT_FOUND)
            if not is_expected or not integer(self._sql, "SELECT @@in_transaction"):
                raise
            return False
        return True

    def fits(self, table: Table, image: Image | None) -> bool:
        """Try to insert a row, and delete it again."""
        if is_inserted := self.try_write(table, WRITE, image):
            self.write(table, DELETE, [image])
        return is_inserted

    def apply(self, event: RowEvent) -> None:
        """Send a row event with its table map to the server, in one BINLOG statement."""
        table = event.table
        names = (each.encode() for each in (table.database, table.name))
        table_map = b"".join(bytes([len(each)]) + each + b"\0" for each in names) + table.columns
        # The number of columns is copied in its encoded form, of one byte or three.
        encoded_width = table.columns[: 1 if table.width < 251 else 3]
        column_bitmaps = b"\xff" * ((table.width + 7) // 8) * (2 if event.kind == UPDATE else 1)
        data = self._framed(TABLE_MAP, 1, table_map) + self._framed(
            event.kind, event.flags | _ENDS_STATEMENT, encoded_width + column_bitmaps + event.images
        )
        rows(self._sql, "BINLOG %s", b64encode(data).decode())

    def _framed(self, kind: int, flags: int, rest: bytes) -> bytes:
        """Build a whole event from its body after the table id and the flags."""
        body = _TABLE_ID + flags.to_bytes(2, "little") + rest
        size = HEADER.size + len(body) + (4 if self._has_checksums else 0)
        event = HEADER.pack(self._time_s, kind, self._server_id, size, 0, 0) + body
        return event + (zlib.crc32(event).to_bytes(4, "little") if self._has_checksums else b"")


def length_prefixes(table: Table) -> list[int]:
    """How many bytes at the start of each column's values state their length."""
    return [size.prefix for size in _sizes(table)]


class _Size(NamedTuple):
    """A value has either a fixed size, or a prefix that states its length."""

    fixed: int = 0
    prefix: int = 0


def _sizes(table: Table) -> list[_Size]:
    data = BytesIO(table.columns)
    kinds = data.read(_read_count(data))
    metadata = BytesIO(data.read(_read_count(data)))
    return [_size(kind, metadata) for kind in kinds]


def _size(kind: int, metadata: BytesIO) -> _Size:
    """Return the size of a column's values, and consume its 0 to 2 bytes of `metadata`."""
    if kind in _FIXED_BYTES:
        return _Size(_FIXED_BYTES[kind])
    first_byte = metadata.read(1)[0]
    if kind in _WHOLE_SECONDS_BYTES:  # The metadata counts fractional digits, two to a byte.
        return _Size(_WHOLE_SECONDS_BYTES[kind] + (first_byte + 1) // 2)
    if kind in (TYPE.FLOAT, TYPE.DOUBLE):
        return _Size(first_byte)
    if kind in (TYPE.BLOB, TYPE.GEOMETRY, _COMPRESSED_BLOB):
        return _Size(prefix=first_byte)
    return _size_from_pair(kind, first_byte, metadata.read(1)[0])


def _size_from_pair(kind: int, first: int, second: int) -> _Size:
    """Return the size for a type with two bytes of metadata.

    They are a VARCHAR's maximum length with the low byte first, a BIT's odd bits and whole bytes, a
    DECIMAL's precision and scale, or a STRING's real type and length.
    """
    if kind in (TYPE.VARCHAR, _COMPRESSED_VARCHAR):
        return _Size(prefix=2 if second else 1)
    if kind == TYPE.BIT:
        return _Size(second + bool(first))
    if kind == TYPE.NEWDECIMAL:  # Nine digits take four bytes, on each side of the point.
        return _Size(sum(n // 9 * 4 + (n % 9 + 1) // 2 for n in (first - second, second)))
    if kind == TYPE.STRING and first in (TYPE.ENUM, TYPE.SET):
        return _Size(second)
    if kind == TYPE.STRING:  # The high bits of a length above 255 are folded into `first`.
        return _Size(prefix=1 if first == TYPE.STRING else 2)
    raise Conflict(f"the log has the unknown column type {kind}", hint="Upgrade primacy.")


def _read_count(data: BytesIO) -> int:
    """Read a length-encoded integer of one or three bytes."""
    first = data.read(1)[0]
    return first if first < 251 else int.from_bytes(data.read(2), "little")


def _read_bitmap(data: BytesIO, width: int) -> int:
    return int.from_bytes(data.read((width + 7) // 8), "little")


def _read_image(data: BytesIO, sizes: Sequence[_Size]) -> Image:
    def read(size: _Size) -> bytes:
        prefix = data.read(size.prefix)
        return prefix + data.read(size.fixed + int.from_bytes(prefix, "little"))

    nulls = _read_bitmap(data, len(sizes))
    return tuple(None if nulls >> at & 1 else read(size) for at, size in enumerate(sizes))


def _packed(image: Image) -> bytes:
    nulls = sum(1 << at for at, each in enumerate(image) if each is None)
    return nulls.to_bytes((len(image) + 7) // 8, "little") + b"".join(filter(None, image))
