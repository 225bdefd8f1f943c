"""Raft, one step at a time: the semantics that are easy to get wrong, each by name."""

import dataclasses

import msgspec
import pytest
from tests.unit.consensus.raft_steps import (
    LIVES,
    TIMING,
    A,
    B,
    C,
    append,
    entries,
    hear,
    leader,
    member,
    sent,
)

from primacy.consensus.machine import (
    Apply,
    Effect,
    Event,
    HardState,
    Install,
    Persist,
    Persisted,
    Propose,
    ReadIndex,
    ReadReady,
    Received,
    Refused,
    Send,
    SnapshotMeta,
    SnapshotReceived,
    SnapshotSaved,
    Tick,
    TransferLeadership,
)
from primacy.consensus.raft.messages import (
    Append,
    AppendRejected,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Hello,
    HelloReply,
    Message,
    PreVoteReply,
    PreVoteRequest,
    Refusal,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from primacy.consensus.raft.node import Raft, Restored, State
from primacy.errors import InvariantBroken
from primacy.model import LogIndex, NodeId, Term


def test_append_is_acknowledged_only_after_it_is_persisted() -> None:
    raft = member()
    effects = hear(raft, B, append(*entries(1, 1)))
    assert sent(effects) == []
    assert sent(raft.step(1.0, Persisted(1))) == [AppendReply(Term(1), "a-1", LogIndex(2))]


def test_vote_is_sent_only_after_it_is_persisted() -> None:
    raft = member()
    effects = hear(raft, B, VoteRequest(Term(2), "b-1", LogIndex(0), Term(0), is_transfer=False))
    [write] = [effect for effect in effects if isinstance(effect, Persist)]
    assert write.hard is not None
    assert (write.hard.term, write.hard.voted_for) == (2, B)
    assert sent(effects) == []
    assert sent(raft.step(1.0, Persisted(1))) == [VoteReply(Term(2), "a-1", is_granted=True)]


def test_member_votes_once_per_term() -> None:
    raft = member()
    hear(raft, B, VoteRequest(Term(2), "b-1", LogIndex(0), Term(0), is_transfer=False))
    raft.step(1.0, Persisted(1))
    effects = hear(raft, C, VoteRequest(Term(2), "c-1", LogIndex(9), Term(1), is_transfer=False))
    assert sent(effects) == [VoteReply(Term(2), "a-1", is_granted=False)]


@pytest.mark.parametrize("is_transfer", [False, True])
def test_vote_is_refused_with_live_leader_except_for_transfer(*, is_transfer: bool) -> None:
    raft = member()
    hear(raft, B, Heartbeat(Term(1), "b-1", LogIndex(0), 1))
    request = VoteRequest(Term(2), "c-1", LogIndex(0), Term(0), is_transfer)
    hear(raft, C, request, at_s=2.0)
    assert raft.term == (2 if is_transfer else 1)


def test_a_candidate_with_a_shorter_log_gets_no_vote_but_its_term_is_taken() -> None:
    raft = member(1, 1)
    request = VoteRequest(Term(5), "b-1", LogIndex(1), Term(1), is_transfer=False)
    effects = hear(raft, B, request)
    assert raft.term == 5
    assert not any(isinstance(each, VoteReply) and each.is_granted for each in sent(effects))


def test_pre_vote_changes_no_term() -> None:
    raft = member()
    effects = hear(raft, B, PreVoteRequest(Term(7), "b-1", LogIndex(3), Term(1)))
    assert sent(effects) == [PreVoteReply(Term(1), "a-1", Term(8), is_granted=True)]
    assert raft.term == 1


def test_a_pre_candidate_that_is_behind_learns_the_term_from_a_refusal() -> None:
    raft = member()
    raft.step(6.0, Tick())
    hear(raft, B, PreVoteReply(Term(9), "b-1", Term(2), is_granted=False), at_s=6.0)
    assert (raft.term, raft.state) == (9, State.FOLLOWER)


def test_the_own_vote_counts_only_after_its_write() -> None:
    raft = member()
    raft.step(5.0, Tick())
    hear(raft, B, PreVoteReply(Term(1), "b-1", Term(2), is_granted=True), at_s=5.0)
    hear(raft, B, VoteReply(Term(2), "b-1", is_granted=True), at_s=5.0)
    states = [raft.state]
    raft.step(5.0, Persisted(1))
    states.append(raft.state)
    assert states == [State.CANDIDATE, State.LEADER]


def test_a_delayed_duplicate_never_truncates() -> None:
    raft = member()
    hear(raft, B, append(*entries(1, 1, 1)))
    effects = hear(raft, B, append(*entries(1)))
    assert raft.last_index == 3
    assert not any(isinstance(effect, Persist) for effect in effects)


def test_a_conflict_truncates_and_an_earlier_write_does_not_make_the_new_entry_stable() -> None:
    raft = member(1)
    hear(raft, B, append(*entries(1, 1, first=2), prev=(1, 1)))
    hear(raft, B, append(*entries(3, first=2), prev=(1, 1), term=3))
    assert raft.last_index == 2
    raft.step(1.0, Persisted(1))
    assert raft.stable_index == 1
    raft.step(1.0, Persisted(2))
    assert raft.stable_index == 2


def test_truncated_and_reappended_entry_is_stable_only_after_last_write() -> None:
    raft = member(1)
    hear(raft, B, append(*entries(1, first=2), prev=(1, 1)))
    hear(raft, B, append(*entries(2, first=2), prev=(1, 1), term=2))
    hear(raft, B, append(*entries(1, first=2), prev=(1, 1), term=3))
    raft.step(1.0, Persisted(1))
    assert raft.stable_index == 1
    raft.step(1.0, Persisted(3))
    assert raft.stable_index == 2


def test_a_committed_entry_is_never_truncated() -> None:
    raft = member(1, 1)
    hear(raft, B, append(prev=(2, 1), commit=2))
    with pytest.raises(InvariantBroken, match="committed-is-kept"):
        hear(raft, B, append(*entries(2, first=2), prev=(1, 1), term=2))


def test_a_commit_index_reaches_only_as_far_as_the_append_that_carries_it() -> None:
    raft = member(1, 1, 1)
    hear(raft, B, append(*entries(1, first=2), prev=(1, 1), commit=3))
    assert raft.commit_index == 2


def test_a_heartbeat_carries_no_commit_index_beyond_the_match() -> None:
    raft = leader()
    hear(raft, B, AppendReply(Term(2), "b-1", LogIndex(1)), at_s=5.0)
    assert raft.commit_index == 1
    told = {
        effect.to: effect.message.commit_index
        for effect in raft.step(6.0, Tick())
        if isinstance(effect, Send) and isinstance(effect.message, Heartbeat)
    }
    assert told == {B: 1, C: 0}


def test_an_entry_of_an_older_term_is_not_committed_by_counting() -> None:
    raft = leader(1, 1)
    hear(raft, B, AppendReply(Term(2), "b-1", LogIndex(2)), at_s=5.0)
    assert raft.commit_index == 0
    hear(raft, B, AppendReply(Term(2), "b-1", LogIndex(3)), at_s=5.0)
    assert raft.commit_index == 3


def test_a_leader_counts_itself_only_after_its_write() -> None:
    raft = leader()
    hear(raft, B, AppendReply(Term(2), "b-1", LogIndex(1)), at_s=5.0)
    raft.step(5.0, Propose((b"x",), 1))
    assert raft.commit_index == 1
    raft.step(5.0, Persisted(3))
    assert raft.commit_index == 1
    hear(raft, C, AppendReply(Term(2), "c-1", LogIndex(2)), at_s=5.0)
    assert raft.commit_index == 2


def test_leader_commits_only_what_its_own_disk_has_too() -> None:
    raft = leader()
    raft.step(5.0, Propose((b"x",), 1))
    hear(raft, B, AppendReply(Term(2), "b-1", LogIndex(2)), at_s=5.0)
    hear(raft, C, AppendReply(Term(2), "c-1", LogIndex(2)), at_s=5.0)
    assert (raft.commit_index, raft.applied_index) == (1, 1)
    effects = raft.step(5.0, Persisted(3))
    assert [effect for effect in effects if isinstance(effect, Apply)] != []


def test_followers_are_notified_of_commit_at_once() -> None:
    raft = leader()
    hear(raft, C, AppendReply(Term(2), "c-1", LogIndex(1)), at_s=5.0)
    effects = hear(raft, B, AppendReply(Term(2), "b-1", LogIndex(1)), at_s=5.0)
    raft.step(5.0, Propose((b"x",), 1))
    raft.step(5.0, Persisted(3))
    effects = hear(raft, B, AppendReply(Term(2), "b-1", LogIndex(2)), at_s=5.0)
    notices = [each for each in sent(effects) if isinstance(each, Append)]
    assert [(each.commit_index, each.is_notice) for each in notices] == [(2, True), (2, True)]


def test_a_rejection_steps_back_over_a_whole_term() -> None:
    raft = leader(1, 1, 1, 1)
    rejected = AppendRejected(Term(2), "b-1", LogIndex(4), LogIndex(1), Term(1))
    [again] = sent(hear(raft, B, rejected, at_s=5.0))
    assert isinstance(again, Append)
    assert (again.prev_index, len(again.entries)) == (1, 4)


def test_a_follower_hints_at_where_the_logs_may_agree() -> None:
    raft = member(1, 2, 2, 2, term=2)
    effects = hear(raft, B, append(prev=(4, 1), term=3))
    raft.step(1.0, Persisted(1))
    assert raft.last_index == 4
    replies = sent(effects) or sent(hear(raft, B, append(prev=(4, 1), term=3)))
    assert replies == [AppendRejected(Term(3), "a-1", LogIndex(4), LogIndex(1), Term(1))]


def test_a_read_waits_for_the_no_op_and_for_a_round_that_began_after_it() -> None:
    raft = leader()
    assert raft.step(5.0, ReadIndex(7)) == []
    effects = hear(raft, B, AppendReply(Term(2), "b-1", LogIndex(1)), at_s=5.0)
    [round_number] = {each.round for each in sent(effects) if isinstance(each, Heartbeat)}
    old = hear(raft, B, HeartbeatReply(Term(2), "b-1", round_number - 1), at_s=5.0)
    assert not any(isinstance(effect, ReadReady) for effect in old)
    effects = hear(raft, B, HeartbeatReply(Term(2), "b-1", round_number), at_s=5.0)
    assert ReadReady(7, LogIndex(1)) in effects


@pytest.mark.parametrize(
    "event",
    [
        ReadIndex(1),
        Received(B, HeartbeatReply(Term(2), "b-1", 1)),
        Propose((b"x",), 1),
        Persisted(2),
        Tick(),
    ],
    ids=lambda event: type(event).__name__,
)
def test_paused_leader_steps_down_before_acting(
    event: Event[Message],
) -> None:
    raft = leader()
    effects = raft.step(60.0, event)
    assert raft.state is State.FOLLOWER
    assert not any(isinstance(effect, ReadReady | Apply) for effect in effects)


def test_proposals_are_refused_above_the_bound_on_uncommitted_bytes() -> None:
    raft = leader()
    raft.step(5.0, Propose((b"x" * 99,), 1))
    effects = raft.step(5.0, Propose((b"yy",), 2))
    assert [each.request_id for each in effects if isinstance(each, Refused)] == [2]


def test_a_transfer_waits_for_the_target_and_is_given_up_after_one_election_timeout() -> None:
    raft = leader()
    raft.step(5.0, TransferLeadership(B))
    assert any(isinstance(each, Refused) for each in raft.step(5.0, Propose((b"x",), 1)))
    effects = hear(raft, B, AppendReply(Term(2), "b-1", LogIndex(1)), at_s=5.0)
    assert TimeoutNow(Term(2), "a-1") in sent(effects)
    hear(raft, B, HeartbeatReply(Term(2), "b-1", 0), at_s=10.9)
    raft.step(11.0, Tick())
    assert not any(isinstance(each, Refused) for each in raft.step(11.0, Propose((b"x",), 2)))


def test_leader_with_hung_disk_transfers_to_most_advanced_follower() -> None:
    raft = leader()
    raft.step(6.0, Propose((b"x",), 1))
    for at_s in range(7, 16):
        hear(raft, C, AppendReply(Term(2), "c-1", LogIndex(2)), at_s=at_s)
        hear(raft, B, AppendReply(Term(2), "b-1", LogIndex(1)), at_s=at_s)
        assert raft.state is State.LEADER
    raft.step(16.0, Tick())
    raft.step(16.0, Propose((b"y",), 2))
    hear(raft, C, AppendReply(Term(2), "c-1", LogIndex(4)), at_s=16.5)
    assert raft.state is State.LEADER
    effects = hear(raft, B, AppendReply(Term(2), "b-1", LogIndex(3)), at_s=16.5)
    assert sent(effects) == [TimeoutNow(Term(2), "a-1")]
    assert Send(C, TimeoutNow(Term(2), "a-1")) in effects
    assert (raft.state, raft.leader) == (State.FOLLOWER, None)


def test_leader_with_hung_disk_leaves_to_slow_disks_only_in_the_end() -> None:
    raft = leader()
    raft.step(6.0, Propose((b"x",), 1))
    synced = {}
    for at_s in range(7, 70):
        synced[at_s + 5] = raft.last_index
        for peer in (B, C):
            reply = AppendReply(Term(2), f"{peer}-1", synced.get(at_s, LogIndex(1)))
            hear(raft, peer, reply, at_s=at_s)
        if raft.state is not State.LEADER:
            break
    assert 46 <= at_s < 60


def test_snapshot_covered_by_log_only_advances_commit_index() -> None:
    raft = member(1, 1, 1)
    meta = SnapshotMeta(index=LogIndex(2), term=Term(1))
    effects = raft.step(1.0, SnapshotReceived(B, Term(1), meta))
    assert not any(isinstance(effect, Install) for effect in effects)
    assert (raft.last_index, raft.applied_index) == (3, 2)


def test_a_snapshot_beyond_the_log_is_installed_and_acknowledged_after_its_write() -> None:
    raft = member(1)
    meta = SnapshotMeta(index=LogIndex(9), term=Term(1))
    effects = raft.step(1.0, SnapshotReceived(B, Term(1), meta))
    assert Install(meta) in effects
    assert sent(effects) == []
    assert sent(raft.step(1.0, Persisted(1))) == [AppendReply(Term(1), "a-1", LogIndex(9))]


@pytest.mark.parametrize("held", [(), (1, 1)])
def test_a_log_that_ends_before_its_snapshot_restarts_behind_it(held: tuple[int, ...]) -> None:
    meta = SnapshotMeta(index=LogIndex(9), term=Term(1))
    hard = HardState(term=Term(1), incarnations=LIVES)
    restored = Restored(hard, entries(*held), meta, "a-1")
    raft = Raft(A, (A, B, C), TIMING, restored, lambda: 0.5, 0.0)
    new = entries(1, first=10)
    effects = hear(raft, B, append(*new, prev=(9, 1)))
    assert Persist(1, entries=new, snapshot=meta) in effects


def test_compaction_keeps_a_tail_for_slow_followers() -> None:
    raft = member(1, 1, 1, 1, 1)
    hear(raft, B, append(prev=(5, 1), commit=5))
    raft.step(1.0, SnapshotSaved(SnapshotMeta(index=LogIndex(5), term=Term(1))))
    assert raft.log.base_index == 3


def test_a_lone_voter_commits_only_after_its_own_write() -> None:
    raft = member(voters=(A,))
    raft.step(0.0, Tick())
    raft.step(0.0, Persisted(1))
    assert (raft.state, raft.commit_index) == (State.LEADER, 0)
    raft.step(0.0, Persisted(2))
    assert raft.commit_index == 1


def test_message_from_another_incarnation_is_rejected() -> None:
    raft = member()
    effects = hear(raft, B, VoteRequest(Term(9), "b-2", LogIndex(9), Term(8), is_transfer=True))
    [refusal] = sent(effects)
    assert isinstance(refusal, Refusal)
    assert refusal.refused_incarnation == "b-2"
    assert raft.term == 1


def test_an_excluded_member_neither_votes_nor_campaigns_nor_acknowledges() -> None:
    raft = member()
    hear(raft, B, Refusal(Term(1), "b-1", "a-1", "another life"))
    hear(raft, C, append(*entries(1)))
    effects = hear(raft, C, VoteRequest(Term(9), "c-1", LogIndex(9), Term(8), is_transfer=True))
    effects += raft.step(1000.0, Tick())
    assert (effects, raft.term, raft.last_index) == ([], 1, 0)


def test_a_blank_member_takes_part_only_once_every_other_voter_has_answered() -> None:
    raft = Raft(
        A, (A, B, C), TIMING, Restored(HardState(), (), SnapshotMeta(), "a-1"), lambda: 0.5, 0.0
    )
    assert sent(raft.step(0.0, Tick())) == [Hello(Term(0), "a-1")] * 2
    hear(raft, B, HelloReply(Term(0), "b-1", "a-1"))
    raft.step(1.0, Persisted(1))
    request = VoteRequest(Term(1), "b-1", LogIndex(0), Term(0), is_transfer=False)
    assert hear(raft, B, request) == []
    assert sent(raft.step(4.0, Tick())) == [Hello(Term(0), "a-1")]  # Only c has not answered.
    hear(raft, C, HelloReply(Term(0), "c-1", "a-1"))
    raft.step(4.0, Persisted(2))
    hear(raft, B, request)
    assert raft.voted_for == B


@pytest.mark.parametrize(("last_index", "due_s"), [(0, 1.25), (2, 6.0)])
def test_only_the_founders_of_a_group_campaign_promptly(last_index: int, due_s: float) -> None:
    timing = dataclasses.replace(TIMING, founding_s=0.25)
    blank = Restored(HardState(), (), SnapshotMeta(), "a-1")
    raft = Raft(A, (A, B, C), timing, blank, lambda: 0.5, 0.0)
    raft.step(0.0, Tick())
    assert sent(raft.step(0.25, Tick())) == [Hello(Term(0), "a-1")] * 2
    hear(raft, B, HelloReply(Term(0), "b-1", "a-1", LogIndex(last_index), Term(0)))
    hear(raft, C, HelloReply(Term(0), "c-1", "a-1"))
    assert raft.wake_at_s == due_s


def test_blank_members_cannot_outvote_member_with_log() -> None:
    """One node became three: the two new ones are a majority, and the old one is away."""
    raft = Raft(
        A, (A, B, C), TIMING, Restored(HardState(), (), SnapshotMeta(), "a-1"), lambda: 0.5, 0.0
    )
    hear(raft, B, HelloReply(Term(2), "b-1", "a-1", LogIndex(2), Term(1)))
    hear(raft, C, HelloReply(Term(0), "c-1", "a-1"))
    raft.step(1.0, Persisted(2))
    assert raft.is_admitted
    assert sent(raft.step(100.0, Tick())) == []
    blank = PreVoteRequest(Term(0), "c-1", LogIndex(0), Term(0))
    [refused] = sent(hear(raft, C, blank, at_s=100.0))
    old = PreVoteRequest(Term(2), "b-1", LogIndex(2), Term(1))
    [granted] = sent(hear(raft, B, old, at_s=100.0))
    assert isinstance(refused, PreVoteReply)
    assert isinstance(granted, PreVoteReply)
    assert (refused.is_granted, granted.is_granted) == (False, True)
    hear(raft, B, append(*entries(1, 1), term=2), at_s=100.0)  # Now it has caught up.
    assert {type(each) for each in sent(raft.step(200.0, Tick()))} == {PreVoteRequest}


def test_catch_up_target_of_blank_member_survives_restart() -> None:
    raft = Raft(
        A, (A, B, C), TIMING, Restored(HardState(), (), SnapshotMeta(), "a-1"), lambda: 0.5, 0.0
    )
    effects = hear(raft, B, HelloReply(Term(2), "b-1", "a-1", LogIndex(2), Term(1)))
    effects += hear(raft, C, HelloReply(Term(0), "c-1", "a-1"))
    assert raft.is_admitted

    again = restarted_from(effects)
    assert sent(again.step(100.0, Tick())) == []
    assert sent(restarted_from(effects, voters=(A, C)).step(100.0, Tick())), "b was given up"

    raft.step(1.0, Persisted(2))
    effects += hear(raft, B, append(*entries(1, 1, 2), term=2))
    assert restarted_from(effects).step(100.0, Tick()) != []
    notice = append(prev=(3, 2), commit=3, term=2)
    raft.step(1.0, Persisted(3))
    effects += hear(raft, B, notice)
    effects += hear(raft, B, append(*entries(2, first=4), prev=(3, 2), commit=3, term=2))
    assert hard_in(effects).logs_owed == {}


def restarted_from(effects: list[Effect[Message]], voters: tuple[NodeId, ...] = (A, B, C)) -> Raft:
    log = [entry for effect in effects if isinstance(effect, Persist) for entry in effect.entries]
    restored = Restored(hard_in(effects), tuple(log), SnapshotMeta(), "a-1")
    return Raft(A, voters, TIMING, restored, lambda: 0.5, 0.0)


def hard_in(effects: list[Effect[Message]]) -> HardState:
    """Return the last hard state that was persisted."""
    writes = [effect.hard for effect in effects if isinstance(effect, Persist) and effect.hard]
    return writes[-1]


def test_every_message_survives_the_wire() -> None:
    message = append(*entries(1, 2), prev=(3, 1))
    decoder = msgspec.msgpack.Decoder(Message)
    assert decoder.decode(msgspec.msgpack.encode(message)) == message
