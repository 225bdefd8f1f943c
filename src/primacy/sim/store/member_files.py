"""The simulated files of one store member, recovered by the same rules as `runtime/member/`.

Recovery truncates a torn write at the end of the log and refuses any other damage. It skips a
damaged snapshot if an older one is intact and the log reaches back to it.
"""

import random

from primacy.consensus.machine import Entry, HardState, Persist, SnapshotMeta
from primacy.consensus.raft.node import Restored
from primacy.errors import Corrupt, InvariantBroken
from primacy.model import LogIndex

ROT = b"\xff"
"""Appended to an entry's data to model corruption that fails its checksum."""


class MemberFiles:
    """The durable contents of one store disk."""

    def __init__(self, incarnation: str) -> None:
        self.incarnation = incarnation
        self.hard = HardState()
        """The term, the vote and the rest of the consensus state that must survive a crash."""
        self.entries: list[Entry] = []
        self.snapshot = SnapshotMeta()
        self.pieces: tuple[bytes, ...] = ()
        """The encoded contents of `snapshot`."""
        self.older: tuple[SnapshotMeta, tuple[bytes, ...]] = (SnapshotMeta(), ())
        """The previous snapshot, which is kept as a fallback."""
        self.rotten: set[LogIndex] = set()
        """Entries whose checksum is wrong."""
        self.is_snapshot_rotten = False

    def persist(self, write: Persist, received: dict[SnapshotMeta, tuple[bytes, ...]]) -> None:
        """Carry out one write of the consensus member. `received` has the snapshots from peers."""
        if write.hard is not None:
            self.hard = write.hard
        if write.snapshot is not None:
            self.entries.clear()
            if write.snapshot != self.snapshot:
                self._keep(write.snapshot, received[write.snapshot])
        if write.entries:
            first_index = write.entries[0].index
            log_start = self.entries[0].index if self.entries else LogIndex(self.snapshot.index + 1)
            if first_index > log_start + len(self.entries):
                raise InvariantBroken("log-is-dense", f"entry {first_index} does not fit the log")
            del self.entries[max(0, first_index - log_start) :]
            self.entries.extend(write.entries)

    def take_snapshot(self, meta: SnapshotMeta, pieces: tuple[bytes, ...]) -> None:
        """Store a peer's snapshot if it is newer, without changing the log yet."""
        if meta.index > self.snapshot.index:
            self._keep(meta, pieces)

    def save_snapshot(
        self, meta: SnapshotMeta, pieces: tuple[bytes, ...], *, trailing_entries: int
    ) -> None:
        """Store a snapshot of this member's own, and drop all but `trailing_entries` before it."""
        if meta.index <= self.snapshot.index:
            return
        self._keep(meta, pieces)
        while self.entries and self.entries[0].index < meta.index - trailing_entries:
            del self.entries[0]

    def _keep(self, meta: SnapshotMeta, pieces: tuple[bytes, ...]) -> None:
        self.older = (self.snapshot, self.pieces)
        self.snapshot = meta
        self.pieces = pieces

    # ---- damage and recovery

    def rot(self, rng: random.Random) -> str:
        """Corrupt a log entry or the newest snapshot, and describe which, if any."""
        if self.entries and (not self.pieces or rng.random() < 0.7):
            place = rng.randrange(len(self.entries))
            entry = self.entries[place]
            self.entries[place] = Entry(entry.term, entry.index, entry.data + ROT)
            self.rotten.add(entry.index)
            return f"entry {entry.index}"
        if self.pieces:
            self.is_snapshot_rotten = True
            return f"snapshot {self.snapshot.index}"
        return ""

    def restore(self) -> tuple[Restored, tuple[bytes, ...]]:
        """Return the recovered state and its snapshot's pieces, or raise `Corrupt`."""
        self.check()
        if self.is_snapshot_rotten:
            (self.snapshot, self.pieces), self.is_snapshot_rotten = self.older, False
        restored = Restored(self.hard, tuple(self.entries), self.snapshot, self.incarnation)
        return restored, self.pieces

    def check(self) -> None:
        """Raise `Corrupt` if the damage must prevent the member from starting."""
        hint = "Nothing was changed. Remove the directory and add this member again."
        if self.rotten:
            raise Corrupt(f"entry {min(self.rotten)} of the log is damaged", hint=hint)
        if not self.is_snapshot_rotten:
            return
        log_start = self.entries[0].index if self.entries else self.snapshot.index + 1
        # The older snapshot can take its place only if the log continues it without a gap.
        if self.older[0].index + 1 < log_start:
            raise Corrupt(
                f"snapshot {self.snapshot.index} is damaged, and no other matches the log",
                hint=hint,
            )
