"""Chooses the directory for large temporary files, since /tmp is in memory on many systems."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from primacy.errors import Rejected
from primacy.runtime.files import make_open_folder

SPARE_NAME = "temp"
_USUAL = Path("/tmp")
_ON_DISK = Path("/var/tmp")
_SQLITE_VARIABLE = "SQLITE_TMPDIR"
_environment = os.environ  # noqa: TID251 - these are the variables of the system and of SQLite.
_chosen: list[Path] = []
"""The directories of the `large_files_in` blocks that are active, innermost last."""


def large_files_directory() -> Path:
    """The directory of `large_files_in`, or else $TMPDIR, /var/tmp or /tmp, as SQLite chooses."""
    if _chosen:
        return _chosen[-1]
    if not _environment.get("TMPDIR") and os.access(_ON_DISK, os.W_OK | os.X_OK):
        return _ON_DISK
    try:
        return Path(tempfile.gettempdir())
    except FileNotFoundError as error:
        raise Rejected(
            "no directory for temporary files is writable", hint="Set TMPDIR to one that is."
        ) from error


def spare_variables(state_dir: Path) -> dict[str, str]:
    """If /tmp and /var/tmp are read-only, create a directory and return it as `TMPDIR`."""
    if any(os.access(each, os.W_OK | os.X_OK) for each in (_ON_DISK, _USUAL)):
        return {}
    spare = state_dir / SPARE_NAME
    make_open_folder(spare)
    if os.geteuid() == 0:  # The server runs as another user.
        spare.chmod(0o1777)
    return {"TMPDIR": str(spare)}


def use_spare_directory(state_dir: Path) -> None:
    """Apply `spare_variables` to this process and its children, unless their `TMPDIR` works."""
    if not os.access(_environment.get("TMPDIR", ""), os.W_OK | os.X_OK):
        with suppress(OSError):  # The check of the state directory explains this.
            _environment.update(spare_variables(state_dir))


def short_path_directory() -> Path:
    """The directory for sockets, whose paths are limited to about 100 bytes."""
    return _USUAL if os.access(_USUAL, os.W_OK | os.X_OK) else large_files_directory()


@contextmanager
def large_files_in(directory: Path) -> Iterator[None]:
    """Within the block, put large temporary files in `directory` or its closest existing parent.

    This applies to all threads. SQLite sorts there too if it is first imported inside the block,
    because it reads its variable at that moment.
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
