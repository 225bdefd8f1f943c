"""Follows a PostgreSQL server's log, and counts the signs that a commit has stopped waiting.

The witness remembers where the log ended and the last bytes before that point. Every read begins
with those bytes. This finds a warning that straddles two reads, and it notices a rotation, which
truncates the file in place, even if the file has since grown past its old size.

Whenever some text may have been missed, that counts as a doubt too: when the file is opened, when
the remembered bytes have changed, and when it cannot be read. A large amount of text does not,
because a log grows fastest in an outage, when a needless doubt would stop all reads.

Only one thread may use a witness at a time.

The count is `doubts`. When it rises, the reply gate holds the primary's replies until the replicas
are known to have every commit.
"""

import mmap
import os
from pathlib import Path

WARNING = b"wait for synchronous replication"
"""The server logs these words whether the statement is cancelled or its session is terminated."""
KEPT_BYTES = 128
READ_BYTES = 64 * 1024
READS_PER_LOOK = 4


class Witness:
    def __init__(self, path: Path) -> None:
        self.doubts = 0
        self._path = path
        self._file: int | None = None
        self._tail = b""
        self._tail_offset = 0
        self._buffer = bytearray(READ_BYTES)
        self._nowait_flag = 0
        """The flag that makes a read fail instead of waiting for the disk, if it is supported."""

    def look(self) -> bool:
        """Search the new text without blocking. If this returns False, `catch_up` has to follow."""
        if (file := self._file) is None:
            return False
        try:
            for _ in range(READS_PER_LOOK):
                count = os.preadv(file, (self._buffer,), self._tail_offset, self._nowait_flag)
                # The read has returned only the remembered bytes, so there seems to be no new text.
                if count == len(self._tail) and self._buffer.startswith(self._tail):
                    end = self._tail_offset + count
                    # Such a read also stops short before a page that is not in memory.
                    is_inside_page = end % mmap.PAGESIZE != 0
                    return is_inside_page or os.fstat(file).st_size == end
                if not self._search(count):
                    return False
        except OSError:
            return False
        return False

    def catch_up(self, *, reopen: bool = False) -> None:
        """Search all that the log holds now, or count a doubt and skip to its end. Blocks."""
        try:
            if reopen or self._file is None or not self._search_to_end(self._file):
                self._open_at_end()
                self.doubts += 1
        except OSError:
            self.close()
            self.doubts += 1

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            os.close(file)

    def _search_to_end(self, file: int) -> bool:
        size = os.fstat(file).st_size  # The server may write faster than this reads.
        while self._search(count := os.preadv(file, (self._buffer,), self._tail_offset)):
            if count < READ_BYTES or self._tail_offset >= size:
                return True
        return False

    def _search(self, count: int) -> bool:
        """Take the `count` bytes in the buffer. Return False unless they continue the known log."""
        if not self._buffer.startswith(self._tail, 0, count):
            return False
        unseen_from = max(0, len(self._tail) - len(WARNING) + 1)
        if self._buffer.find(WARNING, unseen_from, count) >= 0:
            self.doubts += 1
        tail_start = max(0, count - KEPT_BYTES)
        self._tail = bytes(self._buffer[tail_start:count])
        self._tail_offset += tail_start
        return True

    def _open_at_end(self) -> None:
        self.close()
        self._file = file = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
        self._tail_offset = max(0, os.fstat(file).st_size - KEPT_BYTES)
        self._tail = os.pread(file, KEPT_BYTES, self._tail_offset)
        self._nowait_flag = os.RWF_NOWAIT if _supports_nowait(file) else 0


def _supports_nowait(file: int) -> bool:
    """Whether reads of this file can use `RWF_NOWAIT`.

    If not, a plain read has to do. The end of a log is almost always in memory.
    """
    try:
        os.preadv(file, (bytearray(1),), 0, os.RWF_NOWAIT)
    except (OSError, AttributeError) as error:  # An old C library lacks the constant.
        return isinstance(error, BlockingIOError)
    return True
