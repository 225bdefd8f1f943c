"""Checks the invariants of the database log against disks, messages and client responses.

A node's own bookkeeping is not trusted. A commit is checked against the replicas' disks, and an
acknowledgement against the seal in the store and on the replica's disk.

The modelled servers report their steps to the `on_...` methods, and `invariants.py` passes on the
store's records. Each write has a unique `uid`. The central check has two halves: `on_commit` adds a
write to `acknowledged`, and `on_epoch` requires each new primary's log to have all of those.

In a modelled server, `epoch` is 0 unless it is the primary. Its `files.log` is numbered from 1, so
record n is `log[n - 1]`, and the first `files.synced` records are durable.

`fail` reports a violated invariant. `moments.has_come` announces a step at which a fault may be
injected, and `trace.sometimes` notes that a rare case was reached. A *loss is in force* while the
durability record allows a failover to lose writes. Promotion rule 5 accepts (a) the recorded
primary, (b) the most advanced of enough sealed members, or (c) an *heir*, which was elected under
the same record.
"""

from collections.abc import Callable

from primacy.cluster.policy import Policy
from primacy.model import Epoch, Incarnation, Member, NodeId
from primacy.replication.durability import seals_needed
from primacy.replication.pull.acks import AckOn
from primacy.replication.records import DurabilityRecord, SealNote
from primacy.sim.checks.copies import Copies
from primacy.sim.checks.restores import Restores
from primacy.sim.checks.results import Results
from primacy.sim.core.triggers import Trigger, Triggers
from primacy.sim.core.world import World
from primacy.sim.engines.engine_log import Files, Kind, Record
from primacy.sim.engines.observers import ObservedServer

Fail = Callable[[str, str], None]
"""Reports a violation, given the invariant's name and a description."""


