"""The binary format of log events: their header, their types and a few fields of their bodies."""

import os
import struct
import zlib
from collections.abc import Iterator
from typing import IO, NamedTuple

MAGIC = b"\xfebin"
"""The first bytes of a log file. The first event follows them."""

HEADER = struct.Struct("<IBIIIH")
"""An event's time, type, server id, size, end offset and flags."""
FLAGS_OFFSET = 17
FILE_IN_USE = 0x01
"""A flag of a file's first event, which the server clears when it closes the file."""

# The event types of both servers.
QUERY = 2
STOP = 3
ROTATE = 4
FORMAT_DESCRIPTION = 15
XID = 16
LOAD_DATA = 18
TABLE_MAP = 19
INCIDENT = 26
XA_PREPARE = 38

# MySQL's own event types.
MYSQL_ROWS_QUERY = 29
MYSQL_GTID = 33
MYSQL_PREVIOUS_GTIDS = 35
COMPRESSED_TRANSACTION = 40
MYSQL_TAGGED_GTID = 42

# MariaDB's own event types.
MARIADB_ROWS_QUERY = 160
CHECKPOINT = 161
MARIADB_GTID = 162
GTID_LIST = 163
COMPRESSED_QUERY = 165

GTIDS = (MARIADB_GTID, MYSQL_GTID, MYSQL_TAGGED_GTID)
QUERIES = (QUERY, COMPRESSED_QUERY)
FRAMING = (FORMAT_DESCRIPTION, ROTATE, STOP, CHECKPOINT, GTID_LIST, MYSQL_PREVIOUS_GTIDS)
"""The events that describe the log itself. In a relay log, they can interrupt a transaction."""
ROW_VERBS = {
    **dict.fromkeys((23, 30, 166, 169), "INSERT INTO"),
    **dict.fromkeys((24, 31, 39, 167, 170), "UPDATE"),
    **dict.fromkeys((25, 32, 168, 171), "DELETE FROM"),
}
"""The types of row events, in their plain, partial and compressed forms."""

MARIADB_GTID_BODY = struct.Struct("<QI")
"""The sequence and domain at the start of the body of MariaDB's GTID event."""
MARIADB_GTID_FLAGS_OFFSET = 12
STANDALONE = 0x01
"""A flag of MariaDB's GTID event: the transaction is one statement, without a closing event."""
GROUP_COMMIT = 0x02
"""A flag of MariaDB's GTID event: the ID of a group of commits follows the flags."""
TRANSACTIONAL = 0x04
"""A flag of MariaDB's GTID event: the transaction changes only tables that can roll back."""
DDL = 0x20
"""A flag of MariaDB's GTID event: a parallel applier runs nothing beside the transaction."""

QUERY_BYTES_MAX = 1 << 16
"""How much of a statement's event is read."""


class Event(NamedTuple):
    """An event's byte range in its file, and the fields of its header."""

    start: int
    end: int
    kind: int
    server_id: int
    time_s: int

    def read(self, file: IO[bytes]) -> bytes:
        file.seek(self.start)
        return file.read(self.end - self.start)


def events_in(file: IO[bytes], offset: int = len(MAGIC)) -> Iterator[Event]:
    """Yield the events from `offset` on that have their full size, with the file at their body."""
    file_size = file.seek(0, os.SEEK_END)
    file.seek(offset)
    while len(header := file.read(HEADER.size)) == HEADER.size:
        time_s, kind, server_id, size, _, _ = HEADER.unpack(header)
        if not HEADER.size <= size <= file_size - offset:
            return
        yield Event(offset, offset + size, kind, server_id, time_s)
        offset = file.seek(offset + size)


def intact_events(
    file: IO[bytes], offset: int = len(MAGIC), description: bytes = b""
) -> Iterator[tuple[Event, bytes]]:
    """Yield the events with their bytes, up to the first that is not intact."""
    for event in events_in(file, offset):
        content = event.read(file)
        if event.kind == FORMAT_DESCRIPTION:
            content = description = as_closed(content)
        if not is_intact(content, description):
            return
        yield event, content


def is_intact(event: bytes, description: bytes) -> bool:
    """Whether an event passes the checksum that the format description before it calls for.

    After a power failure, an event can have its full size without its contents.
    """
    if not description or not checksum_bytes(description):
        return bool(description)
    return zlib.crc32(memoryview(event)[:-4]) == int.from_bytes(event[-4:], "little")


def as_closed(description: bytes) -> bytes:
    """Return a format description event as it is once the server has closed its file."""
    closed = bytearray(description)
    closed[FLAGS_OFFSET] &= ~FILE_IN_USE
    return bytes(closed)


def checksum_bytes(description: bytes) -> int:
    """Return the size of the checksum of the events that follow a format description event."""
    return 4 if description[-5] else 0  # This byte names the checksum algorithm.


def with_checksum(event: bytes, description: bytes) -> bytes:
    """Append the checksum, if the format has one. The size in the header must include it."""
    return event + zlib.crc32(event).to_bytes(4, "little")[: checksum_bytes(description)]


def new_event(kind: int, body: bytes, description: bytes, server_id: int, flags: int = 0) -> bytes:
    """Return an event without a time or a position."""
    size = HEADER.size + len(body) + checksum_bytes(description)
    return with_checksum(HEADER.pack(0, kind, server_id, size, 0, flags) + body, description)


def listed_sequence(gtid_list: bytes, domain: int) -> int | None:
    """Return the highest sequence of a domain in the body of a `GTID_LIST` event."""
    # The top four bits of the count are flags. Each GTID has a domain, a server ID and a sequence.
    count = int.from_bytes(gtid_list[:4], "little") & 0x0FFFFFFF
    gtids = struct.iter_unpack("<I4xQ", gtid_list[4 : 4 + 16 * count])
    return max((sequence for listed, sequence in gtids if listed == domain), default=None)


def query_text(body: bytes) -> bytes:
    """Return the statement in the body of a `QUERY` event."""
    # The text follows 13 fixed bytes, the status variables, and the database's name with a zero.
    schema_size, status_size = struct.unpack_from("<8xB2xH", body)
    return body[13 + status_size + schema_size + 1 :]


def statement_text(kind: int, body: bytes, bytes_max: int = 0) -> bytes:
    """Return the statement of one of the `QUERIES`. `bytes_max` limits a compressed one."""
    text = query_text(body)
    return uncompressed(text, bytes_max) if kind == COMPRESSED_QUERY else text


def uncompressed(data: bytes, bytes_max: int = 0) -> bytes:
    """Expand a statement or rows that MariaDB has compressed, as far as `data` has them."""
    # Skip the plain length, whose own size is in the first byte.
    return zlib.decompressobj().decompress(data[1 + (data[0] & 7) :], bytes_max)


def mapped_table(body: bytes) -> tuple[bytes, bytes]:
    """Return the database and the table that the body of a `TABLE_MAP` event names."""
    # They follow a table ID of six bytes and two of flags. Each has its length before it.
    schema, table, _ = body[8:].split(b"\0", 2)
    return schema[1:], table[1:]
