"""Verifies, lists and searches a log directory without modifying or locking it.

On a running node, the last record may be partly written and is then reported as a torn tail.

The log consists of numbered *segment* files. Each begins with a `Head`, whose `before` is the last
record of the earlier files. A *sync mark* shows that everything before it has reached the disk. A
*torn tail* is an incomplete end after the last mark, which a crash explains; any other invalid data
is *damage*. A `Span` says which node and epoch wrote a run of records, and so gives their GTIDs.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from primacy.errors import Corrupt, NotFound
from primacy.replication.gtid import Gtid, GtidSet
from primacy.replication.log.loader import checked_heads, closed_segment
from primacy.replication.log.offsets import Segment
from primacy.replication.log.reader import LogReader
from primacy.replication.log.record import HEADER_BYTES, Header, Point
from primacy.replication.log.recovery import Scanned
from primacy.replication.log.segments import (
    Head,
    corrupt,
    file_numbers,
    file_path,
    mark_at_end,
)
from primacy.replication.log.spans import Span, gtid_at, gtids_of, spans_of


class FileReport(msgspec.Struct, frozen=True):
    """The result of verifying one segment file, as far as it could be read."""

    file: str
    size_bytes: int
    before: str
    end: str
    records: int
    payload_bytes: int
    end_offset: int
    """The offset after the last valid record or sync mark."""
    durable_offset: int
    """Everything before this offset is known to have been synced."""
    torn_bytes: int
    """The bytes that a crash left after `end_offset`. The next start truncates them."""
    damage: str | None
    """A description with path and offset, or None if the file is intact."""


class Report(msgspec.Struct, frozen=True):
    """The result of verifying a log."""

    directory: str
    files: list[FileReport]
    first: str
    end: str
    gtids: str
    """The GTIDs of all records, including purged ones."""
    records: int

    @property
    def damage(self) -> str | None:
        """The first damage found, with its file and offset."""
        return next((each.damage for each in self.files if each.damage is not None), None)


@dataclass(frozen=True, slots=True)
class Found:
    """A record and its location."""

    file: str
    offset: int
    gtid: Gtid
    header: Header
    payload: bytes


def log_directory(directory: Path) -> Path:
    """Find the log in a log, data or state directory. Raises `NotFound` if there is none."""
    for each in (directory, directory / "log", directory / "data" / "log"):
        if each.is_dir() and file_numbers(each):
            return each
    raise NotFound(
        f"{directory} holds no log: there is no file log-000000000001.bin or later in it",
        hint="Name the node's state directory, or the directory `data/log` in it.",
    )


def opened(directory: Path) -> LogReader:
    """Open a log that no process is writing, for reading. A torn tail is ignored.

    Raises `Corrupt` for damage that would prevent a start, and `NotFound` if there is no log.
    """
    log, damage = opened_until_damage(directory)
    if damage is not None:
        raise damage
    return log


def opened_until_damage(directory: Path) -> tuple[LogReader, Corrupt | None]:
    """Like `opened`, but stop at damage in the last file and return it with the reader."""
    heads = checked_heads(directory, file_numbers(log_directory(directory)))
    last = heads[-1]
    path = file_path(directory, last.number)
    scanned = Scanned(path, last, path.read_bytes())
    damage: Corrupt | None = None
    try:
        scanned.read()
        scanned.raise_damage(is_last=True)
    except Corrupt as error:
        damage = error
    segments = [closed_segment(directory, head) for head in heads[:-1]]
    segments.append(Segment(path, last, scanned.end_offset, scanned.index))
    spans = [*spans_of(last.gtids, last=last.before.index), *scanned.starts]
    return LogReader(directory, segments, spans, scanned.end, cache_bytes=0), damage


def verify(directory: Path) -> Report:
    """Check every record and report any damage.

    Raises `Rejected` for a newer format version, and `Corrupt` for a damaged file header.
    """
    heads = checked_heads(directory, file_numbers(directory))
    reports: list[FileReport] = []
    end = heads[0].before
    spans = spans_of(heads[0].gtids, last=heads[0].before.index)
    records = 0
    for head in heads:
        is_last = head is heads[-1]
        scanned, report = _verified(directory, head, end, is_last=is_last)
        reports.append(report)
        records += report.records
        end = scanned.end
        spans += scanned.starts
        if report.damage is not None:
            break
    gtids = gtids_of(spans, last=end.index)
    first = str(heads[0].before.position)
    return Report(str(directory), reports, first, str(end), str(gtids), records)


def _verified(
    directory: Path, head: Head, before: Point, *, is_last: bool
) -> tuple[Scanned, FileReport]:
    """Check one file, which must continue from the record `before`. Damage is not raised."""
    path = file_path(directory, head.number)
    scanned = Scanned(path, head, path.read_bytes())
    size_bytes = path.stat().st_size
    records = payload_bytes = 0
    damage: str | None = None
    try:
        if head.before != before:
            raise corrupt(
                path, 0, f"it begins after {head.before}, but the previous file ends at {before}"
            )
        for _, header in scanned.records():
            records += 1
            payload_bytes += header.payload_bytes
        scanned.raise_damage(is_last=is_last)
        if not is_last and mark_at_end(path, head, size_bytes) is None:
            raise corrupt(path, size_bytes, "it has a successor, and does not end with a mark")
    except Corrupt as error:
        damage = error.what
    # The scan has stopped at invalid data, but `raise_damage` has taken it for a torn tail.
    is_torn = scanned.damage is not None and damage is None
    return scanned, FileReport(
        file=path.name,
        size_bytes=size_bytes,
        before=str(head.before),
        end=str(scanned.end),
        records=records,
        payload_bytes=payload_bytes,
        end_offset=scanned.end_offset,
        durable_offset=scanned.durable_offset,
        torn_bytes=size_bytes - scanned.end_offset if is_torn else 0,
        damage=damage,
    )


def records(directory: Path, *, after: int = 0, file: str | None = None) -> Iterator[Found]:
    """Yield the records after index `after`, optionally from one file only.

    Stops at a torn tail. Raises `Corrupt` for other damage, and `NotFound` for a missing file.
    """
    heads = checked_heads(directory, file_numbers(directory))
    names = [file_path(directory, head.number).name for head in heads]
    if file is not None and file not in names:
        raise NotFound(f"{directory} has no file {file}", hint=f"It has {names[0]} to {names[-1]}.")
    for place, head in enumerate(heads):
        path = file_path(directory, head.number)
        is_wanted = file is None or path.name == file
        is_before = place + 1 < len(heads) and heads[place + 1].before.index <= after
        if is_wanted and not is_before:
            yield from _records_of(path, head, after, is_last=place + 1 == len(heads))


def _records_of(path: Path, head: Head, after: int, *, is_last: bool) -> Iterator[Found]:
    data = path.read_bytes()
    scanned = Scanned(path, head, data)
    spans: list[Span] = spans_of(head.gtids, last=head.before.index)
    for offset, header in scanned.records():
        if header.index > after:
            payload = data[offset + HEADER_BYTES : offset + header.length]
            gtid = gtid_at([*spans, *scanned.starts], header.index)
            yield Found(path.name, offset, gtid, header, payload)
    scanned.raise_damage(is_last=is_last)


def commit_time(header: Header) -> str:
    """Format the commit time in UTC, or as raw microseconds if it is out of range."""
    try:
        at = datetime.fromtimestamp(header.commit_time_us // 1_000_000, UTC)
    except ValueError, OverflowError, OSError:
        return f"{header.commit_time_us}us"
    return at.replace(microsecond=header.commit_time_us % 1_000_000).isoformat()


def find_index(directory: Path, index: int) -> Found:
    """Find a record by index. Raises `NotFound` with the range that the log covers."""
    for found in records(directory, after=index - 1):
        if found.header.index == index:
            return found
        break
    raise _not_found(directory, f"record {index}")


def find_gtid(directory: Path, gtids: GtidSet) -> Found:
    """Find the only GTID in `gtids`. Raises `NotFound` if it is absent or from another history."""
    if gtids.count != 1:
        raise NotFound(f"{gtids} is {gtids.count} transactions", hint="Name one, such as b@3:101.")
    (gtid,) = gtids
    found = find_index(directory, gtid.number)
    if found.gtid != gtid:
        raise NotFound(
            f"{gtid} is not in this log: its record {gtid.number} is {found.gtid}",
            hint="It belongs to another history. Look in the logs of the other nodes.",
        )
    return found


def find_time(directory: Path, commit_time_us: int) -> Found:
    """The first record that was committed at that time or later, by the primaries' clocks."""
    for found in records(directory):
        if found.header.commit_time_us >= commit_time_us:
            return found
    raise _not_found(directory, "record committed at or after that time")


def find_place(directory: Path, file: str, offset: int) -> Found:
    """Find the record that contains the byte at `offset` in `file`."""
    for found in records(directory, file=file):
        if found.offset <= offset < found.offset + found.header.length:
            return found
        if found.offset > offset:
            break
    raise NotFound(
        f"no record of {file} holds the byte at {offset}",
        hint="The offset is in the file header, in a sync mark, or past the end.",
    )


def _not_found(directory: Path, what: str) -> NotFound:
    report = verify(directory)
    return NotFound(
        f"the log in {directory} has no {what}: it begins after {report.first} and ends "
        f"at {report.end}",
        hint="Older records were purged. Another node may still have them.",
    )
