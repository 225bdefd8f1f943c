"""The in-memory Raft log: the entries after a compacted prefix.

Indices are consecutive and terms never decrease. Receiving entries that the log already has changes
nothing. The owner tracks what is durable and committed.
"""

from bisect import bisect_right
from collections.abc import Sequence

from primacy.consensus.machine import Entry, SnapshotMeta
from primacy.errors import InvariantBroken
from primacy.model import LogIndex, Term


def tail_start(entries: Sequence[Entry], end: int, *, entries_max: int, bytes_max: int) -> int:
    """Return the start of the longest suffix of `entries[:end]` that fits both limits."""
    start = end
    size_bytes = 0
    while start > max(0, end - entries_max):
        size_bytes += len(entries[start - 1].data)
        if size_bytes > bytes_max:
            break
        start -= 1
    return start


def _term_of(entry: Entry) -> int:
    return entry.term


class Log:
    """Consecutive entries after `base_index`, which is the last compacted index or 0."""

    __slots__ = ("_entries", "base_index", "base_term", "last_index")

    def __init__(self, snapshot: SnapshotMeta, entries: Sequence[Entry]) -> None:
        """Restore the log from its disk. Entries that do not continue the snapshot are dropped.

        If the entries overlap the snapshot, they are kept for lagging followers. The first of them
        then becomes the base, since the term before it is unknown.
        """
        self.base_index: LogIndex = snapshot.index
        self.base_term: Term = snapshot.term
        self._entries: list[Entry] = []
        if entries and _continues(snapshot, entries):
            if entries[0].index <= snapshot.index:
                self.base_index = entries[0].index
                self.base_term = entries[0].term
                entries = entries[1:]
            self._entries = list(entries)
        self.last_index = LogIndex(self.base_index + len(self._entries))

    @property
    def last_term(self) -> Term:
        return self._entries[-1].term if self._entries else self.base_term

    def term_at(self, index: int) -> Term | None:
        """Return the term at `index`, or None if it is past the end or compacted."""
        place = index - self.base_index
        if place == 0:
            return self.base_term
        if 0 < place <= len(self._entries):
            return self._entries[place - 1].term
        return None

    def slice(self, first: int, last: int) -> tuple[Entry, ...]:
        """Return entries `first` to `last` inclusive, all of which must be in the log."""
        return tuple(self._entries[first - self.base_index - 1 : last - self.base_index])

    def batch(self, first: int, *, entries_max: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return entries from `first` on, within both limits. The first may exceed `bytes_max`."""
        start = first - self.base_index - 1
        entries = self._entries[start : start + entries_max]
        size_bytes = 0
        for count, entry in enumerate(entries):
            size_bytes += len(entry.data)
            if size_bytes > bytes_max and count:
                return tuple(entries[:count])
        return tuple(entries)

    def append(self, entries: Sequence[Entry]) -> None:
        if entries:
            self._entries.extend(entries)
            self.last_index = entries[-1].index

    def new_of(self, entries: Sequence[Entry]) -> Sequence[Entry]:
        """Return `entries` from the first one that is missing or different here.

        They must follow an entry of this log. A fully matching batch yields nothing, so it never
        shortens the log.
        """
        if entries and entries[0].index == self.last_index + 1:
            return entries
        for count, entry in enumerate(entries):
            if self.term_at(entry.index) != entry.term:
                return entries[count:]
        return ()

    def truncate_from(self, index: int) -> None:
        """Remove the entry at `index` and all later ones."""
        if index <= self.base_index:
            raise InvariantBroken(
                "committed-is-kept", f"truncation at {index}, compacted up to {self.base_index}"
            )
        del self._entries[index - self.base_index - 1 :]
        self.last_index = LogIndex(self.base_index + len(self._entries))

    def compact(self, snapshot: SnapshotMeta, *, entries_max: int, bytes_max: int) -> None:
        """Discard the entries covered by `snapshot`, except for a tail within both limits."""
        covered = snapshot.index - self.base_index
        if covered > 0:
            self.compact_to(
                self.base_index
                + tail_start(self._entries, covered, entries_max=entries_max, bytes_max=bytes_max)
            )

    def compact_to(self, index: int) -> None:
        """Discard the entries up to `index`, which a snapshot must cover."""
        place = index - self.base_index
        if place > 0:
            self.base_term = self._entries[place - 1].term
            self.base_index = LogIndex(index)
            del self._entries[:place]

    def restart_behind(self, snapshot: SnapshotMeta) -> None:
        """Discard all entries and continue after `snapshot`."""
        self._entries.clear()
        self.base_index = snapshot.index
        self.base_term = snapshot.term
        self.last_index = snapshot.index

    def last_not_above(self, index: int, term: int) -> tuple[LogIndex, Term]:
        """Find the last entry up to `index` whose term is at most `term`, or else the base.

        A log with `term` at `index` cannot match this one beyond that entry. After a rejected
        append, this skips the conflicting entries in one step.
        """
        count = min(index, self.last_index) - self.base_index
        if count > 0:
            place = bisect_right(self._entries, term, 0, count, key=_term_of)
            if place:
                entry = self._entries[place - 1]
                return entry.index, entry.term
        return self.base_index, self.base_term


def _continues(snapshot: SnapshotMeta, entries: Sequence[Entry]) -> bool:
    """Whether the entries directly follow the snapshot, or overlap it and match its last term."""
    if entries[0].index > snapshot.index:
        if entries[0].index != snapshot.index + 1:
            raise InvariantBroken(
                "log-is-dense", f"snapshot {snapshot.index}, first entry {entries[0].index}"
            )
        return True
    if entries[-1].index < snapshot.index:
        return False
    return entries[snapshot.index - entries[0].index].term == snapshot.term
