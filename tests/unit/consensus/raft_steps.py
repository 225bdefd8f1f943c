"""Drives one Raft member a step at a time."""

from primacy.consensus.machine import (
    Effect,
    Entry,
    HardState,
    Persisted,
    Received,
    Send,
    SnapshotMeta,
    Tick,
)
from primacy.consensus.raft.messages import (
    Append,
    Message,
    PreVoteReply,
    VoteReply,
)
from primacy.consensus.raft.node import Limits, Raft, Restored, State, Timing
from primacy.model import LogIndex, NodeId, Term

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")
LIVES = {A: "a-1", B: "b-1", C: "c-1"}
TIMING = Timing(heartbeat_s=1.0, election_timeout_min_s=4.0, election_timeout_max_s=6.0)


def entries(*terms: int, first: int = 1) -> tuple[Entry, ...]:
    return tuple(
        Entry(Term(term), LogIndex(index), b"%d-%d" % (term, index))
        for index, term in enumerate(terms, first)
    )


def member(*terms: int, term: int = 1, voters: tuple[NodeId, ...] = (A, B, C)) -> Raft:
    """Node a, restarted with a log of these terms."""
    hard = HardState(term=Term(term), incarnations=LIVES)
    restored = Restored(hard, entries(*terms), SnapshotMeta(), "a-1")
    limits = Limits(uncommitted_bytes_max=100, trailing_entries=2)
    raft = Raft(A, voters, TIMING, restored, lambda: 0.5, 0.0, limits=limits)
    raft._replication.recollection.on_caught_up()  # noqa: SLF001 - `test_recollection` has the rest.
    return raft


def leader(*terms: int) -> Raft:
    """Node a, leading term 2, its no-op durable here and nowhere else."""
    raft = member(*terms)
    raft.step(5.0, Tick())
    hear(raft, B, PreVoteReply(Term(1), "b-1", Term(2), is_granted=True), at_s=5.0)
    raft.step(5.0, Persisted(1))
    hear(raft, B, VoteReply(Term(2), "b-1", is_granted=True), at_s=5.0)
    raft.step(5.0, Persisted(2))
    assert raft.state is State.LEADER
    return raft


def hear(
    raft: Raft, sender: NodeId, message: Message, *, at_s: float = 1.0
) -> list[Effect[Message]]:
    return raft.step(at_s, Received(sender, message))


def sent(effects: list[Effect[Message]]) -> list[Message]:
    return [effect.message for effect in effects if isinstance(effect, Send)]


def append(*batch: Entry, prev: tuple[int, int] = (0, 0), commit: int = 0, term: int = 1) -> Append:
    return Append(Term(term), "b-1", LogIndex(prev[0]), Term(prev[1]), batch, LogIndex(commit))
