"""Atomic file replacement, syncing, directory locks and detection of a full disk."""

import errno
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
lazy import fcntl  # Store clients import this module, also on Windows.
lazy from concurrent.futures import ThreadPoolExecutor

from primacy.errors import Conflict, Unavailable

PRIVATE = 0o600
"""The mode of files that only their owner may access."""
SYNC_THREADS = 16
WRITE_STEP_BYTES = 8 << 20
CACHED_STEPS = 8

DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO)
"""The errors that mean that a disk is full or has failed."""


class DiskFull(Unavailable):
    """The disk is full. Earlier writes are intact, and work can resume once there is space."""


def is_full(error: OSError) -> bool:
    """Whether the error means that the disk or the quota is exhausted."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


def free_bytes(directory: Path) -> int:
    """Return the space available to an unprivileged user on the disk of `directory`."""
    statistics = os.statvfs(directory)
    return statistics.f_bavail * statistics.f_frsize


def make_open_folder(path: Path) -> None:
    """Create a directory and its missing parents with mode 0755, regardless of the umask.

    A server that runs as another user must be able to reach its own directories inside.
    """
    if not path.is_dir():
        make_open_folder(path.parent)
        path.mkdir(exist_ok=True)
        path.chmod(0o755)


def replace_file(
    path: Path,
    pieces: Iterable[bytes],
    *,
    mode: int | None = PRIVATE,
    owner: tuple[int, int] | None = None,
) -> None:
    """Replace a file atomically and durably, with blocking I/O.

    A crash leaves either the old or the new content, and possibly a `.new` file. `mode` ignores the
    umask, unless it is None. `owner` is a (uid, gid) pair and requires root.
    """
    temporary = path.with_name(path.name + ".new")
    fd = new_file(temporary, mode=0o666 if mode is None else PRIVATE)
    with os.fdopen(fd, "wb") as file:
        for piece in pieces:
            file.write(piece)
        file.flush()
        if mode is not None:
            os.fchmod(fd, mode)
        if owner is not None:
            os.fchown(fd, *owner)
        os.fsync(fd)
    temporary.rename(path)
    sync_directory(path.parent)


def create_file(path: Path, content: bytes, *, mode: int = PRIVATE) -> None:
    """Write a new file durably, or raise `FileExistsError`. The umask applies to `mode`."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        write_all(fd, content)
        os.fsync(fd)
    finally:
        os.close(fd)
    sync_directory(path.parent)


def new_file(path: Path, *, mode: int = PRIVATE) -> int:
    """Create a file for writing, replacing any existing one without following symlinks.

    Root writes in directories of the database's user, who could plant a link there.
    """
    path.unlink(missing_ok=True)
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)


@contextmanager
def without_links(top: Path, *names: str) -> Iterator[Path]:
    """Open the directory `top/NAME/...`, and yield a path that leads to it through /proc.

    The path stays valid whatever the directory's owner renames meanwhile. Raises `OSError` if one
    of the `names` on the way is a symbolic link.
    """
    fd = os.open(top, os.O_PATH | os.O_CLOEXEC)
    try:
        for name in names:
            flags = os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
            parent, fd = fd, os.open(name, flags, dir_fd=fd)
            os.close(parent)
        yield Path(f"/proc/self/fd/{fd}")
    finally:
        os.close(fd)


def write_all(fd: int, data: bytes) -> None:
    """Write all of `data`, continuing after short writes."""
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]


def sync_file(path: Path) -> None:
    """Make a file's contents and its directory entry durable, whichever process wrote it."""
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


def write_behind(fd: int, start: int, end: int) -> None:
    """Call this after each sequential write to a large file that will be synced.

    Linux then starts to write the range to disk, and frees the earlier pages that are there by now.
    The sync has little left to do, and the file does not push other data out of the cache.
    """
    # Act only when the write has crossed a multiple of `WRITE_STEP_BYTES`.
    if start // WRITE_STEP_BYTES < end // WRITE_STEP_BYTES and hasattr(os, "posix_fadvise"):
        last = end - end % WRITE_STEP_BYTES
        first = max(0, last - CACHED_STEPS * WRITE_STEP_BYTES)
        with suppress(OSError):  # It is only advice.
            os.posix_fadvise(fd, first, last - first, os.POSIX_FADV_DONTNEED)


def sync_tree(root: Path) -> None:
    """Make a directory durable. Concurrent syncs share the file system's journal commits."""
    with ThreadPoolExecutor(SYNC_THREADS) as pool:
        for folder, _, names in os.walk(root):
            shares = (names[n::SYNC_THREADS] for n in range(min(SYNC_THREADS, len(names))))
            list(pool.map(partial(_sync_files, Path(folder)), shares))
            sync_directory(Path(folder))


def _sync_files(folder: Path, names: Iterable[str]) -> None:
    """Sync the regular files among `names`. Symbolic links are synced with the directory."""
    for path in (folder / name for name in names):
        if stat.S_ISREG(path.lstat().st_mode):
            fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
            try:
                os.fsync(fd)
            finally:
                os.close(fd)


def lock_directory(directory: Path) -> int:
    """Lock `directory` until the returned descriptor is closed.

    Raises `Conflict` if another process holds the lock.
    """
    fd = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, PRIVATE)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(fd)
        raise Conflict(
            f"another process uses {directory}", hint="Wait for it to finish, or stop it."
        ) from error
    return fd


def last_change_ns(paths: Iterable[Path]) -> int:
    """Return when any of these files or directories was last changed, replaced or removed."""
    newest_ns = 0
    for path in paths:
        # A missing path was removed no later than the last change of its closest existing parent.
        for each in (path, *path.parents):
            with suppress(OSError):
                newest_ns = max(newest_ns, each.stat().st_ctime_ns)
                break
    return newest_ns
