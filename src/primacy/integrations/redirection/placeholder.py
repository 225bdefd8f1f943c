"""The text file that is kept at a redirected path.

SQLite cannot open it, so a process that has escaped the redirection fails. It also tells a program
that its database exists, which is why an empty cluster has none until the program connects.
"""

import os
import shutil
import threading
from contextlib import suppress
from pathlib import Path

from primacy.integrations.redirection.file_access import own_access

TEXT = (
    b"This is not a database. `primacy exec` redirects this path to a cluster.\n"
    b"This file keeps programs from creating a local database by mistake.\n"
    b"Delete it to use a local file again.\n"
)
MOVE_AWAY = (
    "If the cluster does not have its data yet, import it with `primacy up --from FILE`. Then move"
    " the file away, together with any -wal and -journal file."
)


def local_data(path: Path) -> Path | None:
    """The file at or beside the path whose data the redirection would hide, if there is one."""
    if path.exists() and not (path.is_file() and _head(path) in (b"", TEXT)):
        return path
    # An empty journal has no data. Every read-only connection, such as the import's, leaves one.
    journals = [Path(f"{path}{end}") for end in ("-wal", "-journal")]
    return next((each for each in journals if each.exists() and each.stat().st_size), None)


def is_present(path: Path) -> bool:
    """Whether the path has the placeholder, judged by its size, which no database has.

    The content is not read, because a process that has changed its user may not be allowed to.
    """
    return path.is_file() and path.stat().st_size == len(TEXT)


def write(path: Path) -> None:
    """Create the placeholder atomically, since several processes may do so at once."""
    if is_present(path):
        return
    draft = path.with_name(f".{path.name}.{os.getpid()}.{threading.get_ident()}")
    with own_access():
        try:
            draft.write_bytes(TEXT)
            if path.exists():
                shutil.copymode(path, draft)
            draft.replace(path)
        finally:
            draft.unlink(missing_ok=True)


def remove(path: Path) -> None:
    if _head(path) == TEXT:
        with own_access(), suppress(OSError):  # Its directory may be read-only.
            path.unlink()


def _head(path: Path) -> bytes:
    try:
        with own_access(), path.open("rb") as file:
            return file.read(len(TEXT) + 1)
    except FileNotFoundError:
        return b""
