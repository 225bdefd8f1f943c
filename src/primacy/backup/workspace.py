"""The directories in which restores and base backups work, and the progress that one keeps.

While an engine unpacks a base backup, it reports each file that it has `changed`, and each *mark*
that it has `reached`, which is a place in the backup from which it could go on. A mark is stored
only after the files before it have been synced, so the progress never claims more than is on disk.
"""

import os
import shutil
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from primacy.backup.parallel import spawn
from primacy.engines.archiving import Target
from primacy.engines.unpacking import Mark
from primacy.errors import Conflict, Rejected
from primacy.model import Position
from primacy.runtime.decoding import from_json
from primacy.runtime.files import lock_directory, replace_file, sync_directory, sync_file, sync_tree
from primacy.runtime.temporary import large_files_directory

FORMAT = 2
"""In format 1, a replay could begin before the unpacked files had been synced."""
SAVE_EVERY_S = 5.0
"""A crash loses this much unpacking. Each save syncs the files, which the end does again."""
_SCRATCH = ".backup-"
_MODE = 0o711
"""Lets others enter a directory, since under root an engine's programs run as another user."""


class Replay(msgspec.Struct, frozen=True):
    """A replay that has begun to change the unpacked files."""

    boot_id: str
    """As a precaution, a replay is not continued after the host has restarted."""
    target: Target
    end: Position


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """How far a restore from one base backup has come. The default means that nothing is done."""

    format: int = FORMAT
    archive_id: str = ""
    base_id: str = ""
    mark: Mark = Mark()
    replay: Replay | None = None


def boot_id() -> str:
    """Return an id that changes when the host restarts, or an empty string if there is none."""
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text()
    return ""


def partial_directory(output: Path) -> Path:
    """Where an unfinished restore to `output` keeps its work."""
    return output.absolute().with_name(f".{output.name}.partial")


def read_progress(directory: Path) -> Progress:
    """Return the stored progress, or none if it is missing, damaged or of another format."""
    with suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
        progress = from_json((directory / "progress").read_bytes(), Progress)
        return progress if progress.format == FORMAT else Progress()
    return Progress()


@contextmanager
def locked_directory(directory: Path) -> Iterator[Path]:
    """Create or reuse a directory of this user, which no other process may use meanwhile."""
    directory.mkdir(mode=0o700, exist_ok=True)
    if not _is_own(directory):
        raise Rejected(f"{directory} belongs to another user", hint="Remove it.")
    directory.chmod(_MODE)
    lock = lock_directory(directory)
    try:
        yield directory
    finally:
        os.close(lock)


@contextmanager
def scratch_directory(parent: Path | None) -> Iterator[Path]:
    """A temporary directory. Those that killed processes have left in `parent` are removed."""
    parent = parent or large_files_directory()
    for leftover in parent.glob(f"{_SCRATCH}*"):
        with suppress(Conflict, OSError):
            # "in-use" is created only under the lock. If the lock is free now, its holder is gone.
            if _is_own(leftover) and (leftover / "in-use").exists():
                os.close(lock_directory(leftover))
                shutil.rmtree(leftover)
    with (
        tempfile.TemporaryDirectory(
            prefix=_SCRATCH, dir=parent, ignore_cleanup_errors=True
        ) as name,
        locked_directory(Path(name).absolute()) as directory,
    ):
        (directory / "in-use").touch()
        yield directory


def _is_own(directory: Path) -> bool:
    return not directory.is_symlink() and directory.stat().st_uid == os.geteuid()


class Workspace:
    """The directory of one restore. It is also the `Journal` to which the engine reports."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.data = directory / "data"
        self.log = directory / "log"
        self.progress = read_progress(directory)
        self._changed: set[Path] = set()
        """The files that have changed since the last mark was reached."""
        self._pending: Mark | None = None
        """The last mark that was reached, until it is stored."""
        self._unsynced: set[Path] = set()
        """The files that must be synced before that mark is stored."""
        self._pending_lock = threading.Lock()
        self._saving_lock = threading.Lock()

    def save(self, progress: Progress) -> None:
        replace_file(self.directory / "progress", [msgspec.json.encode(progress)])
        self.progress = progress

    def sync_data(self) -> None:
        sync_tree(self.data) if self.data.is_dir() else sync_file(self.data)

    def start_over(self, archive_id: str, base_id: str) -> None:
        """Discard the data. The copied log stays, because it is checked before it is used."""
        self.save(Progress())  # First, so that a crash leaves no claim to half-deleted data.
        for path in self.directory.iterdir():
            if path.name not in ("lock", "in-use", "progress", self.log.name):
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        sync_directory(self.directory)
        self.save(Progress(archive_id=archive_id, base_id=base_id))

    @contextmanager
    def journaling(self) -> Iterator[None]:
        """Sync the files and store the marks in the background, so that unpacking need not wait."""
        has_ended = threading.Event()

        def keep_saving() -> None:
            while not has_ended.wait(SAVE_EVERY_S):
                self._save_mark()

        saver = spawn(keep_saving)
        try:
            yield
        except BaseException:
            has_ended.set()
            with suppress(OSError):
                saver.result()
                self._save_mark()
            raise
        has_ended.set()
        saver.result()

    def changed(self, path: Path) -> None:
        self._changed.add(path)

    def reached(self, mark: Mark) -> None:
        with self._pending_lock:
            self._unsynced |= self._changed
            self._pending = mark
            self._changed = set()

    def forget(self) -> None:
        """Durably discard the marks so far, because the engine's next change cannot be repeated."""
        with self._saving_lock:
            self._pending = None
            self.save(replace(self.progress, mark=Mark()))

    def _save_mark(self) -> None:
        """Sync the files before the pending mark, if there is one, and then store it."""
        with self._saving_lock:
            with self._pending_lock:
                if (mark := self._pending) is None:
                    return
                paths, self._unsynced, self._pending = self._unsynced, set(), None
            for path in paths | {each.parent for each in paths}:
                with suppress(FileNotFoundError):  # It has been renamed or removed.
                    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
                    try:
                        os.fsync(fd)
                    finally:
                        os.close(fd)
            self.save(replace(self.progress, mark=mark))
