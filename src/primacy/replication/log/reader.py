"""Reads complete log records by index, from any thread.

A read that overlaps a truncation is discarded. For this to work, the writer must update shared
state under `_state` before it changes a file, and must replace lists instead of modifying them.

Records are numbered from 1 by their *index*. A `Point` identifies a record together with its epoch.
A *segment* is one file of the log, and its `head.before` is the point before its first record. A
*span* gives the primary and the first index of one epoch.
"""

import errno
import threading
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from primacy.errors import Conflict, Corrupt, PrimacyError, Rejected
from primacy.model import Epoch, NodeId
from primacy.replication.gtid import Gtid, GtidSet
from primacy.replication.log import spans as named
from primacy.replication.log.cache import TailCache
from primacy.replication.log.offsets import Place, Segment, collect, frames, intact_prefix
from primacy.replication.log.record import Point, header_at
from primacy.replication.log.spans import Span


class Purged(Conflict):
    """The requested records were purged, so the node that needs them must be cloned."""

    def __init__(self, *, after: int, first: Point) -> None:
        super().__init__(
            f"the log begins after {first.position}: record {after + 1} was purged",
            hint="Clone the node that needs it.",
        )
        self.after = after
        self.first = first


def damage_in(error: PrimacyError | OSError) -> str:
    """Describe a permanent read error, or return "" if the error may be temporary."""
    if isinstance(error, Rejected):
        return error.what
    return str(error) if isinstance(error, OSError) and error.errno == errno.EIO else ""


class Seen(NamedTuple):
    """A consistent snapshot of the state that a read uses."""

    cut_count: int
    end: Point
    segments: list[Segment]


