"""Cuts a base backup's stream into segments and blocks that recur in the next backup. No I/O.

The cuts follow the names and offsets of the files in the stream, so that a file that grows does
not move the cuts in the others. Every byte belongs to exactly one block. A stream that is
misunderstood therefore only shares less.

The stream is a tar archive, the `mbstream` output of mariadb-backup, or a single file. It is
divided in three steps:

1. `_stream` parses it into *spans*, each either a header or a run of one file's data.
2. `Splitter` gathers the spans into *segments*: 8 MiB of a large file, or a group of small files.
3. `Cut.block_lengths` divides a segment into *blocks*, at each span and each 8 KiB of a file.

A `Cut` holds one segment. Its *key* lets the next backup find the corresponding segment, and share
the blocks that have not changed.
"""

import hashlib
import re
import struct
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

BLOCK_BYTES = 8 << 10
SEGMENT_BYTES = 8 << 20
"""A large file is cut at each multiple of this. Groups of small files average half of it."""
FILES_PER_SEGMENT = 256
"""The average, if the files are tiny."""
SPANS_MAX = 4096

_ROOM_BYTES = SEGMENT_BYTES + (1 << 16)
"""Allocated at once, since a buffer that grows in small steps is copied many times."""
_ENDLESS = 1 << 62
"""The size of a span that lasts until the stream ends."""
_TAR_BYTES = 512
_MBSTREAM = b"XBSTCK01"
_SQLITE = b"SQLite format 3\0"
_EXTENT_BYTES_MAX = 4 << 20
_NAME_BYTES_MAX = 4096
_OCTAL = re.compile(rb" *([0-7]+)")


class Span(NamedTuple):
    """The next bytes of the stream: data of the file `name`, or else a header to be parsed."""

    size_bytes: int
    name: bytes | None = None
    offset: int = 0


Spans = Generator[Span, bytes]
"""A parser. It yields the next span, and is sent that span's bytes if it was a header."""


@dataclass(slots=True)
class Cut:
    """The data of one segment."""

    key: bytes
    """Identifies the file and the offset at which it begins."""
    data: bytearray = field(default_factory=bytearray)
    starts: list[tuple[int, int]] = field(default_factory=list)
    """Where each span begins in `data`, and in its file."""

    def block_lengths(self) -> Iterator[int]:
        """Yield the length of each block. Blocks are aligned to their file, not to the segment."""
        for (start, offset), (end, _) in pairwise([*self.starts, (len(self.data), 0)]):
            inner = range(start + BLOCK_BYTES - offset % BLOCK_BYTES, end, BLOCK_BYTES)
            yield from (later - earlier for earlier, later in pairwise([start, *inner, end]))


