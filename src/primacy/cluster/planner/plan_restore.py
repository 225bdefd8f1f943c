"""Plans a node's part in a restore in place (docs/contributors/protocols/restore.md).

Before the switch, the primary disables writes. After it, a node that holds the discarded history
only stops its server and replaces its data: one node with the restored data, and the others with a
clone. That one node alone is elected until the new history has a durability record.

The *switch* is the store transaction that sets `first_epoch`. All earlier epochs then belong to the
discarded history.

A major upgrade and its rollback start a new history in the same way, which `SOURCES` tells apart.
An *attempt* is one node's try at starting that history, and `Reseed` replaces its data with what it
has prepared. `view.copied_epoch` is the epoch from which the data was cloned, and `data_epoch` the
one last seen in it. Both are 0 if unknown.
"""

from primacy.cluster.actions import (
    Claim,
    DropLease,
    EndRequest,
    FailRestore,
    FailUpgrade,
    Plan,
    Reseed,
    Start,
    StopWrites,
    act,
    give_up,
    kill,
    wait,
)
from primacy.cluster.planner.plan_rejoin import HOPELESS_STARTS, plan_clone
from primacy.cluster.planner.plan_sync_set import plan_sync_set, plan_transition
from primacy.cluster.planner.plan_upgrade import plan_reuse
from primacy.cluster.policy import Policy
from primacy.cluster.upgrade import claim_kind, live_attempt
from primacy.cluster.view import DISK_FULL, View
from primacy.codes import Reason, ReasonCode
from primacy.engines.api import ServerState
from primacy.model import Epoch
from primacy.replication.records import SWITCHOVER_KEY, DurabilityRecord
from primacy.replication.restore import RestoreRecord

DISCARDED = "a restore in place or an upgrade has replaced this node's data"
SOURCES = {
    "archive": "the restored data",
    "upgrade": "the upgraded data",
    "previous": "the data of the old version",
}
"""The words for each value of `RestoreRecord.source`."""


def plan_stop(view: View, policy: Policy, record: DurabilityRecord) -> Plan | None:
    """Plan for an established primary while a restore forbids writes (rule 1).

    It ends any switchover, disables writes, records where its log ends, and then waits. A primary
    that is elected meanwhile records the end again, because its epoch row has extended the log.
    Returns None if there is no restore, or after the switch.
    """
    restore = view.store.restore
    switchover = view.store.switchover
    if restore is None or restore.first_epoch:
        return None
    if switchover is not None:  # Ending it also invalidates an offer in flight.
        return act(
            EndRequest(
                key=SWITCHOVER_KEY,
                mod=view.store.switchover_mod,
                request_id=switchover.request_id,
                is_done=False,
                reason="a restore in place is in progress",
            )
        )
    end = restore.stopped_at
    if not view.engine.is_read_only:
        # Waiting commits keep writes from being disabled, and may need another sync set.
        change = view.transition
        step = (
            plan_transition(view, policy, record, change)
            if change
            else plan_sync_set(view, policy, record)
        )
        if step.action is not None:
            return step
    elif end is not None and end.epoch == record.epoch:
        return wait(f"a restore in place has stopped writes at {end}; see `primacy jobs`")
    return act(StopWrites(epoch=record.epoch, reason="a restore in place was requested"))


def is_discarded(view: View) -> bool:
    """Whether this node's data belongs to a history that a restore has replaced (rule 4).

    It does if the node has neither joined nor been cloned from an epoch of the new history, or if
    its log ends in the old one. A later epoch in the log proves nothing: a MySQL replica that ran
    without its agent appends the new history's transactions to its old data.
    """
    first = view.store.first_epoch
    if view.engine.state is ServerState.ABSENT:
        return False
    return max(view.engine.sealed_epoch, view.copied_epoch) < first or 0 < view.data_epoch < first


