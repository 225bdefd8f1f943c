"""Epoch fencing for all engines (docs/contributors/protocols/failover.md, rules 4 and 5).

An election picks the node with the most log. That is safe only if no replica goes on acknowledging
the former primary's commits after it has reported its position. A *seal* is a node's promise to
refuse all earlier epochs.

1. Record the seal durably. Following or beginning an epoch does the same.
2. Stop receiving the log, which is the engine's part.
3. Record the log's end as the *published* position, and report it.

Each record precedes its action, so a crash cannot make a node forget a promise. A node never seals
below its published position, because that would mean that it has lost log on which the cluster
relies. There are two exceptions: a truncation has removed part of an epoch that the node itself
led, or the primary's history does not contain that position.

The *epoch row* is the first record that a primary writes in its epoch. Under rule 5(a), a former
primary may be promoted again without counting seals, provided that its log is intact. A log is
*cut* if it may have been truncated. The data is *torn* while it may not match the log, as during a
rewind.

The state is in `notes`. `sealed_epoch` is the oldest epoch that the node still accepts,
`following_epoch` the one whose primary it follows, and `led_epoch` the one that it has led itself,
from the sequence `led_from`. `is_written_on` marks a direct write on a replica. `unfit` says why
the log cannot be applied, and `mismatch` names a record that does not fit the rows.
"""

from collections.abc import Callable

import msgspec

from primacy.engines.api import Observation, Replication, ServerState
from primacy.engines.node_state import NodeState, NodeStateFile
from primacy.errors import Conflict, Unavailable
from primacy.model import Epoch, Incarnation, NodeId, Position

NO_EPOCH = Epoch(0)


