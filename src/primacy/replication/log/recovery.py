"""Verifies a log segment and distinguishes a torn write from corruption.

A torn write at the end of the last segment is truncated and reported. Damage to data that was
already durable raises `Corrupt` with the file and offset, and changes nothing.

The file's sync marks (see `segments.py`) tell the two apart. After the first invalid record, the
rest of the file is searched for a mark that says that this offset had been synced.
"""

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from primacy.errors import Conflict, Corrupt
from primacy.replication.log.offsets import SparseIndex
from primacy.replication.log.record import (
    HEADER_BYTES,
    Header,
    Kind,
    epoch_start,
    follow,
    header_at,
    is_sound,
    length_at,
    plain_run,
    source_id,
)
from primacy.replication.log.segments import (
    MARK_BYTES,
    Head,
    corrupt,
    durable_by_marks,
    mark_at,
    write_at,
)
from primacy.replication.log.spans import Span, spans_of
from primacy.runtime.files import is_full, replace_file, sync_directory
from primacy.telemetry import Event, Sink, Value


@dataclass(frozen=True, slots=True)
class Damage:
    """The first invalid offset in a file, and how far the file is known to have been synced."""

    offset: int
    what: str
    durable_offset: int

    @property
    def is_torn_tail(self) -> bool:
        """Whether a crash can explain the damage, because no sync mark covers it."""
        return self.durable_offset <= self.offset


class Scanned:
    """Scans a file up to its end or its first damage. Run it with `read` or `records`."""

    def __init__(self, path: Path, head: Head, data: bytes) -> None:
        self.path = path
        self.head = head
        self.end = head.before
        self.end_offset = head.first_offset
        self.durable_offset = head.first_offset
        self.index = SparseIndex(head.before.index + 1, head.first_offset)
        self.starts: list[Span] = []
        """The epochs that begin in this file."""
        self.damage: Damage | None = None
        earlier_spans = spans_of(head.gtids, last=head.before.index)
        self._source = source_id(earlier_spans[-1].node) if earlier_spans else b""
        self._data = data
        self._is_over = False

    def read(self) -> None:
        """Scan the whole file.

        Raises `Corrupt` if a record has a valid checksum but does not continue the log, and
        `Rejected` for a newer format version.
        """
        while not self._is_over:
            offset = self.end_offset
            first = self.end.index + 1
            # `plain_run` passes quickly over ordinary records. `_step` handles whatever stops it,
            # such as a sync mark, a new epoch or damage.
            self.end_offset, self.end = plain_run(
                self._data, offset, after=self.end, source=self._source
            )
            if self.end_offset > offset:
                self.index.add(first, offset)
            self._step()

    def records(self) -> Iterator[tuple[int, Header]]:
        """Like `read`, but yield each record's offset and header."""
        while not self._is_over:
            record = self._step()
            if record is not None:
                yield record

    def _step(self) -> tuple[int, Header] | None:
        """Advance past one record, which is returned, or one sync mark; or end the scan."""
        data = self._data
        offset = self.end_offset
        header = None
        length = length_at(data, offset)
        if length == MARK_BYTES:
            durable_offset = mark_at(data, offset, self.head.salt)
            if durable_offset is None:
                self._stop_at_damage("a mark is damaged")
                return None
            self.durable_offset = max(self.durable_offset, durable_offset)
        elif is_sound(data, offset, length):
            header = header_at(data, offset)
            self._accept_record(offset, header)
        elif not length and data.count(0, offset) == len(data) - offset:
            # Only the zeros with which the file was extended in advance remain.
            self._is_over = True
            return None
        else:
            self._stop_at_damage("the record is incomplete or has a wrong checksum")
            return None
        self.end_offset += length
        return None if header is None else (offset, header)

    def raise_damage(self, *, is_last: bool) -> None:
        """Raise `Corrupt` for any damage except a torn tail in the last file."""
        damage = self.damage
        if damage is not None and not (is_last and damage.is_torn_tail):
            raise corrupt(
                self.path,
                damage.offset,
                f"{damage.what}, and all before offset {damage.durable_offset} had been durable",
            )

    def _accept_record(self, offset: int, header: Header) -> None:
        """Accept a record with a valid checksum, after checking that it continues the log."""
        try:
            self.end = follow(header, self._data, offset, after=self.end)
            if header.kind is Kind.EPOCH:
                start = epoch_start(self._data[offset + HEADER_BYTES : offset + header.length])
                self.starts.append(Span(header.epoch, start.node, header.index))
                self._source = source_id(start.node)
        except (Conflict, Corrupt) as error:
            raise corrupt(self.path, offset, error.what) from error
        if header.source != self._source:
            raise corrupt(self.path, offset, "a record was not written by the primary of its epoch")
        self.index.add(header.index, offset)

    def _stop_at_damage(self, what: str) -> None:
        by_marks = durable_by_marks(self._data, self.end_offset, self.head.salt)
        self.damage = Damage(self.end_offset, what, max(by_marks, self.durable_offset))
        self._is_over = True


def recover_last(path: Path, head: Head, events: Sink) -> tuple[int, Scanned]:
    """Open the last file for appending. Truncates a torn tail and makes the rest durable."""
    data = path.read_bytes()
    scanned = Scanned(path, head, data)
    scanned.read()
    scanned.raise_damage(is_last=True)
    fd = _make_durable(scanned, data)
    damage = scanned.damage
    if damage is not None:
        fields: dict[str, Value] = {
            "file": str(path),
            "offset": damage.offset,
            "cut_bytes": len(data) - damage.offset,
            "end": str(scanned.end.position),
        }
        events(Event("log-tail-cut", fields))
    return fd, scanned


def _make_durable(scanned: Scanned, data: bytes) -> int:
    """Make the scanned records durable, and return a descriptor for the file.

    Records after the last sync mark may exist only in the page cache. If their sync failed, the
    kernel treats the pages as clean and a second sync falsely succeeds, so the data is written to a
    new file.

    On a full disk the pages are rewritten in place. This may hide an earlier sync failure, but a
    node that cannot start could never purge its log.
    """
    path, end_offset = scanned.path, scanned.end_offset
    if end_offset - scanned.durable_offset > MARK_BYTES:  # More than the mark itself.
        try:
            replace_file(path, [data[:end_offset]])
            return os.open(path, os.O_RDWR | os.O_CLOEXEC)
        except OSError as error:
            path.with_name(path.name + ".new").unlink(missing_ok=True)
            if not is_full(error):
                raise
    fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        os.ftruncate(fd, end_offset)
        unsynced_offset = min(scanned.durable_offset, end_offset)
        write_at(fd, data[unsynced_offset:end_offset], unsynced_offset)
        os.fsync(fd)
        sync_directory(path.parent)
    except BaseException:
        os.close(fd)
        raise
    return fd
