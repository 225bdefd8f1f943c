"""An archive's objects as files. It needs no hard links, so SMB and FUSE mounts work too.

An object is written and synced under `staging/`, and then renamed into place. To create one only if
it does not exist, the writer first reserves its name with an empty file.
"""

import errno
import os
import secrets
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, NamedTuple

from primacy.runtime.files import PRIVATE, new_file, sync_directory

STAGING = "staging/"
PAGE_OBJECTS = 1000
CREATE_WITHIN_S = 10.0
"""A reservation older than this was left by a process that died while it created the object."""

_TRANSIENT = frozenset(
    {errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.EAGAIN, errno.EHOSTDOWN, errno.ENOTCONN}
)


class Stored(NamedTuple):
    """What a listing tells about an object."""

    size_bytes: int
    modified_s: float


class Directory:
    """A backend of `Storage`. Its calls raise `OSError`, and ignore their timeouts."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def is_transient(self, error: Exception) -> bool:
        return isinstance(error, OSError) and error.errno in _TRANSIENT

    def create(self) -> None:
        self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        _sync(self.root.parent)

    def pages(self, prefix: str, after: str, _timeout_s: float) -> Iterator[dict[str, Stored]]:
        """Yield, page by page, the objects below `prefix` whose names sort after `after`."""
        names = sorted(name for name in self._walk(prefix) if name > after)
        for start in range(0, len(names), PAGE_OBJECTS):
            page = {}
            for name in names[start : start + PAGE_OBJECTS]:
                with suppress(FileNotFoundError):
                    page[name] = self.stat(name, 0)
            yield page

    def folders(self, prefix: str, _timeout_s: float) -> list[str]:
        return [each.name for each in self._entries(prefix) if each.is_dir()]

    def stat(self, name: str, _timeout_s: float) -> Stored:
        status = os.stat(f"{self.root}/{name}")  # noqa: PTH116 - a Path costs more than the call.
        return Stored(status.st_size, status.st_mtime)

    def get(self, name: str, file: IO[bytes], _timeout_s: float) -> None:
        with (self.root / name).open("rb") as source:
            shutil.copyfileobj(source, file, 1 << 20)

    def head_of(self, name: str, count: int, _timeout_s: float) -> bytes:
        """Return the first `count` bytes of an object."""
        with (self.root / name).open("rb") as source:
            return source.read(count)

    def put(self, name: str, file: IO[bytes], _timeout_s: float, *, replace: bool) -> None:
        """Store an object atomically. Without `replace`, an existing one is left as it is."""
        path = self.root / name
        staged = self.root / STAGING / secrets.token_hex(8)
        if not replace and path.exists() and path.stat().st_size:
            return
        self._make_folders(STAGING + staged.name)
        try:
            with os.fdopen(new_file(staged), "wb") as out:
                shutil.copyfileobj(file, out, 1 << 20)
                out.flush()
                os.fsync(out.fileno())
            self._make_folders(name)  # Only now, so that a failed write leaves no empty folder.
            if replace or _claim(path, staged.stat().st_mtime):
                staged.replace(path)
        finally:
            staged.unlink(missing_ok=True)
        _sync(path.parent)

    def delete(self, names: Sequence[str], _timeout_s: float) -> None:
        for name in names:
            (self.root / name).unlink(missing_ok=True)
        # Remove emptied folders such as `parts/ID`, but not those directly below the root.
        for folder in {Path(name).parent for name in names if name.count("/") > 1}:
            with suppress(OSError):  # It is not empty yet.
                (self.root / folder).rmdir()

    def _make_folders(self, name: str) -> None:
        """Create the folders above an object, but never the root, whose volume may be unmounted."""
        for parent in reversed(Path(name).parents[:-1]):
            if not (folder := self.root / parent).is_dir():
                folder.mkdir(exist_ok=True)
                _sync(folder.parent)

    def _entries(self, prefix: str) -> list[os.DirEntry[str]]:
        try:
            with os.scandir(self.root / prefix) as entries:
                return list(entries)
        except FileNotFoundError:
            self.root.stat()  # A missing folder counts as empty, but a missing root raises.
            return []

    def _walk(self, prefix: str) -> Iterator[str]:
        for entry in self._entries(prefix):
            if entry.is_dir():
                yield from self._walk(f"{prefix}{entry.name}/")
            else:
                yield prefix + entry.name


def _claim(path: Path, now_s: float) -> bool:
    """Reserve a name with an empty file, and return whether this process got it.

    An old reservation is taken over. `now_s` must come from the file system's clock.
    """
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, PRIVATE))
    except FileExistsError:
        status = path.stat()
        return not status.st_size and status.st_mtime < now_s - CREATE_WITHIN_S
    return True


def _sync(directory: Path) -> None:
    try:
        sync_directory(directory)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # As on some network file systems.
            raise
