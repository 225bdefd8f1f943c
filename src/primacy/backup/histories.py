"""Chooses among the histories of an archive. Each restore in place begins a new one.

A restore in place discards the log after its target from the cluster, but not from the archive. The
discarded history stays restorable until it expires, so a goal may lie in any of several.
"""

from collections.abc import Callable
from itertools import chain

import msgspec

from primacy.backup.archive import Archive
from primacy.backup.catalog import Catalog
from primacy.backup.restoring import check_position
from primacy.backup.targets import format_time
from primacy.engines.archiving import Target
from primacy.errors import Rejected
from primacy.model import Epoch, Position


class Goal(msgspec.Struct, frozen=True, kw_only=True):
    """What the user asked to restore. Without a target, it is the latest point."""

    epoch: int | None = None
    sequence: int | None = None
    time_s: float | None = None
    base_id: str | None = None
    is_forward: bool = False
    """For a restore in place: the archive is newer than the nodes, and lacks their own history."""
    accepts_loss: bool = False

    @property
    def target(self) -> Target:
        return Target(self.sequence, self.time_s)

    def __str__(self) -> str:
        if self.time_s is not None:
            return format_time(self.time_s)
        if self.sequence is None:
            return "the end of the archive"
        epoch = f"{self.epoch}/" if self.epoch else ""
        return f"position {epoch}{self.sequence}"

    def history(self, archive: Archive, current: Catalog) -> Catalog:
        """Return the history that contains this goal, or else the current one. Blocks.

        A position is placed by its epoch, and a backup by its id. A time belongs to the history
        that the cluster had at that time. Raises `Rejected` if it falls between two histories.

        `current` is the catalog of the newest history.
        """

        def newest(is_wanted: Callable[[Catalog], bool]) -> Catalog:
            """Return the newest history that passes the test, or else the current one."""
            return next(filter(is_wanted, chain([current], archive.discarded(current))), current)

        epoch, time_s = self.epoch, self.time_s
        if epoch is not None and self.sequence is not None:
            chosen = newest(lambda each: each.head.first_epoch <= epoch)
            check_position(chosen, Position(Epoch(epoch), self.sequence))
            return chosen
        if self.base_id is not None:
            return newest(lambda each: any(base.id == self.base_id for base in each.bases))
        if time_s is None:
            return current
        chosen = newest(lambda each: any(base.time_s <= time_s for base in each.bases))
        # Commit times are exact to the microsecond, so the rest is an error of floating point.
        if chosen is not current and round(time_s - chosen.end_s, 6) > 0:
            raise Rejected(
                "the target is between a restore in place or upgrade and the next base backup",
                hint=f"The history before that ends at {format_time(chosen.end_s)}"
                f" ({chosen.end}). See `primacy backup list` for the later ranges.",
            )
        return chosen
