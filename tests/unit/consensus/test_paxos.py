"""Paxos under random schedules that lose, repeat and reorder messages and crash members."""

import random
from collections import Counter

import pytest
from tests.sim.planted_paxos import MUTANTS

from primacy.consensus import machine as m
from primacy.consensus.paxos import synod
from primacy.consensus.paxos.acceptor import Acceptor
from primacy.consensus.paxos.invariants import PaxosHistory
from primacy.consensus.paxos.node import MultiPaxos
from primacy.consensus.raft.core import Restored
from primacy.consensus.raft.timing import Limits, Timing
from primacy.errors import InvariantBroken, Rejected
from primacy.runtime.member.storage import MemberStorage
from primacy.runtime.member.wal import Image, Write

TIMING = Timing(0.1, 0.3, 0.6)
LIMITS = Limits(append_entries_max=2, trailing_entries=3)


class Schedule:
    """Members on the write-ahead log's own image of a disk, checked by `PaxosHistory`."""

    def __init__(self, seed, names="abc"):
        self.random, self.names, self.now_s = random.Random(seed), names, 0.0
        self.history = PaxosHistory(names)
        self.disks = {name: Image() for name in names}
        self.snapshots = dict.fromkeys(names, m.SnapshotMeta())
        self.members, self.writes, self.applied, self.log = {}, {}, {}, {}
        self.network, self.isolated, self.seen = [], None, Counter()
        for name in names:
            self.boot(name)

    def boot(self, name, incarnation="first"):
        disk, snapshot = self.disks[name], self.snapshots[name]
        restored = Restored(disk.hard, tuple(disk.entries), snapshot, incarnation)
        self.members[name] = MultiPaxos(
            name, self.names, TIMING, restored, self.random.random, self.now_s, limits=LIMITS
        )
        self.writes.pop(name, None)
        self.applied[name] = snapshot
        self.history.started(self.members[name])

    def step(self, name, event):
        if isinstance(event, m.SnapshotReceived) and event.meta.index > self.snapshots[name].index:
            self.snapshots[name] = event.meta
        effects = self.members[name].step(self.now_s, event)
        self.history.observe(self.members[name], effects, event)
        for effect in effects:
            self.seen[type(effect)] += 1
            match effect:
                case m.Send(to, message) if self.isolated not in (name, to):
                    self.network.append((to, m.Received(name, message)))
                case m.Persist():
                    self.writes[name] = effect
                case m.SendSnapshot(to, term):
                    self.network.append((to, m.SnapshotReceived(name, term, self.snapshots[name])))
                    self.network.append(
                        (name, m.SnapshotSent(to, self.snapshots[name], is_delivered=True))
                    )
                case m.Install(meta):
                    self.applied[name] = meta
                case m.Apply(entries):
                    assert entries[0].index == self.applied[name].index + 1
                    self.log.update((entry.index, entry.data) for entry in entries)
                    self.applied[name] = m.SnapshotMeta(
                        index=entries[-1].index, term=entries[-1].term
                    )

    def sync(self, name):
        if write := self.writes.pop(name, None):
            self.disks[name].apply(Write(write.hard, write.snapshot, write.entries))
            self.step(name, m.Persisted(write.write_id))

    def settle(self, duration_s=5):
        for _ in range(duration_s * 20):
            self.now_s += 0.05
            for name in self.names:
                self.step(name, m.Tick())
                self.sync(name)
                while self.network:
                    self.step(*self.network.pop(0))
        return self.members[self.names[0]].leader

    def deliver_any(self):
        name, event = self.network.pop(self.random.randrange(len(self.network)))
        copies = self.random.choices([0, 1, 2], [10, 85, 5])[0]
        if copies == 2:
            self.network.append((name, event))
        if copies or isinstance(event, m.SnapshotSent):
            self.step(name, event)

    def disturb(self, steps=3000):
        for number in range(steps):
            name, draw = self.random.choice(self.names), self.random.random()
            if draw < 0.55 and self.network:
                self.deliver_any()
            elif draw < 0.75:
                self.sync(name)
            elif draw < 0.88:
                self.now_s += 0.1 / len(self.names)
                self.step(name, m.Tick())
            elif draw < 0.97:
                proposal = m.Propose((b"%d" % number,), number)
                transfer = m.TransferLeadership(self.random.choice(self.names))
                rare = [m.ReadIndex(number), transfer, m.LinksLossy(frozenset(self.names))]
                self.step(name, self.random.choice([*[proposal] * 4, *rare]))
            elif draw < 0.975:
                self.boot(name)
            elif draw < 0.985:
                self.isolated = self.random.choice([name, None])
            elif self.applied[name].index > self.snapshots[name].index:
                self.snapshots[name] = self.applied[name]
                self.step(name, m.SnapshotSaved(self.applied[name]))
        self.isolated = None


