"""The state shared by the parts of a Raft member, and the ordering of writes and messages.

`flush` ends each step with one write of everything that changed. `reply` holds a message until all
writes so far are durable. `reply_soon` waits only for term, vote and incarnations, so that a disk
busy with entries does not make a follower look dead. `send` does not wait.

The *hard state* is what is stored besides the log, such as the term and the vote. Entries are
*stable* once this member's disk has confirmed them. Writes are numbered, and a held message waits
for the number of the last write on which it depends.

Each kind of message is sent as follows:

- Vote requests, granted votes and acknowledgements wait for all writes. If a vote request did not,
  its candidate could crash, campaign in the same term with a shorter log, and count the earlier
  votes.
- Replies to heartbeats and pre-votes, refused votes, `HelloReply` and `Refusal` use `reply_soon`.
- Appends, heartbeats, pre-vote requests, `Invite` and `Join` do not wait, so the leader writes in
  parallel with its followers.

After a truncation, no earlier write makes the replacement entries stable. An entry is applied only
when it is committed and locally durable, so a snapshot is never ahead of its log.

An *incarnation* is the random identity of a member's disk. A member is *admitted*, and may take
part, once its peers have accepted that disk. It then *owes* them their logs: it supports no
candidate with a shorter one until it has seen a leader commit. A `Membership` is a *configuration*,
the list of voters and learners. The *host* is the code that performs the `effects`.
"""

import math
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from enum import Enum

from primacy.consensus.machine import (
    Appended,
    Apply,
    Effect,
    Entry,
    HardState,
    Install,
    LeaderChanged,
    Persist,
    Send,
    SnapshotMeta,
)
from primacy.consensus.membership import Membership, membership_in
from primacy.consensus.raft.log import Log
from primacy.consensus.raft.messages import Message
from primacy.consensus.raft.progress import Progress
from primacy.consensus.raft.timing import Limits, Timing
from primacy.errors import InvariantBroken
from primacy.model import LogIndex, NodeId, Term


