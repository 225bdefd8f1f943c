"""Builds the store transactions that enforce the promotion rule. No I/O.

A plan may rest on outdated state, so each transaction compares everything that the decision used:

    seal          the epoch, and that there is no primary record
    claim         the same, and the pause flag, the durability record, every seal counted,
                  and the policy or operator request that allowed a loss
    handover      the epoch, the offer, the durability record and the old primary record
    branch        the writer's own primary record
    swap, settle  the writer's own primary record and the durability record

A *seal* is a node's promise to refuse older epochs, with the end of its log. A *claim* makes a node
the primary. A *handover* is the claim in a switchover: the old primary disables writes and stores
an *offer* of its role, which the target accepts. A *branch* says where an epoch begins in the log,
and a *swap* replaces the durability record, which names the sync set.

An agent that restarts beside a running primary uses `settle` to rewrite the durability record, so
that a swap which the previous agent has sent cannot take effect later.

An operator can allow an election that may lose acknowledged writes. This *accepted loss* is a
request under `FAILOVER_KEY`. It applies to the present durability record, and is deleted when a
later epoch writes its own. So it remains valid if the elected node crashes before then, but it
never covers a second loss.

In a `StoreView`, a field such as `epoch_mod` is the revision of that record as the planner saw it.
"""

import msgspec

from primacy.cluster.actions import (
    AskSwitchover,
    BeginHandover,
    Claim,
    EndRequest,
    EndTask,
    OfferHandover,
    Swap,
    WithdrawHandover,
)
from primacy.cluster.left_behind import named
from primacy.cluster.view import StoreView
from primacy.coordination.api import Compare, Delete, LeaseId, Op, Put, Txn, absent, unchanged
from primacy.engines.api import Observation
from primacy.model import Epoch, Incarnation, Member, NodeId, Revision
from primacy.replication.records import (
    BRANCHES_PREFIX,
    DECISIONS_KEPT,
    DECISIONS_PREFIX,
    DIVERGED_PREFIX,
    DURABILITY_KEY,
    EPOCH_KEY,
    FAILOVER_KEY,
    HANDOVER_KEY,
    HISTORY_PREFIX,
    NODES_PREFIX,
    OUTCOMES_PREFIX,
    PAUSE_KEY,
    POLICY_KEY,
    PRIMARY_KEY,
    SEALS_PREFIX,
    SWITCHOVER_KEY,
    TASKS_PREFIX,
    BranchRecord,
    Decision,
    DivergedRecord,
    DurabilityRecord,
    Handover,
    HistoryRecord,
    NodeStatus,
    PrimaryRecord,
    RequestOutcome,
    SealNote,
    SwitchoverRequest,
    encoded,
    epoch_key,
    node_key,
)
from primacy.replication.suspicion import REACHED_PREFIX, SUSPECTS_PREFIX, Reached


def seal_txn(store: StoreView, note: SealNote) -> Txn:
    """Publish a seal, unless an epoch has been claimed in the meantime."""
    return Txn(
        compares=(unchanged(EPOCH_KEY, store.epoch_mod), absent(PRIMARY_KEY)),
        then=(Put(node_key(SEALS_PREFIX, note.node), encoded(note)),),
    )


def seal_note(
    node: NodeId,
    epoch: Epoch,
    seen: Observation,
    *,
    is_restarted: bool = False,
    has_followed: bool = False,
) -> SealNote:
    """Build a node's seal from `seen`, the engine's observation after it has sealed."""
    return SealNote(
        node=node,
        incarnation=seen.incarnation or Incarnation(""),
        epoch=epoch,
        received=seen.received,
        applied=seen.applied,
        is_cut=seen.is_cut,
        is_broken=seen.replication.error is not None and seen.applied < seen.received,
        is_errant=seen.is_errant,
        is_restarted=is_restarted,
        has_followed=has_followed,
    )


def claim_txn(
    store: StoreView, claim: Claim, node: NodeId, incarnation: Incarnation, lease: LeaseId
) -> Txn:
    """Raise the epoch and create the primary record, bound to the lease.

    A claim that loses nothing also adds the node to the durability record's `heirs` (see `_heir`).
    """
    # `right` checks the node's right to claim. In a switchover, `handover_mod` is the revision of
    # the old primary's offer. Otherwise it is 0, and there must be no primary and no pause.
    if claim.handover_mod:
        right: tuple[Compare, ...] = (
            unchanged(PRIMARY_KEY, store.primary_mod),
            unchanged(HANDOVER_KEY, claim.handover_mod),
        )
    else:
        right = (absent(PRIMARY_KEY), absent(PAUSE_KEY))
    if claim.accepted_loss:  # A withdrawn request must not allow a loss.
        right = (*right, unchanged(FAILOVER_KEY, store.failover_mod))
    record = PrimaryRecord(node=node, incarnation=incarnation, epoch=claim.epoch)
    return Txn(
        compares=(
            unchanged(EPOCH_KEY, store.epoch_mod),
            unchanged(DURABILITY_KEY, store.durability_mod),
            unchanged(POLICY_KEY, store.policy_mod),
            *right,
            *(unchanged(node_key(SEALS_PREFIX, each), mod) for each, mod in claim.compared_seals),
        ),
        then=(
            Put(EPOCH_KEY, encoded(claim.epoch)),
            Put(PRIMARY_KEY, encoded(record), lease),
            Delete(HANDOVER_KEY),
            *_heir(store, claim, Member(node, incarnation)),
        ),
    )


