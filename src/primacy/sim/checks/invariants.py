"""The invariants of a simulated cluster, each checked at the events that could violate it.

This module checks consensus, the store, leases and fencing; `ledger` checks the database log.
`docs/contributors/simulator.md` lists all invariants. The first violation stops the run. The cost
of a check is proportional to what the step changed.

The simulated components know this object as their `witness`, and call its `on_...` methods. Since
it sees every step of the protocols, it also fires the triggers (`moments`) for which faults wait.

`trace.sometimes` counts a situation that some runs are expected to reach. A `WatchBatch` has the
changes of one revision of the store. Names with `raft` also apply to Paxos.
"""

import math
from collections.abc import Sequence
from typing import Any, Protocol

from msgspec.structs import replace

from primacy.cluster.policy import Policy
from primacy.consensus.interface import Algorithm, Consensus
from primacy.consensus.invariants import RaftHistory
from primacy.consensus.machine import Appended, Effect, Entry, Event
from primacy.consensus.paxos.invariants import PaxosHistory
from primacy.consensus.raft.node import State
from primacy.coordination.api import Change, Lease, LeaseId, Put, Txn, WatchBatch
from primacy.coordination.embedded.commands import Write
from primacy.coordination.embedded.leases import LeaseRecord
from primacy.errors import InvariantBroken
from primacy.model import Epoch, LogIndex, Member, NodeId, Term
from primacy.replication.records import (
    DURABILITY_KEY,
    FAILOVER_KEY,
    HANDOVER_KEY,
    HISTORY_PREFIX,
    PRIMARY_KEY,
    SEALS_PREFIX,
    DurabilityRecord,
    FailoverRequest,
    Handover,
    HistoryRecord,
    PrimaryRecord,
    SealNote,
    decoded,
)
from primacy.replication.restore import FIRST_EPOCH_KEY
from primacy.replication.suspicion import SUSPECTS_PREFIX, SuspectRecord
from primacy.replication.upgrade import UPGRADE_KEY, UpgradeRecord
from primacy.sim.checks.history import StoreHistory
from primacy.sim.checks.ledger import Ledger
from primacy.sim.core.triggers import Trigger, Triggers
from primacy.sim.core.world import CLOCK_SKEW_MAX, World
from primacy.sim.engines.guard_model import SimGuard

ONCE_PREFIX = "once/"
"""Keys that a client writes exactly once: a second version is a second execution."""

ASKED = {
    PRIMARY_KEY: Trigger.CLAIM_SENT,
    DURABILITY_KEY: Trigger.SWAP_SENT,
    HANDOVER_KEY: Trigger.OFFER_SENT,
}
"""The trigger that fires when a write of each key is about to be sent."""

CLOCK_SLACK_S = 1e-6
"""The tolerance for floating-point rounding in clocks."""


class History[C_contra](Protocol):
    """The safety checker of one consensus algorithm."""

    def started(self, member: C_contra) -> None: ...
    def disk_replaced(self, node: NodeId) -> None: ...
    def applied_term(self, index: LogIndex, /) -> Term: ...
    def observe(
        self, member: C_contra, effects: Sequence[Effect[Any]], event: Event[Any]
    ) -> None: ...