class Splitter:
    """Passes each segment to `emit` as soon as it is complete."""

    def __init__(self, emit: Callable[[Cut], None]) -> None:
        self._emit = emit
        self._spans = _stream()
        self._span = next(self._spans)
        self._cut = Cut(b"", bytearray(_ROOM_BYTES))
        self._size = 0
        """How much of the cut's data is in use."""
        self._last_key = b""
        self._left = self._taken = 0
        """The bytes that remain of the current stretch, and that have been taken of the span."""

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Take the next bytes of the stream."""
        rest = memoryview(data)
        while rest:
            if not self._left:
                self._begin_stretch()
            piece, rest = rest[: self._left], rest[self._left :]
            end = self._size + len(piece)
            if end > len(self._cut.data):
                self._cut.data += bytes(end - len(self._cut.data) + _ROOM_BYTES)
            memoryview(self._cut.data)[self._size : end] = piece
            self._size = end
            self._left -= len(piece)
            self._taken += len(piece)

    def finish(self) -> None:
        self._end_segment(b"")

    def _begin_stretch(self) -> None:
        """Move on to the next stretch, and end the segment first if a cut belongs here.

        A stretch is a header, or the part of a span that lies within one segment.
        """
        while self._taken == self._span.size_bytes:
            # The span is used up. The parser needs a header's bytes to find the next one.
            is_header = self._span.name is None and self._taken
            start = self._size - self._taken
            header = bytes(self._cut.data[start : self._size]) if is_header else b""
            self._span, self._taken = self._spans.send(header), 0
        count, name, offset = self._span
        count, offset = count - self._taken, offset + self._taken
        cut = self._cut
        is_overfull = self._size >= 2 * SEGMENT_BYTES or len(cut.starts) >= SPANS_MAX
        if name is None:
            key, is_due = cut.key, False
        else:
            key = hashlib.sha256(b"%d %b" % (offset // SEGMENT_BYTES, name)).digest()[:8]
            # A cut can lie only where the key changes: at a new file, or at its next 8 MiB.
            is_inside = offset >= SEGMENT_BYTES  # A later segment of a large file.
            is_due = key != self._last_key and (is_inside or self._begins_group(key, count))
            self._last_key = key
            count = min(count, SEGMENT_BYTES - offset % SEGMENT_BYTES)
        if is_due or is_overfull:
            self._end_segment(key)
        self._cut.starts.append((self._size, offset))
        self._left = count

    def _begins_group(self, key: bytes, count: int) -> bool:
        """Whether a file of `count` bytes begins a new segment.

        The hash of its name serves as a repeatable random number, so that other files can come and
        go without moving this cut. The larger the file, the more likely the cut.
        """
        chance = max(2 * count / SEGMENT_BYTES, 1 / FILES_PER_SEGMENT)
        # The key has 64 bits.
        return int.from_bytes(key) < chance * (1 << 64) or self._size >= SEGMENT_BYTES

    def _end_segment(self, next_key: bytes) -> None:
        """Emit the current segment unless it is empty, and begin one with the key `next_key`."""
        cut, self._cut = self._cut, Cut(next_key, bytearray(_ROOM_BYTES))
        del cut.data[self._size :]
        self._size = 0
        if cut.data:
            self._emit(cut)


def _stream() -> Spans:
    """Parse tar members and mbstream chunks. Anything else is taken to be a single file."""
    while True:
        header = yield Span(len(_MBSTREAM))
        if header == _MBSTREAM:
            yield from _mbstream_chunk()
            continue
        header += yield Span(_TAR_BYTES - len(header))
        # A tar header has this magic at offset 257, where a SQLite file could have it by chance.
        if header[257:262] == b"ustar" and not header.startswith(_SQLITE):
            yield from _tar_member(header)
        elif any(header):  # Blocks of zeros are the padding at the end of a tar archive.
            yield Span(_ENDLESS, b"", len(header))


def _mbstream_chunk() -> Spans:
    """Parse the rest of a chunk, whose magic is followed by flags, a type and a file's name."""
    kind, length = struct.unpack("<xcI", (yield Span(6)))
    name = yield Span(min(length, _NAME_BYTES_MAX))
    if kind == b"P":  # Payload: its length, its offset in the file, a checksum and the data.
        count, offset = struct.unpack("<QQ4x", (yield Span(20)))
        yield Span(count, name, offset)
    elif kind == b"S":  # Seek: an offset.
        yield Span(8)
    elif kind == b"R":  # Rename: the length of the new name, and that name.
        length = int.from_bytes((yield Span(4)), "little")
        yield Span(min(length, _NAME_BYTES_MAX))


def _tar_member(header: bytes) -> Spans:
    """Parse one file of a tar archive. The slices are the fields of GNU tar's header."""
    name, size = header[:100].rstrip(b"\0"), _tar_number(header[124:136])
    extents = [(0, size)]
    # The type S is a sparse file, whose header lists its extents as pairs of an offset and a
    # length, 12 bytes each. A flag after the list says whether another header continues it.
    if header[156:157] == b"S":
        listed, has_more = bytearray(header[386:482]), header[482]
        while has_more:
            more = yield Span(_TAR_BYTES)
            listed += more[:504] if len(listed) < _EXTENT_BYTES_MAX else b""
            has_more = more[504]
        if len(listed) < _EXTENT_BYTES_MAX:
            numbers = [_tar_number(listed[at : at + 12]) for at in range(0, len(listed), 12)]
            extents = list(zip(numbers[::2], numbers[1::2], strict=True))
    for offset, count in extents:
        yield Span(count, name, offset)
    yield Span(-size % _TAR_BYTES)  # The padding up to a whole tar block.


def _tar_number(text: bytes | bytearray) -> int:
    """Read a numeric field, which is in octal, or in binary after a first byte of 0x80."""
    if text.startswith(b"\x80"):
        return int.from_bytes(text[1:])
    found = _OCTAL.match(text)
    return int(found[1], 8) if found else 0
