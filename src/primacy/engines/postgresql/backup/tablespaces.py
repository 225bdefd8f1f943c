"""Keeps the tablespaces in archived WAL inside the restored directory.

The server replays CREATE TABLESPACE with its original path, where a running server may keep its
tables. With an empty path, it makes a directory in `pg_tblspc` instead. After the replay, the
contents are moved to the default tablespace, since a cluster supports no other.
"""

import re
import struct
from collections.abc import Callable, Iterator
from itertools import takewhile

from primacy.engines.postgresql.backup.records import PAGE_BYTES, Record, WalRange
from primacy.sqlwire import quoting

# The resource manager and the operation of the record for CREATE TABLESPACE.
_TABLESPACE = 5
_CREATE = 0x00
_OID_BYTES = 4
# The layout of a record's header.
_CHECKSUM_OFFSET = 20
_HEADER_BYTES = 24
_MANAGER_OFFSET = 17
_LOOKAHEAD_BYTES = 64
_LIKE_A_CREATION = re.compile(rb"\x05\0\0....(?:\xff.|\xfe....)..../", re.DOTALL)
"""Matches such a record from its resource manager to the first character of the path: padding, the
checksum, the short or long header of the main data, the tablespace's OID, and a slash.
"""
_BLANK = bytes(PAGE_BYTES - 24)
"""The contents of the pages after a switch of segments, which ends each backup of a primary."""
_CASTAGNOLI = 0x82F63B78
"""The polynomial of CRC-32C, the checksum of WAL records."""

# OIDs from 16384 on are those of users' objects.
NAMES = "SELECT encode(textsend(spcname), 'hex') AS result FROM pg_tablespace WHERE oid >= 16384"
_GATHER = (
    "DO $$ DECLARE s record; kind text; BEGIN FOR s IN SELECT t.spcname, d.spcname AS home"
    " FROM pg_tablespace t, pg_database JOIN pg_tablespace d ON d.oid = dattablespace"
    " WHERE datname = current_database() AND t.oid <> d.oid AND t.spcname <> 'pg_global' LOOP"
    " FOREACH kind IN ARRAY ARRAY['TABLE', 'INDEX', 'MATERIALIZED VIEW'] LOOP EXECUTE"
    " format('ALTER %s ALL IN TABLESPACE %I SET TABLESPACE %I NOWAIT', kind, s.spcname, s.home);"
    " END LOOP; END LOOP; END $$"
)
"""Moves all relations of the current database into that database's own tablespace."""
_DATABASES = "SELECT encode(textsend(datname), 'hex') AS result FROM pg_database"

Query = Callable[[str | None, str], list[str]]
"""Runs a line of SQL in a database, or in any, and returns the names in its column `result`."""


def redirections(wal: WalRange, until: int) -> Iterator[tuple[int, int]]:
    """Yield the LSN and new value of each byte that must change for the records before `until`.

    Parsing every record would take longer than the replay, so only likely pages are parsed.
    """
    for page in range(wal.start, until, PAGE_BYTES):
        if (content := wal.page_content(page)) == _BLANK:
            continue
        ahead = wal.page_content(page + PAGE_BYTES)[:_LOOKAHEAD_BYTES]
        if _LIKE_A_CREATION.search(content + ahead, _MANAGER_OFFSET):
            limit = page + PAGE_BYTES
            for record in takewhile(lambda each: each.start < limit, wal.records_from_page(page)):  # noqa: B023 - used at once.
                if (record.manager, record.info & 0xF0) == (_TABLESPACE, _CREATE):
                    yield from _without_path(wal, record)


def _without_path(wal: WalRange, record: Record) -> Iterator[tuple[int, int]]:
    """Yield the changes that empty a record's path and correct its checksum, byte by byte."""
    path_offset = len(record.body) - len(record.decode()[1]) + _OID_BYTES
    body = record.body[:path_offset] + b"\0" + record.body[path_offset + 1 :]
    checksum = crc32c(body + wal.read(record.start, _CHECKSUM_OFFSET)[0])
    changes = dict(enumerate(struct.pack("=I", checksum), _CHECKSUM_OFFSET))
    for offset, value in (changes | {_HEADER_BYTES + path_offset: 0}).items():
        # A page header may lie within the record, so `read` finds the byte's LSN.
        yield wal.read(record.start, offset + 1)[1] - 1, value


def crc32c(data: bytes) -> int:
    value = 0xFFFFFFFF
    for byte in data:
        value ^= byte
        for _ in range(8):
            value = value >> 1 ^ _CASTAGNOLI * (value & 1)
    return value ^ 0xFFFFFFFF


def dissolve(query: Query, names: list[str]) -> None:
    """Move everything to the default tablespace, and drop the others."""
    # A `datconnlimit` of -2 marks a database whose DROP was interrupted.
    databases = query(None, f"{_DATABASES} WHERE datconnlimit <> -2")
    for database in databases:
        query(database, _GATHER)
    for database in query(None, f"{_DATABASES} WHERE dattablespace >= 16384"):
        # A database cannot be moved by a session that is connected to it.
        other = next(each for each in databases if each != database)
        query(other, f"ALTER DATABASE {quoted(database)} SET TABLESPACE pg_default")
    for name in names:
        query(None, f"DROP TABLESPACE {quoted(name)}")


def quoted(name: str) -> str:
    """Quote an identifier for single-user mode, in which a line break needs a backslash."""
    return quoting.quoted(name).replace("\n", "\\\n")