class Seals:
    """The fencing state of one node. Methods that change it block on fsync."""

    def __init__(self, file: NodeStateFile) -> None:
        self._file = file

    @property
    def notes(self) -> NodeState:
        """The durable state, whose fields `NodeState` describes."""
        return self._file.notes

    def on_damage(self, report: Callable[[str], None]) -> None:
        """Have a damaged state file reported, instead of raising `Corrupt`."""
        self._file.on_damage = report

    def bind(self, incarnation: str, *, current_position: Position) -> None:
        """Tie the state to an incarnation of the data, and reset it if that is a new one.

        The sealed epoch is kept. `current_position` is the initial position of a clone.
        """
        self._file.bind(incarnation, current_position=current_position)

    def note(self, **changes: object) -> None:
        """Durably update fields of the state. Writes nothing if they are unchanged."""
        self._file.save(msgspec.structs.replace(self.notes, **changes))

    def refuse_torn(self) -> None:
        if self.notes.is_torn:
            raise Conflict(
                "a rewind of this data directory was interrupted", hint="The node will be copied."
            )

    # -- sealing

    def seal(self, epoch: Epoch) -> None:
        """Refuse epochs below `epoch`. Raises `Conflict` if the node has already moved on."""
        notes = self.notes
        if epoch < notes.sealed_epoch or epoch <= max(notes.following_epoch, notes.led_epoch):
            newest = max(notes.sealed_epoch, notes.following_epoch, notes.led_epoch)
            raise Conflict(
                f"a seal for epoch {epoch} comes too late: this node is at {newest}",
                hint="Read the cluster's epoch again.",
            )
        self.refuse_torn()
        self.note(sealed_epoch=epoch)

    def refuse_before(self, epoch: Epoch) -> None:
        """Refuse epochs below `epoch` on data that has no log yet."""
        self.note(sealed_epoch=max(epoch, self.notes.sealed_epoch))

    def publish(self, received: Position) -> None:
        """Record the published position. Raises `Unavailable` if it would move backwards."""
        published = self.still_published(received)
        if received < published:
            raise Unavailable(
                f"this log goes to {received}; it was published up to {published}",
                hint="Part of the log is missing and must be fetched from a primary.",
            )
        self.note(published=received)

    def still_published(self, end: Position) -> Position:
        """Return the published position that still binds a log that ends at `end`.

        A truncation may remove records of the epoch that this node led, for which its own seal does
        not count, but nothing earlier.
        """
        notes = self.notes
        # `led_from` is the sequence of this node's own epoch row. The published position is void if
        # it lies in that epoch, and the log still has everything before the row.
        is_own = notes.is_cut and notes.led_from > 0 and notes.published.epoch == notes.led_epoch
        is_void = is_own and end.sequence >= notes.led_from - 1
        return min(end, notes.published) if is_void else notes.published

    # -- following

    def check_not_refused(self, epoch: Epoch) -> None:
        sealed = self.notes.sealed_epoch
        if epoch < sealed:
            raise Conflict(
                f"epoch {epoch} is refused: this node is sealed for {sealed}",
                hint="Follow the primary of the newest epoch.",
            )

    def follow(self, epoch: Epoch) -> None:
        """Record that the node follows the primary of `epoch`, which refuses all earlier epochs."""
        self.check_not_refused(epoch)
        self.refuse_torn()
        self.note(sealed_epoch=epoch, following_epoch=epoch)

    def forget_primary_epoch(self, *, published: Position) -> None:
        """Forget the epoch that the node led. `published` is the position that still binds it."""
        self.note(led_epoch=NO_EPOCH, led_from=0, published=published)

    # -- truncation and rewind

    def cut(self) -> None:
        """Give up promotion under rule 5(a). Call this before truncating the log."""
        self.note(is_cut=True)

    def mark_rewinding(self, epoch: Epoch) -> None:
        """Record that a rewind is starting. The data is unusable until `mark_repaired`."""
        self.note(sealed_epoch=epoch, is_cut=True, is_torn=True)

    def reset_to(self, place: Position) -> None:
        """Record that the diverged transactions after `place` have been removed."""
        self.note(
            led_epoch=NO_EPOCH,
            led_from=0,
            published=place,
            row=None,
            is_written_on=False,
            unfit="",
        )

    def mark_repaired(self) -> None:
        self.note(is_torn=False)

    def overrule(self, epoch: Epoch) -> None:
        """Record that mismatches in the records up to `epoch` are to be passed over.

        If such a mismatch is why the log could not be applied (`unfit`), that is cleared too.
        """
        unfit = "" if self.notes.mismatch else self.notes.unfit
        self.note(overruled_epoch=max(epoch, self.notes.overruled_epoch), unfit=unfit, mismatch="")

    # -- leading

    def check_may_be_primary(self, epoch: Epoch, primary: NodeId, node: NodeId) -> None:
        if primary != node:
            raise Conflict(f"{primary} begins epoch {epoch}, not this node", hint="Observe again.")
        sealed = self.notes.sealed_epoch
        if epoch < sealed:
            raise Conflict(
                f"epoch {epoch} is below the seal for {sealed}", hint="Use a later epoch."
            )

    def lead(self, epoch: Epoch) -> None:
        """Record that this node leads `epoch`. Call this before writing the epoch row."""
        self.note(sealed_epoch=epoch, following_epoch=NO_EPOCH, led_epoch=epoch, led_from=0)

    def record_epoch_row(self, sequence: int) -> None:
        """Record the sequence of the epoch row. The log counts as intact again for rule 5(a)."""
        self.note(is_cut=False, led_from=sequence)

    def record_existing_epoch_row(self, epoch: Epoch, sequence: int) -> None:
        """Record an epoch row that was written by an earlier call whose reply was lost."""
        if self.notes.led_epoch == epoch and not self.notes.led_from:
            self.record_epoch_row(sequence)


def of_a_silent_server(
    notes: NodeState,
    state: ServerState,
    reason: str,
    *,
    incarnation: Incarnation | None,
    has_old_data: bool,
) -> Observation:
    """Build an observation from the persisted state, for a stopped or unresponsive server."""
    return Observation(
        state=state,
        incarnation=incarnation,
        received=notes.published,
        sealed_epoch=notes.sealed_epoch,
        following_epoch=notes.following_epoch,
        led_epoch=notes.led_epoch,
        replication=Replication(error=notes.unfit or None, mismatch=notes.unfit and notes.mismatch),
        is_cut=notes.is_cut,
        is_torn=notes.is_torn,
        is_errant=notes.is_written_on,
        has_old_data=has_old_data,
        detail=reason,
    )
