"""Erases the WAL that a standby has beyond the fork of a new timeline, and keeps a copy of it.

A primary can die in the middle of a record. The next timeline forks where that record begins, but
a standby's recovery goes on waiting for the rest of it. It would ask for the new timeline from the
segment in which it waits, and so acknowledge WAL without having the segment with the fork.

Two pages are changed. The page for which recovery waits becomes an empty one, which makes a running
server give the record up. The beginning of the record is then zeroed, so that recovery waits at
the fork. The tail is recognised by that beginning, so an interrupted erasure is repeated.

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
        """Call `keep` first. The server may be running, but not receiving WAL."""
        # An archive may have the unchanged segment, and would refuse this one for ever. The new
        # timeline's first segment repeats everything before the fork.
        queued = self.directory / "archive_status" / f"{self._path(self.fork).name}.ready"
        with suppress(FileNotFoundError):
            queued.rename(queued.with_suffix(".done"))
            sync_directory(queued.parent)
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
        """The fields that depend on the server come from the segment with the fork."""
        model = self._read(self.fork - self.fork % self.segment_bytes, _SEGMENT_HEADER_BYTES)
        magic = _PAGE_HEADER.unpack_from(model)[0]
        if lsn % self.segment_bytes:
            header = _PAGE_HEADER.pack(magic, 0, self.timeline, lsn)
        else:
            header = _PAGE_HEADER.pack(magic, _BEGINS_SEGMENT, self.timeline, lsn)
            header += model[_PAGE_HEADER.size :]
        return header.ljust(PAGE_BYTES, b"\0")

    def _has_page(self, lsn: int) -> bool:
        """A recycled segment can hold an earlier timeline's abandoned page with the same LSN."""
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
    """The agent may be root, and the server's user could have put a link here."""
    with open(path, mode, opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW)) as file:
        yield file
