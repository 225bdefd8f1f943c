"""Raft's safety properties, and two checkers for tests and the simulator.

`check_group` compares the members' current logs. `RaftHistory` observes every step, so it can also
check that data was durable when it was acknowledged. It relies on effects and disk replies, not on
a member's own record of what is durable.

An *incarnation* is the random identity of one member's disk. A *configuration* (`Membership`) lists
the voters, and `is_stored` if it comes from a log entry. While it changes by *joint consensus*,
`outgoing` has the former voters, and a commit needs a majority of both lists.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from primacy.consensus.machine import (
    Appended,
    Apply,
    Effect,
    Entry,
    Event,
    Install,
    Persist,
    Persisted,
    ReadIndex,
    ReadReady,
    Send,
)
from primacy.consensus.membership import Membership, membership_in
from primacy.consensus.quorum import majority_of
from primacy.consensus.raft.messages import AppendReply, Message, VoteReply, VoteRequest
from primacy.consensus.raft.node import Raft, State
from primacy.errors import InvariantBroken
from primacy.model import LogIndex, NodeId, Term


@dataclass(frozen=True, slots=True)
class Invariant:
    name: str
    scope: str
    """Whom the property concerns: the whole group, or a single member, voter or leader."""
    statement: str
    source: str


INVARIANTS = (
    Invariant("election-safety", "group", "a term has at most one leader", "Raft, figure 3"),
    Invariant("one-vote-per-term", "voter", "a node votes once per term", "Raft, 5.2"),
    Invariant("leader-append-only", "leader", "a leader only appends", "Raft, figure 3"),
    Invariant("log-matching", "group", "same index and term: same prefix", "Raft, figure 3"),
    Invariant("leader-completeness", "group", "committed: in later leaders", "Raft, figure 3"),
    Invariant("state-machine-safety", "group", "one entry for each index", "Raft, figure 3"),
    Invariant("apply-in-order", "member", "applied once, without a gap", "Raft, 5.3"),
    Invariant("commit-monotonic", "member", "a commit index never falls", "Raft, figure 2"),
    Invariant("commit-follows-leader", "group", "no commit before a leader's", "Raft, 5.3"),
    Invariant("commit-has-majority", "group", "committed: durable on a majority", "Raft, 5.4.2"),
    Invariant("configuration-follows-log", "member", "the newest one applies", "thesis, 4.1"),
    Invariant("configurations-overlap", "group", "voters change by a joint step", "thesis, 4.3"),
    Invariant("one-change-at-a-time", "leader", "the last change is committed", "thesis, 4.1"),
    Invariant("commit-by-own-term", "leader", "no older term is counted", "Raft, 5.4.2"),
    Invariant("durable-before-acknowledged", "member", "first the disk", "Raft, figure 2"),
    Invariant("durable-before-applied", "member", "no state ahead of its log", "Raft, 7"),
    Invariant("reads-are-current", "group", "a read sees all committed before it", "thesis, 6.4"),
)
"""The invariants that `RaftHistory` checks.