def _heir(store: StoreView, claim: Claim, winner: Member) -> tuple[Op, ...]:
    """Add the elected node to `heirs`, unless an operator or the policy allowed a loss.

    An *heir* had every acknowledged write when it was elected. That is remembered in case it
    crashes before it writes its own durability record. If a loss was accepted, or commits need no
    acknowledgements (`acks == 0`), a node with more writes may still return, so there is no heir.
    """
    if store.durability is None or store.durability.acks == 0 or claim.accepted_loss:
        return ()
    others = (each for each in store.durability.heirs if each.node != winner.node)
    named = msgspec.structs.replace(store.durability, heirs=(*others, winner))
    return (Put(DURABILITY_KEY, encoded(named)),)


def branch_txn(store: StoreView, branch: BranchRecord) -> Txn:
    return Txn(
        compares=(unchanged(PRIMARY_KEY, store.primary_mod),),
        then=(Put(epoch_key(BRANCHES_PREFIX, branch.epoch), encoded(branch)),),
    )


def swap_txn(store: StoreView, swap: Swap) -> Txn:
    """Replace the durability record, if it is unchanged and this node is still primary."""
    before = store.durability
    is_first_of_epoch = before is None or before.epoch < swap.record.epoch
    return Txn(
        compares=(
            unchanged(PRIMARY_KEY, store.primary_mod),
            unchanged(EPOCH_KEY, store.epoch_mod),
            unchanged(DURABILITY_KEY, swap.base_mod),
        ),
        then=(
            Put(DURABILITY_KEY, encoded(swap.record)),
            *(_end_of_acceptance(store, swap) if is_first_of_epoch else ()),
        ),
    )


def _end_of_acceptance(store: StoreView, swap: Swap) -> tuple[Op, ...]:
    """End a request to accept a loss, because the record that it applied to is being replaced."""
    request = store.failover
    if request is None:
        # A request may have been stored since the view was read, and must not outlast the record.
        return (Delete(FAILOVER_KEY),)
    primary = swap.record.primary.node
    outcome = RequestOutcome(
        request_id=request.request_id,
        is_done=True,
        detail=f"{primary} is primary of epoch {swap.record.epoch}",
    )
    return (
        Delete(FAILOVER_KEY),
        Put(f"{OUTCOMES_PREFIX}{request.request_id}", encoded(outcome)),
    )


def settle_txn(store: StoreView, durability: DurabilityRecord) -> Txn:
    """Rewrite the durability record unchanged, so that a previous agent's pending swap fails."""
    return Txn(
        compares=(
            unchanged(PRIMARY_KEY, store.primary_mod),
            unchanged(EPOCH_KEY, store.epoch_mod),
            unchanged(DURABILITY_KEY, store.durability_mod),
        ),
        then=(Put(DURABILITY_KEY, encoded(durability)),),
    )


def ask_switchover_txn(store: StoreView, ask: AskSwitchover, wall_s: float) -> Txn:
    """Request a switchover, if none is pending and this node is still primary."""
    request = SwitchoverRequest(request_id=ask.request_id, target=ask.target, wall_s=wall_s)
    return Txn(
        compares=(unchanged(PRIMARY_KEY, store.primary_mod), absent(SWITCHOVER_KEY)),
        then=(Put(SWITCHOVER_KEY, encoded(request)),),
    )


def begin_handover_txn(store: StoreView, begin: BeginHandover) -> Txn:
    """Mark the switchover as begun.

    It stays bound to the requester's lease, so that a later primary does not carry it out after the
    requester has given up.
    """
    # The planner begins a handover only for a pending request, so the empty one is a placeholder.
    request = store.switchover or SwitchoverRequest(request_id="")
    begun = msgspec.structs.replace(request, is_begun=True, target=begin.target)
    return Txn(
        compares=(
            unchanged(PRIMARY_KEY, store.primary_mod),
            unchanged(SWITCHOVER_KEY, begin.mod),
        ),
        then=(Put(SWITCHOVER_KEY, encoded(begun), LeaseId(store.switchover_lease)),),
    )


