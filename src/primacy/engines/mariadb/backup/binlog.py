"""Finds the transactions in a binary log file of MariaDB or MySQL.

The servers' own tools print a log as text, but cannot cut it into binary pieces. Only the framing
is read here: rows are never decoded, and the server verifies the checksums during a restore.
"""

import os
import struct
from collections.abc import Iterator
from typing import IO, NamedTuple

from primacy.errors import Corrupt

MAGIC = b"\xfebin"
HEADER = struct.Struct("<IB4xI6x")
"""An event's time, type and size."""
QUERY, COMPRESSED_QUERY, COMPRESSED_TRANSACTION = 2, 165, 40
MARIADB_GTID, MYSQL_GTID, MYSQL_TAGGED_GTID = 162, 33, 42
QUERY_BYTES_MAX = 1 << 16

_GTIDS = (MARIADB_GTID, MYSQL_GTID, MYSQL_TAGGED_GTID)
_XID, _INCIDENT, _XA_PREPARE = 16, 26, 38
_ENDINGS = (_XID, _INCIDENT, _XA_PREPARE, COMPRESSED_TRANSACTION)
_FLAGS_AT, _IN_USE, _STANDALONE = 17, 0x01, 0x01


class Span(NamedTuple):
    """The byte range of a complete transaction, with the fields of its GTID event."""

    start: int
    end: int
    kind: int
    time_s: int
    gtid: bytes


def checksum_bytes(description: bytes) -> int:
    """Return the size of the checksum of the events that follow a format description event."""
    return 4 if description[-5] else 0


def query_text(body: bytes) -> bytes:
    schema_size, status_size = struct.unpack_from("<8xB2xH", body)
    return body[13 + status_size + schema_size + 1 :]


class BinlogFile:
    """An open log file, which the server may still be writing."""

    def __init__(self, file: IO[bytes]) -> None:
        """Raises `EOFError` if the server has not finished the file's first two events."""
        self._file = file
        if self._read(len(MAGIC)) != MAGIC:
            raise Corrupt(f"{file.name} is not a binary log", hint="Turn log encryption off.")
        description = bytearray(self._event())
        description[_FLAGS_AT] &= ~_IN_USE
        self.description = bytes(description)
        self._checksum_bytes = checksum_bytes(self.description)
        self.previous = self._event()[HEADER.size :]
        """The body of the event that lists the GTIDs of earlier files."""

    def spans(self, offset: int = len(MAGIC)) -> Iterator[Span]:
        """Yield the transactions from `offset` on. An incomplete one at the end is left out."""
        file, opened, is_group = self._file, None, False
        file_size = file.seek(0, os.SEEK_END)
        while offset + HEADER.size <= file_size:
            file.seek(start := offset)
            time_s, kind, size = HEADER.unpack(self._read(HEADER.size))
            if size < HEADER.size or (offset := start + size) > file_size:
                return
            body_size, is_last = size - HEADER.size - self._checksum_bytes, kind in _ENDINGS
            if kind in _GTIDS:
                if opened is not None:
                    raise Corrupt(
                        f"the transaction at byte {opened.start} of {file.name} has no end",
                        hint="Switch over to another node.",
                    )
                opened = Span(start, 0, kind, time_s, self._read(body_size))
                is_group = kind == MARIADB_GTID and not opened.gtid[12] & _STANDALONE
            elif kind in (QUERY, COMPRESSED_QUERY):
                text = query_text(self._read(min(body_size, QUERY_BYTES_MAX)))
                is_group = is_group or text == b"BEGIN" or text.startswith(b"XA START")
                is_last = not is_group or text in (b"COMMIT", b"ROLLBACK")
            if is_last and opened is not None:
                yield Span(opened.start, offset, opened.kind, opened.time_s, opened.gtid)
                opened = None

    def _event(self) -> bytes:
        header = self._read(HEADER.size)
        return header + self._read(HEADER.unpack(header)[2] - HEADER.size)

    def _read(self, size: int) -> bytes:
        data = self._file.read(max(size, 0))
        if len(data) != size:
            raise EOFError
        return data
