"""One Raft member. Dispatches events to admission, election, replication, reads and
reconfiguration.

It keeps the properties in `primacy.consensus.invariants`, provided that a disk either retains what
it has synced or gets a new incarnation; `recollection` covers one older copy of a disk. Clock speed
affects only liveness. Proposals are not deduplicated. See docs/contributors/protocols/raft.md.

A member does no I/O. Its *host* passes each event to `step`, performs the effects that it returns,
and sends a `Tick` at `wake_at_s`. The work is divided among these parts, which share a `Core`:

- `Admission` lets a member take part only once its peers have accepted its *incarnation*, the
  random identity of its disk.
- `Election` handles pre-votes, votes and the transfer of leadership.
- `Replication` ships entries and snapshots. Its `recollection` keeps a member whose disk was put
  back to an older copy from voting on the basis of what it has forgotten.
- `Reads` confirms linearizable reads, and `Reconfiguration` changes the members.
"""

import math
from collections.abc import Callable, Collection
from typing import assert_never

from primacy.consensus.machine import (
    Effect,
    Event,
    LinksLossy,
    Persisted,
    Propose,
    ReadIndex,
    Received,
    Refused,
    SnapshotReceived,
    SnapshotSaved,
    SnapshotSent,
    Tick,
    TransferLeadership,
)
from primacy.consensus.membership import Membership, Target
from primacy.consensus.raft.admission import Admission
from primacy.consensus.raft.core import Core, Restored, State
from primacy.consensus.raft.election import Election
from primacy.consensus.raft.log import Log
from primacy.consensus.raft.messages import (
    Append,
    AppendRejected,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Hello,
    HelloReply,
    Invite,
    Join,
    Message,
    PreVoteReply,
    PreVoteRequest,
    Refusal,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from primacy.consensus.raft.reads import Reads
from primacy.consensus.raft.reconfiguration import Reconfiguration
from primacy.consensus.raft.replication import Replication
from primacy.consensus.raft.timing import Limits, Timing
from primacy.errors import InvariantBroken
from primacy.model import LogIndex, NodeId, Term

__all__ = ["Limits", "Message", "Raft", "Restored", "State", "Timing"]


class Raft:
    """A Raft member, driven by `step`. Its properties are read-only views."""

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        node: NodeId,
        voters: Collection[NodeId],
        timing: Timing,
        restored: Restored,
        rng: Callable[[], float],
        now_s: float,
        *,
        limits: Limits | None = None,
        learners: Collection[NodeId] = (),
    ) -> None:
        """`rng` draws from [0, 1). `voters` and `learners` are the initial configuration, which
        applies only while the log and the snapshot hold none."""
        if node not in voters and node not in learners:
            raise ValueError(f"{node} is not among the voters {sorted(voters)}")
        self._core = Core(
            node,
            Membership(tuple(sorted(voters)), tuple(sorted(learners))),
            timing=timing,
            limits=limits or Limits(),
            restored=restored,
            rng=rng,
            now_s=now_s,
        )
        self._admission = Admission(self._core)
        self._replication = Replication(self._core)
        self._election = Election(self._core, self._replication)
        self._reads = Reads(self._core, self._replication)
        self._reconfiguration = Reconfiguration(self._core, self._replication, self._election)
        self._quorum_due_s = math.inf
        """When a leader has to step down, unless it has heard from a majority by then."""
        if self._core.is_admitted:
            self._core.draw_election_timeout()
            if self._core.is_sole_voter:
                self._core.election_due_s = now_s  # No other voter could be the leader.
        self.wake_at_s = self._next_wake_s()

    def __str__(self) -> str:
        core = self._core
        return f"{core.node} {core.state.name} of term {core.term}"

    @property
    def node(self) -> NodeId:
        return self._core.node

    @property
    def term(self) -> Term:
        return self._core.term

    @property
    def voted_for(self) -> NodeId | None:
        return self._core.voted_for

    @property
    def state(self) -> State:
        return self._core.state

    @property
    def leader(self) -> NodeId | None:
        return self._core.leader

    @property
    def log(self) -> Log:
        return self._core.log

    @property
    def commit_index(self) -> LogIndex:
        return self._core.commit_index

    @property
    def applied_index(self) -> LogIndex:
        """The last index passed to the host in `Apply` or `Install`."""
        return self._core.applied_index

    @property
    def stable_index(self) -> LogIndex:
        """The last index known to be durable on this member's disk."""
        return self._core.stable_index

    @property
    def last_index(self) -> LogIndex:
        return self._core.log.last_index

    @property
    def is_admitted(self) -> bool:
        """Whether this member's peers have accepted its disk, so that it may participate."""
        return self._core.is_admitted and self._core.excluded_by is None

    @property
    def incarnation(self) -> str:
        return self._core.incarnation

    @property
    def membership(self) -> Membership:
        """The configuration in effect here, which may not be committed yet."""
        return self._core.membership

    @property
    def is_joined(self) -> bool:
        """Whether this disk entered a running group instead of founding it."""
        return self._core.is_joined

    @property
    def forgotten_index(self) -> int:
        """An entry that this member had acknowledged and lacked when it started, or 0."""
        return self._replication.recollection.forgotten_index

    def set_target(self, target: Target | None) -> None:
        """Name the members that this one, while it leads, moves the group towards."""
        self._reconfiguration.target = target

    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        """Handle one event, and return the effects for the host to perform in order."""
        core = self._core
        effects: list[Effect[Message]] = []
        core.effects = effects
        if now_s > core.now_s:
            core.now_s = now_s
        if core.state is State.LEADER and core.now_s >= self._quorum_due_s:
            self._check_quorum()
        was_leader = core.state is State.LEADER
        match event:
            case Received(sender, message):
                self._on_message(sender, message)
            case Persisted(write_id):
                self._on_persisted(write_id)
            case Tick():
                self._on_time()
            case Propose() | ReadIndex() | TransferLeadership():
                self._on_request(event)
            case LinksLossy(peers):
                self._election.on_lossy_links(peers)
            case SnapshotSaved() | SnapshotSent() | SnapshotReceived():
                self._on_snapshot_event(event)
            case _:
                assert_never(event)
        if core.state is State.LEADER and not was_leader:
            self._quorum_due_s = core.now_s + core.timing.election_timeout_max_s
        self._election.leave_if_disk_lags()
        self._election.go_on_with_transfer()
        self._reads.settle()
        core.flush()
        self.wake_at_s = self._next_wake_s()
        return effects

    # ---- requests from the host ---------------------------------------------------------

    def _on_request(self, event: Propose | ReadIndex | TransferLeadership) -> None:
        match event:
            case TransferLeadership(to):
                self._election.transfer(to)
            case Propose():
                reason = self._why_not()
                if self._election.transfer_to is not None:
                    reason = f"leadership is being transferred to {self._election.transfer_to}"
                if reason is None:
                    self._replication.propose(event)
                else:
                    self._core.effects.append(Refused(event.proposal_id, self._core.leader, reason))
            case ReadIndex(read_id):
                reason = self._why_not()
                if reason is None:
                    self._reads.ask(read_id)
                else:
                    self._core.effects.append(Refused(read_id, self._core.leader, reason))
            case _:
                assert_never(event)

    def _why_not(self) -> str | None:
        """Return why this member cannot accept a proposal or a read, or None if it leads."""
        core = self._core
        if core.state is State.LEADER:
            return None
        if core.excluded_by is not None:
            return f"{core.excluded_by} refuses this member: its disk has changed"
        if not core.is_admitted:
            return "this member's disk is blank, and not every voter has answered yet"
        return "this member does not lead"

    # ---- time and disk ------------------------------------------------------------------

    def _on_time(self) -> None:
        core = self._core
        if core.excluded_by is not None:
            return
        self._admission.on_time()
        if not core.is_admitted:
            return
        self._replication.recollection.on_time()
        if core.state is State.LEADER:
            if core.now_s >= self._replication.heartbeat_due_s:
                self._replication.heartbeat()
            if core.state is State.LEADER:
                self._reconfiguration.advance()
        elif core.now_s >= core.election_due_s:
            self._election.pre_campaign()

    def _on_persisted(self, write_id: int) -> None:
        core = self._core
        has_grown = core.persisted(write_id)
        if core.state is State.CANDIDATE:
            self._election.on_durable()
        elif core.state is State.LEADER and has_grown:
            self._replication.advance_commit()

    def _check_quorum(self) -> None:
        """Step down if a majority has not responded within the election timeout."""
        core = self._core
        moments_s = {peer: progress.heard_at_s for peer, progress in core.progress.items()}
        moments_s[core.node] = core.now_s
        # `reached` gives the latest time since which a majority has been heard from.
        self._quorum_due_s = core.membership.reached(moments_s) + core.timing.election_timeout_max_s
        if core.now_s >= self._quorum_due_s:
            core.follow(core.term, None)

    def _next_wake_s(self) -> float:
        core = self._core
        if core.excluded_by is not None:
            return math.inf
        if not core.is_admitted:
            return self._admission.hello_due_s
        if core.state is State.LEADER:
            return min(self._replication.heartbeat_due_s, self._quorum_due_s)
        return min(core.election_due_s, self._replication.recollection.ask_due_s)

    # ---- messages -----------------------------------------------------------------------

    def _on_message(self, sender: NodeId, message: Message) -> None:
        if isinstance(message, Refusal | Invite | Join | Hello | HelloReply):
            self._on_admission_message(sender, message)
            return
        if not self._admission.knows(sender, message):
            return
        if isinstance(message, PreVoteRequest | PreVoteReply):
            self._replication.recollection.on_log_end(sender, message)
        match message:
            case Append() | Heartbeat():
                self._on_leader_message(sender, message)
            case AppendReply() | AppendRejected() | HeartbeatReply():
                self._on_follower_message(sender, message)
            case PreVoteRequest() | VoteRequest():
                self._on_candidate_message(sender, message)
            case PreVoteReply() | VoteReply() | TimeoutNow():
                self._on_election_message(sender, message)
            case _:
                assert_never(message)

    def _on_admission_message(
        self, sender: NodeId, message: Refusal | Invite | Join | Hello | HelloReply
    ) -> None:
        admission = self._admission
        is_leader = self._core.state is State.LEADER
        match message:
            case Refusal():
                admission.on_refusal(sender, message)
            case Invite():
                admission.on_invite(sender)
            case Join() if is_leader:
                self._reconfiguration.on_join(sender, message.incarnation)
            case HelloReply() if admission.knows(sender, message):
                admission.on_hello_reply(sender, message)
            case Hello() if admission.knows(sender, message):
                admission.on_hello(sender, message)

    def _on_leader_message(self, sender: NodeId, message: Append | Heartbeat) -> None:
        core = self._core
        if message.term < core.term:
            # Tell the stale leader about the higher term.
            core.reply_soon(sender, HeartbeatReply(core.term, core.incarnation, 0))
            return
        self._follow(sender, message.term)
        if isinstance(message, Append):
            self._replication.on_append(sender, message)
            return
        # The leader's commit index may lie beyond what this member has compared with its log. The
        # reply then says so, and the leader probes this member again.
        is_unmatched = self._replication.is_unmatched(message.commit_index)
        if not is_unmatched:
            self._replication.on_heartbeat(message.commit_index)
        reply = HeartbeatReply(core.term, core.incarnation, message.round, is_unmatched)
        core.reply_soon(sender, reply)
        self._election.offer_to_lead(sender)

    def _follow(self, leader: NodeId, term: Term) -> None:
        """Accept `leader` for `term`, which must not be lower than this member's term."""
        core = self._core
        if term > core.term or core.leader != leader or core.state is not State.FOLLOWER:
            if term == core.term and core.state is State.LEADER:
                raise InvariantBroken("election-safety", f"{core.node}, {leader} lead {term}")
            core.follow(term, leader)
        core.heard_leader()

    def _on_follower_message(
        self, sender: NodeId, message: AppendReply | AppendRejected | HeartbeatReply
    ) -> None:
        core = self._core
        if message.term > core.term:
            core.follow(message.term, None)
            return
        if message.term < core.term or core.state is not State.LEADER:
            return
        progress = core.progress[sender]
        progress.heard_at_s = core.now_s
        match message:
            case AppendReply():
                self._replication.on_append_reply(sender, message)
            case AppendRejected():
                self._replication.on_append_rejected(sender, message)
            case HeartbeatReply():
                progress.round_answered = max(progress.round_answered, message.round)
                if message.is_unmatched:
                    self._replication.on_unmatched(progress)
                self._replication.on_heartbeat_reply(sender, progress)
            case _:
                assert_never(message)

    def _on_candidate_message(self, sender: NodeId, message: PreVoteRequest | VoteRequest) -> None:
        """Dispatch a vote request. Its handler decides whether to adopt a higher term."""
        if isinstance(message, VoteRequest):
            self._election.on_vote_request(sender, message)
        else:
            self._election.on_pre_vote_request(sender, message)

    def _on_election_message(
        self, sender: NodeId, message: PreVoteReply | VoteReply | TimeoutNow
    ) -> None:
        core = self._core
        if message.term > core.term:
            core.follow(message.term, None)
            return
        match message:
            case PreVoteReply():
                self._election.on_pre_vote_reply(sender, message)
            case VoteReply():
                if message.term == core.term:
                    self._election.on_vote_reply(sender, message)
            case TimeoutNow():
                if message.term == core.term:
                    self._election.on_timeout_now(sender)
            case _:
                assert_never(message)

    def _on_snapshot_event(self, event: SnapshotSaved | SnapshotSent | SnapshotReceived) -> None:
        core = self._core
        match event:
            case SnapshotSaved():
                self._replication.on_snapshot_saved(event)
            case SnapshotSent():
                if core.state is State.LEADER:
                    self._replication.on_snapshot_sent(event)
            case SnapshotReceived(sender, term):
                is_known = core.is_reconfigured or sender in (*core.peers, core.leader)
                if self.is_admitted and term >= core.term and is_known:
                    self._follow(sender, term)
                    self._replication.on_snapshot(event)
            case _:
                assert_never(event)
