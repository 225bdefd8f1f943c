"""Caches the most recent log records in memory, since replicas usually request those.

One thread appends and truncates; any thread may read.
"""

import threading
from bisect import bisect_right
from itertools import islice

import msgspec

from primacy.replication.log.record import Header, header_at, length_at

CHUNK_OVERHEAD_BYTES = 200
"""The memory of a chunk's objects, which exceeds the data of a small transaction."""


class Chunk(msgspec.Struct, frozen=True, gc=False):
    """The records written by one append: indexes `first` to `last`, at `offset` in `file`."""

    first: int
    last: int
    file: str
    offset: int
    data: bytes

    def place_of(self, index: int) -> int:
        """Where record `index` begins in `data`."""
        place = 0
        for _ in range(index - self.first):
            place += length_at(self.data, place)
        return place


class TailCache:
    """Caches about `size_bytes_max` of chunks, and always the latest one."""

    def __init__(self, size_bytes_max: int) -> None:
        self._size_bytes_max = size_bytes_max
        self._size_bytes = 0
        self._chunks: list[Chunk] = []
        """Oldest first. The first `_dropped` of them are evicted, and await their removal."""
        self._dropped = 0
        self._lock = threading.Lock()

    def add(self, chunk: Chunk) -> None:
        with self._lock:
            chunks = self._chunks
            chunks.append(chunk)
            self._size_bytes += len(chunk.data) + CHUNK_OVERHEAD_BYTES
            while self._size_bytes > self._size_bytes_max and self._dropped < len(chunks) - 1:
                self._size_bytes -= len(chunks[self._dropped].data) + CHUNK_OVERHEAD_BYTES
                self._dropped += 1
            if self._dropped > len(chunks) // 2:  # Compact rarely, to keep appends cheap.
                del chunks[: self._dropped]
                self._dropped = 0

    def clear(self) -> None:
        with self._lock:
            self._chunks = []
            self._dropped = 0
            self._size_bytes = 0

    def read(self, after: int, *, bytes_max: int, until: int) -> bytes | None:
        """Return consecutive records from `after` + 1 up to `until`, or None on a cache miss.

        They fit into `bytes_max`, except that the first one is returned whatever its size.
        """
        chunks = self._from(after + 1, bytes_max=bytes_max)
        if not chunks:
            return None
        pieces: list[bytes] = []
        size_bytes = 0
        for chunk in chunks:
            if chunk.first > until:
                break
            begin = chunk.place_of(after + 1) if chunk.first <= after else 0
            free_bytes = bytes_max - size_bytes
            piece = chunk.data[begin:] if begin else chunk.data
            if len(piece) > free_bytes or chunk.last > until:
                # Only a part of this chunk is wanted: at most `count` records that still fit.
                count = until - max(after, chunk.first - 1)
                piece = _whole(piece, free_bytes, count, is_first=not pieces)
                pieces.append(piece)
                break
            pieces.append(piece)
            size_bytes += len(piece)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def header(self, index: int) -> tuple[Header, Chunk, int] | None:
        """Return a record's header, its chunk and its offset in the chunk, if it is cached."""
        chunks = self._from(index, bytes_max=1)
        if not chunks:
            return None
        place = chunks[0].place_of(index)
        return header_at(chunks[0].data, place), chunks[0], place

    def _from(self, index: int, *, bytes_max: int) -> list[Chunk]:
        """Return the chunk that contains `index`, and about `bytes_max` of later chunks."""
        with self._lock:
            chunks = self._chunks
            if not chunks or not chunks[self._dropped].first <= index <= chunks[-1].last:
                return []
            place = bisect_right(chunks, index, lo=self._dropped, key=_first) - 1
            selected = [chunks[place]]
            left_bytes = bytes_max
            for chunk in islice(chunks, place + 1, None):
                if left_bytes <= 0:
                    break
                selected.append(chunk)
                left_bytes -= len(chunk.data)
            return selected


def _first(chunk: Chunk) -> int:
    return chunk.first


def _whole(data: bytes, bytes_max: int, count: int, *, is_first: bool) -> bytes:
    """Return up to `count` leading records within `bytes_max`, and at least one if `is_first`."""
    end = 0
    for taken in range(count):
        length = length_at(data, end)
        if not length or (end + length > bytes_max and (taken or not is_first)):
            break
        end += length
    return data[:end]
