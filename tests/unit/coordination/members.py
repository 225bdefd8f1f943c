"""Store members on a simulated network with virtual time."""

import random
from collections import deque
from dataclasses import dataclass, field

from primacy.consensus.machine import (
    Entry,
    HardState,
    Install,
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
from primacy.consensus.raft.node import Limits, Raft, Restored, Timing
from primacy.coordination.api import LeaseId, Put, Range, Txn
from primacy.coordination.embedded.commands import (
    Answer,
    Body,
    Commit,
    Grant,
    Granted,
    OpenSession,
    SessionId,
    SessionOpened,
    Write,
)
from primacy.coordination.embedded.kv import Kv
from primacy.coordination.embedded.member import MemberLimits, StoreMember
from primacy.coordination.embedded.requests import (
    ClientRequest,
    MemberEffect,
    MemberEvent,
    Reply,
    RequestBody,
    SnapshotDue,
)
from primacy.model import NodeId

TIMING = Timing(0.05, 0.2, 0.33)
NAMES = tuple(NodeId(name) for name in "abc")


@dataclass
class Disk:
    hard: HardState = field(default_factory=HardState)
    entries: dict[int, Entry] = field(default_factory=dict)
    snapshot: SnapshotMeta = field(default_factory=SnapshotMeta)
    pieces: list[bytes] = field(default_factory=list)

    def write(self, persist: Persist) -> None:
        if persist.hard is not None:
            self.hard = persist.hard
        if persist.snapshot is not None:
            self.entries.clear()
        if persist.entries:
            first = persist.entries[0].index
            self.entries = {i: e for i, e in self.entries.items() if i < first}
            self.entries |= {entry.index: entry for entry in persist.entries}

    def restored(self, name: str) -> Restored:
        entries = tuple(self.entries[index] for index in sorted(self.entries))
        return Restored(self.hard, entries, self.snapshot, f"life-of-{name}")


class World:
    """Messages arrive at once and in order, disks write at once; time passes in `run`."""

    def __init__(self, *, snapshot_entries: int = 10_000) -> None:
        self.now_s = 100.0
        self.limits = MemberLimits(snapshot_entries=snapshot_entries)
        self.rng = random.Random(7)
        self.disks = {name: Disk() for name in NAMES}
        self.members: dict[NodeId, StoreMember] = {}
        self.cut: set[NodeId] = set()
        self.replies: dict[int, Answer] = {}
        self.seen: dict[NodeId, list[MemberEffect]] = {name: [] for name in NAMES}
        self.queue: deque[tuple[NodeId, MemberEvent]] = deque()
        self.sequence = 0
        self.last_id = 0
        for name in NAMES:
            self.start(name)

    def start(self, name: NodeId) -> None:
        disk = self.disks[name]
        restored = disk.restored(name)
        raft = Raft(
            name,
            NAMES,
            TIMING,
            restored,
            self.rng.random,
            self.now_s,
            limits=Limits(trailing_entries=5),
        )
        kv = Kv.from_pieces(iter(disk.pieces)) if disk.pieces else Kv()
        self.members[name] = StoreMember(
            name, raft, kv, restored=restored, now_s=self.now_s, limits=self.limits
        )

    def step(self, name: NodeId, event: MemberEvent) -> None:
        self.perform(name, self.members[name].step(self.now_s, event))

    def perform(self, name: NodeId, effects: list[MemberEffect]) -> None:
        member, disk = self.members[name], self.disks[name]
        for effect in effects:
            match effect:
                case Send(to, message):
                    if not {name, to} & self.cut and to in self.members:
                        self.queue.append((to, Received(name, message)))
                case Persist() as persist:
                    disk.write(persist)
                    self.queue.append((name, Persisted(persist.write_id)))
                case SnapshotDue():
                    disk.snapshot, pieces = member.freeze()
                    disk.pieces = list(pieces)
                    self.queue.append((name, SnapshotSaved(disk.snapshot)))
                case SendSnapshot(to, term):
                    if {name, to} & self.cut or to not in self.members:
                        self.queue.append(
                            (name, SnapshotSent(to, disk.snapshot, is_delivered=False))
                        )
                        continue
                    other = self.disks[to]
                    other.snapshot, other.pieces = disk.snapshot, disk.pieces
                    self.queue.append((to, SnapshotReceived(name, term, disk.snapshot)))
                    self.queue.append((name, SnapshotSent(to, disk.snapshot, is_delivered=True)))
                case Install(meta):
                    self.perform(name, member.install(self.now_s, meta, iter(disk.pieces)))
                case Reply(request_id, body):
                    assert request_id not in self.replies, "answered twice"
                    self.replies[request_id] = body
                case _:
                    self.seen[name].append(effect)

    def settle(self) -> None:
        while self.queue:
            name, event = self.queue.popleft()
            if name in self.members:
                self.step(name, event)

    def run(self, for_s: float) -> None:
        until_s = self.now_s + for_s
        while True:
            self.settle()
            name = min(self.members, key=lambda each: self.members[each].wake_at_s)
            wake_s = self.members[name].wake_at_s
            if wake_s > until_s:
                break
            self.now_s = max(self.now_s, wake_s)
            self.step(name, Tick())
        self.now_s = until_s

    def ask(self, name: NodeId, body: RequestBody) -> int:
        self.last_id += 1
        self.step(name, ClientRequest(self.last_id, body))
        return self.last_id

    def answer(self, name: NodeId, body: RequestBody, *, within_s: float = 0.01) -> Answer:
        number = self.ask(name, body)
        self.run(within_s)
        return self.replies[number]

    def leader(self) -> NodeId:
        for _ in range(100):
            self.run(0.1)
            ready = [n for n, m in self.members.items() if n not in self.cut and m.is_ready_leader]
            if ready:
                return ready[0]
        raise AssertionError("nobody leads")

    def open(self, name: NodeId) -> SessionId:
        opened = self.answer(name, OpenSession())
        assert isinstance(opened, SessionOpened)
        return opened.session

    def write(self, session: SessionId, body: Body) -> Write:
        self.sequence += 1
        return Write(session, self.sequence, self.sequence, body)

    def grant(self, name: NodeId, session: SessionId, ttl_s: float) -> LeaseId:
        granted = self.answer(name, self.write(session, Grant(ttl_s)))
        assert isinstance(granted, Granted)
        return granted.lease.lease

    def held(self, name: NodeId) -> list[str]:
        found = self.members[name].kv.range(Range("", is_prefix=True))
        return [item.key for item in found.items]


def put(key: str, lease: LeaseId = LeaseId(0)) -> Commit:  # noqa: B008 - an int
    return Commit(Txn(then=(Put(key, b"v", lease),)))
