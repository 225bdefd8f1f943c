"""Runs a real store member with a simulated disk, timer and network.

Only `MemberFiles` survives a crash.

`StoreMember` does no I/O: each step takes an event and returns effects. `MemberHost` turns those
into simulated messages and disk writes, and feeds their results back as events. The `Seen...`
classes are the real ones with added reports to the `witness`, which checks the invariants.

`world.after` schedules a call in virtual time, which is dropped if its process crashes. Each
process has a *local* clock that may differ from the world's *true* time. `moments.has_come`
announces a step at which a fault may be injected, and `trace.sometimes` notes that a rare case was
reached. A *mutant* is a component with a deliberate bug.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import assert_never

from primacy.consensus.interface import Algorithm
from primacy.consensus.machine import (
    Effect,
    Event,
    Excluded,
    Install,
    LeaderChanged,
    Persist,
    Persisted,
    Received,
    Send,
    SendSnapshot,
    SnapshotMeta,
    SnapshotReceived,
    SnapshotSaved,
    SnapshotSent,
    Tick,
)
from primacy.consensus.paxos import messages as paxos
from primacy.consensus.paxos.node import MultiPaxos
from primacy.consensus.raft.core import State
from primacy.consensus.raft.messages import Message, VoteReply
from primacy.consensus.raft.node import Limits, Raft, Timing
from primacy.coordination.api import WatchBatch
from primacy.coordination.embedded.commands import Answer, Renewed
from primacy.coordination.embedded.member import MemberLimits, StoreMember
from primacy.coordination.embedded.requests import (
    Changes,
    ClientRequest,
    MemberEffect,
    MemberEvent,
    Replaced,
    Reply,
    RequestBody,
    SnapshotDue,
)
from primacy.coordination.embedded.snapshot_chunks import membership_of
from primacy.errors import Corrupt, InvariantBroken
from primacy.model import LogIndex, NodeId, Term
from primacy.sim.checks.invariants import Invariants
from primacy.sim.checks.snapshots import SeenKv
from primacy.sim.core.disk import Disk
from primacy.sim.core.loop import RESOLUTION_S
from primacy.sim.core.network import Network
from primacy.sim.core.triggers import Trigger
from primacy.sim.core.world import Process, World
from primacy.sim.store.member_files import MemberFiles

SNAPSHOT_WRITE_S = 0.02
SNAPSHOT_SEND_S = 0.05
SNAPSHOT_GIVE_UP_S = 0.5

Watcher = Callable[[WatchBatch | None], None]
"""Called with each applied revision, or with None when a snapshot replaces the state."""


class SeenRaft(Raft):
    """Raft with the invariants checked after every step."""

    witness: Invariants | None = None

    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        was = self.state
        effects = super().step(now_s, event)
        if self.witness is not None:
            self.witness.on_raft(self, event, effects, was)
        return effects


class SeenPaxos(MultiPaxos):
    """Multi-Paxos with the invariants checked after every step."""

    witness: Invariants | None = None

    def step(self, now_s: float, event: Event[paxos.Message]) -> list[Effect[paxos.Message]]:
        was = self.state
        effects = super().step(now_s, event)
        if self.witness is not None:
            self.witness.on_raft(self, event, effects, was)
        return effects


def _is_vote(message: Message | paxos.Message) -> bool:
    if isinstance(message, paxos.Message):
        return isinstance(message.body, paxos.Promise)
    return isinstance(message, VoteReply) and message.is_granted


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreParts:
    """The settings and classes that members are built from. A mutant replaces one of them."""

    timing: Timing
    limits: Limits
    member_limits: MemberLimits
    consensus: Algorithm = "raft"
    raft: type[SeenRaft] = SeenRaft
    member: type[StoreMember] = StoreMember
    files: type[MemberFiles] = MemberFiles


class MemberHost:
    """Carries out the effects of one store member, across its restarts."""

    def __init__(  # noqa: PLR0913  # One argument per dependency.
        self,
        node: NodeId,
        voters: Iterable[NodeId],
        world: World,
        network: Network,
        *,
        process: Process,
        disk: Disk,
        parts: StoreParts,
        witness: Invariants,
    ) -> None:
        self.node = node
        self.process = process
        self.disk = disk
        self.peers: dict[NodeId, MemberHost] = {}
        self.files = parts.files(f"{node}-disk-1")
        self.member: StoreMember | None = None
        self.watchers: list[Watcher] = []
        self.generations = 1
        """How many disks this member has had."""
        self._voters = tuple(voters)
        self._world = world
        self._network = network
        self._parts = parts
        self._witness = witness
        self._wake_due_s = float("inf")
        self._request_id = 0
        self._replies: dict[int, Callable[[Answer], None]] = {}
        self._received: dict[SnapshotMeta, tuple[bytes, ...]] = {}
        """The pieces of each snapshot that a peer has sent."""

    # ---- lifecycle

    def boot(self) -> None:
        """Recover the member from its disk at startup. Raises `Corrupt` if that is damaged."""
        parts = self._parts
        restored, pieces = self.files.restore()
        kv = SeenKv.from_pieces(iter(pieces)) if pieces else SeenKv()
        restored = replace(restored, membership=kv.membership)
        kv.on_written = self._witness.on_written
        kv.on_expired = self._witness.on_expired
        rng = self._world.stream(f"raft/{self.node}").random
        now_s = self._now_s()
        raft = (SeenPaxos if parts.consensus == "paxos" else parts.raft)(
            self.node, self._voters, parts.timing, restored, rng, now_s, limits=parts.limits
        )
        raft.witness = self._witness
        self._witness.on_boot(raft)
        self.member = parts.member(
            self.node, raft, kv, restored=restored, now_s=now_s, limits=parts.member_limits
        )
        self._wake_due_s = float("inf")
        self._rearm()

    @property
    def can_be_watched(self) -> bool:
        """Whether the member is running, admitted and knows a leader, so watches stay current."""
        member = self.member
        return member is not None and member.raft.is_admitted and member.raft.leader is not None

    @property
    def is_leading(self) -> bool:
        return self.member is not None and self.member.raft.state is State.LEADER

    @property
    def is_refused(self) -> bool:
        """Whether corruption will make the next start fail."""
        try:
            self.files.check()
        except Corrupt:
            return True
        return False

    def wipe(self) -> None:
        """Replace the disk with an empty one. The process must be down."""
        self.generations += 1
        self.files = self._parts.files(f"{self.node}-disk-{self.generations}")
        self._witness.on_disk_replaced(self.node)

    def give_back(self, files: MemberFiles) -> None:
        """Replace the disk with an older copy of it. The process must be down."""
        self.files = files
        self._witness.on_disk_replaced(self.node)

    def crash(self) -> None:
        self.disk.crash()
        self.member = None
        self.watchers.clear()
        self._replies.clear()
        self._received.clear()

    # ---- requests

    def request(self, body: RequestBody, answer: Callable[[Answer], None]) -> None:
        """Handle a client's request. `answer` is called at most once."""
        if self.member is None:
            return
        asked_s = self._world.now_s

        def checked(reply: Answer) -> None:
            if isinstance(reply, Renewed):
                self._witness.on_renewed(reply.lease, asked_s)
            answer(reply)

        self._request_id += 1
        self._replies[self._request_id] = checked
        self.step(ClientRequest(self._request_id, body))

    # ---- stepping

    def step(self, event: MemberEvent) -> None:
        member = self.member
        if member is None:
            return
        effects = member.step(self._now_s(), event)
        self._carry_out(member, effects)
        self._rearm()

    def _carry_out(  # noqa: C901, PLR0912  # One case for each effect: a closed set.
        self, member: StoreMember, effects: list[MemberEffect]
    ) -> None:
        for effect in effects:
            match effect:
                case Send(to, message):
                    peer = self.peers[to]
                    self._network.send(
                        self.node, peer.process, "raft", peer.on_message, self.node, message
                    )
                    if _is_vote(message):
                        self._witness.moments.has_come(Trigger.VOTED, self.node)
                case Persist():
                    self._persist(effect)
                case Reply(request_id, body):
                    self._replies.pop(request_id)(body)
                case Changes(batch):
                    self._witness.on_changes(self.node, batch)
                    for watcher in tuple(self.watchers):
                        watcher(batch)
                case Replaced():
                    for watcher in tuple(self.watchers):
                        watcher(None)
                case SendSnapshot(to, _):
                    self._send_snapshot(to, member.raft.term)
                case Install(meta):
                    self._world.trace.sometimes("store snapshot installed")
                    self._witness.moments.has_come(Trigger.INSTALLED, self.node)
                    pieces = iter(self._received[meta])
                    self._carry_out(member, member.install(self._now_s(), meta, pieces))
                case SnapshotDue():
                    self._save_snapshot(member)
                case LeaderChanged():
                    self._world.note(self.node, "store-leader", str(effect))
                case Excluded(by, reason):
                    self._world.trace.sometimes("wiped voter refused")
                    self._world.note(self.node, "store-excluded", f"by {by}: {reason}")
                case _:
                    assert_never(effect)

    def on_message(self, sender: NodeId, message: Message) -> None:
        self.step(Received(sender, message))

    # ---- disk and snapshots

    def _persist(self, write: Persist) -> None:
        """Write to the disk. The first callback stores the data, and the second reports that."""
        files, received = self.files, self._received
        self.disk.write(
            lambda: files.persist(write, received), lambda: self.step(Persisted(write.write_id))
        )

    def _save_snapshot(self, member: StoreMember) -> None:
        meta, frozen = member.freeze()
        pieces = tuple(frozen)
        if isinstance(member.kv, SeenKv):  # A state installed from a peer's snapshot is not.
            term = member.raft.log.term_at(meta.index) if isinstance(member.raft, Raft) else None
            self._compare(member.kv, meta, pieces, term=term)
        self._world.trace.sometimes("store snapshot saved")
        self._world.after(SNAPSHOT_WRITE_S, self.process, self._snapshot_saved, meta, pieces)

    def _compare(
        self, kv: SeenKv, meta: SnapshotMeta, pieces: tuple[bytes, ...], *, term: Term | None
    ) -> None:
        """Check that a snapshot matches the state from which it was made, or end the run."""
        try:
            kv.compare(meta, pieces, term=term)
        except InvariantBroken as broken:
            self._witness.stop(broken)

    def _snapshot_saved(self, meta: SnapshotMeta, pieces: tuple[bytes, ...]) -> None:
        trailing = self._parts.limits.trailing_entries
        self.files.save_snapshot(meta, pieces, trailing_entries=trailing)
        self.step(SnapshotSaved(meta))

    def _send_snapshot(self, to: NodeId, term: int) -> None:
        files = self.files
        meta, pieces = files.snapshot, files.pieces
        self._world.after(
            SNAPSHOT_SEND_S, self.process, self._ship_snapshot, to, term, meta, pieces
        )

    def _ship_snapshot(
        self, to: NodeId, term: int, meta: SnapshotMeta, pieces: tuple[bytes, ...]
    ) -> None:
        """Send the snapshot, and report a failure later in case it is never confirmed."""
        peer = self.peers[to]
        self._network.send(
            self.node, peer.process, "snapshot", peer.on_snapshot, self, term, meta, pieces
        )
        self._world.after(SNAPSHOT_GIVE_UP_S, self.process, self._snapshot_given_up, to, meta)

    def on_snapshot(
        self, sender: MemberHost, term: int, meta: SnapshotMeta, pieces: tuple[bytes, ...]
    ) -> None:
        """Store a snapshot received from a peer, confirm it and notify the member."""
        self._received[meta] = pieces
        self.files.take_snapshot(meta, pieces)
        self._network.send(
            self.node, sender.process, "snapshot", sender.on_snapshot_taken, self.node, meta
        )
        self.step(
            SnapshotReceived(
                sender.node, Term(term), meta, membership_of(pieces[0]) if pieces else None
            )
        )

    def on_snapshot_taken(self, to: NodeId, meta: SnapshotMeta) -> None:
        self.step(SnapshotSent(to, meta, is_delivered=True))

    def _snapshot_given_up(self, to: NodeId, meta: SnapshotMeta) -> None:
        self.step(SnapshotSent(to, meta, is_delivered=False))

    # ---- time

    def _now_s(self) -> float:
        return self.process.clock.local_s(self._world.now_s)

    def _rearm(self) -> None:
        """Set the member's single timer, unless it is already set to fire earlier."""
        member = self.member
        if member is None or member.wake_at_s >= self._wake_due_s:
            return
        self._wake_due_s = member.wake_at_s
        if self._wake_due_s == float("inf"):
            return
        true_s = self.process.clock.true_s(self._wake_due_s)
        # A timer for the future must advance the time, even if rounding says that it is due.
        soonest_s = RESOLUTION_S if self._wake_due_s > self._now_s() else 0.0
        delay_s = max(soonest_s, true_s - self._world.now_s)
        self._world.after(delay_s, self.process, self._wake, self._wake_due_s)

    def _wake(self, due_s: float) -> None:
        if due_s != self._wake_due_s:
            return  # An earlier timer has replaced this one.
        self._wake_due_s = float("inf")
        # The tolerance covers rounding in the conversion between true and local time.
        if self.member is not None and self.member.wake_at_s <= self._now_s() + 1e-9:
            self.step(Tick())
        else:
            self._rearm()

    @property
    def applied_index(self) -> LogIndex:
        return LogIndex(0) if self.member is None else self.member.kv.index
