"""Mutants of the planner, the executor and the primary's lease."""

from dataclasses import replace
from typing import Any  # Arguments that are passed through as they came.

import msgspec

from primacy.cluster.actions import Adopt, Exclude, GiveUp, Mark, OfferHandover, Plan, Swap
from primacy.cluster.agent import Agent
from primacy.cluster.executor import Executor
from primacy.cluster.policy import Policy
from primacy.cluster.primary_lease import PrimaryLease
from primacy.cluster.transactions import offer_txn
from primacy.cluster.view import View
from primacy.coordination.api import Lease, LeaseId, Put, Txn, TxnResult
from primacy.coordination.lease_keeper import LeaseKeeper
from primacy.engines.api import ServerState
from primacy.errors import OutcomeUnknown
from primacy.model import Epoch, Member, Position
from primacy.replication.records import (
    DURABILITY_KEY,
    EPOCH_KEY,
    HANDOVER_KEY,
    PRIMARY_KEY,
    SWITCHOVER_KEY,
)
from primacy.sim.store.store_client import SimStore

# ---- Planner


class CountsStaleSeals(Agent):
    """A seal for an earlier epoch counts as one for the epoch to come."""

    def _view(self) -> View:
        view = super()._view()
        if view.store.primary is not None:
            return view
        epoch = Epoch(view.store.epoch + 1)
        seals = {
            node: note if node == view.node else msgspec.structs.replace(note, epoch=epoch)
            for node, note in view.store.seals.items()
        }
        return replace(view, store=replace(view.store, seals=seals))


class ShrinksBeforeTheMarker(Agent):
    """Removes a sync set member before it is excluded and the others hold a marker."""

    async def _act(self, step: Plan, view: View) -> None:
        record = view.store.durability
        primary = view.store.primary
        is_own = record is not None and primary is not None and record.epoch == primary.epoch
        if isinstance(step.action, Exclude) and record is not None and is_own:
            leaving = step.action.node
            members = tuple(each for each in record.members if each.node != leaving)
            if record.acks <= len(members) < len(record.members):
                smaller = msgspec.structs.replace(record, members=members)
                base_mod = view.store.durability_mod
                swap = Swap(record=smaller, base_mod=base_mod, reason=step.reason)
                step = Plan(action=swap, reason=step.reason)
        await super()._act(step, view)


class OpensBeforeTheRow(Agent):
    """Enables writes before the epoch row is acknowledged and the durability record is written."""

    def _view(self) -> View:
        view = super()._view()
        store = view.store
        record, durability = store.primary, store.durability
        is_opening = (
            record is not None
            and durability is not None
            and record.node == view.node
            and durability.epoch < record.epoch
            and record.epoch in store.branches
        )
        if not is_opening or record is None or durability is None:
            return view
        own = msgspec.structs.replace(durability, epoch=record.epoch, acks=view.engine.sending.acks)
        return replace(view, store=replace(store, durability=own))


class SealsOneTooFew(Agent):
    """Accepts n - k seals, one fewer than an election requires."""

    def _view(self) -> View:
        view = super()._view()
        record = view.store.durability
        if view.store.primary is not None or record is None or record.acks == 0:
            return view
        weaker = msgspec.structs.replace(record, acks=record.acks + 1)
        return replace(view, store=replace(view.store, durability=weaker))


class DegradesFirst(Agent):
    """Acknowledgements are switched off when a degradation begins, not once it is recorded."""

    async def _act(self, step: Plan, view: View) -> None:
        if isinstance(step.action, Mark) and step.action.record.is_degraded:
            await self._engine.set_acks(0, may_release=True)
        await super()._act(step, view)


class GivesUpSentSwaps(Agent):
    """Abandons a sync set change although its swap may still be applied."""

    def _view(self) -> View:
        view = super()._view()
        if view.transition is None:
            return view
        return replace(view, transition=replace(view.transition, is_sent=False))


class DelaysSwaps(SimStore):
    """No bug, but a rare fault made common: a change of the sync set arrives seconds late."""

    DELAY_S = 4.0
    _late: tuple[float, Txn] | None = None

    async def txn(self, txn: Txn) -> TxnResult:
        now_s = self._clock.now_s()
        if self._late is not None and now_s >= self._late[0]:
            (_, late), self._late = self._late, None
            result = await super().txn(late)
            if late == txn:
                return result
        puts = {op.key for op in txn.then if isinstance(op, Put)}
        if puts == {DURABILITY_KEY} and len(txn.then) == 1:
            self._late = self._late or (now_s + self.DELAY_S, txn)
            raise OutcomeUnknown("the store did not answer", hint="Try again.")
        return await super().txn(txn)


class HidesABrokenApplier(Agent):
    """A replica whose applier has stopped reports no error and keeps acknowledging."""

    def _view(self) -> View:
        view = super()._view()
        if view.engine.replication.is_diverged:
            return view
        shown = replace(view.engine.replication, error=None, is_applying=True)
        return replace(view, engine=replace(view.engine, replication=shown), error_for_s=0.0)


class LeadsWithoutItsData(Agent):
    """A primary keeps renewing its lease after its data is gone."""

    def _view(self) -> View:
        view = super()._view()
        is_gone = view.engine.state is ServerState.ABSENT
        return replace(view, lease=None) if is_gone and view.is_primary else view


class WaitsForTheDead(Agent):
    """An election waits for a sealed node even if it has since failed."""

    def _view(self) -> View:
        view = super()._view()
        store = view.store
        if store.primary is not None:
            return view
        nodes = {
            node: msgspec.structs.replace(
                status, state="running", incarnation=store.seals[node].incarnation
            )
            if node in store.seals
            else status
            for node, status in store.nodes.items()
        }
        heard = replace(store, nodes=nodes, silent_for_s={}, suspicion={})
        return replace(view, store=heard)


