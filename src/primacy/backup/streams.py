"""Adapters between files and sequences of byte strings."""

import io
from collections.abc import Iterator
from typing import IO, Any

PIECE_BYTES = 1 << 20


def pieces_of(file: IO[bytes], limit: int = 1 << 62) -> Iterator[bytes]:
    """Read a file in pieces, up to `limit` bytes. The default is in effect no limit."""
    while limit and (piece := file.read(min(limit, PIECE_BYTES))):
        limit -= len(piece)
        yield piece


def file_of(pieces: Iterator[bytes]) -> IO[bytes]:
    """Return a file that reads the pieces in order. An empty piece would be taken for the end."""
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