class LogReader:
    """The read-only part of a log. `Log` adds the methods that modify it."""

    def __init__(
        self,
        directory: Path,
        segments: list[Segment],
        spans: list[Span],
        end: Point,
        *,
        cache_bytes: int,
    ) -> None:
        self.directory = directory
        self.end = end
        """The point of the last appended record."""
        self.durable = end
        """Records up to this point survive a power failure."""
        self.cut_count = 0
        """The number of truncations. If it changes, records read earlier may be gone."""
        self._segments = segments
        self._spans = spans
        self._newest = TailCache(cache_bytes)
        """The most recent records, which are read without I/O."""
        self._state = threading.Lock()

    @property
    def first(self) -> Point:
        """The point before the first readable record. Earlier ones were purged or never here."""
        return self._segments[0].head.before

    @property
    def gtids(self) -> GtidSet:
        """The GTIDs up to `end`, including purged records."""
        with self._state:
            return named.gtids_of(self._spans, last=self.end.index)

    @property
    def spans(self) -> list[Span]:
        """The primary and first index of each epoch, including purged ones."""
        with self._state:
            return list(self._spans)

    def gtids_until(self, index: int) -> GtidSet:
        """The GTIDs up to `index`, including purged records."""
        with self._state:
            return named.gtids_of(self._spans, last=min(index, self.end.index))

    def gtid_of(self, index: int) -> Gtid:
        """The GTID of a record, even if it has been purged."""
        with self._state:
            if not 1 <= index <= self.end.index:
                raise Rejected(
                    f"the log has no record {index}: it ends at {self.end.position}",
                    hint="Record indexes start at 1.",
                )
            return named.gtid_at(self._spans, index)

    def node_of(self, epoch: Epoch) -> NodeId | None:
        """The primary of an epoch, or None if the epoch has no records."""
        with self._state:
            return next((span.node for span in self._spans if span.epoch == epoch), None)

    def first_of(self, epoch: Epoch) -> int:
        """The index of an epoch's first record, or 0 if it has none."""
        with self._state:
            return next((span.first for span in self._spans if span.epoch == epoch), 0)

    @property
    def size_bytes(self) -> int:
        """The total size of the log's files."""
        return _size_of(self._segments)

    def point(self, index: int) -> Point | None:
        """The point of a record, or None if it was purged or does not exist yet."""
        return self._retrying_lookup(lambda seen: self._point(seen, index))

    def _point(self, seen: Seen, index: int) -> Point | None:
        first = seen.segments[0].head.before
        for known in (seen.end, self.durable, first):
            if known.index == index:
                return known
        if not first.index < index <= seen.end.index:
            return None
        cached = self._newest.header(index)
        if cached is not None:
            return cached[0].point
        for frame in frames(_segment_of(seen, index), index):
            return header_at(frame.data, frame.begin).point
        return None

    def place_of(self, index: int) -> Place | None:
        """The file and offset of a record, or None if it is not in the log."""
        return self._retrying_lookup(lambda seen: self._place_of(seen, index))

    def _place_of(self, seen: Seen, index: int) -> Place | None:
        if not seen.segments[0].head.before.index < index <= seen.end.index:
            return None
        cached = self._newest.header(index)
        if cached is not None:
            _, chunk, place = cached
            return Place(chunk.file, chunk.offset + place)
        segment = _segment_of(seen, index)
        for frame in frames(segment, index):
            return Place(segment.path.name, frame.file_offset)
        return None

    def bytes_after(self, index: int) -> int:
        """The size of the log after `index`, which is the lag of a replica at that index."""

        def read(seen: Seen) -> int:
            place = self._place_of(seen, index + 1)
            if place is None:
                return 0 if index >= seen.end.index else _size_of(seen.segments)
            behind = [each for each in seen.segments if each.path.name >= place.file]
            return _size_of(behind) - place.offset

        return self._retrying_lookup(read) or 0

    def read(self, after: int, *, bytes_max: int, until: int | None = None) -> bytes:
        """Read about `bytes_max` of complete records after `after`, up to and including `until`.

        Returns at least one record whatever its size, or b"" if there is none yet. Raises `Purged`
        if `after` precedes `first`, `Conflict` if it is past the end or the log was truncated
        during the read, and `Corrupt` if the next record is damaged.
        """
        seen = self._seen()
        first = seen.segments[0].head.before
        end = seen.end
        last = end.index if until is None else min(until, end.index)
        if after < first.index:
            raise Purged(after=after, first=first)
        if after > end.index:
            raise Conflict(
                f"the log ends at {end.position}: there is nothing after {after}",
                hint="The log was truncated. Reconnect the replica.",
            )
        if after >= last:
            return b""
        try:
            data = self._newest.read(after, bytes_max=bytes_max, until=last)
            if data is None:
                segment = _segment_of(seen, after + 1)
                found = collect(segment, after, last=last, bytes_max=bytes_max)
                data = intact_prefix(segment, after, found)
        except (Corrupt, FileNotFoundError) as error:
            self._check_uncut(seen)
            if isinstance(error, Corrupt):
                raise
            raise Purged(after=after, first=self.first) from error
        self._check_uncut(seen)
        return data

    def _seen(self) -> Seen:
        with self._state:
            return Seen(self.cut_count, self.end, self._segments)

    def _check_uncut(self, seen: Seen) -> None:
        """Raise `Conflict` if the log has been truncated since `seen` was taken."""
        if self.cut_count != seen.cut_count:
            raise Conflict("the log was truncated while it was being read", hint="Follow again.")

    def _retrying_lookup[T](self, read: Callable[[Seen], T]) -> T | None:
        """Run a lookup, retrying after a concurrent truncation. None if the file was purged."""
        while True:
            seen = self._seen()
            try:
                result: T | None = read(seen)
            except FileNotFoundError:
                result = None
            except Corrupt:
                if self.cut_count == seen.cut_count:
                    raise
                continue
            if self.cut_count == seen.cut_count:
                return result


def _size_of(segments: list[Segment]) -> int:
    return sum(segment.end_offset for segment in segments)


def _segment_of(seen: Seen, index: int) -> Segment:
    """Find the segment that contains a record. Raises `FileNotFoundError` if it was purged."""
    for each in reversed(seen.segments):
        if each.head.before.index < index:
            return each
    raise FileNotFoundError(f"the file of record {index} was purged")
