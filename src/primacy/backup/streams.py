"""Adapters between files and sequences of byte strings."""

import io
from collections.abc import Callable, Iterator
from typing import IO, Any

PIECE_BYTES = 1 << 20


def pieces_of(file: IO[bytes], limit: int = 1 << 62) -> Iterator[bytes]:
    while limit and (piece := file.read(min(limit, PIECE_BYTES))):
        limit -= len(piece)
        yield piece


def file_of(pieces: Iterator[bytes]) -> IO[bytes]:
    """A readable file. None of the pieces may be empty."""
    return io.BufferedReader(_Reader(pieces))


class _Reader(io.RawIOBase):
    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces, self._rest = pieces, memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        rest = self._rest or memoryview(next(self._pieces, b""))
        count = min(len(buffer), len(rest))
        buffer[:count], self._rest = rest[:count], rest[count:]
        return count


class PartWriter(io.RawIOBase):
    """A writable file that passes its data on in numbered parts of about `part_bytes`."""

    def __init__(self, store: Callable[[int, bytes], None], part_bytes: int) -> None:
        self._store, self._part_bytes = store, part_bytes
        self._buffer = io.BytesIO()
        self.parts = self.size_bytes = 0

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self.size_bytes

    def write(self, data: Any) -> int:
        count = self._buffer.write(data)
        self.size_bytes += count
        if self._buffer.tell() >= self._part_bytes:
            self.end_part()
        return count

    def end_part(self) -> None:
        if data := self._buffer.getvalue():
            self._store(self.parts, data)
            self.parts, self._buffer = self.parts + 1, io.BytesIO()