def offer_txn(store: StoreView, offer: OfferHandover, last_sequence: int) -> Txn:
    """Offer the primary role to the target, after writes have ended at `last_sequence`."""
    handover = Handover(
        request_id=offer.request_id,
        epoch=offer.epoch,
        target=offer.target,
        last_sequence=last_sequence,
    )
    return Txn(
        compares=(
            unchanged(PRIMARY_KEY, store.primary_mod),
            unchanged(SWITCHOVER_KEY, store.switchover_mod),
            absent(HANDOVER_KEY),
        ),
        then=(Put(HANDOVER_KEY, encoded(handover)),),
    )


def withdraw_txn(store: StoreView, withdrawal: WithdrawHandover) -> Txn:
    """Withdraw a handover offer, if this node is still primary."""
    outcome = RequestOutcome(
        request_id=withdrawal.request_id, is_done=False, detail=withdrawal.reason
    )
    return Txn(
        compares=(
            unchanged(PRIMARY_KEY, store.primary_mod),
            unchanged(HANDOVER_KEY, store.handover_mod),
        ),
        then=(
            Delete(HANDOVER_KEY),
            Delete(SWITCHOVER_KEY),
            Put(f"{OUTCOMES_PREFIX}{withdrawal.request_id}", encoded(outcome)),
        ),
    )


def end_request_txn(end: EndRequest) -> Txn:
    outcome = RequestOutcome(request_id=end.request_id, is_done=end.is_done, detail=end.reason)
    return Txn(
        compares=(unchanged(end.key, end.mod),),
        then=(Delete(end.key), Put(f"{OUTCOMES_PREFIX}{end.request_id}", encoded(outcome))),
    )


def end_task_txn(end: EndTask) -> Txn:
    """Remove a node's task and record its outcome."""
    return end_request_txn(
        EndRequest(
            key=node_key(TASKS_PREFIX, end.node),
            mod=end.mod,
            request_id=end.request_id,
            is_done=end.is_done,
            reason=end.reason,
        )
    )


def opened_txn(store: StoreView, history: HistoryRecord) -> Txn:
    """Record a completed promotion in the history, and end the switchover that caused it.

    An operator who has accepted a loss has chosen the new primary's data, even if that is an older
    copy. Its mark is therefore withdrawn, since it would keep all clients away.
    """
    request = store.switchover
    ended: tuple[Op, ...] = ()
    if request is not None and history.kind == "switchover":
        left = f"; left behind: {named(history.left_behind)}" if history.left_behind else ""
        outcome = RequestOutcome(
            request_id=request.request_id,
            is_done=True,
            detail=f"{history.node} is primary of epoch {history.epoch}{left}",
        )
        ended = (
            Delete(SWITCHOVER_KEY),
            Put(f"{OUTCOMES_PREFIX}{request.request_id}", encoded(outcome)),
        )
    mark = store.suspects.get(history.node)
    if history.accepted_loss and mark is not None and mark.cause in ("older", "differing"):
        ended = (*ended, Delete(node_key(SUSPECTS_PREFIX, history.node)))
    return Txn(
        compares=(unchanged(PRIMARY_KEY, store.primary_mod),),
        then=(Put(epoch_key(HISTORY_PREFIX, history.epoch), encoded(history)), *ended),
    )


def status_txn(status: NodeStatus, reached: Reached | None = None) -> Txn:
    """Publish a node's status and, if given, the furthest position that it has ever applied."""
    put = Put(node_key(NODES_PREFIX, status.node), encoded(status))
    if reached is None:
        return Txn(then=(put,))
    return Txn(then=(put, Put(node_key(REACHED_PREFIX, status.node), encoded(reached))))


def decision_txn(*decisions: Decision) -> Txn:
    """Write decisions to their node's ring of `DECISIONS_KEPT` keys, overwriting the oldest."""
    return Txn(
        then=tuple(
            Put(f"{DECISIONS_PREFIX}{each.node}/{each.number % DECISIONS_KEPT:04d}", encoded(each))
            for each in decisions
        )
    )


def diverged_txn(record: DivergedRecord) -> Txn:
    """Create the record unless it exists, so that a restart does not undo its dismissal."""
    key = f"{DIVERGED_PREFIX}{record.ident}"
    return Txn(compares=(absent(key),), then=(Put(key, encoded(record)),))


def diverged_ended_txn(record: DivergedRecord, mod: Revision) -> Txn:
    """Update the record with how the diverged transactions were removed from their node."""
    key = f"{DIVERGED_PREFIX}{record.ident}"
    return Txn(compares=(unchanged(key, mod),), then=(Put(key, encoded(record)),))


def loss_txn(history: HistoryRecord, mod: Revision) -> Txn:
    """Update an epoch's history record with the transactions that it turned out to lack."""
    key = epoch_key(HISTORY_PREFIX, history.epoch)
    return Txn(compares=(unchanged(key, mod),), then=(Put(key, encoded(history)),))
