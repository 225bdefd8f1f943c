"""The disk contents of a modelled database: its log and its persisted node state.

Records are numbered from 1 and carry the epoch of the primary that wrote them. Engines compare
(epoch, sequence), while the checks compare whole records.

The tables are not modelled, except for one row that faults can damage. `Files.flip` is a copy's
version of that row, and a record that changes it carries its author's version. If the two differ,
the applier stops at that record, which is a *mismatch*.
"""

from collections.abc import Callable, Sequence
from enum import Enum
from typing import NamedTuple

from primacy.engines.api import Branch, Diverged
from primacy.engines.histories import parting
from primacy.model import ORIGIN, Epoch, Incarnation, NodeId, Position


class Kind(Enum):
    """The type of a log record."""

    EPOCH_ROW = "epoch-row"
    MARKER = "marker"
    WRITE = "write"
    BEAT = "beat"
    # Only `checking_model.py` writes these.
    STATEMENT = "statement"
    CHECK = "check"
    REPAIR = "repair"
    LAST_CHECK = "last-check"


class Record(NamedTuple):
    epoch: Epoch
    sequence: int
    kind: Kind
    uid: int
    """The identifier that the client gave the write, unique within a run."""
    row: int | None = None
    """If the write changes the one row that faults damage, the author's version of that row."""


ROW_WRITTEN_EVERY = 16
"""One write in this many changes the row that faults damage."""


class Commit:
    """A logged write that is waiting for its fsync or its acknowledgements."""

    __slots__ = ("record", "reply", "since_s")

    def __init__(
        self, record: Record, reply: Callable[[Record | None], None] | None, since_s: float
    ) -> None:
        self.record = record
        self.reply = reply
        self.since_s = since_s


