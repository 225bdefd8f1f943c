"""Turns the archived transactions up to a target into the relay log of a temporary server.

The archive's *chunks* consist of *frames*. A frame is a transaction, or, if its sequence is 0, the
number and format description of the file from which the next ones came. That pair is their
*origin*. The server is restarted wherever the primary's settings have changed, so the log is
written in *periods* that end at those points.
"""

import re
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import IO, NamedTuple

from primacy.engines.archiving import BaseInfo, Chunk, LogPoint, Target
from primacy.engines.mariadb.backup.directories import copy_transaction
from primacy.engines.mariadb.binlog.events import HEADER, MARIADB_GTID, MARIADB_GTID_BODY
from primacy.engines.mariadb.binlog.frames import Frame, read_frames
from primacy.engines.mariadb.binlog.statements import LoggedStatement
from primacy.engines.mariadb.binlog.tail import transaction_id
from primacy.engines.mariadb.gtid import DOMAIN, parse_list
from primacy.model import Position

_START_BYTES = HEADER.size + MARIADB_GTID_BODY.size
"""The header of a transaction's first event and, on MariaDB, its sequence and domain."""
_ESTIMATED = (
    "the next transaction's commit time is an estimate, so the restore may have stopped up to a"
    " second early; compare with `primacy backup find`"
)
_OTHER_DOMAINS = (
    "positions count only GTID domain 0, so the writes in other domains may end up to a second"
    " away from the target; --to-time is more exact"
)
_KEEPS_DEFINITIONS = re.compile(
    rb"\s*(BEGIN|COMMIT|XA|SAVEPOINT|INSERT|UPDATE|DELETE|REPLACE|SELECT|TRUNCATE|ANALYZE)\b", re.I
)

_Logged = tuple[Chunk, tuple[float, bytes], Frame]
"""A transaction with its chunk, and with the number and description of its file."""


class Replayed(NamedTuple):
    """A statement that may change a definition or an account."""

    statement: LoggedStatement
    gtid: bytes
    before: Position
    time_s: float


class RelayLog:
    """Writes one file for each binary log file that the transactions came from.

    `file_header` returns the beginning of a file for a format description. Positions count only the
    cluster's own GTID domain, `DOMAIN`. Applications and linked sites may write in others.
    """

    def __init__(
        self, directory: Path, file_header: Callable[[bytes], bytes], base: BaseInfo
    ) -> None:
        self._directory = directory
        self._file_header = file_header
        self._origin: tuple[float, bytes] | None = None
        self._files: list[Path] = []
        self._file: IO[bytes] | None = None
        self._after = base.log_needed_after
        self._in_base = [x for x in parse_list(base.details["gtids"]) if x.domain != DOMAIN]
        """The last GTID that the base backup has in each of the other domains."""
        self._has_other_domains = bool(self._in_base)
        self._is_estimate = False
        self.copied_until = 0
        """The server skips the transactions up to this sequence, since its files have them."""
        self.statements: list[Replayed] = []
        self.point = LogPoint(base.position)
        """The position and the time that the transactions written so far reach."""
        self.last: tuple[int, int] | None = None
        """The domain and sequence of the last transaction written."""

    def add_tail(self, chunk: Chunk) -> None:
        """Append a chunk that came with the base backup."""
        # An empty deque only runs the generator to its end.
        deque(self._append(_transactions(iter([chunk]), 0), Target(), []), maxlen=0)

    def periods(self, chunks: Iterator[Chunk], target: Target, ends: list[int]) -> Iterator[int]:
        """Append the transactions up to the target.

        Before a transaction that follows one of `ends`, yield its sequence. The caller then replays
        and removes the files that have been written so far.
        """
        return self._append(_transactions(chunks, self._after), target, ends)

    def _append(self, logged: Iterator[_Logged], target: Target, ends: list[int]) -> Iterator[int]:
        """Do the work of `periods` for the given transactions."""
        with ExitStack() as stack:
            for chunk, origin, frame in logged:
                if target.sequence is not None and frame.sequence > target.sequence:
                    return
                if target.is_past(frame.sequence, frame.time_s):
                    self._is_estimate = frame.is_estimate
                    return
                if ends and ends[0] < frame.sequence:
                    ends = [each for each in ends if each >= frame.sequence]
                    stack.close()
                    yield frame.sequence
                    self._origin, self._files, self.last = None, [], None
                before = self.point.position
                if self._advance(chunk, frame, start := frame.read(_START_BYTES)):
                    if origin != self._origin:
                        stack.close()
                    if self._file is None or self._file.closed:
                        self._file = stack.enter_context(self._file_for(origin).open("ab"))
                    first, statements = copy_transaction(start, frame, origin[1], self._file)
                    self.statements += (
                        Replayed(each, transaction_id(first), before, frame.time_s)
                        for each in statements
                        if not _KEEPS_DEFINITIONS.match(each.text)
                        and frame.sequence > self.copied_until
                    )

    def warnings(self, target: Target) -> tuple[str, ...]:
        if target.sequence is not None and self._has_other_domains:
            return (_OTHER_DOMAINS,)
        return (_ESTIMATED,) if self._is_estimate else ()

    def _advance(self, chunk: Chunk, frame: Frame, start: bytes) -> bool:
        """Record a transaction as the last one, or return False if the base backup has it."""
        _, kind, *_ = HEADER.unpack_from(start)
        sequence, domain = MARIADB_GTID_BODY.unpack_from(start, HEADER.size)
        if kind != MARIADB_GTID or domain == DOMAIN:
            self.last = DOMAIN, frame.sequence
            self.point = LogPoint(Position(chunk.last.epoch, frame.sequence), frame.time_s)
            return True
        if any(each.domain == domain and sequence <= each.sequence for each in self._in_base):
            return False
        self.last = (domain, sequence)
        self._has_other_domains = True
        self.point = LogPoint(self.point.position, frame.time_s)
        return True

    def _file_for(self, origin: tuple[float, bytes]) -> Path:
        if origin != self._origin:
            self._origin = origin
            self._files.append(self._directory / f"relay.{len(self._files) + 1:06}")
            self._files[-1].write_bytes(self._file_header(origin[1]))
            with (self._directory / "relay.index").open("a") as index:
                index.write(f"./{self._files[-1].name}\n")
        return self._files[-1]


def _transactions(chunks: Iterator[Chunk], after: int) -> Iterator[_Logged]:
    for chunk in chunks:
        origin = (0.0, b"")
        for frame in read_frames(chunk.data, chunk.last.sequence):
            # In such a frame, the field for the time holds the file's number.
            if not frame.sequence:
                origin = (frame.time_s, frame.read(frame.remaining))
            elif frame.sequence > after:
                yield chunk, origin, frame
