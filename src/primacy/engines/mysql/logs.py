"""Reads MySQL's binary and relay logs.

This tells what a stopped server has, and which epoch rows a relay log holds. A file begins with the
GTIDs that precede it, and a transaction with a GTID event that states its size.

A transaction that is overlooked lowers the node's position, so that a node with less can be
elected. Only the last one in a binary log file has to reach its size, because the server writes
each transaction whole before the next.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, NamedTuple

from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.changes import Change, Reading
from primacy.engines.mariadb.binlog.files import binary_logs, is_whole
from primacy.engines.mariadb.binlog.spans import BinlogFile
from primacy.engines.mariadb.observe import EpochRow
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mysql.gtids import GtidNotes, decode_gtid_set, parse_set
from primacy.engines.mysql.relay_log import decode_gtid
from primacy.errors import Corrupt
from primacy.replication.gtid import Gtid, GtidSet, Interval

_CREATED = slice(events.HEADER.size + 52, events.HEADER.size + 56)
"""A time in the format description event, which is 0 unless a start has begun the file."""


class _Range(NamedTuple):
    """The part of a transaction that one file has."""

    gtid: Gtid
    start: int
    end: int
    description: bytes
    is_complete: bool


@dataclass(slots=True)
class Tail(Reading[Gtid]):
    """The complete transactions of the last files of the binary log."""

    files: list[Path] = field(default_factory=list)
    previous: GtidSet = field(default_factory=GtidSet)
    """The transactions that precede those files."""
    starts: set[int] = field(default_factory=set)
    """The indexes of the changes that are the first since the server was started."""


def set_of(changes: Iterable[Change[Gtid]]) -> GtidSet:
    intervals: dict[str, list[Interval]] = {}
    for each in changes:
        intervals.setdefault(each.gtid.source, []).append((each.gtid.number, each.gtid.number))
    return GtidSet.of(intervals)


async def logged_set(settings: MariaDbSettings) -> GtidSet:
    """Return the transactions that a stopped server will have after its next start."""
    tail = await asyncio.to_thread(read_tail, settings, lambda _: True, lambda _: False)
    return tail.previous | set_of(tail.changes)


def read_tail(
    settings: MariaDbSettings,
    is_enough: Callable[[GtidSet], bool],
    is_examined: Callable[[Gtid], bool],
) -> Tail:
    """Read from the newest file before which `is_enough` accepts what was logged. Blocks.

    Transactions that are not examined are listed with nothing but their GTID.
    """
    # `base` is what the data contained when its log began, as after a clone.
    tail = Tail(previous=(base := parse_set(GtidNotes.load(settings.layout).base)))
    begun_by_start = set[Path]()
    for path in reversed(binary_logs(settings.layout.data)):
        tail.files.insert(0, path)
        with suppress(FileNotFoundError, EOFError, Corrupt), path.open("rb") as file:
            log = BinlogFile(file)
            if any(log.description[_CREATED]):
                begun_by_start.add(path)
            tail.previous = base | (previous := decode_gtid_set(log.previous))
            if previous and is_enough(tail.previous):
                break
    for path in tail.files:
        if path in begun_by_start:
            tail.starts.add(len(tail.changes))
        with suppress(FileNotFoundError), path.open("rb") as file:
            for gtid, start, end, description, is_complete in _ranges(file):
                if is_complete and is_examined(gtid):
                    tail.add(gtid, file, start, end, description)
                elif is_complete:
                    tail.changes.append(Change(gtid))
            tail.is_whole &= is_whole(file)
    return tail


def relayed_epochs(files: Iterable[Path], applied: GtidSet) -> tuple[EpochRow, ...]:
    """Find the other transactions' epoch rows in relay logs, which may vanish meanwhile. Blocks."""
    reading = Reading[Gtid]()
    for path in files:
        with suppress(FileNotFoundError), path.open("rb") as file:
            for gtid, start, end, description, _ in _ranges(file):
                if gtid not in applied:
                    reading.add(gtid, file, start, end, description)
    return tuple(reading.epochs)


def _ranges(file: IO[bytes]) -> Iterator[_Range]:
    """Yield the transactions that begin in a file, up to a torn event."""
    gtid: Gtid | None = None
    description, start, size, end = b"", 0, 0, 0
    for event in events.events_in(file):
        if gtid and event.kind in (*events.GTIDS, events.FORMAT_DESCRIPTION):
            yield _Range(gtid, start, end, description, is_complete=True)
            gtid = None
        if event.kind == events.FORMAT_DESCRIPTION:
            description = event.read(file)
        elif event.kind in events.GTIDS:
            if not events.is_intact(content := event.read(file), description):
                return
            name, size = decode_gtid(content)
            source, _, number = name.rpartition(":")
            gtid, start = Gtid(source, int(number)), event.start
        if event.kind not in events.FRAMING:
            end = event.end
    if gtid:
        yield _Range(gtid, start, end, description, end - start >= size)
