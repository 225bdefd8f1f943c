"""Finds where a former primary's log diverges from the cluster's history.

A `Branch` says where an epoch begins: at the *epoch row*, the first record of its primary. An epoch
that began but was never replicated is treated like any other, so the result can be earlier than the
true point of divergence, but never later.
"""

from collections.abc import Collection

from primacy.engines.api import Branch


def parting(branches: Collection[Branch], held: Collection[Branch], end: int) -> Branch | None:
    """Return the branch at which a log that ends at `end` diverges, or None if it does not.

    `branches` is the cluster's history, and `held` lists the branches whose epoch rows are in that
    log. The log diverges at the first later epoch that begins at a sequence which it has used.
    """
    last_shared_epoch = max((each.epoch for each in branches if each in held), default=0)
    later_branches = [
        each for each in branches if each.epoch > last_shared_epoch and each.first_sequence <= end
    ]
    return min(later_branches, key=lambda each: (each.first_sequence, each.epoch), default=None)
