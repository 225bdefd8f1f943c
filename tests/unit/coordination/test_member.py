"""The responses of store members on a simulated network with virtual time."""

from collections.abc import Iterator

import pytest
from tests.unit.coordination.members import NAMES, World, put

from primacy.consensus.raft.node import State
from primacy.coordination.api import LeaseId, Range, RangeResult
from primacy.coordination.embedded.commands import (
    Committed,
    Failure,
    OpenSession,
    Refusal,
    Renewed,
    StatusRead,
)
from primacy.coordination.embedded.requests import (
    Changes,
    Read,
    ReadStatus,
    RenewLease,
    Replaced,
)
from primacy.model import Revision


@pytest.fixture
def world() -> Iterator[World]:
    world = World()
    yield world
    world.cut.clear()
    world.run(2.0)
    assert len({tuple(m.kv.freeze()) for m in world.members.values()}) == 1, "members differ"


def test_a_write_is_answered_after_it_is_applied_and_all_members_hold_it(world: World) -> None:
    leader = world.leader()
    session = world.open(leader)
    reply = world.answer(leader, world.write(session, put("k")))
    assert isinstance(reply, Committed)
    assert reply.result.revision == 1
    world.run(0.2)
    assert [world.held(name) for name in NAMES] == [["k"]] * 3
    for name in NAMES:
        batches = [e.batch.revision for e in world.seen[name] if isinstance(e, Changes)]
        assert batches == [Revision(1)]


def test_a_member_that_does_not_lead_names_the_leader_and_reads_serializably(
    world: World,
) -> None:
    leader = world.leader()
    world.answer(leader, world.write(world.open(leader), put("k")))
    world.run(0.2)
    follower = next(name for name in NAMES if name != leader)
    for body in (OpenSession(), Read(Range("k")), RenewLease(LeaseId(1))):
        refused = world.answer(follower, body)
        assert isinstance(refused, Failure)
        assert (refused.refusal, refused.leader) == (Refusal.NOT_LEADER, leader)
    read = world.answer(follower, Read(Range("k"), is_serializable=True))
    assert isinstance(read, RangeResult)
    assert [item.key for item in read.items] == ["k"]


def test_requests_of_one_tick_become_one_entry_for_renewals(world: World) -> None:
    leader = world.leader()
    session = world.open(leader)
    lease = world.grant(leader, session, 3.0)
    before = world.members[leader].raft.last_index
    numbers = [world.ask(leader, RenewLease(each)) for each in (lease, LeaseId(999), lease)]
    world.run(0.01)
    replies = [world.replies[number] for number in numbers]
    assert [type(reply) for reply in replies] == [Renewed, Failure, Renewed]
    assert world.members[leader].raft.last_index == before + 1


def test_a_linearizable_read_sees_the_write_before_it(world: World) -> None:
    leader = world.leader()
    session = world.open(leader)
    world.answer(leader, world.write(session, put("k")))
    read = world.answer(leader, Read(Range("k")))
    assert isinstance(read, RangeResult)
    assert len(read.items) == 1


def test_a_leader_that_was_cut_off_answers_neither_reads_nor_writes(world: World) -> None:
    old = world.leader()
    session = world.open(old)
    lease = world.grant(old, session, 3.0)
    world.cut.add(old)
    numbers = [
        world.ask(old, body)
        for body in (Read(Range("k")), world.write(session, put("k")), RenewLease(lease))
    ]
    world.run(0.1)
    assert not set(numbers) & set(world.replies)
    world.run(1.0)
    read, write, renewal = (world.replies[number] for number in numbers)
    assert isinstance(read, Failure)
    assert isinstance(write, Failure)
    assert isinstance(renewal, Failure)
    assert read.refusal is Refusal.NOT_LEADER
    assert (write.refusal, renewal.refusal) == (Refusal.UNKNOWN, Refusal.UNKNOWN)


def test_a_retry_at_the_next_leader_takes_effect_once(world: World) -> None:
    old = world.leader()
    write = world.write(world.open(old), put("k"))
    world.answer(old, write)
    world.cut.add(old)
    new = world.leader()
    again = world.answer(new, write)
    assert isinstance(again, Committed)
    assert again.result.revision == 1
    assert world.members[new].kv.revision == 1


def test_a_lease_ends_about_ttl_after_its_last_renewal_with_its_keys(world: World) -> None:
    leader = world.leader()
    session = world.open(leader)
    lease = world.grant(leader, session, 2.0)
    world.answer(leader, world.write(session, put("held", lease)))
    world.run(1.5)
    renewed_at_s = world.now_s
    assert isinstance(world.answer(leader, RenewLease(lease)), Renewed)
    world.run(renewed_at_s + 1.99 - world.now_s)
    assert world.held(leader) == ["held"]
    world.run(0.05)
    assert world.held(leader) == []
    lost = world.answer(leader, RenewLease(lease))
    assert isinstance(lost, Failure)
    assert lost.refusal is Refusal.LEASE_LOST


def test_leader_change_neither_shortens_lease_nor_extends_it_forever(world: World) -> None:
    old = world.leader()
    session = world.open(old)
    lease = world.grant(old, session, 2.0)
    granted_at_s = world.now_s
    world.answer(old, world.write(session, put("held", lease)))
    world.cut.add(old)
    new = world.leader()
    world.run(granted_at_s + 1.9 - world.now_s)
    assert world.held(new) == ["held"]
    world.run(0.3)
    assert world.held(new) == []


def test_a_restart_of_all_members_keeps_leases_for_a_whole_ttl(world: World) -> None:
    leader = world.leader()
    session = world.open(leader)
    lease = world.grant(leader, session, 2.0)
    world.answer(leader, world.write(session, put("held", lease)))
    world.run(1.9)
    world.queue.clear()
    for name in NAMES:
        world.start(name)
    restarted_at_s = world.now_s
    leader = world.leader()
    world.run(restarted_at_s + 1.9 - world.now_s)
    assert world.held(leader) == ["held"]
    world.run(0.3)
    assert world.held(leader) == []


def test_status_shows_what_is_left_of_leases_on_the_leader_only(world: World) -> None:
    leader = world.leader()
    lease = world.grant(leader, world.open(leader), 3.0)
    for name in NAMES:
        reply = world.answer(name, ReadStatus())
        assert isinstance(reply, StatusRead)
        assert reply.status.leader == leader
        left_s = reply.status.lease_left_s
        assert (2.5 < left_s[lease] <= 3.0) if name == leader else not left_s


def test_lagging_member_installs_snapshot_and_notifies_watches() -> None:
    world = World(snapshot_entries=50)
    leader = world.leader()
    session = world.open(leader)
    laggard = next(name for name in NAMES if name != leader)
    world.cut.add(laggard)
    lease = world.grant(leader, session, 10.0)
    for number in range(200):
        world.answer(leader, world.write(session, put(f"k{number}", lease)))
    world.cut.clear()
    world.run(2.0)
    assert world.held(laggard) == world.held(leader)
    assert any(isinstance(effect, Replaced) for effect in world.seen[laggard])
    assert len({tuple(m.kv.freeze()) for m in world.members.values()}) == 1


def test_only_current_leader_expires_leases() -> None:
    world = World()
    leader = world.leader()
    session = world.open(leader)
    lease = world.grant(leader, session, 1.0)
    world.answer(leader, world.write(session, put("held", lease)))
    world.cut |= set(NAMES)
    world.run(5.0)
    assert all(m.raft.state is not State.LEADER for m in world.members.values())
    assert world.held(leader) == ["held"]
    world.cut.clear()
    assert world.held(world.leader()) == []
