"""Chooses the directory for large temporary files, since /tmp is in memory on many systems."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_ON_DISK = Path("/var/tmp")
_SQLITE_VARIABLE = "SQLITE_TMPDIR"
_environment = os.environ  # noqa: TID251 - these are the variables of the system and of SQLite.
_chosen: list[Path] = []


def large_files_directory() -> Path:
    """The directory of `large_files_in`, or else $TMPDIR, /var/tmp or /tmp, as SQLite chooses."""
    if _chosen:
        return _chosen[-1]
    if not _environment.get("TMPDIR") and os.access(_ON_DISK, os.W_OK | os.X_OK):
        return _ON_DISK
    return Path(tempfile.gettempdir())


@contextmanager
def large_files_in(directory: Path) -> Iterator[None]:
    """Choose the directory for all threads, or its closest parent that exists.

    SQLite sorts there too if it is first imported inside the block, when it reads its variable.
    """
    directory = directory.absolute()
    _chosen.append(next(each for each in (directory, *directory.parents) if each.is_dir()))
    is_own = _SQLITE_VARIABLE not in _environment
    _environment.setdefault(_SQLITE_VARIABLE, str(_chosen[-1]))
    try:
        yield
    finally:
        _chosen.pop()
        if is_own:
            del _environment[_SQLITE_VARIABLE]