class State(Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class Restored:
    """The state recovered from disk at startup.

    `entries` are consecutive and may begin before the snapshot. `incarnation` is the random id that
    the disk received when it was blank.
    """

    hard: HardState
    entries: tuple[Entry, ...]
    snapshot: SnapshotMeta
    incarnation: str
    membership: Membership | None = None
    """The configuration stored in the snapshot, if it has one."""


class Core:
    """A member's term, vote, log and configuration. Only the other Raft modules change it."""

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        node: NodeId,
        initial: Membership,
        *,
        timing: Timing,
        limits: Limits,
        restored: Restored,
        rng: Callable[[], float],
        now_s: float,
    ) -> None:
        self.node = node
        self.is_joined = restored.hard.is_joined
        """Whether this disk entered a running group instead of founding it."""
        self._initial = Membership() if self.is_joined else initial
        self.timing = timing
        self.limits = limits
        self.rng = rng
        self.now_s = now_s
        self.incarnation = restored.incarnation

        self.term = restored.hard.term
        self.voted_for = restored.hard.voted_for
        self.incarnations = dict(restored.hard.incarnations)
        self.log = Log(restored.snapshot, restored.entries)
        self.stable_index = self.log.last_index
        self.commit_index = restored.snapshot.index
        self.applied_index = restored.snapshot.index

        self.state = State.FOLLOWER
        self.leader: NodeId | None = None
        self.leader_heard_at_s = -math.inf
        self.election_due_s = math.inf
        self.election_timeout_s = timing.election_timeout_max_s
        self.progress: dict[NodeId, Progress] = {}
        """Each peer's replication progress. Empty unless this member is the leader."""
        self.membership = restored.membership or self._initial
        """The newest configuration in the log, committed or not."""
        self.peers: tuple[NodeId, ...] = ()
        self._memberships = [(self.commit_index, self.membership)]
        """Configurations by log index, starting with a committed one."""
        self._read_memberships(self.log.slice(self.commit_index + 1, self.log.last_index))
        self._use_newest_membership()
        self.is_admitted = _was_admitted(node, restored)
        self.excluded_by: NodeId | None = None
        """The peer that has refused this member's disk, if any."""
        self.logs_owed = _owed_to(self.peers, restored)
        """The (term, index) at which each peer's log ended when this member was admitted."""

        self.effects: list[Effect[Message]] = []
        self._announced_leader: tuple[NodeId | None, Term] = (None, Term(0))
        self._init_writes(restored)

    def _init_writes(self, restored: Restored) -> None:
        self._is_hard_dirty = self._is_hard_outdated = False
        """A dirty hard state is written at once. An outdated one waits for the next write."""
        self._unsaved_from: int | None = None
        """The first entry that no requested write includes yet, or None."""
        is_behind = 0 < restored.snapshot.index == self.log.last_index
        self._unsaved_snapshot = restored.snapshot if is_behind else None
        """A crash may have come between saving a received snapshot and resetting the log.

        The next entry would then not fit the log on disk, so the reset is repeated at startup.
        """
        self._write_id = 0
        self._hard_write_id = 0
        """The id of the last write of a dirty hard state, for which `reply_soon` waits."""
        self._durable_id = 0
        self._asked: deque[tuple[int, float]] = deque()
        """The id and request time of each write that the disk has not confirmed."""
        self._entry_writes: deque[list[int]] = deque()
        """Each pending write's id and last index. Truncating the log lowers the index."""
        self._replies: list[Send[Message]] = []
        self._replies_soon: list[Send[Message]] = []
        self._held: deque[tuple[int, Send[Message]]] = deque()
        """The replies of earlier steps, each with the id of the write for which it waits."""
        self._held_soon: deque[tuple[int, Send[Message]]] = deque()

    # ---- sending ------------------------------------------------------------------------

    def send(self, to: NodeId, message: Message) -> None:
        self.effects.append(Send(to, message))

    def reply(self, to: NodeId, message: Message) -> None:
        self._replies.append(Send(to, message))

    def reply_soon(self, to: NodeId, message: Message) -> None:
        self._replies_soon.append(Send(to, message))

    # ---- term, vote, leader -------------------------------------------------------------

    def note_incarnation(self, peer: NodeId, incarnation: str) -> None:
        self.incarnations[peer] = incarnation
        self._is_hard_dirty = True

    def vote(self, term: Term, candidate: NodeId) -> None:
        self.term = term
        self.voted_for = candidate
        self._is_hard_dirty = True

    def follow(self, term: Term, leader: NodeId | None) -> None:
        """Become, or stay, a follower of `leader` in `term`."""
        if term > self.term:
            self.term = term
            self.voted_for = None
            self._is_hard_dirty = True
        self.state = State.FOLLOWER
        self.progress = {}
        self.name_leader(leader)
        self.draw_election_timeout()

    def name_leader(self, leader: NodeId | None) -> None:
        """Set the leader, and tell the host if it is another one or has a new term."""
        self.leader = leader
        if self._announced_leader[0] != leader or (
            leader is not None and self._announced_leader[1] != self.term
        ):
            self._announced_leader = (leader, self.term)
            self.effects.append(LeaderChanged(leader, self.term))

    def heard_leader(self) -> None:
        self.leader_heard_at_s = self.now_s
        self.election_due_s = self.now_s + self.election_timeout_s

    def draw_election_timeout(self) -> None:
        low, high = self.timing.election_timeout_min_s, self.timing.election_timeout_max_s
        self.election_timeout_s = low + (high - low) * self.rng()
        self.election_due_s = self.now_s + self.election_timeout_s

    # ---- the configuration --------------------------------------------------------------

    @property
    def membership_index(self) -> LogIndex:
        return self._memberships[-1][0]

    @property
    def is_reconfigured(self) -> bool:
        """Whether the log, rather than the host, says who the members are."""
        return self.is_joined or self.membership.is_stored

    @property
    def is_sole_voter(self) -> bool:
        return self.membership.voters == (self.node,) and not self.membership.outgoing

    @property
    def may_campaign(self) -> bool:
        """Whether this member is a voter, or its removal is not committed yet.

        Until then, it may be the only one with a log that can win.
        """
        count = 2 if self.membership_index > self.commit_index else 1
        newest = self._memberships[-count:]
        return any(each.is_voter(self.node, self.incarnation) for _, each in newest)

    def join(self) -> None:
        """Forget the initial configuration: this blank member is entering a running group."""
        self.is_joined = self._is_hard_dirty = True
        self.logs_owed = {}
        self._initial = Membership()
        self._memberships = [(LogIndex(0), self._initial)]
        self._use_newest_membership()

    def _read_memberships(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if (membership := membership_in(entry.data)) is not None:
                # Of the committed configurations, only the newest is still needed.
                while len(self._memberships) > 1 and self._memberships[1][0] <= self.commit_index:
                    del self._memberships[0]
                self._memberships.append((entry.index, membership))
                self._use_newest_membership()

    def _drop_memberships_from(self, index: int) -> None:
        self._memberships = [each for each in self._memberships if each[0] < index]
        self._use_newest_membership()

    def _restore_membership(self, index: LogIndex, membership: Membership | None) -> None:
        self._memberships = [(index, membership or self._initial)]
        self._use_newest_membership()

    def _use_newest_membership(self) -> None:
        self.membership = self._memberships[-1][1]
        self.peers = tuple(peer for peer in self.membership.members if peer != self.node)
        if self.state is State.LEADER:
            self.progress = {
                peer: self.progress.get(peer) or Progress(self.log.last_index, self.now_s)
                for peer in self.peers
            }

    # ---- the log ------------------------------------------------------------------------

    def extend_log(self, entries: Sequence[Entry]) -> None:
        """Append `entries`, first truncating any that they conflict with."""
        first = entries[0].index
        if first <= self.log.last_index:
            if first <= self.commit_index:
                raise InvariantBroken(
                    "committed-is-kept", f"{self.node}: entry {first}, commit {self.commit_index}"
                )
            self.log.truncate_from(first)
            self._void_stability_from(first)
            self._drop_memberships_from(first)
        self.log.append(entries)
        self._read_memberships(entries)
        if self._unsaved_from is None or first < self._unsaved_from:
            self._unsaved_from = first
        self.effects.append(Appended(tuple(entries)))

    def install(self, snapshot: SnapshotMeta, membership: Membership | None) -> None:
        """Restart the log after a snapshot that the host has already saved durably."""
        self.log.restart_behind(snapshot)
        self._restore_membership(snapshot.index, membership)
        self._entry_writes.clear()
        self.stable_index = self.commit_index = self.applied_index = snapshot.index
        self._unsaved_snapshot = snapshot
        self._unsaved_from = None
        self.effects.append(Install(snapshot))

    def commit_to(self, index: int) -> None:
        if index > self.commit_index:
            self.commit_index = LogIndex(index)
            self.apply_committed()
            if self.logs_owed and self.log.term_at(index) == self.term:
                self.logs_owed = {}  # This log now has every committed entry.
                self._is_hard_outdated = True

    def apply_committed(self) -> None:
        """Emit `Apply` for the entries that are both committed and durable on this member.

        The state machine and its snapshots must never get ahead of the log on disk.
        """
        last = min(self.commit_index, self.stable_index)
        if last > self.applied_index:
            self.effects.append(Apply(self.log.slice(self.applied_index + 1, last)))
            self.applied_index = LogIndex(last)

    # ---- the disk -----------------------------------------------------------------------

    @property
    def is_vote_durable(self) -> bool:
        """Whether the current term, vote and incarnations are on disk."""
        return not self._is_hard_dirty and self._hard_write_id <= self._durable_id

    @property
    def disk_silent_s(self) -> float:
        """The age of the oldest unconfirmed write."""
        return self.now_s - self._asked[0][1] if self._asked else 0.0

    def persisted(self, write_id: int) -> bool:
        """Handle a confirmed write. Return whether `stable_index` advanced."""
        if write_id <= self._durable_id:
            return False
        if write_id > self._write_id:
            raise InvariantBroken(
                "writes-are-asked-for", f"{self.node}: {write_id} of {self._write_id}"
            )
        self._durable_id = write_id
        while self._asked and self._asked[0][0] <= write_id:
            self._asked.popleft()
        stable_before = self.stable_index
        while self._entry_writes and self._entry_writes[0][0] <= write_id:
            last = self._entry_writes.popleft()[1]
            self.stable_index = LogIndex(max(self.stable_index, last))
        for held in (self._held, self._held_soon):
            while held and held[0][0] <= write_id:
                self.effects.append(held.popleft()[1])
        if self.stable_index == stable_before:
            return False
        self.apply_committed()
        return True

    def flush(self) -> None:
        """End a step: request one write for all changes, then send or queue the replies."""
        first = self._unsaved_from
        if self._is_hard_dirty or first is not None or self._unsaved_snapshot is not None:
            self._write_id += 1
            self._asked.append((self._write_id, self.now_s))
            hard = None
            if self._is_hard_dirty or self._is_hard_outdated:
                hard = HardState(
                    term=self.term,
                    voted_for=self.voted_for,
                    incarnations=dict(self.incarnations),
                    logs_owed=self.logs_owed,
                    is_joined=self.is_joined,
                )
            if self._is_hard_dirty:
                self._hard_write_id = self._write_id
            entries: tuple[Entry, ...] = ()
            if first is not None:
                entries = self.log.slice(first, self.log.last_index)
                self._entry_writes.append([self._write_id, self.log.last_index])
            # Put it first, so that the disk works while the other effects are carried out.
            self.effects.insert(0, Persist(self._write_id, hard, entries, self._unsaved_snapshot))
            self._is_hard_dirty = self._is_hard_outdated = False
            self._unsaved_from = self._unsaved_snapshot = None
        if self._replies:
            self._release(self._replies, self._held, self._write_id)
        if self._replies_soon:
            self._release(self._replies_soon, self._held_soon, self._hard_write_id)

    def _release(
        self,
        replies: list[Send[Message]],
        held: deque[tuple[int, Send[Message]]],
        needed_id: int,
    ) -> None:
        """Send the replies now if the write `needed_id` is durable, or else hold them for it."""
        if needed_id <= self._durable_id:
            self.effects.extend(replies)
        else:
            held.extend((needed_id, each) for each in replies)
        replies.clear()

    def _void_stability_from(self, index: int) -> None:
        """Keep earlier writes from marking replaced entries, from `index` on, as stable.

        This matters even if an identical entry is removed and later appended again.
        """
        last = index - 1
        self.stable_index = LogIndex(min(self.stable_index, last))
        for write in self._entry_writes:
            write[1] = min(write[1], last)


def _owed_to(peers: Collection[NodeId], restored: Restored) -> dict[NodeId, tuple[Term, LogIndex]]:
    """Restore `logs_owed`, without the peers that an operator has removed since."""
    return {peer: end for peer, end in restored.hard.logs_owed.items() if peer in peers}


def _was_admitted(node: NodeId, restored: Restored) -> bool:
    """Whether the disk shows that this member was admitted.

    Admission records the member's own incarnation. Hand-written test histories lack that, so a term
    or a log also counts: neither changes before admission. The snapshot of term 0 on every new disk
    of a restored cluster does not count.
    """
    return (
        node in restored.hard.incarnations
        or restored.hard.term > 0
        or bool(restored.entries)
        or restored.snapshot.term > 0
        or restored.membership is not None
    )
