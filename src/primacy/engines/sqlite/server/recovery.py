"""Keeps the database file and the log consistent with each other.

The file's position must lie within the log and on the same history. A new primary applies the
records after it. A replica waits until a primary has confirmed them. Purging keeps every record
that the file could lose in a power failure.
"""

from collections.abc import Iterable
from pathlib import Path

from primacy.engines.sqlite.storage.applier import Applier
from primacy.engines.sqlite.storage.connection import StorageSettings
from primacy.engines.sqlite.storage.failures import opening
from primacy.engines.sqlite.storage.wal_sync import sync_commits
from primacy.errors import Rejected
from primacy.replication.log.log import Log
from primacy.replication.log.record import Header, Kind, Point
from primacy.replication.pull.retention import let_go_of_receivers
from primacy.runtime.files import free_bytes

READ_BYTES = 1 << 20
"""Applied at a time."""

_RESTORED = "One of them was restored or replaced alone. Clone this node again."


class Replay:
    """Applies what the log has and the database has not, in pieces. One thread; blocks."""

    def __init__(self, path: Path, log: Log, settings: StorageSettings) -> None:
        log.sync()  # Nothing is in the database that is not durable in the log.
        self.heartbeat = 0
        """The newest that was applied."""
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
        """About `READ_BYTES` of it. Returns where the database is then."""
        if not self.is_done:
            records = self._applier.advance(self._log, bytes_max=READ_BYTES)
            if not records:  # The rest is an unfinished transaction, which the next epoch voids.
                self._applier.skip_to(self._log.durable)
            self.heartbeat = newest_heartbeat(records) or self.heartbeat
        return self.applied

    def close(self) -> None:
        self._applier.close()


def newest_heartbeat(records: Iterable[tuple[Header, bytes]]) -> int:
    """Its number: the index of its record. 0 where there is none among them."""
    return max((head.index for head, _ in records if head.kind is Kind.HEARTBEAT), default=0)


def check_same_history(reached: Point, log: Log) -> None:
    """`Rejected`: the file was changed behind the log's back, or belongs to another log."""
    if reached.index > log.end.index:
        raise Rejected(
            f"the database is at {reached.position}, its log ends at {log.end.position}",
            hint=_RESTORED,
        )
    if reached.index < log.first.index:
        raise Rejected(
            f"the database is at {reached.position}, but its log begins after {log.first.position}",
            hint=_RESTORED,
        )
    known = log.point(reached.index)
    if known is not None and known != reached:
        raise Rejected(
            f"the database is at {reached}, its log has {known} there: two histories",
            hint=_RESTORED,
        )


def purge(log: Log, path: Path, *, applied: Point, keep_bytes: int) -> None:
    """The log's oldest files go, where more than `keep_bytes` are left: never what is not applied
    yet, or not durably. With less free space than that no replica keeps them. Blocks."""
    if log.size_bytes > keep_bytes:
        sync_commits(path)
        if free_bytes(log.directory) < keep_bytes:
            let_go_of_receivers(log)
        log.purge(keep_bytes=keep_bytes, before_index=applied.index + 1)
