"""The replicated lease table, and each member's local renewal times.

A lease may expire one ttl after the leader appended its last applied renewal, or noted a later one
in memory. An election, restart or snapshot can delay that but never advance it. This module only
finds expired leases; an `Expire` entry ends them. See docs/contributors/protocols/lease.md.

A renewal *in memory* is confirmed by a round of heartbeats instead of a log entry, as `renewals.py`
explains.
"""

import heapq
from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec

from primacy.consensus.machine import Entry
from primacy.consensus.membership import membership_in
from primacy.coordination.api import LeaseId
from primacy.coordination.embedded.commands import Expire
from primacy.coordination.embedded.limits import LEASE_KEYS_MAX
from primacy.coordination.embedded.renewals import NotedRenewals
from primacy.model import LogIndex

LEASES_MAX = 10_000


HEAP_SLACK = 64
"""The heap is rebuilt when its stale entries outnumber the leases by more than this."""


class LeaseRecord(msgspec.Struct, frozen=True):
    """The replicated state of a lease. Its keys refer to it through their `lease` field."""

    lease: LeaseId
    ttl_s: float
    renewal: LogIndex
    """The log index of the last applied renewal, or of the grant."""


class LeaseTable:
    """The leases and their keys, identical on all members that have applied the same entries."""

    def __init__(self) -> None:
        self._records: dict[LeaseId, LeaseRecord] = {}
        self._keys: dict[LeaseId, dict[str, None]] = {}

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[LeaseRecord]:
        return iter(self._records.values())

    def get(self, lease: LeaseId) -> LeaseRecord | None:
        return self._records.get(lease)

    def add(self, record: LeaseRecord) -> None:
        self._records[record.lease] = record
        self._keys[record.lease] = {}

    def renew(self, lease: LeaseId, at: LogIndex) -> LeaseRecord | None:
        """Record a renewal at log index `at`. Return None if the lease has ended."""
        record = self._records.get(lease)
        if record is None:
            return None
        renewed = LeaseRecord(lease, record.ttl_s, at)
        self._records[lease] = renewed
        return renewed

    def remove(self, lease: LeaseId) -> list[str]:
        """Remove a lease and return its keys, sorted so that all members agree on the order."""
        self._records.pop(lease, None)
        return sorted(self._keys.pop(lease, ()))

    def attach(self, lease: LeaseId, key: str) -> None:
        self._keys[lease][key] = None

    def detach(self, lease: LeaseId, key: str) -> None:
        self._keys[lease].pop(key, None)

    def has_capacity_for(
        self, lease: LeaseId, keys: Iterable[str], keys_max: int = LEASE_KEYS_MAX
    ) -> bool:
        attached_keys = self._keys[lease]
        return len(attached_keys) + sum(1 for key in keys if key not in attached_keys) <= keys_max


