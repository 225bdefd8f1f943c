"""Reads the log position and the applied position from the files of a stopped SQLite server.

Opening the log truncates a torn write and syncs the rest, so the reported position is durable.
Raises `Conflict` if the server is running.
"""

from pathlib import Path
from typing import NamedTuple

import apsw

from primacy.engines.api import Diverged
from primacy.engines.sqlite.directory import LOG_NAME, database_in
from primacy.engines.sqlite.server.recovery import check_same_history
from primacy.engines.sqlite.settings import SqliteSettings
from primacy.engines.sqlite.storage.applier import Applier
from primacy.errors import Corrupt, Rejected
from primacy.replication.log.log import Log, LogLimits
from primacy.replication.log.record import ORIGIN_POINT, Point
from primacy.runtime.threads import to_its_end
from primacy.telemetry import ignore


async def log_end(settings: SqliteSettings) -> Point:
    """The durable end of the log."""
    return await to_its_end(_log_end, settings)


class OnDisk(NamedTuple):
    """The positions in a stopped server's files."""

    end: Point
    """The durable end of the log."""
    applied: Point
    """The last record applied to the database."""
    unfit: str = ""
    """Why the database is unusable, or ""."""
    damage: str = ""
    """Equal to `unfit` if the cause is damage to the files, and otherwise ""."""


async def on_disk(settings: SqliteSettings) -> OnDisk:
    """Read the positions that a server would find if it started now."""
    return await to_its_end(_on_disk, settings)


async def cut_unapplied(settings: SqliteSettings, found: Diverged) -> bool:
    """Truncate the log where it diverges, once the caller has recorded that with `Seals.cut`.

    Returns False, changing nothing, if diverged records are applied or the common point is purged.
    """
    return await to_its_end(_cut_unapplied, settings, found.parts_at - 1)


def _log_end(settings: SqliteSettings) -> Point:
    with _open(settings) as log:
        return log.durable


def _on_disk(settings: SqliteSettings) -> OnDisk:
    """Read both positions. An unreadable or mismatched database is reported as unfit."""
    with _open(settings) as log:
        try:
            applied = _applied(settings)
            check_same_history(applied, log)
        except Rejected as error:
            damage = error.what if isinstance(error, Corrupt) else ""
            return OnDisk(log.durable, ORIGIN_POINT, error.what, damage)
        return OnDisk(log.durable, applied)


def _applied(settings: SqliteSettings) -> Point:
    path = database_in(settings.layout.data, settings.database)
    if not path.exists():
        return ORIGIN_POINT
    try:
        return _position_in(path, settings)
    except apsw.Error as error:
        raise Corrupt(
            f"{path} cannot be read: {error}", hint="Clone the node, or look at its disk."
        ) from error


def _position_in(path: Path, settings: SqliteSettings) -> Point:
    applier = Applier(path, settings.storage)
    try:
        return applier.position
    finally:
        applier.close()


def _cut_unapplied(settings: SqliteSettings, after: int) -> bool:
    if _applied(settings).index > after:
        return False
    with _open(settings) as log:
        if log.end.index > after and log.point(after) is None:
            return False  # The last common record was purged, so the node needs a clone.
        log.cut(after)
    return True


def _open(settings: SqliteSettings) -> Log:
    return Log.open(settings.layout.data / LOG_NAME, limits=LogLimits(), events=ignore)
