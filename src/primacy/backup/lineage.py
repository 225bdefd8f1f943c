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
    firsts = [each.head.first_epoch for each in histories]
    present = _ancestry(firsts, origins, firsts[0], math.inf)
    kept = _ancestry(firsts, origins, target.head.first_epoch, sequence)
    return [
        Stretch(history, int(kept.get(first, 0)), present[first])
        for first, history in reversed(list(zip(firsts, histories, strict=True)))
        if present.get(first, 0) > kept.get(first, 0)
    ]


def _ancestry(
    firsts: Sequence[int], origins: Mapping[int, Position], first: int, sequence: float
) -> dict[int, float]:
    """Return how much of each history the data at `sequence` in the history `first` contains.

    The result maps a history's first epoch to a sequence, or to infinity for all of it. `firsts`
    has the first epochs of all histories, newest first.
    """
    contained = {first: sequence}
    origin = origins.get(first)
    # The parent is the history that contains the origin's epoch, or else the previous one.
    latest = first - 1 if origin is None else min(origin.epoch, first - 1)
    if (parent := next((each for each in firsts if each <= latest), None)) is not None:
        until = math.inf if origin is None else origin.sequence
        contained |= _ancestry(firsts, origins, parent, until)
    return contained
