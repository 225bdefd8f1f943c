"""The store records of a restore in place. docs/contributors/protocols/restore.md gives the rules.

key under cluster/     value              written by
restore                RestoreRecord      the job, the primary and the restoring node
first-epoch            Epoch              the job, at the switch; it is never removed
restore-orders/ID      Order              the job or a command, and the node that answers

A restore in place replaces the data of a running cluster with a backup. One node restores the
backup beside its current data, and the primary disables writes. The job then makes the *switch*: it
sets the epoch at which a new history begins with the restored data.
"""

from typing import Literal

import msgspec

from primacy.model import Epoch, NodeId, Position

ORDERS_PREFIX = "cluster/restore-orders/"
RESTORE_KEY = "cluster/restore"
FIRST_EPOCH_KEY = "cluster/first-epoch"
"""The epoch at which the current history begins. Data of an earlier epoch is discarded."""


class RestoreRecord(msgspec.Struct, frozen=True, kw_only=True):
    """One attempt to restore the cluster. No primary enables writes until `first_epoch` is set."""

    attempt: str
    """A random id, which also names the directory of the restored data."""
    node: NodeId
    """The node that restores the data and becomes the first primary of the new history."""
    stopped_at: Position | None = None
    """The end of the primary's log, once it has disabled writes."""
    first_epoch: Epoch = Epoch(0)
    """Set by the switch, which discards the old history."""
    failure: str = ""
    """Why the node cannot start from the restored data."""
    source: Literal["archive", "upgrade", "previous"] = "archive"
    """Where the new data comes from.

    Upgrades of the database use this record too: "upgrade" is the converted data, and "previous"
    the data of the version before it.
    """
