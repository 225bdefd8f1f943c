"""The binary format of log events: their header, their types and a few fields of their bodies."""

import struct
import zlib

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
