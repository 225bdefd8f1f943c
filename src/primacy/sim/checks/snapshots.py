"""Checks of a store member's state machine.

A state restored from a snapshot must behave like the original, each write of a session must take
effect at one log index, and a lease must delete exactly its own keys. Snapshots that are far apart
are not compared, because that would cost as much as the run.
"""

from collections.abc import Callable

from primacy.consensus.machine import SnapshotMeta
from primacy.coordination.api import LeaseId, WatchBatch
from primacy.coordination.embedded.commands import Applied, Write, decoded
from primacy.coordination.embedded.kv import Kv
from primacy.coordination.embedded.leases import LeaseRecord
from primacy.errors import InvariantBroken
from primacy.model import LogIndex, Term

COMPARED_MAX = 50
"""Two snapshots are compared only if at most this many entries lie between them."""


class SeenKv(Kv):
    """The store's state machine with checks added. Each override calls the real method."""

    on_written: Callable[[Write, LogIndex], None] | None = None
    """Called for each write that changed the store."""
    on_expired: Callable[[LeaseRecord], None] | None = None
    """Called for each lease that expired."""
    _entries_since: list[tuple[LogIndex, Term, bytes, Applied]]
    """The entries applied since the last snapshot, each with its result."""
    _copy: Kv | None = None
    """The state restored from the last snapshot, or None if it is not to be compared."""

    def apply(self, index: LogIndex, term: Term, data: bytes) -> Applied:
        applied = super().apply(index, term, data)
        if applied.batch is not None and self.on_written is not None:
            command = decoded(data)
            if isinstance(command, Write):
                self.on_written(command, index)
        if self._copy is not None:
            self._entries_since.append((index, term, data, applied))
            if len(self._entries_since) > COMPARED_MAX:
                self._copy = None
        return applied

    def _expire(self, lease: LeaseId, renewal: LogIndex) -> Applied:
        """Report a lease to `on_expired` if this command really ends it."""
        record = self.leases.get(lease)
        applied = super()._expire(lease, renewal)
        if record is not None and self.leases.get(lease) is None and self.on_expired is not None:
            self.on_expired(record)
        return applied

    def _end(self, lease: LeaseId) -> WatchBatch | None:
        """Check that the end of a lease deletes exactly the keys that are bound to it."""
        bound_keys = {each.key for each in self._keys.frozen() if each.lease == lease}
        batch = super()._end(lease)
        deleted_keys = set() if batch is None else {change.key for change in batch.changes}
        if deleted_keys != bound_keys:
            detail = (
                f"the end of lease {lease} deleted {sorted(deleted_keys)}, but its keys were"
                f" {sorted(bound_keys)}"
            )
            raise InvariantBroken("a-lease-ends-with-its-keys", detail)
        return batch

    def compare(self, meta: SnapshotMeta, pieces: tuple[bytes, ...], *, term: Term | None) -> None:
        """Verify a new snapshot, or raise `InvariantBroken`. `term` is that of its last entry.

        `pieces` is the encoded snapshot. It must survive a round trip, and must equal the previous
        snapshot with the entries since then applied to it.
        """
        if term is not None and term != meta.term:
            raise _broken(f"{meta}: its last entry is of term {term}")
        copy = Kv.from_pieces(iter(pieces), ttl_min_s=self.ttl_min_s)
        if tuple(copy.freeze()) != pieces:
            raise _broken(f"{meta}: the restored state differs from the saved one")
        if self._copy is not None:
            self._check_replay(self._copy, meta, pieces)
        self._copy = copy
        self._entries_since = []

    def _check_replay(self, copy: Kv, meta: SnapshotMeta, pieces: tuple[bytes, ...]) -> None:
        """Replay the recorded entries on the previous snapshot, and compare all results."""
        for index, term, data, applied in self._entries_since:
            if (other := copy.apply(index, term, data)) != applied:
                raise _broken(f"entry {index}: {applied}, and {other} after a restart")
        if tuple(copy.freeze()) != pieces:
            raise _broken(f"{meta}: replaying from the previous snapshot gives a different state")


def _broken(detail: str) -> InvariantBroken:
    return InvariantBroken("a-snapshot-is-the-state", detail)
