"""Syncs and checkpoints SQLite's WAL without monopolising the disk.

One fsync of a gigabyte delays every other sync on the disk for seconds, including those of the log
and of lease renewals, and so causes a failover. Large amounts are therefore synced in steps.
"""

import mmap
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import apsw

from primacy.runtime.files import sync_file

STEP_BYTES = 8 << 20
LARGE_BYTES = 64 << 20

RETRY_COMMITS = 20
"""Commits between attempts at a large checkpoint that a long read is holding back."""


def sync_commits(path: Path) -> None:
    """Make all commits to a database durable, as required before their log records are removed.

    SQLite never locks the WAL itself, so opening and closing it here releases no lock.
    """
    with suppress(FileNotFoundError):  # The last connection has checkpointed it.
        sync_in_steps(path.with_name(path.name + "-wal"))


def sync_in_steps(path: Path) -> None:
    """Sync a file that this process holds no lock on. `msync` serves as an fsync of a range."""
    if path.stat().st_size > LARGE_BYTES:
        ignoring_empty_file = suppress(ValueError)  # It may have been truncated meanwhile.
        with ignoring_empty_file, path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
            for offset in range(0, len(mapped), STEP_BYTES):
                mapped.flush(offset, min(STEP_BYTES, len(mapped) - offset))
    sync_file(path)


class Checkpointer:
    """Checkpoints the WAL of the connection that writes to it."""

    def __init__(self, connection: apsw.Connection, *, pages_min: int) -> None:
        self._pages_min = pages_min
        self._large_pages = LARGE_BYTES // connection.pragma("page_size")
        self._commits_to_skip = 0

    def on_commit(self, connection: apsw.Connection, _name: str, pages: int) -> int:
        """Checkpoint if the WAL has enough `pages`, and in steps if it is large.

        This is a WAL hook. After an error, a later commit tries again.
        """
        with suppress(apsw.Error, OSError):
            if pages < self._large_pages:
                self._commits_to_skip = 0
                if pages >= self._pages_min:
                    connection.wal_checkpoint()
            elif self._commits_to_skip:
                self._commits_to_skip -= 1
            elif not checkpoint_in_steps(connection.filename):
                self._commits_to_skip = RETRY_COMMITS
        return apsw.SQLITE_OK


def checkpoint_in_steps(path: str) -> bool:
    """Checkpoint as much as readers allow, and return whether that was everything."""
    with closing(apsw.Connection(path, vfs=_VFS.name)) as connection:
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        _, wal_pages, checkpointed_pages = connection.pragma("wal_checkpoint")
    return bool(wal_pages == checkpointed_pages)


class _SteppedFile(apsw.VFSFile):
    """A file of the checkpointing connection, which is synced after every `STEP_BYTES`."""

    wal: Path | None = None
    _unsynced_bytes = 0

    def xWrite(self, data: Any, offset: int) -> None:  # noqa: N802 - SQLite's name.
        super().xWrite(data, offset)
        self._unsynced_bytes += len(data)
        if self._unsynced_bytes >= STEP_BYTES:
            self._unsynced_bytes = 0
            super().xSync(apsw.SQLITE_SYNC_NORMAL)

    def xSync(self, flags: int) -> None:  # noqa: N802 - SQLite's name.
        if self.wal is not None:
            sync_in_steps(self.wal)
        super().xSync(flags)


class _SteppedVfs(apsw.VFS):
    """The default VFS, except that it opens its files as `_SteppedFile`."""

    name = "primacy-stepped"

    def __init__(self) -> None:
        super().__init__(self.name, "")

    def xOpen(self, name: Any, flags: list[int]) -> apsw.VFSFile:  # noqa: N802 - SQLite's name.
        file = _SteppedFile("", name, flags)
        if flags[0] & apsw.SQLITE_OPEN_WAL:
            file.wal = Path(name if isinstance(name, str) else name.filename())
        return file


_VFS = _SteppedVfs()