class Invariants:
    """Records the leaders, primaries and store revisions of a run, and checks each new one."""

    def __init__(
        self, world: World, voters: Sequence[NodeId], policy: Policy, consensus: Algorithm = "raft"
    ) -> None:
        self.world = world
        self.broken: InvariantBroken | None = None
        self.store = StoreHistory()
        self.moments = Triggers()
        self.ledger = Ledger(world, self.fail, self.moments, policy)
        self.guards: dict[NodeId, SimGuard] = {}
        self.primary: PrimaryRecord | None = None
        self._history: History[Any] = (
            PaxosHistory(voters) if consensus == "paxos" else RaftHistory(voters)
        )
        self._policy = policy
        self._batches: dict[int, WatchBatch] = {}
        self._primaries: dict[Epoch, NodeId] = {}
        self._ended: set[Epoch] = set()
        """The epochs whose primary record has been deleted or replaced."""
        self._newest_epoch = Epoch(0)
        self._appended: dict[tuple[LogIndex, Term], float] = {}
        """When each entry of the store's log was first appended, by the leader of its term."""
        self._renewed_s: dict[LeaseId, float] = {}
        """When the latest confirmed renewal of each lease reached the store."""
        self._expired_s: dict[LeaseId, float] = {}
        self._written_at: dict[tuple[int, int], LogIndex] = {}
        """The log index at which each write took effect, by session and sequence."""

    def fail(self, name: str, detail: str) -> None:
        """Report a violation. The first one stops the run."""
        self.stop(InvariantBroken(name, detail))

    def stop(self, broken: InvariantBroken) -> None:
        if self.broken is None:
            self.broken = broken
            self.world.note("world", "BROKEN", str(broken))
            self.world.is_stopped = True

    # ---- Raft and the store

    def on_boot(self, raft: Consensus) -> None:
        try:
            self._history.started(raft)
        except InvariantBroken as broken:
            self.stop(broken)

    def on_disk_replaced(self, node: NodeId) -> None:
        self._history.disk_replaced(node)

    def on_raft(
        self, raft: Consensus, event: Event[Any], effects: Sequence[Effect[Any]], was: State
    ) -> None:
        """Check one step of a consensus member, whose role before the step is `was`."""
        try:
            self._history.observe(raft, effects, event)
        except InvariantBroken as broken:
            self.stop(broken)
        for effect in effects:
            if isinstance(effect, Appended):
                self._note_appended(effect.entries)
        if raft.state is not was and raft.state is State.LEADER:
            self.world.trace.sometimes("store election")
            self.world.note(raft.node, "store-leads", f"term {raft.term}")
            self.moments.has_come(Trigger.LED, raft.node)

    def _note_appended(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            self._appended.setdefault((entry.index, entry.term), self.world.now_s)

    def on_expired(self, lease: LeaseRecord) -> None:
        """Check that an expired lease lasted for its full TTL after its last renewal."""
        # Use the applied term: an entry of a later term may have had this index and been lost.
        term = self._history.applied_term(lease.renewal)
        self._expired_s.setdefault(lease.lease, self.world.now_s)
        self.on_renewed(Lease(lease.lease, lease.ttl_s), self._appended[lease.renewal, term])

    def on_renewed(self, lease: Lease, asked_s: float) -> None:
        """Record a confirmed renewal of a lease, and check that no expiry came too soon after it.

        `asked_s` is when the renewal reached the store. A renewal may have no entry in the store's
        log, and may be confirmed after the lease has expired.
        """
        renewed_s = max(asked_s, self._renewed_s.get(lease.lease, asked_s))
        self._renewed_s[lease.lease] = renewed_s
        lived_s = self._expired_s.get(lease.lease, math.inf) - renewed_s
        if lived_s < lease.ttl_s / (1.0 + CLOCK_SKEW_MAX) - CLOCK_SLACK_S:
            self.fail(
                "a-lease-lives-its-ttl",
                f"{lease} ended only {lived_s:.3f} s after its renewal",
            )

    def on_changes(  # noqa: C901, PLR0912  # One case for each kind of record.
        self, node: NodeId, batch: WatchBatch
    ) -> None:
        """Check that all members apply the same revision, and check its records the first time."""
        applied_before = self._batches.get(batch.revision)
        if applied_before is not None:
            if applied_before != batch:
                self.fail(
                    "linearizable-store",
                    f"{node} applied different changes at revision {batch.revision}",
                )
            return
        if batch.revision != self.store.revision + 1:
            self.fail("linearizable-store", f"{node}: {batch.revision} after {self.store.revision}")
        self._batches[batch.revision] = batch
        self.store.applied(batch.revision, batch.changes)
        for change in batch.changes:
            if change.key == PRIMARY_KEY:
                self._on_primary(change)
            elif change.key == DURABILITY_KEY and change.after is not None:
                self._on_durability(decoded(DurabilityRecord, change.after.value))
            elif change.key == FAILOVER_KEY:
                request = change.after and decoded(FailoverRequest, change.after.value)
                self.ledger.results.given_up = request.accept_loss if request else ()
            elif change.key == FIRST_EPOCH_KEY and change.after is not None:
                self._on_switch(Epoch(decoded(int, change.after.value)), batch)
            elif change.key.startswith(SEALS_PREFIX) and change.after is not None:
                note = decoded(SealNote, change.after.value)
                self.ledger.sealed(note)
                self.moments.has_come(Trigger.SEALED, note.node)
            elif change.key.startswith(SUSPECTS_PREFIX) and change.after is not None:
                mark = decoded(SuspectRecord, change.after.value)
                self.world.trace.sometimes(f"marked as {mark.cause}")
                self.ledger.copies.marked(mark, self.ledger.engines[mark.node].files)
            elif change.key == HANDOVER_KEY and change.after is not None:
                target = decoded(Handover, change.after.value).target
                self.moments.has_come(Trigger.OFFERED, target)
            elif change.key.startswith(HISTORY_PREFIX) and change.after is not None:
                # Version 1 of a key is its creation.
                if change.after.version == 1:
                    self.world.trace.sometimes(decoded(HistoryRecord, change.after.value).kind)
            elif change.key.startswith(ONCE_PREFIX) and change.after and change.after.version > 1:
                self.fail("exactly-once", f"{change.key} was written {change.after.version} times")

    def on_written(self, write: Write, index: LogIndex) -> None:
        """Check that a write that changed the store took effect at only one log index."""
        first = self._written_at.setdefault((write.session, write.sequence), index)
        if first != index:
            what = f"write {write.sequence} of session {write.session}"
            self.fail("exactly-once", f"{what} took effect at {first} and at {index}")

    def on_asked(self, node: NodeId, txn: Txn) -> None:
        """Fire the triggers for a transaction that a store client is about to send."""
        for op in txn.then:
            if isinstance(op, Put) and op.key in ASKED:
                self.moments.has_come(ASKED[op.key], node)

    # ---- the primary

    def _on_switch(self, first_epoch: Epoch, batch: WatchBatch) -> None:
        """Tell the ledger that a restore or an upgrade has begun a new history at `first_epoch`."""
        written = (each.after for each in batch.changes if each.key == UPGRADE_KEY)
        records = [decoded(UpgradeRecord, each.value) for each in written if each is not None]
        # After an upgrade, unlike a restore, the new history must have all the old writes.
        is_continued = any(each.bridged_epochs(first_epoch) for each in records)
        self.ledger.switched(first_epoch, is_continued=is_continued)

    def _on_primary(self, change: Change) -> None:
        """Check a change of the primary record: one primary per epoch, and the old one fenced."""
        old = self.primary
        new = decoded(PrimaryRecord, change.after.value) if change.after is not None else None
        self.primary = new
        if new is not None:
            self.world.note("store", "primary", f"{new.node} of epoch {new.epoch}")
            other = self._primaries.setdefault(new.epoch, new.node)
            if other != new.node or new.epoch <= self._newest_epoch:
                self.fail("one-primary-per-epoch", f"{new} after {other} {self._newest_epoch}")
            if new.node in self._policy.passive:
                self.fail("placement-is-respected", f"the reserved node {new.node} is primary")
            self._newest_epoch = new.epoch
            self.ledger.claimed(new.epoch, new.node)
        if old is not None:
            self._ended.add(old.epoch)
            self.world.note("store", "primary-ended", f"{old.node} of epoch {old.epoch}")
            self._check_fenced(old, is_replaced=new is not None)
        if new is not None:
            self.moments.has_come(Trigger.CLAIMED, new.node)
        elif old is not None:
            self.moments.has_come(Trigger.VACANT, old.node)

    def _check_fenced(self, old: PrimaryRecord, *, is_replaced: bool) -> None:
        """Check that no response can reach a client after the primary record has ended.

        The page must be closed or expired, or in a handover no commit may be pending. A stopped
        database is not enough: the router reads only the page, and another database process may
        start before the deadline.
        """
        guard = self.guards[old.node]
        engine = self.ledger.engines[old.node]
        page = guard.page
        if page.state != "open" or page.epoch != old.epoch:
            return
        left_s = guard.process.clock.true_s(page.deadline_s) - self.world.now_s
        if left_s <= CLOCK_SLACK_S:
            return
        if is_replaced and engine.is_read_only and not engine.commits:
            return
        self.fail(
            "fenced-before-replaced",
            f"the primary record of {old.node}, epoch {old.epoch}, ended with its deadline page"
            f" open for another {left_s:.3f} s",
        )

    def on_passed(self, node: NodeId, epoch: Epoch) -> None:
        """Check that the epoch of a response that a router forwarded has not ended."""
        if epoch in self._ended:
            self.fail(
                "fenced-before-replaced",
                f"a response of {node} was forwarded after epoch {epoch} ended",
            )

    def _on_durability(self, record: DurabilityRecord) -> None:
        """Check that the current primary wrote a new durability record, with permitted members.

        A record with `heirs` was written by a claim instead. Heirs are the nodes that were elected
        under the record, but have not recorded their own.
        """
        if record.heirs:
            self._on_heir(record)
            return
        if self.primary is None or self.primary.epoch != record.epoch:
            self.fail(
                "one-primary-per-epoch",
                f"a durability record for epoch {record.epoch} was written while the primary was"
                f" {self.primary}",
            )
        # `ack_sites` gives each node's site if acknowledgements must come from another one.
        # `passive` nodes are reserved for a purpose, and may neither acknowledge nor be primary.
        sites = self._policy.ack_sites
        for node in (member.node for member in record.members):
            if node in self._policy.passive or (
                sites and sites[node] == sites[record.primary.node]  # In the primary's own site.
            ):
                self.fail("placement-is-respected", f"{node} may not be a member of {record}")
        self.ledger.recorded(record)
        self.moments.has_come(Trigger.RECORDED, record.primary.node)

    def _on_heir(self, record: DurabilityRecord) -> None:
        """Check that a claim changes the durability record only by adding the elected node."""
        primary = self.primary
        before = self.ledger.durability.get(record.epoch)
        is_winner = primary is not None and record.heirs[-1] == Member(
            primary.node, primary.incarnation
        )
        is_otherwise_same = before is not None and replace(before, heirs=record.heirs) == record
        if not is_winner or not is_otherwise_same:
            self.fail(
                "one-primary-per-epoch",
                f"{record} is not a valid successor of {before} while the primary is {primary}",
            )
        self.ledger.durability[record.epoch] = record

    # ---- watches

    def on_watched(self, node: NodeId, prefix: str, after: int, batch: WatchBatch) -> None:
        """Check that a watch skipped no matching change between revision `after` and `batch`."""
        for revision in range(after + 1, batch.revision):
            skipped = self._batches.get(revision)
            changes = () if skipped is None else skipped.changes
            if any(change.key.startswith(prefix) for change in changes):
                self.fail("watch-has-no-gap", f"{node}: {batch.revision} follows {after}")
                return
