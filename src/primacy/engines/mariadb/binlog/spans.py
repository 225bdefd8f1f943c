"""Finds the transactions in a binary log file of MariaDB or MySQL.

The servers' own tools print a log as text, but cannot cut it into binary pieces. Only the framing
is read here: rows are not decoded, and the server verifies the checksums during a restore.
"""

from collections.abc import Iterator
from itertools import islice
from typing import IO, NamedTuple

from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.events import (
    HEADER,
    MAGIC,
    QUERY_BYTES_MAX,
    checksum_bytes,
    query_text,
)
from primacy.errors import Corrupt

_ENDINGS = (events.XID, events.INCIDENT, events.XA_PREPARE, events.COMPRESSED_TRANSACTION)


class Span(NamedTuple):
    """The byte range of a complete transaction, with the fields of its GTID event.

    `kind` is that event's type, and `gtid` its body.
    """

    start: int
    end: int
    kind: int
    server_id: int
    time_s: int
    gtid: bytes


class BinlogFile:
    """An open log file, which the server may still be writing."""

    def __init__(self, file: IO[bytes]) -> None:
        """Raises `EOFError` if the server has not finished the file's first two events."""
        self._file = file
        if self._read(len(MAGIC)) != MAGIC:
            raise Corrupt(f"{file.name} is not a binary log", hint="Turn log encryption off.")
        first = [each.read(file) for each in islice(events.events_in(file), 2)]
        if len(first) < 2:
            raise EOFError
        self.description = events.as_closed(first[0])
        self._checksum_bytes = checksum_bytes(self.description)
        self.previous = first[1][HEADER.size :]
        """The body of the event that lists the GTIDs of earlier files."""

    def spans(self, offset: int = len(MAGIC)) -> Iterator[Span]:
        """Yield the transactions from `offset` on. An incomplete one at the end is left out."""
        opened = None
        # A group has a closing event. Any other transaction is a single statement, such as DDL.
        is_group = False
        for start, end, kind, server_id, time_s in events.events_in(self._file, offset):
            body_size = end - start - HEADER.size - self._checksum_bytes
            is_last = kind in _ENDINGS
            if kind in events.GTIDS:
                if opened is not None:
                    raise Corrupt(
                        f"the transaction at byte {opened.start} of {self._file.name} has no end",
                        hint="Switch over to another node.",
                    )
                opened = Span(start, 0, kind, server_id, time_s, self._read(body_size))
                is_group = (
                    kind == events.MARIADB_GTID
                    and not opened.gtid[events.MARIADB_GTID_FLAGS_OFFSET] & events.STANDALONE
                )
            elif kind in events.QUERIES:
                text = query_text(self._read(min(body_size, QUERY_BYTES_MAX)))
                is_group = is_group or text == b"BEGIN" or text.startswith(b"XA START")
                is_last = not is_group or text in (b"COMMIT", b"ROLLBACK")
            if is_last and opened is not None:
                yield Span(opened.start, end, *opened[2:])
                opened = None

    def _read(self, size: int) -> bytes:
        data = self._file.read(max(size, 0))
        if len(data) != size:
            raise EOFError
        return data
