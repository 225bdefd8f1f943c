"""The disk contents of a modelled SQLite server: a log, and a database that is never ahead of it.

This extends `Files`, the disk of the MariaDB model. Records are numbered from 1, and these
attributes are such numbers:

- `first`: the last record that a clone has brought only as data. The log on disk begins after it,
  although the list `log` has the earlier records too.
- `synced`: the last durable record. Later ones are in the page cache.
- `applied`: the last record that the database has committed, according to its *position row*.
- `broken_at`: a record that cannot be applied, because of a fault, or None.

The log is durable before the database commits, so a crash can undo commits but loses none of their
records. The records after `applied`, called the *tail*, wait until the node's role is known.
"""

from collections.abc import Sequence
from dataclasses import replace

from primacy.engines.api import Branch, Diverged
from primacy.model import Epoch, Incarnation
from primacy.sim.engines.engine_log import Files, Record


class SqliteFiles(Files):
    """The data directory of a modelled SQLite server."""

    __slots__ = ("applied_max", "first", "is_torn", "unfit")

    def __init__(self) -> None:
        super().__init__()
        self.first = 0
        """The log begins after this record. A clone has earlier records only as data."""
        self.applied_max = 0
        """The highest sequence ever applied in the current history."""
        self.is_torn = False
        """Whether a rewind has begun and not finished, so that the data and the log may disagree.
        """
        self.unfit: str | None = None
        """The error with which the applier has given up at `broken_at`, or None.

        It survives a restart.
        """

    @property
    def last(self) -> Record | None:
        return self.log[-1] if self.log else None

    def contains(self, record: Record | None) -> bool:
        """Return whether the log has `record`, and so, by the hash chain, all records before it."""
        if record is None:
            return True
        return record.sequence <= len(self.log) and self.log[record.sequence - 1] == record

    def has_applied(self, sequence: int) -> bool:
        """Whether the record has ever been applied, even if a crash has since undone its commit."""
        return sequence <= self.applied_max

    def commit_to(self, sequence: int) -> None:
        """Commit the database and its position row up to `sequence`."""
        if self.broken_at is not None and sequence >= self.broken_at:
            self.broken_at = None  # This node wrote the record itself, so the rows match.
        self.applied = sequence
        self.applied_max = max(self.applied_max, sequence)

    def lose_unsynced(self) -> None:
        """Lose the unsynced records in a crash, and the list of replicas that may not connect.

        This server keeps that list only in memory.
        """
        super().lose_unsynced()
        self.excluded.clear()

    def forget_commits(self, count: int) -> None:
        """Model a crash that undoes the last commits. Only their log records were synced."""
        self.applied = max(self.first, self.applied - count)

    def recover(self, *, as_primary: bool) -> int:
        """Return 0, the number of records truncated. This server changes nothing at startup."""
        del as_primary
        return 0

    def cut_from(self, first: int) -> None:
        """Remove the records from the sequence `first` on, and clear the applier's error."""
        super().cut_from(first)
        self.applied_max = min(self.applied_max, first - 1)
        self.unfit = None

    @property
    def mismatch(self) -> str:
        """Describe the record that does not match this copy's rows, or return an empty string.

        This server reports it only once its applier has given up.
        """
        return super().mismatch if self.unfit else ""

    def overrule(self, epoch: Epoch) -> None:
        """Let the applier go on past mismatched records up to `epoch`, whose author was wrong."""
        if self.is_mismatched:
            self.unfit = None
        super().overrule(epoch)

    def backed_up(self) -> int:
        """Return the last record that a clone would get: one that is both durable and applied."""
        return min(self.synced, self.applied)

    def copy_from(self, donor: Files, incarnation: Incarnation) -> None:
        """Become a clone of `donor`, whose log begins where the copied data ends."""
        super().copy_from(donor, incarnation)
        self.first = self.applied_max = len(self.log)
        self.published = self.position(self.first)

    def diverged(self, branches: Sequence[Branch]) -> Diverged:
        """Return the records that the cluster's history lacks. `branches` say where epochs begin.

        They can be undone only if the log still has the first of them, which is `parts_at`.
        """
        found = super().diverged(branches)
        if found.count and found.parts_at <= self.first:
            return replace(found, obstacle="the log does not reach back to the point of divergence")
        return found
