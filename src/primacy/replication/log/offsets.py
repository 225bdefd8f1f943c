"""Finds and reads records in a segment file by their log index.

Records vary in size, and have sync marks between them (see `segments.py`), so an offset cannot be
computed from an index. Each file therefore has a `SparseIndex` in memory. A lookup starts at the
nearest earlier entry, and steps from one length field to the next. It scans at most `EVERY_BYTES`
or one sync's worth of records.

`frames` yields single records, and `collect` returns a range of them for a replica. Only
`intact_prefix` verifies checksums.

A *sync mark* is a short filler that a sync leaves in the file, and that has no index. It is told
from a record by its length field, `MARK_BYTES`. In a file's `head`, `before` is the point that
precedes its first record.
"""

import os
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from primacy.replication.log.record import (
    HEADER_BYTES,
    RECORD_BYTES_MAX,
    is_sound,
    length_at,
)
from primacy.replication.log.segments import MARK_BYTES, Head, corrupt

EVERY_BYTES = 16 << 10
"""The spacing of index entries, which gives about 4,000 for a file of the default size."""

WALK_BYTES = 32 << 10
"""The read size for finding one record: two index intervals."""

INDEX_BYTES = 1 << 20
"""The read size for scanning a whole file."""


@dataclass(frozen=True, slots=True, order=True)
class Place:
    """A record's file and offset, which differ between nodes."""

    file: str
    offset: int

    def __str__(self) -> str:
        return f"{self.file}:{self.offset}"


class SparseIndex:
    """The offsets of some of a file's records, always including the first."""

    def __init__(self, first_index: int, first_offset: int) -> None:
        self._indexes = [first_index]
        self._offsets = [first_offset]

    def add(self, index: int, offset: int) -> None:
        """Add an entry if it is `EVERY_BYTES` past the last. Calls must be in increasing order."""
        if offset - self._offsets[-1] >= EVERY_BYTES:
            self._offsets.append(offset)  # Readers look at `_indexes` first.
            self._indexes.append(index)

    def before(self, index: int) -> tuple[int, int]:
        """Return the last known (index, offset) at or before `index`."""
        entry = max(bisect_right(self._indexes, index) - 1, 0)
        return self._indexes[entry], self._offsets[entry]

    def until(self, offset: int) -> SparseIndex:
        """Return a copy without the entries at or after `offset`."""
        shortened = SparseIndex(self._indexes[0], self._offsets[0])
        for index, entry_offset in zip(self._indexes, self._offsets, strict=True):
            if entry_offset < offset:
                shortened.add(index, entry_offset)
        return shortened


@dataclass(slots=True)
class Segment:
    """The in-memory description of one log file."""

    path: Path
    head: Head
    end_offset: int
    """The offset after the last record, at which readers stop."""

    index: SparseIndex | None = None
    """None until the first read, for a file that an earlier process wrote."""


@dataclass(frozen=True, slots=True)
class Frame:
    """A complete record, which is `data[begin:end]` and starts at `file_offset` in its file."""

    index: int
    file_offset: int
    begin: int
    end: int
    data: bytes


