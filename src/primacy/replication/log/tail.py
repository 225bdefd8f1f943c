"""Appends to the active log segment.

A write that finds the disk full leaves the file unchanged and raises `DiskFull`; any other
`OSError` reaches the caller. The first write after a sync adds a mark that records the durable
position. One thread writes, and another may call `sync`.
"""

import os
from pathlib import Path

from primacy.replication.log.segments import Head, encode_mark, file_path, write_at
from primacy.runtime.files import DiskFull, is_full

AHEAD_BYTES = 256 << 10
"""The file is extended with zeros in steps of this size.

A sync that does not change the file's size needs no journal commit, which saves about a third of
its time.
"""


class Tail:
    """The active segment file, which ends at `end_offset`. Takes ownership of `fd`."""

    def __init__(self, fd: int, head: Head, *, end_offset: int, marked_offset: int) -> None:
        self.head = head
        self.end_offset = end_offset
        self.durable_offset = end_offset
        self._marked_offset = marked_offset
        """The durable offset that the file's latest sync mark states."""
        self._size_bytes = end_offset
        """The file's size, including the zeros after `end_offset`."""
        self._fd = fd

    @classmethod
    def of_new(cls, directory: Path, head: Head) -> Tail:
        """Open a file that was just created and synced."""
        fd = os.open(file_path(directory, head.number), os.O_RDWR | os.O_CLOEXEC)
        offset = head.first_offset
        return cls(fd, head, end_offset=offset, marked_offset=offset)

    @classmethod
    def of_old(cls, path: Path, head: Head, *, cut_offset: int) -> Tail:
        """Open an existing file and durably truncate it at `cut_offset`."""
        fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            os.ftruncate(fd, cut_offset)
            os.fsync(fd)
        except BaseException:
            os.close(fd)
            raise
        return cls(fd, head, end_offset=cut_offset, marked_offset=head.first_offset)

    def write(self, data: bytes) -> int:
        """Append records and return the offset of the first."""
        mark = b""
        if self.durable_offset > self._marked_offset:
            marked_offset = self.durable_offset
            mark = encode_mark(self.head.salt, marked_offset)
            self._write_or_undo(mark + data)
            self._marked_offset = marked_offset
        else:
            self._write_or_undo(data)
        begin = self.end_offset + len(mark)
        self.end_offset = begin + len(data)
        return begin

    def sync(self) -> None:
        """Make all earlier writes durable."""
        end_offset = self.end_offset
        getattr(os, "fdatasync", os.fsync)(self._fd)  # A restore may run on macOS.
        self.durable_offset = max(self.durable_offset, end_offset)

    def finish(self) -> None:
        """Sync the file and end it with a mark, so that damage cannot pass for a torn tail.

        After `DiskFull` the file is synced but has no final mark.
        """
        if self.end_offset > self.durable_offset:
            self.sync()
        if self.durable_offset > self._marked_offset:
            self.write(b"")  # Writes only the mark.
        os.ftruncate(self._fd, self.end_offset)
        os.fsync(self._fd)
        self._size_bytes = self.durable_offset = self.end_offset

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _write_or_undo(self, data: bytes) -> None:
        new_end = self.end_offset + len(data)
        zeros = bytes(AHEAD_BYTES) if new_end > self._size_bytes else b""
        try:
            write_at(self._fd, data + zeros if zeros else data, self.end_offset)
        except OSError as error:
            if not is_full(error):
                raise
            os.ftruncate(self._fd, self.end_offset)
            os.fsync(self._fd)  # Otherwise a power failure could restore the refused records.
            self._size_bytes = self.end_offset
            raise DiskFull(
                f"no space for {len(data)} bytes in {file_path(Path(), self.head.number)}",
                hint="Nothing was written. Free some disk space in the node's state directory.",
            ) from error
        self._size_bytes = max(self._size_bytes, new_end + len(zeros))