`raft.core`, `raft.log` and `raft.node` check some of them too, as well as `committed-is-kept`,
`log-is-dense` and `writes-are-asked-for`.
"""


def check_group(members: Collection[Raft]) -> None:
    """Check election safety, log matching and equal committed prefixes in the current state."""
    leader_of: dict[int, NodeId] = {}
    for member in members:
        if member.state is State.LEADER:
            other = leader_of.setdefault(member.term, member.node)
            _require("election-safety", other == member.node, f"{other}, {member}")
    ordered = sorted(members, key=lambda member: member.node)
    for place, one in enumerate(ordered):
        for other_member in ordered[place + 1 :]:
            _check_pair(one, other_member)


def _check_pair(one: Raft, other: Raft) -> None:
    """Check that two logs never agree again after they differ, and differ only if uncommitted."""
    first = max(one.log.base_index, other.log.base_index) + 1
    last = min(one.last_index, other.last_index)
    committed = min(one.commit_index, other.commit_index)
    if first > last:
        return
    ours = one.log.slice(first, last)
    theirs = other.log.slice(first, last)
    has_parted = False
    for a, b in zip(ours, theirs, strict=True):
        where = f"{one.node}, {other.node} at {a.index}"
        if a.term == b.term:
            _require("log-matching", not has_parted and a.data == b.data, where)
        else:
            has_parted = True
            _require("state-machine-safety", a.index > committed, where)


class _Watched:
    """The observed state of one member since it last started."""

    __slots__ = (
        "applied",
        "commit",
        "hard_term",
        "hard_vote",
        "last",
        "led_term",
        "term",
        "vote",
        "was_leader",
        "writes",
    )

    def __init__(self, member: Raft) -> None:
        self.commit: int = member.commit_index
        self.applied: int = member.applied_index
        self.last: int = member.last_index
        self.led_term = -1
        """The last term in which it was seen as the leader, or -1."""
        self.was_leader = False
        """Whether it led before the current step, in which it can both commit and step down."""
        self.term = self.hard_term = int(member.term)
        """Its term and vote in memory. The `hard_` ones are those that its disk has confirmed."""
        self.vote = self.hard_vote = member.voted_for
        self.writes: list[Persist] = []
        """The writes that it has requested and its disk has not confirmed yet."""

    def is_kept_by(self, member: Raft) -> bool:
        """Whether the restarted member still has the term and vote that its disk confirmed."""
        if member.term != self.hard_term:
            return member.term > self.hard_term
        return self.hard_vote is None or member.voted_for == self.hard_vote


class _Disk:
    """What one member's disk has confirmed as durable: its entries' terms and its snapshot."""

    __slots__ = ("_first", "_terms", "snapshot")

    def __init__(self) -> None:
        self.snapshot = 0
        """The last index covered by a snapshot."""
        self._first = 1
        self._terms: list[int] = []
        """The term of each entry, from the index `_first` on."""

    @property
    def last(self) -> int:
        return max(self.snapshot, self._first + len(self._terms) - 1)

    def take(self, write: Persist) -> None:
        """Apply a durable write, whose entries replace the log from their first index on."""
        if write.snapshot is not None:
            self.snapshot = max(self.snapshot, write.snapshot.index)
            self._terms = []
        self.put(write.entries)

    def put(self, entries: Sequence[Entry]) -> None:
        if not entries:
            return
        place = entries[0].index - self._first
        if not self._terms or place < 0:
            self._first = entries[0].index
            place = 0
        self._terms[place:] = [entry.term for entry in entries]

    def holds(self, index: int, term: int) -> bool:
        place = index - self._first
        is_in_log = 0 <= place < len(self._terms) and self._terms[place] == term
        return is_in_log or index <= self.snapshot

    def lacks_after(self, earlier: _Disk, unanswered: Sequence[Persist]) -> int | None:
        """Like `lacks_of`, but allow for any prefix of `unanswered` having reached the disk.

        Modifies `earlier`.

        `unanswered` are the writes that were requested but not confirmed before the restart. They
        may have replaced confirmed entries, which is then no loss.
        """
        first = lost = self.lacks_of(earlier)
        for write in unanswered:
            if lost is None:
                return None
            earlier.take(write)
            lost = self.lacks_of(earlier)
        return None if lost is None else first

    def lacks_of(self, earlier: _Disk) -> int | None:
        """Return the first index of `earlier` that is missing or different here, if any."""
        for place, term in enumerate(earlier._terms):
            index = earlier._first + place
            if index > self.snapshot and not self.holds(index, term):
                return index
        return None


class RaftHistory:
    """Call `started` for each (re)start of a member and `observe` after each of its steps."""

    def __init__(self, voters: Collection[NodeId]) -> None:
        self._initial = Membership(tuple(sorted(voters)))
        self._configurations: dict[tuple[int, int], tuple[int, Membership]] = {}
        """(index, term) -> the newest stored configuration up to that entry, and its index."""
        self._incarnations: dict[_Disk, str] = {}
        self._watched: dict[NodeId, _Watched] = {}
        self._leader_of: dict[int, NodeId] = {}
        self._vote_of: dict[tuple[int, NodeId], NodeId] = {}
        self._entries: dict[tuple[int, int], tuple[int, bytes]] = {}
        """Maps (index, term) to the previous entry's term and this entry's data."""
        self._disks: dict[NodeId, _Disk] = {}
        self._replaced: list[tuple[NodeId, _Disk]] = []
        """Replaced disks, whose acknowledgements may still be in flight."""
        self._committed: dict[int, tuple[int, int]] = {}
        """Term of a leader -> (index, term) of the last entry that it committed."""
        self._applied: dict[int, Entry] = {}
        self._reads: dict[tuple[NodeId, int], int] = {}
        """By member and read id, the highest commit index when the read was requested."""
        self.commit_index = 0
        """The highest commit index of any leader."""

    def started(self, member: Raft) -> None:
        """Record a member's start, and check that it restored everything its disk confirmed."""
        before = self._watched.get(member.node)
        self._watched[member.node] = _Watched(member)
        name = "durable-before-acknowledged"
        if before is not None:
            holds = before.is_kept_by(member)
            _require(name, holds, f"{member}: a term or a vote was lost from its disk")
        entries = member.log.slice(member.log.base_index + 1, member.last_index)
        self._note_entries(member, entries)
        disk = _Disk()
        earlier = self._disks.get(member.node)
        disk.snapshot = int(member.log.base_index)
        disk.put(entries)
        self._disks[member.node] = disk
        self._incarnations[disk] = member.incarnation
        unanswered = [] if before is None else before.writes
        lost = None if earlier is None else disk.lacks_after(earlier, unanswered)
        detail = f"{member}: its disk lost {lost} after reporting it durable"
        _require(name, lost is None, detail)

    def applied_term(self, index: LogIndex) -> Term:
        """Return the term of the entry that any member applied at `index`."""
        return self._applied[index].term

    def disk_replaced(self, node: NodeId) -> None:
        """Record that `node` has lost its disk and received a new one."""
        self._watched.pop(node, None)
        gone = self._disks.pop(node, None)
        if gone is not None:
            self._replaced.append((node, gone))

    def observe(
        self,
        member: Raft,
        effects: Sequence[Effect[Message]],
        event: Event[Message] | None = None,
    ) -> None:
        """Check one step of `member`.

        Pass `event` at least for `Persisted` and `ReadIndex`, so that durability and reads can be
        tracked.
        """
        watched = self._watched.get(member.node)
        if watched is None:
            self.started(member)
            watched = self._watched[member.node]
        if isinstance(event, Persisted):
            self._on_persisted(member.node, watched, event.write_id)
        elif isinstance(event, ReadIndex):
            self._reads[member.node, event.read_id] = self.commit_index
        if (member.term, member.voted_for) != (watched.term, watched.vote):
            holds = member.term > watched.term or watched.vote is None
            detail = f"{member} voted for {watched.vote}, and now for {member.voted_for}"
            _require("one-vote-per-term", holds, detail)
            watched.term = int(member.term)
            watched.vote = member.voted_for
        for effect in effects:
            self._on_effect(member, watched, effect)
        if self._configurations:
            expected = self._configuration_of(member)
            used = member.membership
            if (expected.is_stored or used.is_stored) and used != expected:
                raise InvariantBroken("configuration-follows-log", f"{member} uses {used}")
        if member.state is State.LEADER:
            self._on_leader(member, watched)
        if member.commit_index != watched.commit:
            self._on_commit(member, watched)
        watched.was_leader = member.state is State.LEADER
        watched.last = member.last_index

    def _on_effect(self, member: Raft, watched: _Watched, effect: Effect[Message]) -> None:
        match effect:
            case Send(to, message):
                self._on_send(member, watched, to, message)
            case Persist():
                watched.writes.append(effect)
            case Appended(entries):
                is_leading = member.state is State.LEADER and watched.led_term == member.term
                first = entries[0].index
                if is_leading and first <= watched.last:
                    raise InvariantBroken("leader-append-only", f"{member} rewrites {first}")
                self._note_entries(member, entries)
            case Apply(entries):
                self._on_apply(member, watched, entries)
            case Install(meta):
                holds = meta.index >= watched.applied
                _require("apply-in-order", holds, f"{member} installs {meta.index}")
                watched.applied = meta.index
            case ReadReady(read_id, index):
                asked_at = self._reads.pop((member.node, read_id), 0)
                _require("reads-are-current", index >= asked_at, f"{member}: {index}, {asked_at}")
            case _:
                pass

    def _on_send(self, member: Raft, watched: _Watched, to: NodeId, message: Message) -> None:
        """Check that an acknowledgement or a vote was on disk before it was sent."""
        name = "durable-before-acknowledged"
        node = member.node
        # A disk that joined later is a different voter, even under a name that has voted.
        voter = NodeId(f"{node}#{member.incarnation}") if member.is_joined else node
        if isinstance(message, AppendReply):
            index = message.match_index
            term = member.log.term_at(index)
            if message.term == member.term and term is not None:
                disk = self._disks.get(node)
                if index and (disk is None or not disk.holds(index, term)):
                    raise InvariantBroken(name, f"{member} acknowledges {index}")
        elif isinstance(message, VoteReply) and message.is_granted:
            self._vote(voter, message.term, to)
            holds = (watched.hard_term, watched.hard_vote) == (message.term, to)
            _require(name, holds or watched.hard_term > message.term, f"{member} votes for {to}")
        elif isinstance(message, VoteRequest):
            self._vote(voter, message.term, node)
            holds = (watched.hard_term, watched.hard_vote) == (message.term, node)
            _require(name, holds or watched.hard_term > message.term, f"{member} campaigns")

    def _vote(self, voter: NodeId, term: int, candidate: NodeId) -> None:
        """Record a vote, and check that the voter has given no other in this term."""
        first = self._vote_of.setdefault((term, voter), candidate)
        _require("one-vote-per-term", first == candidate, f"{voter}: {first}, {candidate}, {term}")

    def _on_persisted(self, node: NodeId, watched: _Watched, write_id: int) -> None:
        writes = watched.writes
        while writes and writes[0].write_id <= write_id:
            write = writes.pop(0)
            if write.hard is not None:
                watched.hard_term = write.hard.term
                watched.hard_vote = write.hard.voted_for
            self._disks.setdefault(node, _Disk()).take(write)

    def _note_entries(self, member: Raft, entries: Sequence[Entry]) -> None:
        """Check that an index and term always have the same data and the same preceding term."""
        if not entries:
            return
        prev_term = member.log.term_at(entries[0].index - 1) or 0
        for entry in entries:
            value = (int(prev_term), entry.data)
            if self._entries.setdefault((entry.index, entry.term), value) != value:
                raise InvariantBroken("log-matching", f"{member} at {entry.index}")
            self._note_configuration(entry, prev_term)
            prev_term = entry.term

    def _note_configuration(self, entry: Entry, prev_term: int) -> None:
        """Record the configuration in effect at an entry, and check any change that it makes."""
        # The index is 0 while the initial configuration applies.
        index, old = self._configurations.get((entry.index - 1, prev_term), (0, self._initial))
        new = membership_in(entry.data)
        if new is not None:
            detail = f"{new} at {entry.index} follows {old} at {index}"
            _require("one-change-at-a-time", index <= self.commit_index, detail)
            _require("configurations-overlap", old.voters == (new.outgoing or new.voters), detail)
            self._configurations[entry.index, entry.term] = (entry.index, new)
        elif index:
            self._configurations[entry.index, entry.term] = (index, old)

    def _configuration_of(self, member: Raft) -> Membership:
        end = (member.last_index, member.log.last_term)
        return self._configurations.get(end, (0, self._initial))[1]

    def _on_apply(self, member: Raft, watched: _Watched, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if entry.index != watched.applied + 1:
                detail = f"{member}: {entry.index} behind {watched.applied}"
                raise InvariantBroken("apply-in-order", detail)
            watched.applied = entry.index
            if self._applied.setdefault(entry.index, entry) != entry:
                raise InvariantBroken("state-machine-safety", f"{member} at {entry.index}")
        last = entries[-1]
        disk = self._disks.get(member.node)
        # Otherwise a snapshot could be ahead of the log that a restart recovers.
        if disk is not None and not disk.holds(last.index, last.term):
            detail = f"{member}: {last.index} is not on its disk"
            raise InvariantBroken("durable-before-applied", detail)

    def _on_leader(self, member: Raft, watched: _Watched) -> None:
        """Check that a new leader is the only one of its term, and has all committed entries."""
        if watched.led_term == member.term:
            return
        watched.led_term = member.term
        first = self._leader_of.setdefault(member.term, member.node)
        _require("election-safety", first == member.node, f"{first}, {member}")
        for term, (index, entry_term) in self._committed.items():
            if term < member.term and index > member.log.base_index:
                holds = member.log.term_at(index) == entry_term
                _require("leader-completeness", holds, f"{member} lacks {index} of {entry_term}")

    def _on_commit(self, member: Raft, watched: _Watched) -> None:
        """Check a new commit index.

        A follower must not be ahead of all leaders. A leader may commit only an entry of its own
        term that a majority of disks holds, and during joint consensus a majority of each half.
        """
        index = int(member.commit_index)
        if index <= watched.commit:
            raise InvariantBroken("commit-monotonic", f"{member}: {index}")
        watched.commit = index
        has_led = watched.was_leader or member.state is State.LEADER
        if not has_led or watched.led_term != member.term:
            if index > self.commit_index:
                detail = f"{member}: {index}, {self.commit_index}"
                raise InvariantBroken("commit-follows-leader", detail)
            return
        term = member.log.term_at(index)
        if term is None:
            return  # Compacted in the same step. It was checked when it was applied.
        if term != member.term:
            raise InvariantBroken("commit-by-own-term", f"{member}: {index} of term {term}")
        disks = (*self._disks.items(), *self._replaced)
        group = self._configuration_of(member)
        holders = {
            node
            for node, disk in disks
            if disk.holds(index, term) and group.is_voter(node, self._incarnations.get(disk, ""))
        }
        halves = [half for half in (group.voters, group.outgoing) if half]
        if any(len(holders.intersection(half)) < majority_of(len(half)) for half in halves):
            raise InvariantBroken("commit-has-majority", f"{member}: {index} on {sorted(holders)}")
        self._committed[member.term] = (index, int(term))
        self.commit_index = max(self.commit_index, index)


def _require(name: str, holds: bool, detail: str) -> None:  # noqa: FBT001 - the condition.
    """Check an invariant. Hot paths use `if` instead, to avoid formatting `detail`."""
    if not holds:
        raise InvariantBroken(name, detail)