def frames(segment: Segment, index: int) -> Iterator[Frame]:
    """Yield a file's records from `index` on, without verifying checksums.

    Raises `Corrupt` for an impossible length, and `FileNotFoundError` if the file was purged.
    """
    sparse_index = segment.index or index_of(segment)
    first, offset = sparse_index.before(index)
    end_offset = segment.end_offset
    fd = os.open(segment.path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        for frame in _walk(fd, segment.path, first, offset, end_offset, step_bytes=WALK_BYTES):
            if frame.index >= index:
                yield frame
    finally:
        os.close(fd)


def index_of(segment: Segment) -> SparseIndex:
    """Build a file's index by scanning it, and store it in `segment`."""
    head = segment.head
    sparse_index = SparseIndex(head.before.index + 1, head.first_offset)
    fd = os.open(segment.path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        begin = (head.before.index + 1, head.first_offset)
        end_offset = segment.end_offset
        for frame in _walk(fd, segment.path, *begin, end_offset, step_bytes=INDEX_BYTES):
            sparse_index.add(frame.index, frame.file_offset)
    finally:
        os.close(fd)
    segment.index = sparse_index
    return sparse_index


def _walk(
    fd: int, path: Path, index: int, offset: int, end_offset: int, *, step_bytes: int
) -> Iterator[Frame]:
    """Yield the records from `offset` on. One that exceeds `step_bytes` gets a larger read."""
    read_bytes = step_bytes
    while offset < end_offset:
        data = os.pread(fd, min(read_bytes, end_offset - offset), offset)
        cursor = 0
        while True:
            length = length_at(data, cursor)
            if length == MARK_BYTES:
                cursor += length
            elif HEADER_BYTES <= length <= len(data) - cursor:
                yield Frame(index, offset + cursor, cursor, cursor + length, data)
                index += 1
                cursor += length
            else:
                break
        # Continue after the entries that were complete. If there was none, the next record is
        # either larger than the buffer or damaged.
        is_length_possible = HEADER_BYTES <= length <= min(RECORD_BYTES_MAX, end_offset - offset)
        if cursor:
            offset += cursor
            read_bytes = step_bytes
        elif is_length_possible and read_bytes < length:
            read_bytes = length
        else:
            raise corrupt(path, offset, f"a record says that it is {length} bytes long")


def collect(segment: Segment, after: int, *, last: int, bytes_max: int) -> bytes:
    """Read this file's records from `after` + 1 to `last`, as far as they fit in `bytes_max`.

    The first is returned whatever its size. Raises `Corrupt` if it is missing.
    """
    sparse_index = segment.index or index_of(segment)
    index, offset = sparse_index.before(after + 1)
    end_offset = segment.end_offset
    fd = os.open(segment.path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        while True:
            read_bytes = bytes_max + EVERY_BYTES + WALK_BYTES
            data = os.pread(fd, min(read_bytes, end_offset - offset), offset)
            extracted = _extract_records(data, index, after=after, last=last, bytes_max=bytes_max)
            if extracted.pieces:
                return b"".join(extracted.pieces)
            offset = offset + extracted.end
            index = extracted.next_index
            # The buffer had only unwanted records and sync marks, so read on after them.
            if extracted.end:
                continue
            length = length_at(data, 0)  # This record is larger than the buffer.
            if not HEADER_BYTES <= length <= min(RECORD_BYTES_MAX, end_offset - offset):
                what = f"record {index} is not there: its length would be {length}"
                raise corrupt(segment.path, offset, what)
            if index == after + 1:
                return os.pread(fd, length, offset)
            offset, index = offset + length, index + 1
    finally:
        os.close(fd)


class _Extracted(NamedTuple):
    pieces: list[bytes]
    end: int
    """Where in the buffer the next frame begins."""
    next_index: int


def _extract_records(
    data: bytes, index: int, *, after: int, last: int, bytes_max: int
) -> _Extracted:
    """Extract the records after `after`, without sync marks. `data` begins at record `index`."""
    pieces: list[bytes] = []
    size = len(data)
    left_bytes = bytes_max
    cursor = 0
    # `run_start` is the offset of the current run of wanted records, or -1 if there is none.
    run_start = -1
    while index <= last:
        length = length_at(data, cursor)
        if length == MARK_BYTES:
            if run_start >= 0:
                pieces.append(data[run_start:cursor])
                run_start = -1
            cursor += length
            continue
        if not HEADER_BYTES <= length <= size - cursor:
            break
        if index > after:
            if length > left_bytes and (pieces or run_start >= 0):
                break
            left_bytes -= length
            run_start = cursor if run_start < 0 else run_start
        index += 1
        cursor += length
    if run_start >= 0:
        pieces.append(data[run_start:cursor])
    return _Extracted(pieces, cursor, index)


def intact_prefix(segment: Segment, after: int, data: bytes) -> bytes:
    """Return the result of `collect` up to the first record with a wrong checksum.

    Raises `Corrupt` with the file and offset if that is the very first record.
    """
    end = 0
    index = after + 1
    while end < len(data):
        length = length_at(data, end)
        if not is_sound(data, end, length):
            break
        end = end + length
        index = index + 1
    if not end:
        offset = next(each.file_offset for each in frames(segment, index))
        raise corrupt(segment.path, offset, f"record {index} does not carry its checksum")
    return data if end == len(data) else data[:end]
