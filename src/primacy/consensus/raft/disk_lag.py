"""Notices that a leader's own disk holds up the group. Raft and Multi-Paxos both use it.

A member applies only what it has synced, so a leader with a slow disk answers every request late,
even though the others have committed it. Clients give up long before that disk counts as hung.

The disk *lags* if entries that a quorum of the others has synced wait for two of its syncs in a
row, each time for 0.4 s or a tenth of the lease, whichever is shorter. The leader then leaves as it
does for lossy links (`bridging.py`), even if it is the primary's member.

It stays unless the others commit within 1/20 of the lease. A group can serve requests on disks that
are too slow for an election, which needs two syncs in a row within one timeout.
"""

import math

from primacy.consensus.raft.timing import Timing

LATE_SYNCS = 2
"""How many syncs in a row must be late. A single one may be due to a pause of the process."""


class DiskLag:
    """Counts the late syncs of a leader. A member creates a new one each time it is elected."""

    def __init__(self, timing: Timing) -> None:
        self._timing = timing
        self._last_index = self._durable_index = 0
        self._timed_entry: tuple[int, float] | None = None
        """The index of the entry whose commit is being timed, and when it was appended."""
        self._commit_took_s = math.inf
        self._behind_since_s = math.inf
        """Since when committed entries have waited for the current sync, or infinity."""
        self._late_syncs = 0

    def is_lasting(self, now_s: float, *, last: int, committed: int, durable: int) -> bool:
        """Note the indexes after a step, and return whether another member would lead better.

        The three indexes are the end of the log, what a quorum has synced, and what the leader has.
        """
        commit_s, timing = self._commit_time_s(now_s, last, committed), self._timing
        # Disks of equal speed that sync at different moments lag by up to one commit.
        lag_s = now_s - self._behind_since_s - commit_s
        is_late = commit_s <= timing.quick_commit_s and lag_s >= timing.disk_lag_max_s
        late_syncs = self._late_syncs + is_late
        if durable > self._durable_index:
            self._durable_index, self._behind_since_s = durable, math.inf
            self._late_syncs = late_syncs if is_late else 0
        if committed > durable:
            self._behind_since_s = min(self._behind_since_s, now_s)
        return is_late and late_syncs >= LATE_SYNCS

    def _commit_time_s(self, now_s: float, last: int, committed: int) -> float:
        """Time one new entry after another, and return how long a commit currently takes.

        That is the time which the last timed entry took, or the age of the one being timed if that
        is greater.
        """
        # The timed entry, a pair of its index and its time, has been committed.
        if self._timed_entry is not None and committed >= self._timed_entry[0]:
            self._commit_took_s, self._timed_entry = now_s - self._timed_entry[1], None
        if self._timed_entry is None and last > self._last_index:
            self._timed_entry = (last, now_s)
        self._last_index = last
        return max(self._commit_took_s, now_s - self._timed_entry[1] if self._timed_entry else 0.0)
