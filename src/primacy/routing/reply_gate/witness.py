"""Follows a server's error log, and counts the signs that a commit has stopped waiting.

The witness remembers where the log ended and the last bytes before that point. Every read begins
with those bytes. This finds a warning that straddles two reads, and it notices a rotation, which
truncates the file in place, even if the file has since grown past its old size.

Whenever some text may have been missed, that counts as a doubt too: when the file is opened, when
the remembered bytes have changed, and when it cannot be read. A large amount of text does not,
because a log grows fastest in an outage, when a needless doubt would stop all reads.

On a full disk, the server would drop its warning silently. The witness therefore reserves disk
space beyond the end of the log. While it cannot, every look is a doubt.

Users' text appears in PostgreSQL's log too, so its warning is recognised by the shape of its entry:
a line that ends with the message, and a line that ends with its detail. Within a user's text, the
server puts a tab after each line break. The prefix of a line can hold a user's text as well, so it
is not examined, and cannot hide a real warning.

Only one thread may use a witness at a time.

The count is `doubts`. When it rises, the reply gate holds the primary's replies until the replicas
are known to have every commit.
"""

import ctypes
import errno
import mmap
import os
import re
from collections.abc import Sequence
from pathlib import Path

from primacy.engines.postgresql.parameters import BARRIER_REQUEST
from primacy.engines.postgresql.settings import NODE_PREFIX

_WARNING = re.compile(
    rb"wait for synchronous replication"
    rb" (?:due to user request|and terminating connection due to administrator command)\n"
    rb"(?!(.{0,700})DETAIL:  .*+\n(?:\t.*\n)*+\1(?:HINT:  |CONTEXT:  PL/pgSQL .* at RAISE\n))"
    rb"(?!\t).{0,700}DETAIL:  The transaction has already committed locally"
)
"""The entry for a cancelled statement or a terminated session, unless RAISE has imitated it.

`.{0,700}` stands for the prefix, with which each part of an entry begins.
"""
_LOST_REPLICA = re.compile(
    rb"unexpected EOF on standby connection\n"
    rb'(?!\t).{0,700}STATEMENT:  START_REPLICATION SLOT "' + NODE_PREFIX.encode()
)
_REQUEST = re.compile(re.escape(b"\n" + BARRIER_REQUEST))
KEPT_BYTES = 1024
"""More than any of these patterns needs, with the longest `log_line_prefix` that is allowed."""
RESERVED_BYTES = 4 << 20
_FALLOC_FL_KEEP_SIZE = 1
_LIBC = ctypes.CDLL(None, use_errno=True)
READ_BYTES = 64 * 1024
READS_PER_LOOK = 4


class Witness:
    def __init__(
        self, path: Path, signs: Sequence[re.Pattern[bytes]] = (_WARNING, _REQUEST)
    ) -> None:
        """Each of the `signs` is a doubt. The default ones are PostgreSQL's."""
        self._signs = signs
        self.doubts = 0
        self.has_lost_replica = False
        """Set when a replica's connection has broken. Looks fail until the caller resets it."""
        self._path = path
        self._file: int | None = None
        self._tail = b""
        self._tail_offset = 0
        self._renew_at = 0
        """The size of the log at which half of the reserved space is used."""
        self._buffer = bytearray(READ_BYTES)
        self._nowait_flag = 0
        """The flag that makes a read fail instead of waiting for the disk, if it is supported."""

    def look(self) -> bool:
        """Search the new text without blocking. If this returns False, `catch_up` has to follow."""
        if (file := self._file) is None:
            return False
        try:
            for _ in range(READS_PER_LOOK):
                if self._tail_offset >= self._renew_at or self.has_lost_replica:
                    return False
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

    def is_in_place(self) -> bool:
        """Whether the open file still has its name, under which the agent appends to it."""
        try:
            file = self._file
            return file is not None and os.path.samestat(os.fstat(file), self._path.stat())
        except OSError:
            return False

    def catch_up(self, *, reopen: bool = False) -> None:
        """Search all that the log holds now, or count a doubt and skip to its end. Blocks."""
        try:
            file = self._file
            if reopen or file is None or not (self.is_in_place() and self._search_to_end(file)):
                file = self._open_at_end()
                self.doubts += 1
            if self._tail_offset >= self._renew_at:
                _reserve_space(file)
                self._renew_at = self._tail_offset + RESERVED_BYTES // 2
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
        self.doubts += any(self._has_new(each, count) for each in self._signs)
        self.has_lost_replica |= self._has_new(_LOST_REPLICA, count)
        tail_start = max(0, count - KEPT_BYTES)
        self._tail = bytes(self._buffer[tail_start:count])
        self._tail_offset += tail_start
        return True

    def _has_new(self, pattern: re.Pattern[bytes], count: int) -> bool:
        return any(
            each.end() > len(self._tail) for each in pattern.finditer(self._buffer, 0, count)
        )

    def _open_at_end(self) -> int:
        self.close()
        self._renew_at = 0
        self._file = file = os.open(self._path, os.O_RDWR | os.O_CLOEXEC)
        self._tail_offset = max(0, os.fstat(file).st_size - KEPT_BYTES)
        self._tail = os.pread(file, KEPT_BYTES, self._tail_offset)
        self._nowait_flag = os.RWF_NOWAIT if _supports_nowait(file) else 0
        return file


def _reserve_space(file: int) -> None:
    """Make sure that `RESERVED_BYTES` can be appended, or raise `OSError`."""
    offset, length = ctypes.c_int64(os.fstat(file).st_size), ctypes.c_int64(RESERVED_BYTES)
    if _LIBC.fallocate(file, _FALLOC_FL_KEEP_SIZE, offset, length) == 0:
        return
    is_unsupported = ctypes.get_errno() in (errno.EOPNOTSUPP, errno.ENOSYS)
    disk = os.fstatvfs(file)
    if not is_unsupported or disk.f_bavail * disk.f_frsize < RESERVED_BYTES:
        raise OSError(errno.ENOSPC, "the log has no room to grow")


def _supports_nowait(file: int) -> bool:
    """Whether reads of this file can use `RWF_NOWAIT`.

    If not, a plain read has to do. The end of a log is almost always in memory.
    """
    try:
        os.preadv(file, (bytearray(1),), 0, os.RWF_NOWAIT)
    except (OSError, AttributeError) as error:  # An old C library lacks the constant.
        return isinstance(error, BlockingIOError)
    return True