class Ledger:
    """Records which writes were acknowledged, and under which durability record."""

    def __init__(self, world: World, fail: Fail, moments: Triggers, policy: Policy) -> None:
        self.engines: dict[NodeId, ObservedServer] = {}
        self.ack_on: AckOn = "received"
        self.durability: dict[Epoch, DurabilityRecord] = {}
        self.acknowledged: dict[int, Record] = {}
        """The writes that must never be lost, by `uid`."""
        self.commits_count = 0
        self.late_count = 0
        """How often a commit was acknowledged although a newer epoch had already begun."""
        self.lost_count = 0
        """The number of acknowledged writes that were lost while the policy allowed it."""
        self.restores = Restores(fail)
        self.copies = Copies(fail)
        self.results = Results(fail)
        self._world = world
        self._fail = fail
        self._moments = moments
        self._is_degraded_lossy = policy.degrade_failover == "lossy"
        self._policy = policy
        self._primaries: dict[Epoch, NodeId] = {}
        self._opened: set[Epoch] = set()
        self._seals: dict[NodeId, SealNote] = {}
        self._begun: dict[Epoch, frozenset[int]] = {}
        """The writes that each epoch's primary had when it wrote its epoch row."""
        self._committed: set[int] = set()
        self._unprotected: dict[int, Record] = {}
        """The writes that were committed under a policy that allows their loss."""
        self._is_loss_in_force = False
        self.is_upgrading = False
        """While the data is being converted, a single disk may be the only way back."""
        self._former: dict[tuple[NodeId, Incarnation], list[Record]] = {}
        """The durable logs of earlier incarnations."""
        self._welcomed: dict[NodeId, tuple[Epoch, int]] = {}
        """For each node, the source's epoch and its own start count at its last log comparison."""

    # ---- the store's records

    def claimed(self, epoch: Epoch, node: NodeId) -> None:
        self._primaries.setdefault(epoch, node)
        former = self.durability[max(self.durability)].primary.node if self.durability else None
        if former in self.results.given_up:
            self.results.accepted.add(epoch)
        self.restores.check_current(self.engines[node].files, epoch, f"{node} was elected")

    def switched(self, first_epoch: Epoch, *, is_continued: bool = False) -> None:
        """Note that a restore or an upgrade has begun a new history, and forget the old writes.

        `Restores` checks that they are archived, or with `is_continued` that the new history has
        them.
        """
        kept = () if self._is_loss_in_force else self.acknowledged.values()
        self.restores.switched(first_epoch, kept, is_continued=is_continued)
        self.acknowledged.clear()
        self._unprotected.clear()

    def sealed(self, note: SealNote) -> None:
        """Check that a published seal, and the position in it, are durable on the node's disk."""
        self._seals[note.node] = note
        files = self.engines[note.node].files
        if files.incarnation != note.incarnation:
            return  # Its disk has been replaced since the seal was sent.
        if files.sealed_epoch < note.epoch or note.received > files.position(files.synced):
            self._fail(
                "old-epochs-are-refused",
                f"{note} was published, but the disk is sealed for epoch {files.sealed_epoch} and"
                f" ends at {files.position(files.synced)}",
            )

    def recorded(self, record: DurabilityRecord) -> None:
        """Note a new durability record, and check that it names all who already acknowledge."""
        before = self.durability.get(record.epoch)
        self.durability[record.epoch] = record
        trace = self._world.trace
        if record.is_degraded:
            trace.sometimes("degradation")
        if before is not None:
            if set(record.members) - set(before.members):
                trace.sometimes("member came in")
            if set(before.members) - set(record.members):
                trace.sometimes("member went out")
        engine = self.engines[record.primary.node]
        for node, incarnation in engine.sender.acknowledgers():
            self.on_counted(engine, node, incarnation)
        self._set_loss(engine, self._may_lose(record))

    def _may_lose(self, record: DurabilityRecord) -> bool:
        return record.is_lossy or (record.is_degraded and self._is_degraded_lossy)

    def _set_loss(self, engine: ObservedServer, is_in_force: bool) -> None:  # noqa: FBT001 - a value
        """Record whether writes may be lost. When that ends, forget those the primary lacks."""
        if self._is_loss_in_force and not is_in_force:
            self._forget_lost(frozenset(record.uid for record in engine.files.log))
        self._is_loss_in_force = is_in_force

    def _forget_lost(self, held: frozenset[int]) -> None:
        lost = [uid for uid in self.acknowledged if uid not in held]
        for uid in lost:
            del self.acknowledged[uid]
        self.lost_count += len(lost)

    # ---- disks

    def disk_replaced(self, engine: ObservedServer) -> None:
        """Remember a node's durable log. Call this before its data is replaced."""
        files = engine.files
        if files.incarnation is not None:
            self._former[engine.node, files.incarnation] = files.log[: files.synced]

    def may_be_lost(self, node: NodeId) -> bool:
        """Return whether the cluster must survive the loss of this node's disk.

        Every acknowledged write must also be on another disk, and promotion rule 5 must be able to
        find it from the newest durability record.
        """
        if self.is_upgrading or not self._is_found_without(node):
            return False
        files = self.engines[node].files
        others = [
            {record.uid for record in each.files.log[: each.files.synced]}
            for name, each in self.engines.items()
            if name != node
        ]
        return all(
            any(record.uid in held for held in others)
            for record in files.log[: files.synced]
            if record.uid in self.acknowledged
        )

    def _is_found_without(self, node: NodeId) -> bool:
        """Return whether rule 5(a), (b) or (c) can still promote a node without `node`."""
        if not self.durability:
            return True
        record = self.durability[max(self.durability)]
        # After a restore in place, some other node that can be promoted needs the new history.
        first = self.restores.first_epoch
        if first and not any(
            min(each.files.history, each.files.sealed_epoch) >= first
            for name, each in self.engines.items()
            if name not in (node, *self._policy.never_promote)
        ):
            return record.epoch < first  # Only the job can restore the data again.

        def is_intact(member: Member) -> bool:
            files = self.engines[member.node].files
            is_there = member.node != node and not files.is_absent
            return is_there and files.incarnation == member.incarnation

        for holder in (record.primary, *record.heirs):
            if is_intact(holder) and not self.engines[holder.node].files.is_cut:
                return True
        intact = sum(is_intact(member) for member in record.members)
        needed = seals_needed(len(record.members), record.acks)
        return record.is_lossy or (record.acks > 0 and intact >= needed)

    def is_settled(self, primary: NodeId) -> bool:
        """Return whether the primary accepts writes under its own record and a full sync set."""
        engine = self.engines[primary]
        record = self.durability.get(engine.epoch)
        if record is None or engine.is_read_only or not engine.process.is_running:
            return False
        others = [each for each in self._policy.led_by(primary).ack_nodes if each != primary]
        return record.is_lossy or len(record.members) == len(others)

    def _is_on_disk(self, node: NodeId, incarnation: Incarnation, record: Record) -> bool:
        """Whether a copy has the record durably, and also applied if `ack_on` requires that."""
        files: Files = self.engines[node].files
        log, end = files.log, files.synced
        if files.incarnation != incarnation:
            log = self._former.get((node, incarnation), [])
            end = len(log)
        is_there = record.sequence <= end and log[record.sequence - 1] == record
        if self.ack_on == "applied" and files.incarnation == incarnation:
            return is_there and files.has_applied(record.sequence)
        return is_there

    # ---- the log

    def on_counted(self, engine: ObservedServer, node: NodeId, incarnation: Incarnation) -> None:
        """Check that a node whose acknowledgement a primary counts is in the recorded sync set."""
        if engine.is_read_only or not engine.epoch:
            return
        record = self.durability.get(engine.epoch)
        files = self.engines[node].files
        if files.incarnation == incarnation:
            self.restores.check_current(files, engine.epoch, f"{node} acknowledges")
        if record is None or not record.names(node, incarnation):
            self._fail(
                "acks-come-from-the-recorded-set",
                f"{engine.node} counts {node}#{incarnation} in epoch {engine.epoch}, but the"
                f" durability record is {record}",
            )

    def on_open(self, engine: ObservedServer) -> None:
        """Check that a primary which enables writes has stored its own durability record."""
        record = self.durability.get(engine.epoch)
        self._world.note(engine.node, "doors-open", f"epoch {engine.epoch}")
        self._opened.add(engine.epoch)
        if record is None or record.primary.node != engine.node:
            self._fail(
                "acks-come-from-the-recorded-set",
                f"{engine.node} enabled writes in epoch {engine.epoch} without its own durability"
                " record",
            )
        self._moments.has_come(Trigger.OPENED, engine.node)

    def on_append(self, engine: ObservedServer, record: Record) -> None:
        """Check that a primary never appends after a record of a newer epoch."""
        if record.kind is Kind.STATEMENT:
            self.results.allow(engine.files)
        if record.epoch < engine.files.position(record.sequence - 1).epoch:
            self._fail(
                "one-primary-per-epoch",
                f"{engine.node} appended {record} after a record of a newer epoch",
            )

    def on_marker(self, engine: ObservedServer) -> None:
        self._moments.has_come(Trigger.MARKED, engine.node)

    def on_locked(self, node: NodeId, *, is_out: bool) -> None:
        """Fire the trigger for a replica that has been excluded, or admitted again."""
        self._moments.has_come(Trigger.LOCKED_OUT if is_out else Trigger.LET_IN, node)

    def on_attached(self, node: NodeId) -> None:
        """Fire the trigger for a replica whose acknowledgements begin to count."""
        self._moments.has_come(Trigger.COUNTED, node)

    def on_welcomed(self, source: ObservedServer, engine: ObservedServer) -> None:
        """Note that `source` has compared its log with that of `engine`, and accepted it."""
        self._welcomed[engine.node] = _history_of(source), engine.starts

    def on_reported(self, source: ObservedServer, node: NodeId, epoch: Epoch) -> None:
        """Check that a replica's report comes from a session of the source's current epoch.

        A source between two roles is exempt: it still receives reports, but counts none.
        """
        served = _history_of(source)
        if served and epoch != served:
            self._fail(
                "a-session-has-one-epoch",
                f"{source.node} in epoch {served} accepted a report from {node}, which follows"
                f" epoch {epoch}",
            )

    def on_applied(self, engine: ObservedServer) -> None:
        """Check that a node applies its log's tail only once its role is known.

        Either its source has compared the logs since the server started, or the node has won a
        later epoch.
        """
        won = max(
            (each for each, node in self._primaries.items() if node == engine.node), default=0
        )
        if engine.epoch or won > engine.files.last_epoch:
            return
        if self._welcomed.get(engine.node) != (engine.following_epoch, engine.starts):
            self._fail(
                "tail-waits-for-its-role",
                f"{engine.node} applied up to {engine.files.applied} in epoch"
                f" {engine.following_epoch}, but its last log comparison was at (epoch, start)"
                f" {self._welcomed.get(engine.node)}",
            )

    def on_cut(self, engine: ObservedServer) -> None:
        """Check that a truncation is recorded before durable records are removed."""
        if not engine.files.is_cut:
            self._fail("a-cut-is-noted", f"{engine.node} truncated its log without recording it")

    def on_replacing(self, engine: ObservedServer, donor: ObservedServer, copy: Files) -> None:
        """Check the replacement of a node's data by `copy`, which comes from `donor`."""
        self.copies.replacing(engine.node, engine.files, donor, copy)
        self.results.check(copy, f"the copy of {donor.node} for {engine.node}")

    def on_cloned(self, engine: ObservedServer) -> None:
        self._moments.has_come(Trigger.CLONED, engine.node)

    def on_received(
        self,
        engine: ObservedServer,
        source: ObservedServer,
        first: int,
        records: tuple[Record, ...],
    ) -> None:
        """Check that the replica's log agrees with its source's just before the new records."""
        del records
        theirs = source.files.log
        if first > len(theirs) + 1:
            return  # The source's disk was replaced after it sent these records.
        # `first` is the sequence of the first new record, so the one before it is at `first - 2`.
        if first > 1 and engine.files.log[first - 2] != theirs[first - 2]:
            self._fail(
                "replica-is-a-prefix",
                f"{engine.node} has {engine.files.log[first - 2]},"
                f" {source.node} has {theirs[first - 2]}",
            )

    def on_acknowledge(
        self, engine: ObservedServer, source: ObservedServer, followed: Epoch
    ) -> None:
        """Check that a replica does not acknowledge an epoch that it has promised to refuse.

        `followed` is the epoch that the replica believes `source` to lead.
        """
        epoch = source.epoch or followed
        seal = self._seals.get(engine.node)
        refused_below = engine.files.sealed_epoch
        if seal is not None and seal.incarnation == engine.files.incarnation:
            refused_below = max(refused_below, seal.epoch)
        if epoch < refused_below:
            self._fail(
                "old-epochs-are-refused",
                f"{engine.node} is sealed for epoch {refused_below} but acknowledged {source.node}"
                f" of epoch {epoch}",
            )

    def on_epoch(self, engine: ObservedServer, epoch: Epoch) -> None:
        """Check that a log with a new epoch row has every acknowledged write of older epochs.

        A row may be written late, after that of a newer epoch. Its branch then ends there.
        """
        if self._primaries.get(epoch) != engine.node:
            self._fail("one-primary-per-epoch", f"{engine.node} began epoch {epoch} unelected")
        if epoch in self.results.accepted:
            self.results.allow(engine.files)
        self.results.check(engine.files, f"the new primary {engine.node}")
        held = frozenset(record.uid for record in engine.files.log)
        self._world.note(engine.node, "epoch-row", f"epoch {epoch}, {len(held)} records")
        if not self._is_loss_in_force:
            self._check_held(held, epoch, f"epoch {epoch} of {engine.node}")
        lost = [
            uid
            for uid, record in self._unprotected.items()
            if record.epoch < epoch and uid not in held
        ]
        for uid in lost:
            del self._unprotected[uid]
        self.lost_count += len(lost)
        if lost:
            self._world.trace.sometimes("unprotected write lost")
        self._begun[epoch] = held
        self._moments.has_come(Trigger.ROW, engine.node)

    def _check_held(self, held: frozenset[int], below: Epoch, where: str) -> None:
        missing = [
            record
            for uid, record in self.acknowledged.items()
            if uid not in held and record.epoch < below
        ]
        if missing:
            self._fail(
                "no-acknowledged-write-lost",
                f"{where} lacks {len(missing)} acknowledged writes, starting with {missing[0]}",
            )

    def on_commit(self, engine: ObservedServer, record: Record, holders: list[NodeId]) -> None:
        """Check a write that the primary reports as committed against the replicas' disks.

        `holders` are the replicas that have acknowledged it. The write is added to `acknowledged`,
        unless a restore has discarded it or the policy allows its loss. If newer epochs have
        already begun, each must have it.
        """
        self.commits_count += 1
        self._committed.add(record.uid)
        if self.restores.is_discarded_commit(record):
            return
        durability = self.durability.get(engine.epoch)
        if durability is None:
            self._fail(
                "acks-come-from-the-recorded-set",
                f"{record} was committed without a durability record",
            )
            return
        if engine.epoch not in self._opened:
            self._fail(
                "acks-come-from-the-recorded-set",
                f"{record} was left waiting, and {engine.node} committed it in epoch"
                f" {engine.epoch} before enabling writes",
            )
        if durability.acks == 0 and (durability.is_lossy or self._is_degraded_lossy):
            self._unprotected[record.uid] = record
            return
        holding = [
            each.node
            for each in durability.members
            if self._is_on_disk(each.node, each.incarnation, record)
        ]
        counted = [node for node in holders if node in holding]
        if len(counted) < durability.acks or record.sequence > engine.files.synced:
            self._fail(
                "acks-come-from-the-recorded-set",
                f"{record} of {engine.node} was acknowledged by {holders} but is on the disks of"
                f" {holding}; the durability record is {durability}",
            )
        self.acknowledged[record.uid] = record
        for epoch, held in self._begun.items():
            if epoch > engine.epoch:
                self.late_count += 1
                self._world.trace.sometimes("late acknowledgement")
                if record.uid not in held and not self._is_loss_in_force:
                    self._fail(
                        "no-acknowledged-write-lost",
                        f"{record} acknowledged late by {engine.node}; epoch {epoch} lacks it",
                    )

    # ---- clients and the final check

    def on_acknowledged(self, uid: int) -> None:
        """Check that a write that a client saw succeed was committed."""
        if uid not in self._committed:
            self._fail(
                "acks-come-from-the-recorded-set",
                f"write {uid} was reported as successful but never committed",
            )

    def check_end(self, primary: ObservedServer) -> None:
        """Check that the last primary has every acknowledged write, once all faults are healed."""
        held = frozenset(record.uid for record in primary.files.log)
        self._check_held(held, Epoch(primary.epoch + 1), f"the final primary {primary.node}")


def _history_of(source: ObservedServer) -> Epoch:
    """Return the epoch that a server leads or follows."""
    return source.epoch or source.following_epoch
