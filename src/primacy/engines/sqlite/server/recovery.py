"""Keeps the database file and the log consistent with each other.

The database's position must lie within the log and on the same history. If it does not, the server
exits at startup with status 2. A new primary applies the records after that position. A replica
applies them only once the node that it follows has confirmed that their logs agree.

When the log exceeds `log_keep_bytes`, its oldest files are purged, provided that their records are
durable in the database and no replica needs them. If the disk has less than `log_keep_bytes` free,
they are purged even though a replica needs them.
"""

from collections.abc import Iterable
from pathlib import Path

from primacy.engines.sqlite.storage.applier import Applier
from primacy.engines.sqlite.storage.connection import StorageSettings
from primacy.engines.sqlite.storage.failures import opening
from primacy.engines.sqlite.storage.wal_sync import sync_commits
from primacy.errors import Corrupt
from primacy.replication.log.log import Log
from primacy.replication.log.record import Header, Kind, Point
from primacy.replication.pull.retention import release_receivers
from primacy.runtime.files import free_bytes

READ_BYTES = 1 << 20
"""How much of the log is applied in one step."""

_RESTORED = "One of them was restored or replaced alone. Clone this node again."


class Replay:
    """Applies the unapplied part of the log in steps. Blocks; use one thread at a time."""

    def __init__(self, path: Path, log: Log, settings: StorageSettings) -> None:
        log.sync()  # Records must be durable before they are applied.
        self.heartbeat = 0
        """The log index of the newest applied heartbeat, or 0."""
        self._log = log
        with opening(path):
            self._applier = Applier(path, settings)
        try:
            check_same_history(self._applier.position, log)
        except BaseException:
            self.close()
            raise

    @property
    def applied(self) -> Point:
        return self._applier.position

    @property
    def is_done(self) -> bool:
        return self.applied.index >= self._log.durable.index

    def step(self) -> Point:
        """Apply about `READ_BYTES` of the log, and return the database's position."""
        if not self.is_done:
            records = self._applier.advance(self._log, bytes_max=READ_BYTES)
            # If nothing was applied, the rest of the log is a transaction without a commit. The
            # next epoch discards it, so it can be skipped.
            if not records:
                self._applier.skip_to(self._log.durable)
            self.heartbeat = newest_heartbeat(records) or self.heartbeat
        return self.applied

    def close(self) -> None:
        self._applier.close()


def newest_heartbeat(records: Iterable[tuple[Header, bytes]]) -> int:
    """The index of the newest heartbeat in `records`, or 0."""
    return max((head.index for head, _ in records if head.kind is Kind.HEARTBEAT), default=0)


def check_same_history(reached: Point, log: Log) -> None:
    """Raise `Corrupt` unless the database's position is a point in this log."""
    if reached.index > log.end.index:
        raise Corrupt(
            f"the database is at {reached.position}, its log ends at {log.end.position}",
            hint=_RESTORED,
        )
    if reached.index < log.first.index:
        raise Corrupt(
            f"the database is at {reached.position}, but its log begins after {log.first.position}",
            hint=_RESTORED,
        )
    # A point includes a checksum of the history up to it, so equal points mean equal histories.
    # The log returns None for a record that it has purged.
    logged = log.point(reached.index)
    if logged is not None and logged != reached:
        raise Corrupt(
            f"the database is at {reached}, but its log has {logged} there, so their histories"
            " differ",
            hint=_RESTORED,
        )


def purge(log: Log, path: Path, *, applied: Point, keep_bytes: int) -> None:
    """Purge durably applied records, down to `keep_bytes` of log. Blocks on disk I/O.

    A replica's *hold* keeps the records that it still needs from being purged. If less than
    `keep_bytes` of disk space is free, these holds are released first.
    """
    if log.size_bytes > keep_bytes:
        # A power failure could undo unsynced commits, which only the log could restore.
        sync_commits(path)
        if free_bytes(log.directory) < keep_bytes:
            release_receivers(log)
        log.purge(keep_bytes=keep_bytes, before_index=applied.index + 1)
