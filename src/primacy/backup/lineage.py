"""Works out which parts of an archive's histories a restore in place discards. No I/O.

Each history began with the data of an earlier one at some position, its origin. The present data
consists of a part of each history along that chain, and so does the data at a target.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from primacy.backup.catalog import Catalog
from primacy.model import Position


@dataclass(frozen=True, slots=True)
class Stretch:
    """The log of one history between two sequences."""

    history: Catalog
    after: int
    until: float


def discarded_stretches(
    histories: Sequence[Catalog], origins: Mapping[int, Position], target: Catalog, sequence: int
) -> list[Stretch]:
    """Return the log that the present data has and the restored data will lack, oldest first.

    The restore goes to `sequence` in the history `target`. `histories` is ordered from the current
    one back. A history is identified by its first epoch, which is the key of `origins`. One that is
    not listed there continues from the end of the one before, as after an upgrade.
    """
    first_epochs = [each.head.first_epoch for each in histories]
    present_ends = _ancestry(first_epochs, origins, first_epochs[0], math.inf)
    restored_ends = _ancestry(first_epochs, origins, target.head.first_epoch, sequence)
    return [
        Stretch(history, int(restored_ends.get(epoch, 0)), present_ends[epoch])
        for epoch, history in reversed(list(zip(first_epochs, histories, strict=True)))
        if present_ends.get(epoch, 0) > restored_ends.get(epoch, 0)
    ]


def _ancestry(
    first_epochs: Sequence[int], origins: Mapping[int, Position], first_epoch: int, sequence: float
) -> dict[int, float]:
    """Return how much of each history is in the data at `sequence` of the history `first_epoch`.

    The result maps a history's first epoch to a sequence, or to infinity for all of it. For
    example, if history 7 began from position 3/500 of history 1, then its data at sequence 900
    gives `{7: 900, 1: 500}`. `first_epochs` identifies all histories, newest first.
    """
    contained = {first_epoch: sequence}
    origin = origins.get(first_epoch)
    # The parent is the history that contains the origin's epoch, or else the previous one.
    epoch_max = first_epoch - 1 if origin is None else min(origin.epoch, first_epoch - 1)
    if (parent := next((each for each in first_epochs if each <= epoch_max), None)) is not None:
        until = math.inf if origin is None else origin.sequence
        contained |= _ancestry(first_epochs, origins, parent, until)
    return contained
