"""The archived form of a binary log: its events, in frames of one transaction each.

File names and offsets differ between servers, so each frame has the transaction's sequence. A frame
with sequence 0 is no transaction. It holds the format description event for the frames after it,
and its `time_s` is the number of the log file from which they came.
"""

import struct
from collections.abc import Iterator
from compression import zstd
from contextlib import suppress
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import IO, cast

from primacy.engines.mariadb.binlog.events import COMPRESSED_TRANSACTION, HEADER, QUERY_BYTES_MAX
from primacy.errors import Corrupt

FRAME = struct.Struct("<QdQ?")
"""The sequence, the Unix time of the commit, the size of the events, and `is_estimate`."""
PIECE_BYTES = 1 << 20
# Two field numbers in MySQL's compressed transaction, and the value that stands for zstd.
_ALGORITHM, _PLAIN_SIZE, _ZSTD = 2, 3, 0


@dataclass(slots=True)
class Frame:
    """A frame whose events are read from the underlying stream, since they can be very large."""

    sequence: int
    time_s: float
    remaining: int
    stream: IO[bytes]
    is_estimate: bool = False
    """Whether the transaction may have committed noticeably before `time_s`."""

    def read(self, size: int) -> bytes:
        self.remaining -= size
        return _exactly(self.stream, size)

    def copy(self, out: IO[bytes] | None, size: int) -> None:
        """Copy bytes to `out`, or skip them."""
        for done in range(0, size, PIECE_BYTES):
            piece = self.read(min(size - done, PIECE_BYTES))
            if out is not None:
                out.write(piece)

    def write(self, out: IO[bytes]) -> None:
        out.write(FRAME.pack(self.sequence, self.time_s, self.remaining, self.is_estimate))
        self.copy(out, self.remaining)

    def events(self, checksum_bytes: int) -> Iterator[tuple[int, bytes]]:
        """Yield the type and body of each event. A long body is cut off."""
        while self.remaining:
            _, kind, _, size, _, _ = HEADER.unpack(self.read(HEADER.size))
            size -= HEADER.size
            if kind == COMPRESSED_TRANSACTION:
                payload = replace(self, remaining=size - checksum_bytes)
                yield from _decompressed(payload).events(checksum_bytes=0)
                # `payload` has read from the same stream. Account for that, and skip the rest.
                self.remaining -= size - checksum_bytes - payload.remaining
                self.copy(None, payload.remaining + checksum_bytes)
                continue
            body = self.read(min(size - checksum_bytes, QUERY_BYTES_MAX))
            self.copy(None, size - len(body))
            yield kind, body


def read_frames(stream: IO[bytes], last_sequence: int) -> Iterator[Frame]:
    """Yield the frames up to `last_sequence`. What the caller leaves unread of one is skipped."""
    while first := stream.read(1):
        header = first + _exactly(stream, FRAME.size - 1)
        sequence, time_s, size, is_estimate = FRAME.unpack(header)
        frame = Frame(sequence, time_s, size, stream, is_estimate)
        if sequence <= last_sequence:
            yield frame
        frame.copy(None, frame.remaining)


def _decompressed(payload: Frame) -> Frame:
    """Return the events that MySQL has compressed into one. Numbered fields precede them."""
    fields = {}
    while number := _packed_integer(payload):
        _packed_integer(payload)  # The size of the value.
        fields[number] = _packed_integer(payload)
    if fields.get(_ALGORITHM) != _ZSTD:
        return payload
    source = SimpleNamespace(read=lambda size: payload.read(min(size, payload.remaining)))
    plain = cast(IO[bytes], zstd.ZstdFile(cast(IO[bytes], source)))
    return replace(payload, remaining=fields[_PLAIN_SIZE], stream=plain)


def _packed_integer(frame: Frame) -> int:
    """Read a length-encoded integer, whose first byte is its value or stands for its size."""
    first = frame.read(1)[0]
    size = {252: 2, 253: 3, 254: 8}.get(first)
    return int.from_bytes(frame.read(size), "little") if size else first


def _exactly(stream: IO[bytes], size: int) -> bytes:
    data = b""
    with suppress(EOFError):  # That is how a compressed transaction ends early.
        while len(data) < size and (more := stream.read(size - len(data))):
            data += more
    if len(data) < size:
        raise Corrupt("the binary log ends within a transaction", hint="Take a new backup.")
    return data