class Files:
    """A data directory. What is beyond `synced` is in the page cache and a crash may lose it."""

    __slots__ = (
        "applied",
        "broken_at",
        "committed",
        "excluded",
        "flip",
        "has_bad_page",
        "has_old_data",
        "history",
        "incarnation",
        "inherited",
        "is_cut",
        "is_mismatched",
        "is_older",
        "led_epoch",
        "led_from",
        "log",
        "overruled_epoch",
        "published",
        "sealed_epoch",
        "synced",
    )

    def __init__(self) -> None:
        self.incarnation: Incarnation | None = None
        self.history = Epoch(0)
        """The first epoch of the restored history of this data. Only checks read it."""
        self.inherited: frozenset[int] = frozenset()
        """The writes of earlier histories that an upgrade has carried over."""
        self.log: list[Record] = []
        self.synced = 0
        """The sequence of the last durable record."""
        self.applied = 0
        """The sequence of the last record that has been applied to the tables."""
        self.committed = 0
        """The last record that awaits no acknowledgement. `recover` may truncate the rest."""
        self.sealed_epoch = Epoch(0)
        """The node refuses primaries of lower epochs."""
        self.led_epoch = Epoch(0)
        """The last epoch that was begun here, until this node follows again."""
        self.led_from = 0
        """The sequence of the row of `led_epoch`."""
        self.published = ORIGIN
        """The last published position, below which the node may not seal."""
        self.broken_at: int | None = None
        """The sequence of a record that cannot be applied, because its rows do not match."""
        self.is_cut = False
        """Whether the log has been truncated since the node was last primary."""
        self.has_old_data = False
        """Whether a clone has set the previous data aside."""
        self.excluded: set[NodeId] = set()
        """The replicas that may not connect."""
        self.flip = 0
        """Identifies a wrong value in a row, which no check of this copy alone can find, or 0."""
        self.has_bad_page = False
        """Whether the data has damage that its own check finds."""
        self.is_older = False
        """Whether a fault has taken these files back in time. Only checks read it."""
        self.is_mismatched = False
        """Whether the record at `broken_at` has another version of the row than this copy."""
        self.overruled_epoch = Epoch(0)
        """Records up to this epoch are applied despite a mismatch, since their author was wrong."""

    @property
    def is_damaged(self) -> bool:
        return bool(self.flip) or self.has_bad_page

    def new_record(self, epoch: Epoch, kind: Kind, uid: int) -> Record:
        is_of_row = kind is Kind.WRITE and uid % ROW_WRITTEN_EVERY == 0
        return Record(epoch, len(self.log) + 1, kind, uid, self.flip if is_of_row else None)

    def find_mismatch(self) -> None:
        """Stop the applier before the first record that was based on another version of the row."""
        if self.broken_at is not None and not self.is_mismatched:
            return
        mismatched = (
            each.sequence
            for each in self.log[self.applied :]
            if each.row not in (None, self.flip) and each.epoch > self.overruled_epoch
        )
        self.broken_at = next(mismatched, None)
        self.is_mismatched = self.broken_at is not None

    @property
    def mismatch(self) -> str:
        """A description of the mismatch at which the applier has stopped, or an empty string."""
        is_stopped = self.is_mismatched and self.is_applier_broken
        return f"the row of record {self.broken_at} differs" if is_stopped else ""

    def overrule(self, epoch: Epoch) -> None:
        self.overruled_epoch = max(self.overruled_epoch, epoch)
        self.find_mismatch()

    @property
    def is_absent(self) -> bool:
        return self.incarnation is None

    @property
    def last_epoch(self) -> Epoch:
        return self.log[-1].epoch if self.log else Epoch(0)

    def position(self, sequence: int) -> Position:
        """Return the position of the record at `sequence`, or `ORIGIN` for 0."""
        if not sequence:
            return ORIGIN
        return Position(self.log[sequence - 1].epoch, sequence)

    def holds(self, position: Position) -> bool:
        """Return whether the log contains `position`, so that a log ending there is a prefix."""
        if position.sequence == 0:
            return True
        if position.sequence > len(self.log):
            return False
        return self.log[position.sequence - 1].epoch == position.epoch

    @property
    def is_applier_broken(self) -> bool:
        """Whether the applier has reached a record that it cannot apply."""
        return (
            self.broken_at is not None
            and self.applied >= self.broken_at - 1
            and self.synced >= self.broken_at
        )

    @property
    def is_row_in_the_way(self) -> bool:
        """Whether the applier's error looks like divergence: a duplicate key or a missing row.

        The model gives such an error to every record with an even sequence.
        """
        return self.broken_at is not None and self.broken_at % 2 == 0

    def has_applied(self, sequence: int) -> bool:
        return sequence <= self.applied

    def mark_synced(self, sequence: int) -> None:
        self.synced = max(self.synced, min(sequence, len(self.log)))

    def lose_unsynced(self) -> None:
        del self.log[self.synced :]
        self.applied = min(self.applied, self.synced)
        self.committed = min(self.committed, self.synced)

    def forget_commits(self, count: int) -> None:
        """Model a crash in which the last `count` commits had not reached the tables."""
        self.committed = max(0, self.committed - count)

    def recover(self, *, as_primary: bool) -> int:
        """Run crash recovery and return the number of truncated records.

        A former primary that starts as a replica truncates what is not in its tables. Any other
        server commits it.
        """
        if as_primary or not self.led_epoch:
            self.committed = len(self.log)
            return 0
        gone = len(self.log) - self.committed
        if gone:
            del self.log[self.committed :]
            self.synced = min(self.synced, self.committed)
            self.applied = min(self.applied, self.committed)
            self.is_cut = True
        return gone

    def diverged(self, branches: Sequence[Branch]) -> Diverged:
        """Return the part of this log that is not in the history given by `branches`."""
        rows = {(each.epoch, each.sequence) for each in self.log if each.kind is Kind.EPOCH_ROW}
        held = [each for each in branches if (each.epoch, each.first_sequence) in rows]
        branch = parting(branches, held, len(self.log))
        if branch is None:
            return Diverged()
        first = branch.first_sequence
        return Diverged(
            ident=f"{branch.epoch}-{len(self.log)}",
            epoch=branch.epoch,
            count=len(self.log) - first + 1,
            path="saved.sql",
            parts_at=first,
        )

    def still_published(self) -> Position:
        """Return the position below which this node may not seal.

        That is the last one that it has published, unless it has since truncated records of the
        epoch that it led, and only those. The end of its log then takes that place.
        """
        end = self.position(self.synced)
        is_own = self.is_cut and self.led_from > 0 and self.published.epoch == self.led_epoch
        is_void = is_own and end.sequence >= self.led_from - 1
        return min(end, self.published) if is_void else self.published

    def cut_from(self, first: int) -> None:
        """Remove the records from `first` on. The caller must have set `is_cut`."""
        del self.log[first - 1 :]
        self.synced = min(self.synced, first - 1)
        self.applied = min(self.applied, first - 1)
        self.committed = min(self.committed, first - 1)
        self.published = min(self.published, self.position(self.synced))
        self.find_mismatch()

    def backed_up(self) -> int:
        """Return the last sequence that a backup taken now would contain."""
        return min(self.synced, self.committed, self.applied)

    def copy_from(self, donor: Files, incarnation: Incarnation) -> None:
        """Clone the donor's committed and applied records, under a new incarnation.

        The sealed epoch is unchanged. Like a real backup, the copy omits commits that wait for an
        acknowledgement, and the relay log.
        """
        self.log = donor.log[: donor.backed_up()]
        self.synced = self.applied = self.committed = len(self.log)
        self.incarnation = incarnation
        self.history = donor.history
        self.inherited = donor.inherited
        self.flip = donor.flip
        self.has_bad_page = donor.has_bad_page
        self.broken_at = None
        self.led_epoch = Epoch(0)
        self.is_cut = False
        self.has_old_data = True
        self.excluded = set()
