"""A restarted Raft member allows for its disk being an older copy."""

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
    sent,
)

from primacy.consensus.machine import HardState, SnapshotMeta, Tick
from primacy.consensus.raft.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    PreVoteReply,
    PreVoteRequest,
)
from primacy.consensus.raft.node import Raft, Restored


def restarted(*terms):
    restored = Restored(
        HardState(term=1, incarnations=LIVES), entries(*terms), SnapshotMeta(), "a-1"
    )
    return Raft(A, (A, B, C), TIMING, restored, lambda: 0.5, 0.0)


def supports(raft, last_index, *, at_s):
    (reply,) = sent(hear(raft, C, PreVoteRequest(1, "c-1", last_index, 1), at_s=at_s))
    return reply.is_granted


def test_member_supports_no_log_that_is_shorter_than_a_voters():
    raft = restarted(1)
    assert [type(each) for each in sent(raft.step(0.0, Tick()))] == [PreVoteRequest] * 2
    assert not supports(raft, 2, at_s=1.0)
    hear(raft, B, PreVoteReply(1, "b-1", 2, is_granted=False, last_index=3, last_term=1))
    assert not supports(raft, 2, at_s=2.0)
    assert supports(raft, 3, at_s=2.0)
    assert supports(raft, 2, at_s=60.0)


def test_voter_that_is_down_is_awaited_for_one_election_timeout():
    raft = restarted(1)
    assert not supports(raft, 1, at_s=TIMING.election_timeout_max_s - 0.1)
    assert supports(raft, 1, at_s=TIMING.election_timeout_max_s)


def test_forgotten_entries_are_reported_and_bind_until_they_are_back():
    raft = restarted(1)
    (reply,) = sent(hear(raft, B, Heartbeat(1, "b-1", 3, 7)))
    assert reply.is_unmatched
    assert (raft.commit_index, raft.forgotten_index) == (0, 3)
    assert not supports(raft, 2, at_s=600.0)
    hear(raft, B, append(*entries(1, 1, first=2), prev=(1, 1), commit=3), at_s=601.0)
    assert not sent(hear(raft, B, Heartbeat(1, "b-1", 3, 8), at_s=601.0))[0].is_unmatched


def test_heartbeat_does_not_commit_an_entry_that_was_replaced_after_the_copy():
    raft = restarted(1, 1)
    hear(raft, B, Heartbeat(2, "b-1", 2, 1))
    assert (raft.commit_index, raft.forgotten_index) == (0, 0)


def test_leader_probes_a_follower_that_has_not_matched():
    raft = leader(1)
    hear(raft, B, AppendReply(2, "b-1", 2), at_s=5.0)
    assert sent(hear(raft, B, HeartbeatReply(2, "b-1", 1), at_s=5.0)) == []
    (probe,) = sent(hear(raft, B, HeartbeatReply(2, "b-1", 2, is_unmatched=True), at_s=5.0))
    assert isinstance(probe, Append)
