"""Writes the files of a base backup, in a way that can continue after an interruption.

A base backup is a stream of entries, such as tar members, that is stored in numbered parts. To
continue, the entry that was in progress is parsed again, and the data already written is skipped.

Entries and parts do not line up, and a download can begin only at a part. A `Mark` therefore names
two parts: the one in which the current entry begins, and the first that is not yet written. If a
large file begins in part 3 and the restore stopped in part 90, the next attempt reads the file's
header from part 3, and then jumps to part 90.
"""

import os
import tarfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import IO, NamedTuple, Protocol, cast

from primacy.errors import Corrupt
from primacy.runtime.files import PRIVATE, write_behind


class PartStart(NamedTuple):
    """A part's number, and the offset in the stream at which it begins."""

    number: int = 0
    offset: int = 0


class Mark(NamedTuple):
    """Everything before `done` has been written, and belongs to `entry` or an earlier one."""

    entry: int = 0
    """The offset in the stream of the entry in progress."""
    entry_part: PartStart = PartStart()
    done: PartStart = PartStart()


class Journal(Protocol):
    """Keeps the progress of a `BaseReader`."""

    def changed(self, path: Path) -> None:
        """`path` must be synced before the next mark is stored."""
        ...

    def reached(self, mark: Mark) -> None: ...

    def forget(self) -> None:
        """Durably discard the marks so far, because the next change cannot be repeated."""
        ...


class BaseReader:
    """The stream of a base backup, as a file that seeks only forwards.

    `parts(n)` yields the data of each part from number n on, in *pieces*. `start` is the mark that
    an earlier attempt has reached, and `journal` receives the new ones.
    """

    def __init__(
        self,
        parts: Callable[[int], Iterator[Iterable[bytes]]],
        size_bytes: int,
        start: Mark,
        journal: Journal,
    ) -> None:
        self.size_bytes = size_bytes
        self.journal = journal
        self._open_parts = parts
        self._start = start
        self._position = self._entry = start.entry
        self._entry_part: PartStart | None = start.entry_part
        """The part in which the current entry begins. None until its first byte is read."""
        self._part = start.entry_part
        self._pieces = self._read_from(start.entry_part)
        # The piece that is being read, and the offset in the stream at which it ends.
        self._piece = memoryview(b"")
        self._piece_end = start.entry_part.offset

    def tell(self) -> int:
        return self._position

    def seek(self, position: int) -> None:
        self._position = position

    def start_entry(self) -> None:
        """Declare that parsing could begin here."""
        if self._position != self._entry:
            self._entry = self._position
            self._entry_part = None

    def read(self, count: int) -> bytes:
        data = b""
        while len(data) < count and (piece := self._read_piece(count - len(data))):
            data += piece
        return data

    def copy(self, path: Path, offset: int, count: int, *, mode: int = PRIVATE) -> None:
        """Write the next `count` bytes to a file at `offset`, and create the file if necessary."""
        # Leave out the bytes that an earlier attempt has written.
        skipped = min(count, max(0, self._start.done.offset - self._position))
        self._position = self._position + skipped
        end = offset + count
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, mode)
        try:
            self.journal.changed(path)
            offset += skipped
            while offset < end:
                if not (piece := self._read_piece(end - offset)):
                    raise malformed("it ends in the middle of a file")
                start = offset
                while piece:
                    written = os.pwrite(fd, piece, offset)
                    piece, offset = piece[written:], offset + written
                # Start writing to the disk now, so that the later sync is short.
                write_behind(fd, start, offset)
                self.journal.changed(path)
        finally:
            os.close(fd)

    def _read_piece(self, count: int) -> memoryview:
        """Return up to `count` bytes from the current position, or none at the stream's end."""
        resume_part = self._start.done
        # Jump over the parts that an earlier attempt has written.
        if self._piece_end < resume_part.offset <= self._position:
            self._pieces = self._read_from(resume_part)
            self._piece_end = resume_part.offset
        while self._piece_end <= self._position:
            if (piece := next(self._pieces, None)) is None:
                return memoryview(b"")
            self._piece = memoryview(piece)
            self._piece_end = self._piece_end + len(piece)
        self._entry_part = self._entry_part or self._part
        start = len(self._piece) - (self._piece_end - self._position)
        data = self._piece[start : start + count]
        self._position += len(data)
        return data

    def _read_from(self, first: PartStart) -> Iterator[bytes]:
        """Yield the pieces from part `first` on, and report a mark at the start of each new one."""
        offset = first.offset
        for number, pieces in enumerate(self._open_parts(first.number), first.number):
            self._part = PartStart(number, offset)
            if self._entry_part is not None and self._part > self._start.done:
                self.journal.reached(Mark(self._entry, self._entry_part, self._part))
            for piece in pieces:
                offset += len(piece)
                yield piece


def malformed(reason: str) -> Corrupt:
    return Corrupt(f"the base backup cannot be unpacked: {reason}", hint="Try another --backup.")


def path_inside(root: Path, name: str) -> Path:
    """Return the path of a file in the backup. Raises `Corrupt` if it would leave `root`."""
    if name.startswith("/") or ".." in name.split("/") or "\0" in name:
        raise malformed(f"it names the file {name!r} outside its directory")
    return root / name


def make_directory(base: BaseReader, path: Path) -> None:
    """Create a directory and its missing parents, and tell the journal to sync each."""
    if not path.is_dir():
        make_directory(base, path.parent)
        path.mkdir(mode=0o700)
        base.journal.changed(path)


def unpack_tar(base: BaseReader, output: Path) -> None:
    """Extract directories and plain or sparse files. Several archives may follow each other."""
    make_directory(base, output)
    try:
        with tarfile.open(fileobj=cast("IO[bytes]", base), mode="r:", ignore_zeros=True) as tar:
            while member := tar.next():
                _extract(base, member, path_inside(output, member.name))
                tar.members.clear()  # type: ignore[attr-defined]  # It would keep them all.
                base.seek(tar.offset)
                base.start_entry()
    except tarfile.TarError as error:
        raise malformed(str(error)) from error


def _extract(base: BaseReader, member: tarfile.TarInfo, path: Path) -> None:
    if member.isdir():
        make_directory(base, path)
        return
    if not member.isfile():
        raise malformed(f"{member.name} is a link or a special file")
    make_directory(base, path.parent)
    # A sparse file lists the offset and length of each run of data. Any other file is one run.
    extents = cast("list[tuple[int, int]] | None", member.sparse)
    for offset, count in extents or [(0, member.size)]:
        # Keep only the owner's permissions, and always allow reading and writing.
        base.copy(path, offset, count, mode=member.mode & 0o700 | PRIVATE)
    if extents:
        os.truncate(path, member.size)