def plan_after_switch(view: View, policy: Policy) -> Plan | None:
    """Plan for a node that cannot take part in the new history yet, or else return None."""
    first = view.store.first_epoch
    primary = view.store.primary
    if not first:
        return None
    if is_discarded(view) and (stopping := _stop_server(view)) is not None:
        return stopping
    if _own_attempt(view) is not None and (step := _as_restoring_node(view)) is not None:
        return step
    if primary is not None and primary.epoch < first:
        return wait(f"the history of epoch {primary.epoch} has ended: its lease must end first")
    return _replace_data(view, policy) if is_discarded(view) else None


def plan_first_election(view: View) -> Plan | None:
    """Plan without a primary while the new history has no durability record (rule 5)."""
    if not _is_starting(view):
        return None
    if _own_attempt(view) is None:
        return wait("a restore in place is in progress: only the restoring node can be elected")
    if view.store.pause is not None:
        return wait("paused: the restored data starts after `primacy resume`")
    reason = f"{view.node} has {_source(view)}"
    return act(Claim(epoch=Epoch(view.store.epoch + 1), kind=claim_kind(view.store), reason=reason))


def _source(view: View) -> str:
    return SOURCES[view.store.restore.source if view.store.restore else "archive"]


def _is_starting(view: View) -> bool:
    """Whether the switch has happened and the new history has no durability record yet."""
    durability = view.store.durability
    return durability is not None and durability.epoch < view.store.first_epoch


def _own_attempt(view: View) -> RestoreRecord | None:
    """Return the attempt by which this node is to start the new history, if there is one."""
    record = view.store.restore
    if record is None or record.node != view.node or record.failure or not record.first_epoch:
        return None
    return record if _is_starting(view) else None


def _stop_server(view: View) -> Plan | None:
    """Plan to step down, kill the server and release the lease. Return None once all is done."""
    led = max(
        view.lease.epoch if view.lease else Epoch(0),
        view.page.epoch if view.page.state != "closed" else Epoch(0),
    )
    if led:
        return give_up(led, Reason(ReasonCode.DATA_DISCARDED, DISCARDED))
    if view.engine.state is not ServerState.STOPPED:
        return kill(ReasonCode.DATA_DISCARDED, DISCARDED)
    return None if view.lease is None else act(DropLease(reason=DISCARDED))


def _as_restoring_node(view: View) -> Plan | None:
    """Plan to install the restored data or to report a failure, or return None to go on."""
    first = view.store.first_epoch
    if view.engine.state is ServerState.ABSENT or is_discarded(view):
        if view.store.epoch >= first:  # Other nodes may have cloned what it had before.
            return act(FailRestore(reason="the restored data is gone"))
        return act(Reseed(epoch=first, reason=f"replacing its data with {_source(view)}"))
    if view.engine.is_disk_full:
        return act(FailRestore(reason=DISK_FULL))
    if view.failures.get(Start.__name__, 0) >= HOPELESS_STARTS:
        return act(FailRestore(reason=view.why_failed.get(Start.__name__, "its server failed")))
    return None


def _replace_data(view: View, policy: Policy) -> Plan:
    """Plan for a node with discarded data: reuse its files after an upgrade, or else clone."""
    primary = view.store.primary
    upgrade = live_attempt(view.store)
    if upgrade is not None and view.node in upgrade.awaited:
        # The primary would wait for this node to stop, and this node for a primary to clone from.
        return act(FailUpgrade(reason="it has no copy of the current data yet"))
    if not view.engine.is_disk_full and (reusing := plan_reuse(view)) is not None:
        return reusing
    if primary is None or primary.node == view.node:
        text = f"{DISCARDED}: it cannot be elected, and waits for a primary to clone from"
        return wait(text, code=ReasonCode.DATA_DISCARDED)
    if view.store.pause is not None:
        return wait(f"paused: no rejoins; {DISCARDED}")
    if view.engine.is_disk_full:
        return wait(f"{DISK_FULL}: it is cloned once there is space")
    return plan_clone(view, policy, primary, Reason(ReasonCode.DATA_DISCARDED, DISCARDED))
