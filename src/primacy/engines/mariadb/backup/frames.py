"""The archived form of a binary log: its events, in frames of one transaction each.

File names and offsets differ between servers, so each frame has the transaction's sequence. A frame
with sequence 0 is no transaction. It holds the format description event for the frames after it,
and its `time_s` is the number of the log file from which they came.
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import IO

from primacy.errors import Corrupt

FRAME = struct.Struct("<QdQ?")
"""The sequence, the Unix time of the commit, the size of the events, and `is_estimate`."""
PIECE_BYTES = 1 << 20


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


def read_frames(stream: IO[bytes], last_sequence: int) -> Iterator[Frame]:
    """Yield the frames up to `last_sequence`. What the caller leaves unread of one is skipped."""
    while first := stream.read(1):
        header = first + _exactly(stream, FRAME.size - 1)
        sequence, time_s, size, is_estimate = FRAME.unpack(header)
        frame = Frame(sequence, time_s, size, stream, is_estimate)
        if sequence <= last_sequence:
            yield frame
        frame.copy(None, frame.remaining)


def _exactly(stream: IO[bytes], size: int) -> bytes:
    data = stream.read(size)
    while len(data) < size:
        if not (more := stream.read(size - len(data))):
            raise Corrupt("the binary log ends within a transaction", hint="Take a new backup.")
        data += more
    return data
