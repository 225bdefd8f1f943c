"""The store transactions of a restore in place, and the reads on which they are based.

begin     stops writes, or replaces an attempt   compares the record and the durability record
stopped   reports where the log ends             compares the record and the primary record
switch    discards the old history               compares the record and the epoch
failure   gives up the attempt                   compares the record
end       removes the record                     compares the record

"The record" is the `RestoreRecord` of the attempt. The *switch* sets `first_epoch`, and data of
earlier epochs is discarded from then on.

See docs/contributors/protocols/restore.md. The job in `operations/restore/` and the simulator use
this module.
"""

from pathlib import Path

from msgspec.structs import replace

from primacy.cluster.view import StoreView
from primacy.cluster.view_builder import Records
from primacy.coordination.api import Compare, Delete, Put, Store, Txn, unchanged
from primacy.coordination.records import read
from primacy.model import Epoch, NodeId, Position, Revision
from primacy.replication.records import DURABILITY_KEY, EPOCH_KEY, POLICY_KEY, PRIMARY_KEY, encoded
from primacy.replication.restore import FIRST_EPOCH_KEY, RESTORE_KEY, RestoreRecord
from primacy.replication.upgrade import UPGRADE_KEY


def seed_path(directory: Path, attempt: str) -> Path:
    """Where a node puts the restored data, given its `Layout.restore`."""
    return directory / attempt / "data"


async def read_first_epoch(store: Store) -> Epoch:
    """Return the epoch at which the current history begins, or 0 if there was no restore."""
    epoch, _ = await read(store, FIRST_EPOCH_KEY, int)
    return Epoch(epoch or 0)


async def read_stop(store: Store, epoch: Epoch) -> Position | None:
    """Return the end of the log if the primary of `epoch` has disabled writes for a restore."""
    record, _ = await read(store, RESTORE_KEY, RestoreRecord)
    end = None if record is None else record.stopped_at
    return end if end is not None and end.epoch == epoch else None


async def read_view(store: Store) -> StoreView:
    """Read the keys on which the job decides. They need not be of the same revision."""
    # The upgrade record comes first: a switch writes it together with the restore record.
    keys: tuple[str, ...] = (
        UPGRADE_KEY,
        RESTORE_KEY,
        DURABILITY_KEY,
        EPOCH_KEY,
        FIRST_EPOCH_KEY,
        PRIMARY_KEY,
    )
    keys += (POLICY_KEY,)
    # `Records` only decodes the keys here, so it needs no node, revision or times.
    records = Records(NodeId(""), 0.0)
    records.load([item for key in keys for item in (await store.range(key)).items], Revision(0), 0)
    return records.view(0.0, 0.0)


def is_complete(store: StoreView) -> bool:
    """Whether this attempt's history has a durability record, so that it may have writes."""
    record = store.restore
    durability = store.durability
    return bool(record and durability and 0 < record.first_epoch <= durability.epoch)


def begin_txn(store: StoreView, attempt: str, node: NodeId) -> Txn:
    """Begin an attempt, unless `is_complete`. The comparisons keep that from changing meanwhile."""
    stopped_at = store.restore.stopped_at if store.restore else None
    record = RestoreRecord(attempt=attempt, node=node, stopped_at=stopped_at)
    compares = (_same_attempt(store), unchanged(DURABILITY_KEY, store.durability_mod))
    return Txn(compares, (_put(record),))


def stopped_txn(store: StoreView, record: RestoreRecord, end: Position) -> Txn:
    compares = (_same_attempt(store), unchanged(PRIMARY_KEY, store.primary_mod))
    return Txn(compares, (_put(replace(record, stopped_at=end)),))


def switch_txn(store: StoreView, record: RestoreRecord, archived_epoch: int = 0) -> Txn:
    """Begin a new history above every epoch for which a node may be sealed, or that is archived.

    Writing the epoch also fails every claim and swap that was planned in the old history.
    """
    # Nodes may already be sealed for the next epoch, so that one is skipped.
    skipped_epoch = Epoch(max(store.epoch, archived_epoch) + 1)
    first_epoch = Epoch(skipped_epoch + 1)
    return Txn(
        (_same_attempt(store), unchanged(EPOCH_KEY, store.epoch_mod)),
        (
            Put(EPOCH_KEY, encoded(skipped_epoch)),
            Put(FIRST_EPOCH_KEY, encoded(first_epoch)),
            _put(replace(record, first_epoch=first_epoch)),
        ),
    )


def failure_txn(store: StoreView, record: RestoreRecord, reason: str) -> Txn:
    return Txn((_same_attempt(store),), (_put(replace(record, failure=reason)),))


def end_txn(store: StoreView) -> Txn:
    """Remove the record of a complete restore, or of one that is cancelled before the switch."""
    return Txn((_same_attempt(store),), (Delete(RESTORE_KEY),))


def _same_attempt(store: StoreView) -> Compare:
    return unchanged(RESTORE_KEY, store.restore_mod)


def _put(record: RestoreRecord) -> Put:
    return Put(RESTORE_KEY, encoded(record))
