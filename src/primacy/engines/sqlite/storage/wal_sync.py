"""Syncs SQLite's WAL, which must happen before the log records that cover it are removed."""

from contextlib import suppress
from pathlib import Path

from primacy.runtime.files import sync_file


def sync_commits(path: Path) -> None:
    """All that was committed to the database file is durable when this returns. SQLite never locks
    the WAL itself: it may be opened and closed here without taking a lock away."""
    with suppress(FileNotFoundError):  # Whoever used it last has moved all of it into the file.
        sync_file(path.with_name(path.name + "-wal"))
