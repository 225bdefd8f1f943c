"""Syncs the files with definitions that MariaDB itself does not sync, and finds lost ones.

These are a partitioned table's `.par` file and a database's `db.opt`. A power failure can leave
them empty although their statement is in the log, so that nothing repeats it. The table is then
unreadable, and the database silently takes the server's default collation.

On primaries and replicas alike, each such file is synced as soon as inotify reports it. An empty
one marks the node as damaged when its agent or server starts.
"""

import asyncio
import os
import re
from collections.abc import Iterable
from contextlib import closing, suppress
from pathlib import Path

from primacy.clock import Clock
from primacy.runtime.inotify import DirectoryWatch
from primacy.runtime.threads import to_its_end
from primacy.telemetry import Event, Sink

RETRY_EVERY_S = 1.0

_DATABASE = re.compile(r"[\w@]+")
"""The name of a database's directory. The server encodes all other characters with `@`."""


def lost_definition(data: Path) -> str:
    """Describe an empty definition file, or return an empty string. Blocks."""
    for folder in _databases(data):
        for path in _definitions(folder):
            with suppress(FileNotFoundError):
                if path.lstat().st_size == 0 and _is_in_use(path):
                    return f"the definition in {path.relative_to(data)} is lost: the file is empty"
    return ""


def remove_placeholders(copy: Path) -> None:
    """Delete the empty `db.opt` with which `mariadb-backup` represents an empty directory."""
    for folder in _databases(copy):
        path = folder / "db.opt"
        if not folder.is_symlink() and _entries(folder) == [path] and path.lstat().st_size == 0:
            path.unlink()


async def keep_synced(data: Path, clock: Clock, events: Sink) -> None:
    """Run until cancelled. While the files cannot be watched, all are synced once a second."""
    last_error = ""
    while True:
        try:
            await _sync_changes(data)
        except OSError as error:
            if last_error != str(error):
                last_error = str(error)
                events(Event("definitions-not-watched", {"reason": last_error}))
        with suppress(OSError):
            await to_its_end(_sync, (it for each in _databases(data) for it in _definitions(each)))
        await clock.sleep(RETRY_EVERY_S)


async def _sync_changes(data: Path) -> None:
    """Sync each definition file as it changes, and watch each new database. It never returns.

    `changed` has the paths that inotify has reported. If it contains `data`, as it does at first,
    all databases are watched and synced.
    """
    with closing(DirectoryWatch()) as watch:
        watch.add(data.parent)  # A new copy of the data arrives by a rename.
        changed = {data}
        while True:
            folders = {each for each in changed if each.parent == data and _is_database(each)}
            if data in changed:
                with suppress(FileNotFoundError):
                    watch.add(data)
                folders.update(await asyncio.to_thread(_databases, data))
            files = set(filter(_is_definition, changed))
            if folders or files:
                await to_its_end(_watch_and_sync, watch, folders, files)
            reported = await watch.changes()
            # None means that changes were missed, so everything is examined again.
            changed = {data} if reported is None else reported


def _watch_and_sync(watch: DirectoryWatch, folders: set[Path], files: set[Path]) -> None:
    _sync(files)
    for folder in folders:
        with suppress(FileNotFoundError, NotADirectoryError):
            watch.add(folder)
        _sync(_definitions(folder))  # These may have been written before the watch began.


def _sync(files: Iterable[Path]) -> None:
    """Sync the files, their databases' directories and the data directory."""
    paths = list(files)
    for path in (*paths, *{folder for each in paths for folder in each.parents[:2]}):
        with suppress(FileNotFoundError):
            if path.is_symlink():
                continue
            descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)


def _databases(data: Path) -> list[Path]:
    return list(filter(_is_database, _entries(data)))


def _definitions(folder: Path) -> list[Path]:
    return list(filter(_is_definition, _entries(folder)))


def _entries(folder: Path) -> list[Path]:
    try:
        return list(folder.iterdir())
    except FileNotFoundError, NotADirectoryError:
        return []


def _is_database(path: Path) -> bool:
    return _DATABASE.fullmatch(path.name) is not None


def _is_definition(path: Path) -> bool:
    return path.name == "db.opt" or path.suffix == ".par"


def _is_in_use(path: Path) -> bool:
    """Whether a file belongs to an object. An interrupted statement can leave a stray `.par`."""
    if path.name == "db.opt":
        return True
    return not path.name.startswith("#sql") and path.with_suffix(".frm").exists()
