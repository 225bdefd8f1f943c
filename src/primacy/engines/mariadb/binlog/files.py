"""Lists and syncs the binary and relay log files in a data directory."""

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO, NoReturn

from primacy.engines.mariadb.binlog.events import (
    FILE_IN_USE,
    FLAGS_OFFSET,
    HEADER,
    MAGIC,
    intact_events,
)
from primacy.errors import Unavailable

TEMPORARY_TABLESPACE = "ibtmp1"
"""InnoDB creates this file at its start, and removes it as the last step of a shutdown."""


def binary_logs(data: Path) -> list[Path]:
    """Return the binary log files, oldest first."""
    return _numbered_files(data, "binlog")


def relay_logs(data: Path, stem: str = "relay") -> list[Path]:
    """Return the relay log files of a channel, oldest first."""
    return _numbered_files(data, stem)


def log_number(path: Path) -> int:
    """Return the number of a log file. Names do not sort correctly after number 999999."""
    return int(path.suffix[1:])


class RelayLogSyncer:
    """Syncs the relay log files that have changed since their last sync. Thread-safe."""

    def __init__(self, data: Path) -> None:
        self._data = data
        self._lock = threading.Lock()
        self._synced: dict[Path, tuple[int, int, int]] = {}
        """The inode, size and modification time of each file at its last sync."""
        self._failed_at_sequence: int | None = None
        self.stop_server: Callable[[str], None] = lambda _reason: None
        """Is called at once if a sync fails."""

    def sync(self) -> None:
        """Make everything durable that the server has written to its relay log. Blocks.

        The kernel reports a write error only once, so a second sync, by anyone, could succeed
        although the data is gone. A failure therefore stops the server and raises `Unavailable`.
        """
        with self._lock:
            paths = relay_logs(self._data)
            self._synced = {path: self._synced[path] for path in paths if path in self._synced}
            for path in paths:
                with suppress(FileNotFoundError):  # It has been applied and purged.
                    stat = path.stat()
                    version = stat.st_ino, stat.st_size, stat.st_mtime_ns
                    if self._synced.get(path) != version:
                        self._sync_file(path)
                        self._synced[path] = version

    def note_server_failure(self, received: int) -> None:
        """Stop the server, as `sync` would, because it has failed to write its relay log itself.

        `received` is its position. A second failure there is left to the planner, which copies the
        node.
        """
        if self._failed_at_sequence != received:
            self._failed_at_sequence = received
            self._stop("it could not write or sync its relay log")

    def _stop(self, cause: str) -> NoReturn:
        reason = f"the server was killed, because {cause}"
        self.stop_server(reason)
        raise Unavailable(reason, hint="Check the disk.")

    def _sync_file(self, path: Path) -> None:
        with path.open("rb") as file:
            try:
                os.fdatasync(file.fileno())
            except OSError as error:
                self._stop(f"{path} cannot be synced: {error.strerror}")


def has_crashed(data: Path, *, last_files: int = 2) -> bool:
    """Return whether a stopped server has left one of its last binary log files open. Blocks.

    Recovery begins a new file and leaves the old one marked as open. The last file therefore shows
    whether the last run crashed, and the one before it can show a crash of the run before that.
    """
    for path in binary_logs(data)[-last_files:]:
        with path.open("rb") as file:
            if _is_open(file):
                return True
    return False


def is_whole(file: IO[bytes]) -> bool:
    """Whether a log file is intact to its end. One that was not closed may end in any way."""
    file.seek(0)
    if file.read(len(MAGIC)) != MAGIC:
        return False
    ends = (event.end for event, _ in intact_events(file))
    return _is_open(file) or max(ends, default=0) == file.seek(0, os.SEEK_END)


def _is_open(file: IO[bytes]) -> bool:
    file.seek(len(MAGIC))
    header = file.read(HEADER.size)
    return len(header) < HEADER.size or bool(header[FLAGS_OFFSET] & FILE_IN_USE)


def mark_as_crashed(path: Path) -> None:
    """Make the server run its crash recovery if this is the last file at its start. Blocks."""
    offset = len(MAGIC) + FLAGS_OFFSET
    with os.fdopen(os.open(path, os.O_RDWR | os.O_NOFOLLOW), "r+b") as file:
        (flags,) = os.pread(file.fileno(), 1, offset)
        os.pwrite(file.fileno(), bytes([flags | FILE_IN_USE]), offset)  # No checksum covers it.
        os.fsync(file.fileno())


def mark_interrupted_shutdown(data: Path) -> None:
    """Make a shutdown that did not finish count as a crash. The server must be stopped. Blocks.

    A shutdown closes the binary log before InnoDB syncs the last commits. After a power cut in
    between, the server would skip its recovery, and refuse to start because those commits are still
    prepared. A remaining `TEMPORARY_TABLESPACE` shows such a shutdown.
    """
    files = binary_logs(data)
    if files and (data / TEMPORARY_TABLESPACE).exists() and not has_crashed(data, last_files=1):
        mark_as_crashed(files[-1])


def _numbered_files(data: Path, stem: str) -> list[Path]:
    files = (each for each in data.glob(f"{stem}.[0-9]*") if each.suffix[1:].isdecimal())
    return sorted(files, key=log_number)
