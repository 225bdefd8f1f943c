"""The archived form of WAL: a line of JSON, followed by the bytes between two LSNs."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import IO, Self

import msgspec

from primacy.engines.archiving import Chunk
from primacy.engines.postgresql.backup.records import Record, WalRange
from primacy.engines.postgresql.timelines import History


class Header(msgspec.Struct, frozen=True, kw_only=True):
    """The line of JSON that precedes a chunk's WAL."""

    timeline: int
    history: str
    """The timeline's history file."""
    segment_bytes: int
    start: int
    """The LSN of the chunk's first byte."""
    first_record: int
    """The LSN of its first record, which may follow a page header."""
    last_commit: tuple[int, float] | None
    """The end LSN and Unix time of the last commit record."""


@dataclass(frozen=True, slots=True)
class WalChunk:
    """WAL of one timeline that ends with a complete record."""

    header: Header
    wal: WalRange

    @classmethod
    def read(cls, chunk: Chunk) -> Self:
        header = msgspec.json.decode(chunk.data.readline(), type=Header)
        data = chunk.data.read(chunk.last.sequence - header.start)
        return cls(header, WalRange(header.start, data, header.segment_bytes))

    def write(self, out: IO[bytes]) -> None:
        out.write(msgspec.json.encode(self.header) + b"\n")
        out.write(self.wal.data)

    @property
    def history(self) -> History:
        return History.parse(self.header.timeline, self.header.history)

    def records(self) -> Iterator[Record]:
        return self.wal.records(self.header.first_record)
