"""Decides which records of past epochs are removed from the store. No I/O.

Every change of primary leaves records behind, which would fill the store in the end. Most of them
only inform people: the history, its causes, the outcomes of requests, and dismissed reports of
diverged transactions. Of these, the newest are kept, and the others are simply deleted.

Branch records are different. A returning node compares its log with them to find the transactions
that it must save and remove, so it needs all branches since the last epoch that it shares with the
cluster. The *horizon* is the epoch from which the store still has all branches.

1. The horizon advances to the oldest epoch that is kept in the history, but only if every node has
   reached that epoch. It ignores only a node that is down, outside the sync set and not delayed.
2. A transaction that deletes branches also stores the horizon, so no node sees one change without
   the other.
3. A node whose data ends before the horizon does not compare its log, and follows no primary. It
   takes a new copy, and its old data is kept until an operator dismisses it.

Step 3 loses no acknowledged write, because the promotion rule counts only on the nodes in the
durability record, to which the step never applies. An outdated view in step 1 can therefore cost a
needless copy, but nothing more.

A *branch* records where an epoch begins in the log. `store.reached` has the furthest position that
each node has applied, and `store.forgotten` has the horizon and the totals of the deleted history.
"""

import math
from collections.abc import Collection, Iterator

from primacy.cluster.policy import Policy
from primacy.cluster.view import StoreView, View, is_silent
from primacy.codes import Reason, ReasonCode
from primacy.coordination.api import Delete, KeyValue, Op, Put, Txn, unchanged
from primacy.engines.api import ServerState
from primacy.model import Epoch, NodeId
from primacy.replication.records import (
    BRANCHES_PREFIX,
    CAUSES_PREFIX,
    DIVERGED_PREFIX,
    FORGOTTEN_KEY,
    HISTORY_PREFIX,
    OUTCOMES_PREFIX,
    Forgotten,
    HistoryRecord,
    decoded,
    encoded,
    epoch_key,
)

GROWING_PREFIXES = (
    HISTORY_PREFIX,
    CAUSES_PREFIX,
    OUTCOMES_PREFIX,
    BRANCHES_PREFIX,
    DIVERGED_PREFIX,
)

CAUSES_PER_EPOCH = 2
"""The old primary and its successor each report one."""

BEFORE_HORIZON = Reason(
    ReasonCode.DATA_TOO_OLD, "its data is older than the oldest epoch that the cluster remembers"
)


def is_before_horizon(view: View) -> bool:
    """Whether this node's log can no longer be compared with the cluster's history."""
    if view.incarnation is None or view.node in _nodes_of_durability_record(view.store):
        return False
    epochs = [view.data_epoch]
    reached = view.store.reached.get(view.node)
    if reached is not None and reached.incarnation == view.incarnation:
        # A stopped server reports only its last seal or clone, which may be far behind its data.
        is_running = view.engine.state is ServerState.RUNNING
        epochs = [reached.position.epoch, view.engine.received.epoch if is_running else Epoch(0)]
    return any(0 < epoch < view.store.forgotten.horizon for epoch in epochs)


def expired_records(
    items: Collection[KeyValue], view: View, policy: Policy
) -> tuple[list[KeyValue], Epoch]:
    """Return those of the items under `GROWING_PREFIXES` that may go, and the new horizon."""
    kept = policy.epochs_kept
    history = _under(HISTORY_PREFIX, items)
    outcomes = sorted(_under(OUTCOMES_PREFIX, items), key=lambda each: each.mod)
    causes = _under(CAUSES_PREFIX, items)
    expired = [*history[:-kept], *outcomes[:-kept], *causes[: -kept * CAUSES_PER_EPOCH]]

    horizon = view.store.forgotten.horizon
    if len(history) >= kept:
        oldest = Epoch(int(history[-kept].key.removeprefix(HISTORY_PREFIX)))
        dismissed = set(_dismissed_keys(view, before=oldest))
        expired += [each for each in items if each.key in dismissed]
        if _have_all_reached(oldest, view, policy):
            horizon = max(horizon, oldest)
    return expired + _expired_branches(items, horizon, view.store, policy), horizon


def forget_txn(store: StoreView, expired: Collection[KeyValue], horizon: Epoch) -> Txn:
    """Delete the records, unless another node was faster, and note what has been forgotten."""
    compares = [unchanged(each.key, each.mod) for each in expired]
    changes: list[Op] = [Delete(each.key) for each in expired]
    history = [decoded(HistoryRecord, each.value) for each in _under(HISTORY_PREFIX, expired)]
    forgotten = Forgotten(horizon=horizon, totals=store.forgotten.totals.including(history))
    compares.append(unchanged(FORGOTTEN_KEY, store.forgotten_mod))
    changes.append(Put(FORGOTTEN_KEY, encoded(forgotten)))
    return Txn(tuple(compares), tuple(changes))


def _under(prefix: str, items: Collection[KeyValue]) -> list[KeyValue]:
    """Return the items under `prefix` by key, which is oldest first for keys with an epoch."""
    return sorted(
        (each for each in items if each.key.startswith(prefix)), key=lambda each: each.key
    )


def _nodes_of_durability_record(store: StoreView) -> set[NodeId]:
    if (record := store.durability) is None:
        return set()
    return {each.node for each in (record.primary, *record.members, *record.heirs)}


def _have_all_reached(epoch: Epoch, view: View, policy: Policy) -> bool:
    """Whether every node that may not be ignored has applied the log of `epoch` (step 1)."""
    store = view.store
    if store.durability is None:
        return False
    present = {
        node for node in policy.data_nodes if not is_silent(view, policy, node, unheard_s=math.inf)
    }
    awaited = present | policy.delayed | _nodes_of_durability_record(store)
    awaited.remove(store.durability.primary.node)  # Without replicas, it records no position.
    return all(
        node in store.reached and store.reached[node].position.epoch >= epoch for node in awaited
    )


def _expired_branches(
    items: Collection[KeyValue], horizon: Epoch, store: StoreView, policy: Policy
) -> list[KeyValue]:
    """Return the branch records from before the horizon, except for each node's last one.

    That one stays because a vote on differing copies has to know which nodes have been primary.
    """
    last_keys = {
        branch.node: epoch_key(BRANCHES_PREFIX, epoch)
        for epoch, branch in sorted(store.branches.items())
        if branch.node in policy.data_nodes
    }
    horizon_key = epoch_key(BRANCHES_PREFIX, horizon)
    older = (each for each in _under(BRANCHES_PREFIX, items) if each.key < horizon_key)
    return [each for each in older if each.key not in last_keys.values()]


def _dismissed_keys(view: View, *, before: Epoch) -> Iterator[str]:
    """Yield the keys of dismissed reports of diverged transactions from before an epoch.

    A report of replaced data is left to its own node, which first has to delete that data.
    """
    in_use = {*view.damage.kept, *(copy.kept_ident for copy in view.store.copies.values())}
    for ident, record in view.store.diverged.items():
        is_needed = record.why_replaced and (record.node != view.node or ident in in_use)
        if record.dismissed_wall_s and record.epoch < before and not is_needed:
            yield DIVERGED_PREFIX + ident
