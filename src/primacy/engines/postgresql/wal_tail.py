"""Erases the WAL that a standby has beyond the fork of a new timeline, and keeps a copy of it.

A primary can die when only the first part of a record has been flushed. Bulk work makes that likely
at the end of a segment. The new timeline forks where the record begins, but the recovery of another
standby still waits for the rest. Left alone, that standby would ask for the new timeline from a
later segment, and acknowledge commits that it can never replay.

If a standby's WAL goes on from the fork into another page or to the end of the segment, its agent
therefore takes these steps before the standby attaches. Each is durable before the next begins. The
server keeps running, so writes wait for no crash recovery.

1. It stores the history file of the elected timeline. A standby that has this file and no record of
   that timeline is restarted before it seals or follows another epoch, and when its agent has
   restarted.
2. It copies the segments from the fork onwards to `STATE_DIR/diverged/wal-LSN-N`, because damage
   can look like a torn record.
3. It writes an empty page where recovery expects the rest of the record. Recovery then gives the
   record up.
4. It zeroes the WAL from the fork to the end of that page. Until then, an interrupted attempt is
   repeated from the beginning.
5. It waits until recovery has run out of WAL. A server that refuses SQL cannot show that, and is
   restarted instead.

Nothing before the fork changes, and a standby with a complete record beyond the fork is rewound
instead. Cascading and delayed replicas and former primaries take the same steps. A copy that
`primacy adopt` has made is repaired in this way, with a restart, after its source has failed over.
primacy's archive holds only complete records, so a restore meets no torn one. The changed segment
is not passed to `archive_command`, because the new timeline's first segment repeats its records.

As a second guard, a standby reports no position beyond a fork whose segment it lacks, so it cannot
enter the sync set. Its server is restarted, the WAL beyond the hole is moved to the same kind of
folder, and `status` names that folder for a day.

All functions block on the disk.
"""

import os
import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, count, repeat, takewhile
from pathlib import Path
from typing import IO, Any

from primacy.engines.postgresql.timelines import PAGE_BYTES, segment_lsn, segment_name
from primacy.runtime.files import WRITE_STEP_BYTES, replace_file, sync_directory

_PAGE_HEADER = struct.Struct("=HHIQ8x")
"""The magic number, flags, timeline and LSN of a page on which no record continues."""
_SEGMENT_HEADER_BYTES = 40
_BEGINS_SEGMENT = 0x0002
_RECORD_LENGTH_BYTES = 4


@dataclass(frozen=True, slots=True)
class WalTail:
    """What the files of `timeline` hold from `fork` on, where the elected history leaves it."""

    directory: Path
    segment_bytes: int
    timeline: int
    fork: int

    def is_in_the_way(self) -> bool:
        """Whether recovery could read on from the fork, into another page or segment."""
        if not any(self._read(self.fork, _RECORD_LENGTH_BYTES)):
            return False
        if self.fork % PAGE_BYTES == 0 and not self._has_page(self.fork):
            return False
        return self._next_page % self.segment_bytes == 0 or self._has_page(self._next_page)

    def keep(self, folder: Path) -> None:
        """Copy the tail's segments. What looks like a torn record could be damage before others."""
        paths = map(self._path, count(self.fork, self.segment_bytes))
        keep_segments(takewhile(partial(holds_wal, size=self.segment_bytes), paths), folder)

    def erase(self, owner: tuple[int, int] | None) -> None:
        """Take steps 3 and 4, after `keep`. The server may be running, but not receiving WAL."""
        # An archive may have the unchanged segment, and would refuse this one for ever. The new
        # timeline's first segment repeats everything before the fork.
        queued = self.directory / "archive_status" / f"{self._path(self.fork).name}.ready"
        with suppress(FileNotFoundError):
            queued.rename(queued.with_suffix(".done"))
            sync_directory(queued.parent)
        # The first page that has not arrived is where recovery expects the rest of the record.
        awaited = next(lsn for lsn in count(self._next_page, PAGE_BYTES) if not self._has_page(lsn))
        page = self._empty_page(awaited)
        if self._path(awaited).exists():
            self._write(awaited, page)
        else:
            rest = repeat(bytes(PAGE_BYTES), self.segment_bytes // PAGE_BYTES - 1)
            replace_file(self._path(awaited), chain([page], rest), owner=owner)
        self._write(self.fork, bytes(self._next_page - self.fork))

    @property
    def _next_page(self) -> int:
        return self.fork - self.fork % PAGE_BYTES + PAGE_BYTES

    def _empty_page(self, lsn: int) -> bytes:
        """Return a valid page for `lsn` on which no record continues.

        The fields that depend on the server come from the segment with the fork.
        """
        model = self._read(self.fork - self.fork % self.segment_bytes, _SEGMENT_HEADER_BYTES)
        magic = _PAGE_HEADER.unpack_from(model)[0]
        if lsn % self.segment_bytes:
            header = _PAGE_HEADER.pack(magic, 0, self.timeline, lsn)
        else:
            header = _PAGE_HEADER.pack(magic, _BEGINS_SEGMENT, self.timeline, lsn)
            header += model[_PAGE_HEADER.size :]
        return header.ljust(PAGE_BYTES, b"\0")

    def _has_page(self, lsn: int) -> bool:
        """Whether the page at `lsn` has been written on this timeline.

        A recycled segment can hold an earlier timeline's abandoned page with the same LSN.
        """
        header = self._read(lsn, _PAGE_HEADER.size)
        return _page_lsn(header) == lsn and _PAGE_HEADER.unpack(header)[2] == self.timeline

    def _path(self, lsn: int) -> Path:
        return self.directory / segment_name(self.timeline, lsn, self.segment_bytes)

    def _read(self, lsn: int, size: int) -> bytes:
        with suppress(FileNotFoundError), _opened(self._path(lsn), "rb") as file:
            return os.pread(file.fileno(), size, lsn % self.segment_bytes)
        return b""

    def _write(self, lsn: int, data: bytes) -> None:
        with _opened(self._path(lsn), "r+b") as file:
            file.seek(lsn % self.segment_bytes)
            file.write(data)
            file.flush()
            os.fsync(file.fileno())


def holds_wal(path: Path, size: int) -> bool:
    """Whether a file is a segment with WAL of its own, unlike a blank or recycled one."""
    if (start := segment_lsn(path.name, size)) is None:
        return False
    with suppress(FileNotFoundError), _opened(path, "rb") as file:
        return any(
            _page_lsn(os.pread(file.fileno(), _PAGE_HEADER.size, offset)) == start + offset
            for offset in range(0, size, PAGE_BYTES)
        )
    return False


def keep_segments(paths: Iterable[Path], folder: Path) -> None:
    """Copy files durably. A copy from an earlier attempt stays, since it may be more complete."""
    for each in (folder.parent, folder):
        each.mkdir(mode=0o700, exist_ok=True)
        sync_directory(each.parent)
    for path in paths:
        if not (folder / path.name).exists():
            with _opened(path, "rb") as file:
                replace_file(folder / path.name, iter(partial(file.read, WRITE_STEP_BYTES), b""))


def _page_lsn(header: bytes) -> int | None:
    return _PAGE_HEADER.unpack(header)[3] if len(header) == _PAGE_HEADER.size else None


@contextmanager
def _opened(path: Path, mode: str) -> Iterator[IO[Any]]:
    """Open a file without following a link, which the server's user could have set for root."""
    with open(path, mode, opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW)) as file:
        yield file
