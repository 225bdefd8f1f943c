"""The orders by which a command or a job has a data node read the archive.

The administrator's host may have neither the archive nor the engine's programs, so a node does all
such work. It reports in the order's own key, and stops when that key is deleted.

A restore in place first *stages* the restored data beside the running server. The *switch* then
makes it the cluster's, which discards the current *history* of the log and begins a new one.
"""

from typing import Literal

import msgspec

from primacy.backup.histories import Goal
from primacy.coordination.api import NO_LEASE, LeaseId, Put, Store
from primacy.coordination.records import read
from primacy.errors import Rejected
from primacy.model import Epoch, NodeId, Position, Revision
from primacy.replication.records import encoded
from primacy.replication.restore import ORDERS_PREFIX


class Preview(msgspec.Struct, frozen=True, kw_only=True):
    """What a restore would discard, as far as the log has been archived."""

    backup: str
    end: Position
    end_s: float
    is_earlier_history: bool
    """The target is in a history that an earlier restore discarded."""
    transactions: int
    first_s: float | None
    """When the first of the transactions committed."""
    is_complete: bool
    """False if counting was cut short, so that there may be more."""
    statements: list[tuple[str, int]]
    """The first kinds of statement, in order, each with the number of its transactions."""
    more_statements: bool
    emptied: list[str] = []
    """The first of the tables whose rows are in no backup."""
    emptied_count: int = 0


class Staged(msgspec.Struct, frozen=True, kw_only=True):
    """Describes restored data that is ready to replace the node's own."""

    backup: str
    position: Position
    time_s: float
    warnings: list[str]
    end: Position
    end_s: float
    """The last recoverable point of the history that will be discarded."""
    head_epoch: Epoch = Epoch(0)
    head_claim: str = ""
    """The epoch and the token of the archive's last writer. A cluster that rolls forward to a newer
    archive takes them for its own."""


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    what: str
    hint: str
    is_temporary: bool


class Order(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    """For a restore, the id of the attempt."""
    kind: Literal["preview", "restore"]
    node: NodeId
    goal: Goal
    is_discarding: bool = True
    """False after the switch, when there is no running history left to protect."""
    is_rollback: bool = False
    """The preview is for the rollback of an upgrade, which does not restore from the archive."""
    origins: dict[int, Position] = {}
    """For a preview: the position from which each history began, by its first epoch."""
    progress: str = ""
    """Rewritten every second, which shows that the node is at work or still has the data."""
    preview: Preview | None = None
    staged: Staged | None = None
    failure: Failure | None = None

    @property
    def key(self) -> str:
        return ORDERS_PREFIX + self.id

    @property
    def is_answered(self) -> bool:
        return any((self.preview, self.staged, self.failure))

    def put(self, lease: LeaseId = NO_LEASE) -> Put:
        return Put(self.key, encoded(self), lease)


async def read_order(store: Store, order_id: str) -> tuple[Order | None, Revision]:
    return await read(store, ORDERS_PREFIX + order_id, Order)


def shard_refusal() -> Rejected:
    return Rejected(
        "this cluster is part of a sharded database, and the other shards would not match it",
        hint="Restore it with --output, and copy back the rows that you need.",
    )
