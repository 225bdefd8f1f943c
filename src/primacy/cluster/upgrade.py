"""The store transactions of a major upgrade that converts the data.

amend     reports a step or a failure          compares the record
switch    makes the converted data current     compares the record, the primary record and the epoch
go back   makes the old data current again     compares the record, the epoch and the durability
                                               and restore records
carry on  gives up a rollback after its switch  compares the same

"The record" is the `UpgradeRecord`. One replica is *held*: it stays stopped with the old version,
so that a rollback can start from its data.

See docs/contributors/protocols/upgrade.md. The job in `operations/upgrade/` and the simulator use
this module.

The *switch* is the upgrade's commit point. The record's `awaited` names the replicas, and the
`ARCHIVE`, that must reach the primary's last write before it. A *history* is one line of the log.
Each switch begins a new one, with the transaction of a *restore in place*, which makes all nodes
start again from one node's data.
"""

from collections.abc import Callable

from msgspec.structs import replace

from primacy.cluster import restore
from primacy.cluster.policy import Policy
from primacy.cluster.view import StoreView
from primacy.coordination.api import Put, Store, Txn, unchanged
from primacy.coordination.records import read
from primacy.errors import Conflict
from primacy.model import Epoch, NodeId, Revision
from primacy.replication.records import DURABILITY_KEY, PRIMARY_KEY, encoded
from primacy.replication.restore import RestoreRecord
from primacy.replication.upgrade import ARCHIVE, BEFORE_SWITCH, UPGRADE_KEY, UpgradeRecord


def replica_to_hold(policy: Policy, primary: NodeId) -> NodeId | None:
    """Choose a replica that can be promoted, and without which writes are still acknowledged."""
    ack_replicas = set(policy.ack_nodes) - {primary}
    spare_nodes = [
        node
        for node in policy.data_nodes
        if node != primary
        and node not in policy.never_promote | policy.delayed
        and len(ack_replicas - {node}) >= policy.acks
    ]
    # Take the one that ranks lowest as a successor, and of equals the last by name.
    return min(sorted(spare_nodes, reverse=True), key=policy.weight, default=None)


def requested(
    store: StoreView, record: UpgradeRecord, policy: Policy, *, has_archive: bool
) -> UpgradeRecord | None:
    """Return the record that asks the primary to begin, or None while there is no primary."""
    primary, durability = store.primary, store.durability
    if primary is None or durability is None or durability.epoch != primary.epoch:
        return None
    replicas = tuple(n for n in policy.data_nodes if n != primary.node and n not in policy.delayed)
    return replace(
        record,
        phase="requested",
        node=primary.node,
        epoch=primary.epoch,
        replicas=replicas,
        held=replica_to_hold(policy.led_by(primary.node), primary.node),
        awaited=(*replicas, ARCHIVE) if has_archive else replicas,
    )


def live_attempt(store: StoreView) -> UpgradeRecord | None:
    """Return the attempt that may still reach the switch. It ends with its primary's epoch."""
    record, primary = store.upgrade, store.primary
    if record is None or record.phase not in BEFORE_SWITCH or record.failure:
        return None
    return record if primary is not None and primary.epoch == record.epoch else None


def claim_kind(store: StoreView) -> str:
    """Return the kind of the first election after a switch, for the history.

    It is "upgrade" if the new history has every write of the old one, and otherwise "restore".
    """
    is_bridged = store.upgrade is not None and store.upgrade.bridged_epochs(store.first_epoch)
    return "upgrade" if is_bridged else "restore"


def put_txn(store: StoreView, record: UpgradeRecord) -> Txn:
    return Txn((unchanged(UPGRADE_KEY, store.upgrade_mod),), (Put(UPGRADE_KEY, encoded(record)),))


async def amend(
    store: Store, attempt: str, change: Callable[[UpgradeRecord], UpgradeRecord]
) -> Revision:
    """Change the record before the switch. Several nodes may do so at once."""
    while True:
        record, mod = await read(store, UPGRADE_KEY, UpgradeRecord)
        is_open = record is not None and record.phase in BEFORE_SWITCH and not record.failure
        if record is None or record.id != attempt or not is_open:
            raise Conflict("the upgrade has moved on", hint="The node plans again.")
        result = await store.txn(put_txn(StoreView(upgrade_mod=mod), change(record)))
        if result.is_success:
            return result.revision


def without_awaiting(name: str) -> Callable[[UpgradeRecord], UpgradeRecord]:
    """Return a change for `amend` that says the switch need no longer wait for `name`."""
    return lambda record: replace(record, awaited=tuple(n for n in record.awaited if n != name))


def switch_txn(store: StoreView, record: UpgradeRecord) -> Txn:
    """Make the converted data current.

    From here on, the upgrade is a restore in place whose data is on the primary.
    """
    attempt = RestoreRecord(attempt=record.id, node=record.node, source="upgrade")
    txn = _with_switch(store, attempt, replace(record, phase="switched"))
    return Txn((*txn.compares, unchanged(PRIMARY_KEY, store.primary_mod)), txn.then)


def go_back_txn(store: StoreView, record: UpgradeRecord, node: NodeId, why: str) -> Txn:
    """Start from the old data on `node`, unless the present history has a durability record.

    A rollback uses it too, once `restore.begin_txn` has made the primary stop its writes.
    """
    attempt = RestoreRecord(attempt=record.id, node=node, source="previous")
    txn = _with_switch(store, attempt, replace(record, phase="reverted", failure=why))
    return Txn((*txn.compares, unchanged(DURABILITY_KEY, store.durability_mod)), txn.then)


def carry_on_txn(store: StoreView, record: UpgradeRecord, why: str) -> Txn:
    """Start from the present data of the last primary, because a rollback has lost its replica.

    That node keeps every write until its copy of the replica's data is complete. It therefore has
    either the new version with nothing lost, or exactly what the rollback was to start from.
    """
    attempt = RestoreRecord(attempt=record.id, node=record.node, source="upgrade")
    without_replicas = replace(record, phase="switched", held=None, replicas=(), failure=why)
    txn = _with_switch(store, attempt, without_replicas)
    return Txn((*txn.compares, unchanged(DURABILITY_KEY, store.durability_mod)), txn.then)


def _with_switch(store: StoreView, attempt: RestoreRecord, record: UpgradeRecord) -> Txn:
    """Combine a restore's switch, which skips one epoch, with a write of the upgrade record."""
    switch = restore.switch_txn(store, attempt)
    upgrade_write = put_txn(store, replace(record, first_epoch=Epoch(store.epoch + 2)))
    return Txn((*switch.compares, *upgrade_write.compares), (*switch.then, *upgrade_write.then))
