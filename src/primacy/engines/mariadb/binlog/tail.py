"""Follows a server's binary log as it grows, and picks out the statements in it.

Row events and the statements that begin and end transactions are skipped by their headers, so the
cost is about a microsecond for each event, whatever its size.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.events import GTIDS, HEADER, MAGIC, QUERIES
from primacy.engines.mariadb.binlog.files import binary_logs, log_number

CHUNK_BYTES = 64 << 10
STATEMENT_BYTES_MAX = 1 << 20
"""The rest of a longer statement is not read."""

_ENDS_OF_FILE = (events.STOP, events.ROTATE)
_TRANSACTION_CONTROL = (b"BEGIN", b"COMMIT", b"ROLLBACK", b"SAVEPOINT ", b"XA ")
_IDENTITY_BYTES = len(MAGIC) + events.FLAGS_OFFSET


class Cursor(msgspec.Struct, frozen=True):
    """How far the log has been read. The default is its beginning."""

    file: str = ""
    identity: bytes = b""
    """The header of the file's first event, because a clone or a reset reuses the names. If it is
    empty, the name is trusted."""
    offset: int = 0
    last_header: bytes = b""
    """The header of the event before `offset`. A reset within a second keeps the identity."""
    is_primary: bool = False
    """Whether the last transaction began on this node."""
    is_closed: bool = False
    """Whether the last event is one with which the server closes a file."""
    gtid_event: bytes = b""
    """The event that began the last transaction."""


class StatementEvent(NamedTuple):
    kind: int
    time_s: int
    flags: int
    body: bytes
    """It has no checksum."""
    gtid_event: bytes
    is_own: bool
    """Whether it first ran on this node."""

    @property
    def connection_id(self) -> int:
        """The session that ran it on its original server."""
        return int.from_bytes(self.body[:4], "little")

    @property
    def gtid(self) -> bytes:
        return transaction_id(self.gtid_event)


def transaction_id(gtid_event: bytes) -> bytes:
    """Return bytes that identify a transaction, and are the same on every node."""
    time_s, kind, server_id, *_ = HEADER.unpack_from(gtid_event.ljust(HEADER.size))
    body = gtid_event[HEADER.size :]
    # A tagged GTID is encoded together with values that differ between the nodes.
    number = {events.MARIADB_GTID: body[:12], events.MYSQL_GTID: body[1:25]}.get(kind)
    return b"%d %b" % (server_id, number or b"%d" % time_s)


class LogTail:
    """Reads the log's files from a cursor on. It blocks, and is not thread-safe."""

    def __init__(self, data: Path, cursor: Cursor) -> None:
        self._data = data
        self.cursor = cursor
        self.crash_count = 0
        """How many files have ended with a transaction of this node, and were never closed."""
        self._fd: int | None = None
        self._path = self._next_path = ""
        self._inode = self._server_id = self._checksum_bytes = 0

    def unread_bytes(self) -> int | None:
        """Return by how much the file has grown, or None if `read` must look for another file.

        This costs one system call. It does not notice the file that a server begins after a crash.
        """
        with suppress(OSError):
            stat = os.stat(self._path)  # noqa: PTH116 - routers call this for each reply.
            if stat.st_ino == self._inode and not self.cursor.is_closed:
                return max(stat.st_size - self.cursor.offset, 0)
        return None

    def read(self) -> Iterator[StatementEvent]:
        """Yield the statements up to the present end of the log. The iterator must be exhausted."""
        while (fd := self._fd) is not None or (fd := self._open_first_unread()) is not None:
            # A file is complete once its successor exists, so that is looked for first.
            is_complete = os.path.exists(self._next_path)  # noqa: PTH110 - for speed.
            is_replaced = self._is_replaced()
            yield from self._read_file(fd)
            if not (is_complete or is_replaced):
                return
            self.close()
            if is_replaced:  # The log was reset or purged, and an open file stays readable.
                continue
            self.crash_count += self.cursor.is_primary and not self.cursor.is_closed
            is_primary = self.cursor.is_primary and self.cursor.is_closed
            self.cursor = Cursor(Path(self._next_path).name, is_primary=is_primary, is_closed=True)

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
        self._fd, self._path = None, ""

    def _is_replaced(self) -> bool:
        try:
            return os.stat(self._path).st_ino != self._inode  # noqa: PTH116 - for speed.
        except FileNotFoundError:
            return True

    def _open_first_unread(self) -> int | None:
        """Open the cursor's file, or the first one if that is gone or has been replaced."""
        with suppress(FileNotFoundError):
            if self.cursor.file and self._is_same_file(path := self._data / self.cursor.file):
                return self._open(path)
        self.cursor = Cursor()
        with suppress(FileNotFoundError, IndexError):
            return self._open(binary_logs(self._data)[0])
        return None

    def _is_same_file(self, path: Path) -> bool:
        """One that ends before the cursor counts, since it may have been cut after a crash."""
        cursor = self.cursor
        with path.open("rb") as file:
            if cursor.identity not in (b"", file.read(_IDENTITY_BYTES)):
                return False
            if not cursor.last_header or file.seek(0, os.SEEK_END) < cursor.offset:
                return True
            file.seek(cursor.offset - HEADER.unpack(cursor.last_header)[3])
            return file.read(events.FLAGS_OFFSET) == cursor.last_header[: events.FLAGS_OFFSET]

    def _open(self, path: Path) -> int | None:
        """Return None if the server has not finished the file's first event."""
        with path.open("rb") as file:
            head = file.read(CHUNK_BYTES)
            *_, self._server_id, size, _, _ = HEADER.unpack_from(
                head.ljust(CHUNK_BYTES), len(MAGIC)
            )
            if not HEADER.size < size <= len(head) - len(MAGIC):
                return None
            self._fd = os.dup(file.fileno())
        self._checksum_bytes = events.checksum_bytes(head[len(MAGIC) : len(MAGIC) + size])
        self._path, self._inode = str(path), os.fstat(self._fd).st_ino
        self._next_path = str(path.with_suffix(f".{log_number(path) + 1:06}"))
        self.cursor = msgspec.structs.replace(
            self.cursor,
            file=path.name,
            identity=head[:_IDENTITY_BYTES],
            offset=self.cursor.offset or len(MAGIC),
        )
        return self._fd

    def _read_file(self, fd: int) -> Iterator[StatementEvent]:
        """Yield the statements among the complete events after the cursor, and advance it."""
        cursor, file_size = self.cursor, os.fstat(fd).st_size
        offset, gtid_event, is_own = cursor.offset, cursor.gtid_event, cursor.is_primary
        chunk, chunk_start, last_offset, last_kind = b"", offset, 0, 0
        while offset + HEADER.size <= file_size:
            at = offset - chunk_start
            if at + HEADER.size > len(chunk):
                chunk, chunk_start, at = os.pread(fd, CHUNK_BYTES, offset), offset, 0
            time_s, kind, server_id, size, _, flags = HEADER.unpack_from(chunk, at)
            if size < HEADER.size or offset + size > file_size:
                break
            if kind in GTIDS or kind in QUERIES:
                wanted = min(size - self._checksum_bytes, STATEMENT_BYTES_MAX)
                event = chunk[at : at + wanted]
                event = event if len(event) == wanted else os.pread(fd, wanted, offset)
                if kind in GTIDS:
                    gtid_event, is_own = event, server_id == self._server_id
                elif not events.query_text(body := event[HEADER.size :]).startswith(
                    _TRANSACTION_CONTROL
                ):
                    yield StatementEvent(kind, time_s, flags, body, gtid_event, is_own)
            last_offset, last_kind, offset = offset, kind, offset + size
        if last_offset:
            last_header = os.pread(fd, HEADER.size, last_offset)
            is_closed = last_kind in _ENDS_OF_FILE
            self.cursor = Cursor(
                cursor.file, cursor.identity, offset, last_header, is_own, is_closed, gtid_event
            )