class OffersWithWritesEnabled(Executor):
    """Offers a handover without first disabling writes."""

    async def _offer(self, action: OfferHandover, view: View) -> None:
        last_sequence = view.engine.received.sequence
        await self._txn(offer_txn(view.store, action, last_sequence), "hand-over")


class OpenOfferer(Agent):
    def __init__(self, **parts: Any) -> None:
        super().__init__(**parts)
        self._executor.__class__ = OffersWithWritesEnabled


class CountsAttached(Agent):
    """Assumes that every replica attached to a new primary holds its epoch row."""

    def _view(self) -> View:
        view = super()._view()
        store = view.store
        record, durability = store.primary, store.durability
        is_opening = record is not None and durability is not None
        is_opening = is_opening and durability.epoch < record.epoch  # type: ignore[union-attr]  # Above.
        branch = store.branches.get(record.epoch) if record is not None else None
        if not is_opening or record is None or record.node != view.node or branch is None:
            return view
        row = Position(record.epoch, branch.first_sequence)
        nodes = {
            node: msgspec.structs.replace(status, received=max(status.received, row))
            if status.following_epoch == record.epoch
            else status
            for node, status in store.nodes.items()
        }
        return replace(view, store=replace(store, nodes=nodes))


class AcknowledgesForItsFormerLife(Agent):
    """A node looks for its name in the record, and not for its incarnation."""

    def _view(self) -> View:
        view = super()._view()
        record = view.store.durability
        if record is None or view.incarnation is None:
            return view
        members = tuple(
            Member(each.node, view.incarnation) if each.node == view.node else each
            for each in record.members
        )
        own = msgspec.structs.replace(record, members=members)
        return replace(view, store=replace(view.store, durability=own))


class SwapsBeforeTheMarker(Agent):
    """Swaps the durability record without waiting for a marker to be replicated."""

    async def _act(self, step: Plan, view: View) -> None:
        if isinstance(step.action, Mark):
            mark = step.action
            swap = Swap(record=mark.record, base_mod=mark.base_mod, reason=mark.reason)
            step = Plan(action=swap, reason=step.reason)
        await super()._act(step, view)


class TakesOverEarly(Agent):
    """The target of a switchover claims the epoch before it has caught up."""

    def _view(self) -> View:
        view = super()._view()
        offer = view.store.handover
        if offer is None:
            return view
        early = msgspec.structs.replace(offer, last_sequence=0)
        return replace(view, store=replace(view.store, handover=early))


class TakesDegradedForLossy(Agent):
    """Allows a lossy failover of a degraded cluster, regardless of the policy."""

    def __init__(self, *, policy: Policy, **parts: Any) -> None:
        super().__init__(policy=replace(policy, degrade_failover="lossy"), **parts)


# ---- Executor


class AdoptsWithoutSettling(Executor):
    """Adopts a primary without invalidating swaps that the previous agent left in flight."""

    async def _adopt(self, action: Adopt, view: View) -> None:
        await self._lease.adopt(action.lease, action.epoch, self._policy.lease_ttl_s)


class UnsettledAdopter(Agent):
    def __init__(self, **parts: Any) -> None:
        super().__init__(**parts)
        self._executor.__class__ = AdoptsWithoutSettling


class ReleasesFirst(Executor):
    """Releases the lease before closing the deadline page and killing the database."""

    async def _give_up(self, action: GiveUp, view: View) -> None:
        await self._lease.release()
        await self._engine.kill()


class EarlyReleaser(Agent):
    def __init__(self, **parts: Any) -> None:
        super().__init__(**parts)
        self._executor.__class__ = ReleasesFirst


class AdoptsOnTrust(PrimaryLease):
    """Starts a full deadline for an adopted lease without renewing it first."""

    async def adopt(self, lease: int, epoch: Epoch, ttl_s: float) -> None:
        self.claimed_epoch = self.armed_epoch = epoch
        self._keep(
            LeaseKeeper(
                self._store,
                Lease(LeaseId(lease), ttl_s),
                self._clock,
                sent_at_boottime_s=self._clock.boottime_s(),
                may_renew=self._may_renew,
                on_extended=self._note_extension,
                on_lost=self._note_loss,
            )
        )
        await self._extend_guard()


# ---- Transaction conditions


class Forgetful(SimStore):
    """A write of `WRITES` does not compare the keys in `FORGETS`."""

    WRITES = ""
    FORGETS: frozenset[str] = frozenset()

    async def txn(self, txn: Txn) -> TxnResult:
        if any(isinstance(op, Put) and op.key == self.WRITES for op in txn.then):
            kept = tuple(each for each in txn.compares if each.key not in self.FORGETS)
            txn = msgspec.structs.replace(txn, compares=kept)
        return await super().txn(txn)


class SwapsAfterItsLease(Forgetful):
    """A swap does not check that its sender is still the primary."""

    WRITES = DURABILITY_KEY
    FORGETS = frozenset({PRIMARY_KEY, EPOCH_KEY})


class SwapsWhateverStands(Forgetful):
    """A swap does not compare the record that it replaces."""

    WRITES = DURABILITY_KEY
    FORGETS = frozenset({DURABILITY_KEY})


class OffersAfterTheRequest(Forgetful):
    """A handover offer does not check that the switchover request still exists."""

    WRITES = HANDOVER_KEY
    FORGETS = frozenset({SWITCHOVER_KEY})
