"""The acceptor and learner of Multi-Paxos: one promise, one vote per slot, and their storage.

The votes use the same write-ahead log as Raft. That log has no gaps, and overwriting an entry
truncates it, so an empty slot is stored as a vote of ballot 0 and each write includes every slot
after the first changed one. One write is in progress at a time; later changes form the next.

A *slot* is a position in the log, and a *vote* is the value that this member has accepted for it,
stored as an `Entry` whose term is the ballot. The *promise* is the lowest ballot that it still
accepts. A value is *chosen* once a majority has voted for it in one ballot.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from primacy.consensus.machine import Entry, HardState, Persist, SnapshotMeta
from primacy.consensus.raft.core import Restored
from primacy.consensus.raft.log import tail_start
from primacy.consensus.raft.timing import Limits
from primacy.model import LogIndex, NodeId, Term

GAP_MAX = 1024
"""The most empty slots that one vote may create. A member further behind catches up first."""


@dataclass(slots=True)
class _Changes:
    """What a write must store: the promise and incarnations, votes from a slot on, a snapshot."""

    has_hard_state: bool = False
    first_slot: float = math.inf
    """The first slot whose vote has changed, or infinity if none has."""
    snapshot: SnapshotMeta | None = None


_UNCHANGED = _Changes()


class Acceptor:
    """A member's votes. The slot numbers satisfy `base <= applied <= chosen <= received`."""

    def __init__(self, restored: Restored, limits: Limits) -> None:
        snapshot = restored.snapshot
        # A received snapshot reaches the disk before the promise to its sender does.
        self.promised = max(restored.hard.term, snapshot.term)
        self.incarnations = dict(restored.hard.incarnations)
        self.base = int(snapshot.index)
        """The slots up to here exist only in a snapshot."""
        self.applied = self.chosen = self.base
        self.received = self.base
        """Each slot up to here is known to be chosen or has a vote in the promised ballot."""
        self._votes = [entry for entry in restored.entries if entry.index > self.base]
        self._limits = limits
        self._unsaved = _Changes(
            has_hard_state=self.promised > restored.hard.term,
            snapshot=snapshot if self.base and not self._votes else None,
        )
        self._saving = _UNCHANGED
        """The changes of the write in progress, or `_UNCHANGED` itself if there is none."""
        self._write_id = 0
        self.saving_since_s = math.inf
        self._advance_received()

    @property
    def last(self) -> int:
        return self.base + len(self._votes)

    @property
    def durable(self) -> int:
        """The part of `received` that would survive a crash."""
        return int(min(self.received, self._unsaved.first_slot - 1, self._saving.first_slot - 1))

    @property
    def is_promise_durable(self) -> bool:
        return not (self._unsaved.has_hard_state or self._saving.has_hard_state)

    def votes(self, first: int, last: int) -> tuple[Entry, ...]:
        return tuple(self._votes[first - self.base - 1 : last - self.base])

    def page(self, first: int) -> tuple[Entry, ...]:
        """As many votes from slot `first` on as fit into one message."""
        votes = self.votes(first, first + self._limits.append_entries_max - 1)
        size_bytes = 0
        for count, vote in enumerate(votes):
            size_bytes += len(vote.data)
            if count and size_bytes > self._limits.append_bytes_max:
                return votes[:count]
        return votes

    def record_incarnation(self, node: NodeId, incarnation: str) -> None:
        self.incarnations[node] = incarnation
        self._unsaved.has_hard_state = True

    def promise(self, ballot: Term) -> None:
        self.promised = ballot
        self.received = self.chosen
        self._unsaved.has_hard_state = True

    def accept(self, first: int, values: Sequence[bytes]) -> tuple[Entry, ...]:
        """Vote for `values` in the promised ballot, and return the votes that are new."""
        if first > self.last + GAP_MAX:
            return ()
        new_votes = []
        for slot, value in enumerate(values, first):
            if slot <= self.received:
                continue
            self._unsaved.first_slot = min(self._unsaved.first_slot, slot, self.last + 1)
            # Fill any gap, and this slot itself, with the vote of ballot 0 that stands for no vote.
            while self.last < slot:
                self._votes.append(Entry(Term(0), LogIndex(self.last + 1), b""))
            new_votes.append(Entry(self.promised, LogIndex(slot), value))
            self._votes[slot - self.base - 1] = new_votes[-1]
        self._advance_received()
        return tuple(new_votes)

    def learn(self, chosen: int) -> None:
        """Mark slots as chosen, but only up to `received`: a later vote may hold a losing value."""
        self.chosen = max(self.chosen, min(chosen, self.received))

    def take_applicable(self) -> tuple[Entry, ...]:
        """The next chosen values. They wait for the disk, so no snapshot is ahead of the log."""
        entries = self.votes(self.applied + 1, max(self.applied, min(self.chosen, self.durable)))
        self.applied += len(entries)
        return entries

    def install(self, snapshot: SnapshotMeta) -> None:
        """Skip to a snapshot. Later votes stay, because they may be part of a majority."""
        del self._votes[: snapshot.index - self.base]
        self.base = self.applied = self.chosen = self.received = snapshot.index
        self._unsaved.snapshot, self._unsaved.first_slot = snapshot, self.base + 1
        self._advance_received()

    def compact(self, snapshot: SnapshotMeta) -> None:
        """Drop the votes that a snapshot covers, except for a tail for slow followers."""
        if self.base < snapshot.index <= self.applied:
            count = tail_start(
                self._votes,
                snapshot.index - self.base,
                entries_max=self._limits.trailing_entries,
                bytes_max=self._limits.trailing_bytes,
            )
            del self._votes[:count]
            self.base += count

    def next_write(self, now_s: float) -> Persist | None:
        """The write of all unsaved changes, or None if there are none or a write is in progress."""
        if self._saving is not _UNCHANGED or self._unsaved == _UNCHANGED:
            return None
        changes = self._saving = self._unsaved
        self._unsaved = _Changes()
        self.saving_since_s = now_s
        self._write_id += 1
        hard = None
        if changes.has_hard_state:
            hard = HardState(term=self.promised, incarnations=dict(self.incarnations))
        votes = self.votes(int(min(changes.first_slot, self.last + 1)), self.last)
        return Persist(self._write_id, hard, votes, changes.snapshot)

    def persisted(self, write_id: int) -> None:
        if write_id == self._write_id:
            self._saving = _UNCHANGED
            self.saving_since_s = math.inf

    def _advance_received(self) -> None:
        """Move `received` past the following slots that have a vote in the promised ballot."""
        while (
            self.received < self.last
            and self._votes[self.received - self.base].term == self.promised
        ):
            self.received += 1
