"""Atomic file replacement, syncing, directory locks and detection of a full disk."""

import errno
import os
from collections.abc import Iterable
from pathlib import Path

from primacy.errors import Conflict, Unavailable

PRIVATE = 0o600
"""Readable by their owner only."""


class DiskFull(Unavailable):
    """The disk is full. Earlier writes are intact, and work can resume once there is space."""


def is_full(error: OSError) -> bool:
    """No block, or no quota, is left."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


def free_bytes(directory: Path) -> int:
    """What is left for an ordinary user on the disk of `directory`."""
    found = os.statvfs(directory)
    return found.f_bavail * found.f_frsize


def make_open_folder(path: Path) -> None:
    """With the parents that it lacks, each to be entered by everybody, whatever the umask: a server
    that runs as another user has its own folders in it."""
    if not path.is_dir():
        make_open_folder(path.parent)
        path.mkdir(exist_ok=True)
        path.chmod(0o755)


def replace_file(
    path: Path,
    pieces: Iterable[bytes],
    *,
    mode: int = PRIVATE,
    owner: tuple[int, int] | None = None,
) -> None:
    """Write beside, sync, rename, sync the directory. Blocks. After a crash the old or the new
    content stands at `path`, and at worst a leftover `.new` beside it. `mode` is taken as it is,
    whatever the umask; `owner` is a user and a group by number, and needs root."""
    beside = path.with_name(path.name + ".new")
    fd = new_file(beside)
    with os.fdopen(fd, "wb") as file:
        for piece in pieces:
            file.write(piece)
        file.flush()
        os.fchmod(fd, mode)
        if owner is not None:
            os.fchown(fd, *owner)
        os.fsync(fd)
    beside.rename(path)
    sync_directory(path.parent)


def new_file(path: Path, *, mode: int = PRIVATE) -> int:
    """Open for writing, and never what a link leads to: root writes in folders that belong to the
    database's user, who could put one there. What stood at `path` is gone."""
    path.unlink(missing_ok=True)
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)


def sync_file(path: Path) -> None:
    """What was written to it, by whomever, and its name."""
    fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
    sync_directory(path.parent)


def sync_directory(directory: Path) -> None:
    """Make the names in `directory` durable."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def lock_directory(directory: Path) -> int:
    """Hold `directory` for this process until the returned descriptor is closed. `Conflict` while
    another process has it."""
    fd = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, PRIVATE)
    try:
        import fcntl  # Store clients import this module, also on Windows.

        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(fd)
        raise Conflict(
            f"another process uses {directory}", hint="Wait for it to finish, or stop it."
        ) from error
    return fd
