"""Renewals that are confirmed in memory."""

import msgspec
import pytest
from tests.unit.coordination.members import NAMES, World, put

from primacy.consensus.machine import Entry, Persist, Persisted
from primacy.consensus.membership import Membership
from primacy.consensus.raft.messages import Heartbeat, VoteReply
from primacy.coordination.api import Put, Range, RangeResult, Txn
from primacy.coordination.embedded.commands import Commit, Failure, Renewed
from primacy.coordination.embedded.leases import LeaseRecord, LeaseStamps, LeaseTable
from primacy.coordination.embedded.limits import LEVEL_KEY
from primacy.coordination.embedded.renewals import NOTES_MAX, NotedRenewals
from primacy.coordination.embedded.requests import Read, RenewLease

TTL_S = 3.0


class Stalling(World):
    """A group with one leased key, in which the disks of the `stalled` members confirm nothing."""

    def __init__(self, level=7):
        self.stalled, self.unconfirmed = set(), []
        super().__init__()
        self.first = self.leader()
        self.others = [name for name in NAMES if name != self.first]
        self.session = self.open(self.first)
        self.commit(Commit(Txn(then=(Put(LEVEL_KEY, msgspec.msgpack.encode(level)),))))
        self.lease = self.grant(self.first, self.session, TTL_S)
        self.commit(put("held", self.lease))

    def perform(self, name, effects):
        if name in self.stalled:
            self.unconfirmed += [(name, each) for each in effects if isinstance(each, Persist)]
            effects = [each for each in effects if not isinstance(each, Persist)]
        super().perform(name, effects)

    def thaw(self):
        self.stalled.clear()
        while self.unconfirmed:
            name, write = self.unconfirmed.pop(0)
            self.disks[name].write(write)
            self.queue.append((name, Persisted(write.write_id)))

    def commit(self, body):
        self.ask(self.first, self.write(self.session, body))
        self.run(0.01)

    def renew_for(self, seconds):
        """Return when the last renewal was sent."""
        for _ in range(int(seconds * 2)):
            self.run(0.49)
            sent_s = self.now_s
            assert isinstance(self.answer(self.first, RenewLease(self.lease)), Renewed)
        return sent_s

    def ends_at_s(self, name):
        while "held" in self.held(name):
            self.run(0.01)
        return self.now_s


@pytest.mark.parametrize(("level", "entries"), [(6, 10), (7, 0)])
def test_renewals_are_logged_only_below_level_7(level, entries):
    world = Stalling(level)
    before = world.members[world.first].raft.last_index
    sent_s = world.renew_for(5)
    assert world.members[world.first].raft.last_index - before == entries
    assert world.ends_at_s(world.first) == pytest.approx(sent_s + TTL_S, abs=0.03)


@pytest.mark.parametrize("is_leader_first", [False, True])
def test_renewals_and_reads_go_on_while_all_disks_stall(is_leader_first):
    world = Stalling()
    term = world.members[world.first].raft.term
    world.stalled = {world.first} if is_leader_first else set(NAMES)
    world.commit(put("waits"))
    world.stalled = set(NAMES)
    world.renew_for(30)
    assert isinstance(world.answer(world.first, Read(Range("held"))), RangeResult)
    world.thaw()
    world.renew_for(2)
    assert {"held", "waits"} <= set(world.held(world.first))
    assert world.members[world.first].raft.term == term


def test_leader_leaves_if_only_its_own_disk_stalls():
    world = Stalling()
    world.stalled = {world.first}
    world.commit(put("waits"))
    world.run(0.7)
    assert world.leader() in world.others
    assert "waits" in world.held(world.leader())


@pytest.mark.parametrize("restarts", [False, True])
def test_new_leader_that_missed_the_renewals_learns_of_them_from_a_vote(restarts):
    world = Stalling()
    absent, witness = world.others
    world.cut = {absent}
    sent_s = world.renew_for(5)
    world.cut = {world.first}
    if restarts:
        world.start(witness)
    world.members[witness].raft._core.election_due_s += 10  # noqa: SLF001 - the other one wins.
    assert world.leader() == absent
    assert world.ends_at_s(absent) == pytest.approx(sent_s + TTL_S, abs=0.05)


def test_renewal_that_follows_an_unapplied_expiry_fails():
    world = Stalling()
    world.stalled = set(NAMES)
    world.run(TTL_S + 0.1)
    request = world.ask(world.first, RenewLease(world.lease))
    world.run(0.5)
    assert request not in world.replies
    world.thaw()
    world.run(0.1)
    assert isinstance(world.replies[request], Failure)


def test_change_of_members_counts_as_a_renewal_for_the_next_leader():
    table = LeaseTable()
    table.add(LeaseRecord(1, TTL_S, 1))
    stamps = LeaseStamps(0.0, table)
    stamps.appended(2.0, [Entry(1, 2, Membership(NAMES).entry_data())])
    stamps.lead(has_renewals_in_memory=True)
    assert stamps.next_end_s == 2.0 + TTL_S


def test_too_many_notes_are_replaced_by_their_latest_time():
    noted = NotedRenewals(0.0)
    noted.learn(5.0, Heartbeat(1, "", 0, 1, renewed=tuple(range(NOTES_MAX + 1))))
    vote = noted.added_to(VoteReply(1, "", is_granted=True), 7.0)
    assert (vote.noted_for_s, vote.renewal_ages_s) == (2.0, ())


def test_late_vote_that_overflows_the_notes_of_a_leader_ends_no_lease_early():
    table = LeaseTable()
    table.add(LeaseRecord(1, TTL_S, 1))
    stamps = LeaseStamps(0.0, table)
    stamps.lead(has_renewals_in_memory=True)
    stamps.noted.note(2.0, [1])
    of_ended_leases = tuple((2 + each, 2.5) for each in range(NOTES_MAX))
    vote = VoteReply(1, "", is_granted=True, noted_for_s=2.5, renewal_ages_s=of_ended_leases)
    stamps.noted.learn(2.5, vote)
    assert stamps.next_end_s == 2.0 + TTL_S