@pytest.mark.parametrize("seeds", [20, pytest.param(1000, marks=pytest.mark.soak)])
def test_members_agree_and_recover_after_any_schedule(seeds):
    seen = Counter()
    for seed in range(seeds):
        schedule = Schedule(seed, ["abc", "abcde", "abc", "abcd", "a"][seed % 5])
        schedule.disturb()
        schedule.step(schedule.settle(), m.Propose((b"last",), -1))
        schedule.settle(1)
        assert {schedule.log[each.index] for each in schedule.applied.values()} == {b"last"}, seed
        seen += schedule.seen
    assert seen[m.Install] > 0
    assert seen[m.ReadReady] > 0


@pytest.mark.parametrize("name", MUTANTS)
def test_checker_catches_mutant(name, monkeypatch):
    monkeypatch.setattr(*MUTANTS[name])
    with pytest.raises(InvariantBroken):
        any(Schedule(seed).disturb() for seed in range(200))


def test_new_leader_fills_a_gap_and_keeps_the_later_vote():
    schedule = Schedule(1)
    leader = schedule.settle()
    first = len(schedule.log)
    schedule.step(leader, m.Propose((b"lost",), 1))
    schedule.network.clear()
    schedule.step(leader, m.Propose((b"kept",), 2))
    schedule.isolated = leader
    schedule.settle()
    assert list(schedule.log.values())[first:] == [b"", b"kept", b""]


def test_overwriting_a_slot_or_installing_a_snapshot_keeps_later_votes():
    votes = tuple(m.Entry(1, slot, b"old") for slot in (1, 2, 3))
    acceptor = Acceptor(Restored(m.HardState(term=1), votes, m.SnapshotMeta(), "disk"), LIMITS)
    acceptor.promise(2)
    acceptor.accept(1, [b"new"])
    assert acceptor.next_write(0.0).entries == (m.Entry(2, 1, b"new"), *votes[1:])
    acceptor.persisted(1)
    acceptor.install(m.SnapshotMeta(index=2, term=2))
    assert acceptor.next_write(0.0).entries == votes[2:]


def test_member_with_a_new_disk_is_excluded():
    schedule = Schedule(1)
    schedule.settle()
    schedule.disks["c"] = Image()
    schedule.history.disk_replaced("c")
    schedule.boot("c", "second")
    assert schedule.settle() in ("a", "b")
    assert schedule.seen[m.Excluded] == 1
    assert not schedule.members["c"].is_admitted


@pytest.mark.parametrize("names", ["ab", "abd", "abcd"])
def test_changed_voters_are_refused(names):
    schedule = Schedule(1)
    schedule.settle()
    schedule.names = names
    with pytest.raises(Rejected, match="fixed: it was created with a, b, c"):
        schedule.boot("a")


@pytest.mark.parametrize(("own", "other"), [("raft", "paxos"), ("paxos", "raft")])
def test_directory_refuses_the_other_algorithm(tmp_path, own, other):
    MemberStorage.open(tmp_path, cluster="c", node="a", algorithm=own).close()
    with pytest.raises(Rejected, match=f"holds a {own} log"):
        MemberStorage.open(tmp_path, cluster="c", node="a", algorithm=other)
    MemberStorage.open(tmp_path, cluster="c", node="a", algorithm=own).close()


def values_learned(seed):
    """Run single-decree Paxos with competing proposers, repeated messages and restarts."""
    draw, names = random.Random(seed), "abc"
    nodes = {name: synod.Synod(name, names, draw.random) for name in names}
    saved, pending, learned = dict.fromkeys(names, ()), [], set()
    for _ in range(200):
        name = draw.choice(names)
        events = [m.Propose((name.encode(),), 0)]
        if draw.random() < 0.03:
            nodes[name] = synod.Synod(name, names, draw.random, *saved[name])
        elif pending and draw.random() < 0.97:
            name, events[0] = pending.pop(draw.randrange(len(pending)))
        for effect in (each for event in events for each in nodes[name].step(0.0, event)):
            match effect:
                case m.Persist(write_id, hard, votes):
                    saved[name] = (hard.term, *votes)
                    events.append(m.Persisted(write_id))
                case m.Send(to, message):
                    pending += [(to, m.Received(name, message))] * draw.choice([0, 1, 1, 1, 2])
                case m.Apply((entry,)):
                    learned.add(entry.data)
    return learned


def test_single_decree_chooses_at_most_one_proposed_value():
    outcomes = [values_learned(seed) for seed in range(300)]
    assert max(map(len, outcomes)) == 1
    assert set().union(*outcomes) == {b"a", b"b", b"c"}


@pytest.mark.parametrize("name", [name for name, each in MUTANTS.items() if each[0] is synod])
def test_single_decree_needs_each_rule(name, monkeypatch):
    monkeypatch.setattr(*MUTANTS[name])
    assert any(len(values_learned(seed)) > 1 for seed in range(3000))
