"""Finds where a former primary's log diverges from the cluster's history.

An epoch that began but was never replicated is treated like any other, so the result can be earlier
than the true point of divergence, but never later.
"""

from collections.abc import Collection

from primacy.engines.api import Branch


def parting(branches: Collection[Branch], held: Collection[Branch], end: int) -> Branch | None:
    """Return the branch at which a log that ends at `end` diverges, or None if it does not.

    `held` lists the branches whose epoch rows are in that log.
    """
    shared = max((each.epoch for each in branches if each in held), default=0)
    beyond = [each for each in branches if each.epoch > shared and each.first_sequence <= end]
    return min(beyond, key=lambda each: (each.first_sequence, each.epoch), default=None)
