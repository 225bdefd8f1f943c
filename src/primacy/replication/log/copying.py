"""Copies records from the log of a running server, without locking it or involving the server.

The backup process uses this to archive the log. It reads the segment files directly, verifies each
record's checksum, and leaves out the sync marks, which belong to one file (see `segments.py`).
"""

import struct
import zlib
from pathlib import Path
from typing import IO

from primacy.replication.log.reader import Purged
from primacy.replication.log.record import HEADER_BYTES, RECORD_BYTES_MAX, Header, header_at
from primacy.replication.log.segments import (
    MARK_BYTES,
    Head,
    corrupt,
    file_numbers,
    file_path,
    read_head,
)

_PREFIX = struct.Struct("<II")
"""The length and the checksum, with which both records and sync marks begin."""


class LogCopier:
    """Copies successive ranges of records from one log.

    It remembers where it stopped, so it must be replaced if the log is truncated.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._resume_point = (0, 0, 0)
        """The segment's salt, the index of the last record copied, and the offset after it."""

    def copy(self, after: int, until: int, out: IO[bytes], bytes_max: int) -> Header:
        """Write the records after index `after` to `out`, and return the last one's header.

        It copies at least one record, and stops at `until`, at about `bytes_max` or at the end of a
        segment. The records up to `until` must have been written in full.
        """
        head = self._find_head(after)
        path = file_path(self._directory, head.number)
        salt, index, offset = self._resume_point
        # The salt is a random number that identifies a file. Start from the file's first record
        # unless the previous call stopped in the same file, before the wanted records.
        if salt != head.salt or index > after:
            index, offset = head.before.index, head.first_offset
        copied = bytearray()
        last_record = b""
        with path.open("rb", buffering=1 << 18) as file:
            file.seek(offset)
            # Each entry begins with the 8 bytes of `_PREFIX`, and `rest` is what follows them.
            while index < until and len(copied) < bytes_max and (prefix := file.read(8)):
                # A prefix that was cut short is padded, and then fails the checks below.
                length, checksum = _PREFIX.unpack(prefix.ljust(8))
                is_valid = length == MARK_BYTES or HEADER_BYTES <= length <= RECORD_BYTES_MAX
                if not is_valid or zlib.crc32(rest := file.read(length - 8), length) != checksum:
                    raise corrupt(path, offset, f"record {index + 1} is damaged")
                offset += length
                # A sync mark has no index. A record gets the next one, and is copied if wanted.
                if length != MARK_BYTES and (index := index + 1) > after:
                    last_record = prefix + rest
                    copied += last_record
        if not last_record or header_at(last_record).index != index:
            raise corrupt(path, offset, f"the records after {after} are incomplete")
        out.write(copied)
        self._resume_point = (head.salt, index, offset)
        return header_at(last_record)

    def _find_head(self, after: int) -> Head:
        """The header of the file that has the record after `after`. Raises `Purged` if none has."""
        head = None
        for number in reversed(file_numbers(self._directory)):
            head = read_head(file_path(self._directory, number), number)
            if head.before.index <= after:
                return head
        if head is None:
            raise FileNotFoundError(f"there is no log in {self._directory}")
        raise Purged(after=after, first=head.before)
