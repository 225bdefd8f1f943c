"""Makes a consistent copy of the database file while the server keeps writing.

The copy comes from one read transaction, which lets the WAL grow meanwhile. It is synced when
`copy_database` returns, or removed on failure. The log is retained from the copy's position, under
its name, until that hold is released.
"""

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import apsw

from primacy.engines.sqlite.storage import position
from primacy.engines.sqlite.storage.connection import (
    StorageSettings,
    open_copy,
    open_own_reader,
)
from primacy.engines.sqlite.storage.wal_sync import sync_in_steps
from primacy.errors import Unavailable
from primacy.replication.log.log import Log
from primacy.replication.log.record import Point
from primacy.runtime.files import DiskFull, free_bytes, is_full

STEP_BYTES = 1 << 20
"""The size of one step. Cancellation and throttling take effect between steps."""

RESERVE_BYTES = 256 << 20
"""The disk space that a copy must leave free for commits."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Copy:
    """The position and size of a finished copy."""

    point: Point
    gtids: str
    """The GTIDs up to `point`, with which the receiver starts its log."""
    size_bytes: int


def copy_database(
    log: Log,
    settings: StorageSettings,
    *,
    database_path: Path,
    into: Path,
    bytes_per_s: int,
    stop: threading.Event,
) -> Copy:
    """Copy the database to `into`, replacing any file there. Blocks on disk I/O.

    `bytes_per_s` limits the rate unless it is 0. Raises `Unavailable` once `stop` is set, and
    `DiskFull` if the copy does not fit.
    """
    discard(into)
    with _discarding(log, into):
        with closing(open_own_reader(database_path, settings)) as source:
            source.execute("BEGIN")
            point = position.read(source)  # The transaction's snapshot is taken here.
            log.hold(into.name, point.index)
            _check_space(into, _size_bytes(source))
            with closing(open_copy(into)) as target:
                _copy_pages(source, target, bytes_per_s=bytes_per_s, stop=stop)
        sync_in_steps(into)
        gtids = str(log.gtids_until(point.index))
    return Copy(point=point, gtids=gtids, size_bytes=into.stat().st_size)


def discard(path: Path) -> None:
    """Delete a copy, without releasing its log hold."""
    path.unlink(missing_ok=True)


@contextmanager
def _discarding(log: Log, into: Path) -> Iterator[None]:
    """If the block fails, delete the copy, release its log hold and translate the error."""
    try:
        yield
    except BaseException as error:
        discard(into)
        log.release(into.name)
        if isinstance(error, apsw.FullError) or (isinstance(error, OSError) and is_full(error)):
            raise _no_space(into, "the rest of the copy") from error
        if isinstance(error, apsw.Error | OSError):
            raise Unavailable(
                f"the copy {into} cannot be made: {error}",
                hint="Check the disk, and whether another program uses that directory.",
            ) from error
        raise


def _copy_pages(
    source: apsw.Connection, target: apsw.Connection, *, bytes_per_s: int, stop: threading.Event
) -> None:
    pages = max(1, STEP_BYTES // int(source.pragma("page_size")))
    pause_s = STEP_BYTES / bytes_per_s if bytes_per_s else 0.0
    with target.backup("main", source, "main") as backup:
        while not backup.done:
            if stop.wait(pause_s):
                raise Unavailable("the copy was cancelled", hint="Ask for another one.")
            backup.step(pages)


def _size_bytes(source: apsw.Connection) -> int:
    return int(source.pragma("page_count")) * int(source.pragma("page_size"))


def _check_space(into: Path, size_bytes: int) -> None:
    if free_bytes(into.parent) < size_bytes + RESERVE_BYTES:
        raise _no_space(into, f"{size_bytes >> 20} MiB and {RESERVE_BYTES >> 20} in reserve")


def _no_space(into: Path, needed: str) -> DiskFull:
    return DiskFull(
        f"no space in {into.parent} for {needed}: {free_bytes(into.parent) >> 20} MiB are free",
        hint="Free space on the donor's disk, or use another donor.",
    )
