"""Opens a log directory: reads every segment header and verifies the last segment.

Removes segments whose creation was interrupted. A damaged log is left unchanged.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from primacy.replication.gtid import GtidSet
from primacy.replication.log.offsets import Segment, SparseIndex
from primacy.replication.log.record import Point
from primacy.replication.log.recovery import recover_last
from primacy.replication.log.segments import (
    Head,
    corrupt,
    create_file,
    file_numbers,
    file_path,
    mark_at_end,
    read_head,
)
from primacy.replication.log.spans import Span, spans_of
from primacy.replication.log.tail import Tail
from primacy.runtime.files import DiskFull, is_full, sync_directory
from primacy.telemetry import Sink


@dataclass(frozen=True, slots=True)
class Opened:
    """The state of a recovered log directory, ready for appending."""

    segments: list[Segment]
    spans: list[Span]
    end: Point
    tail: Tail


def open_directory(directory: Path, *, base: Point, gtids: GtidSet, events: Sink) -> Opened:
    """Recover the log, or create one that begins at `base`. Blocks on disk I/O.

    `gtids` is the set of transactions up to `base`. Both are used only for a new log.
    """
    for leftover in directory.glob("log-*.bin.new"):
        leftover.unlink()
    numbers = file_numbers(directory)
    if not numbers:
        head = create_file(directory, 1, before=base, gtids=gtids)
        tail = Tail.of_new(directory, head)
        segment = new_segment(directory, head)
        return Opened([segment], spans_of(gtids, last=base.index), base, tail)
    heads = checked_heads(directory, numbers)
    segments = [closed_segment(directory, head) for head in heads[:-1]]
    last_head = heads[-1]
    path = file_path(directory, last_head.number)
    fd, scanned = recover_last(path, last_head, events)
    tail = Tail(fd, last_head, end_offset=scanned.end_offset, marked_offset=scanned.durable_offset)
    segments.append(Segment(path, last_head, scanned.end_offset, scanned.index))
    # A span gives the primary and first index of an epoch. The last file's header has those of the
    # earlier files, and the scan has found the rest.
    spans = [*spans_of(last_head.gtids, last=last_head.before.index), *scanned.starts]
    return Opened(segments, spans, scanned.end, tail)


def checked_heads(directory: Path, numbers: list[int]) -> list[Head]:
    """Read all file headers, oldest first. Raises `Corrupt` for a missing or misordered file."""
    heads = [read_head(file_path(directory, number), number) for number in numbers]
    for earlier, later in pairwise(heads):
        path = file_path(directory, later.number)
        if later.number != earlier.number + 1:
            raise corrupt(path, 0, f"the file before it is missing: {earlier.number} is the next")
        if later.before <= earlier.before:
            what = f"it begins at {later.before}, and the file before it at {earlier.before}"
            raise corrupt(path, 0, what)
    return heads


def closed_segment(directory: Path, head: Head) -> Segment:
    """Load a finished segment. Only its final sync mark is checked until it is read."""
    path = file_path(directory, head.number)
    size_bytes = path.stat().st_size
    if mark_at_end(path, head, size_bytes) is None:
        what = "it was finished by a mark, and does not end with one"
        raise corrupt(path, size_bytes, what)
    return Segment(path, head, size_bytes)


def new_segment(directory: Path, head: Head) -> Segment:
    """Describe a segment that has no records yet."""
    index = SparseIndex(head.before.index + 1, head.first_offset)
    return Segment(file_path(directory, head.number), head, head.first_offset, index)


@contextmanager
def needing_space(directory: Path) -> Iterator[None]:
    """Raise `DiskFull` if the block runs out of space. The block must then change nothing."""
    try:
        yield
    except OSError as error:
        if not is_full(error):
            raise
        raise DiskFull(
            f"no space for the log in {directory}",
            hint="Nothing was written. Free some disk space in the node's state directory.",
        ) from error


def remove_file(path: Path) -> None:
    """Remove a file durably, so that a crash cannot reorder successive removals."""
    path.unlink()
    sync_directory(path.parent)