class LeaseStamps:
    """When this member appended each renewal, on its own monotonic clock. Never persisted."""

    def __init__(self, now_s: float, table: LeaseTable, entries: Sequence[Entry] = ()) -> None:
        """Treat every renewal recovered from the snapshot and the log as appended now."""
        # By log index for the entries that are not applied yet, and then by lease.
        self._appended_s: dict[LogIndex, float] = {}
        self._renewed_s: dict[LeaseId, float] = {}
        self._heap: list[tuple[float, LeaseId, LogIndex]] = []
        """Entries of (expiry time, lease, renewal). Outdated ones are skipped when popped."""
        self._proposed: dict[LeaseId, LogIndex] = {}
        """For each lease, the renewal whose expiry `ended` has already returned."""
        self._proposed_in_term: dict[LeaseId, LogIndex] = {}
        """Like `_proposed`, but for every expiry of this term that may be in the log."""
        self.noted = NotedRenewals(now_s)
        """The times of the renewals in memory that this member knows of."""
        self._table = table
        self.installed(now_s, table)
        self.appended(now_s, entries)

    def installed(self, now_s: float, table: LeaseTable) -> None:
        """Switch to a snapshot's lease table, treating all its leases as renewed now."""
        self._table = table
        self._renewed_s = {record.lease: now_s for record in table}
        self._proposed.clear()
        self._rebuild()

    def appended(self, now_s: float, entries: Sequence[Entry]) -> None:
        """Timestamp new entries, including those that replace an earlier one."""
        for entry in entries:
            self._appended_s[entry.index] = now_s
            # A majority of the new members may have missed earlier renewals in memory, so assume
            # that any lease has been renewed until now.
            if membership_in(entry.data) is not None:
                self.noted.unknown_until_s = now_s

    def applied(self, now_s: float, index: LogIndex, renewed: Sequence[LeaseId]) -> None:
        """Record that entry `index` was applied and renewed the leases in `renewed`."""
        stamp_s = self._appended_s.pop(index, now_s)  # Defaulting to now is never too early.
        for lease in renewed:
            self._renewed_s[lease] = stamp_s
            self._push(lease)
        if max(len(self._heap), len(self._proposed_in_term)) > 2 * len(self._table) + HEAP_SLACK:
            self._rebuild()
        if len(self.noted) > len(self._table) + HEAP_SLACK:
            # A lease's id is the index of its grant, so a higher one may not be applied yet.
            self.noted.forget(lambda lease: lease <= index and self._table.get(lease) is None)

    def lead(self, *, has_renewals_in_memory: bool) -> None:
        """Begin to end leases, now that all entries of earlier terms have been applied."""
        # Until `unknown_until_s`, any lease may have been renewed without this member's knowledge.
        if has_renewals_in_memory:
            unknown_s = self.noted.unknown_until_s
            self._renewed_s = {each: max(unknown_s, at_s) for each, at_s in self._renewed_s.items()}
        self._proposed_in_term.clear()
        self.propose_again()

    def may_renew_in_memory(self, lease: LeaseId) -> bool:
        """Whether the lease exists and no expiry of it has been proposed.

        Otherwise the renewal must go through the log, which decides which of the two comes first.
        """
        record = self._table.get(lease)
        return record is not None and self._proposed_in_term.get(lease) != record.renewal

    def ended(self, now_s: float) -> list[Expire]:
        """Return expiries for the leader to propose, each only once until `propose_again`."""
        expiries: list[Expire] = []
        while (end_s := self.next_end_s) is not None and end_s <= now_s:
            _, lease, renewal = heapq.heappop(self._heap)
            self._proposed[lease] = self._proposed_in_term[lease] = renewal
            expiries.append(Expire(lease, renewal))
        return expiries

    def propose_again(self) -> None:
        """Make `ended` repeat its results, since they may not have reached the log."""
        self._proposed.clear()
        self._rebuild()

    @property
    def next_end_s(self) -> float | None:
        """The time at which the next lease expires, if any."""
        while self._heap:
            end_s, lease, renewal = self._heap[0]
            record = self._table.get(lease)
            is_current = record is not None and record.renewal == renewal
            if record is not None and is_current and end_s >= self._end_s(record):
                return end_s
            heapq.heappop(self._heap)
            if is_current:
                self._push(lease)  # It has been renewed in memory since.
        return None

    def left_s(self, now_s: float) -> Mapping[int, float]:
        """Return the time left on each lease. It is negative while an expiry is pending."""
        return {record.lease: self._end_s(record) - now_s for record in self._table}

    def _end_s(self, record: LeaseRecord) -> float:
        return max(self._renewed_s[record.lease], self.noted.noted_s(record.lease)) + record.ttl_s

    def _push(self, lease: LeaseId) -> None:
        record = self._table.get(lease)
        if record is not None and self._proposed.get(lease) != record.renewal:
            heapq.heappush(self._heap, (self._end_s(record), lease, record.renewal))

    def _rebuild(self) -> None:
        self._renewed_s = {record.lease: self._renewed_s[record.lease] for record in self._table}
        self._proposed = self._still_valid(self._proposed)
        self._proposed_in_term = self._still_valid(self._proposed_in_term)
        self._heap.clear()
        for record in self._table:
            self._push(record.lease)

    def _still_valid(self, expiries: Mapping[LeaseId, LogIndex]) -> dict[LeaseId, LogIndex]:
        return {
            lease: renewal
            for lease, renewal in expiries.items()
            if (record := self._table.get(lease)) is not None and record.renewal == renewal
        }
