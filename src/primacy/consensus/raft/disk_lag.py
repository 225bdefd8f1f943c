"""Notices that a leader's own disk holds up the group. Raft and Multi-Paxos both use it.

A member applies only what it has synced, so a leader with a slow disk answers every request late,
even though the others have committed it. Clients give up long before that disk counts as hung.
"""

import math

from primacy.consensus.raft.timing import Timing

LATE_SYNCS = 2
"""How many syncs in a row must be late. A single one may be due to a pause of the process."""


class DiskLag:
    """Counts the late syncs of a leader. A member creates a new one each time it is elected."""

    def __init__(self, timing: Timing) -> None:
        self._late_after_s = timing.disk_lag_max_s
        self._durable = 0
        self._behind_since_s = math.inf
        self._late_syncs = 0

    def is_lasting(self, now_s: float, *, committed: int, durable: int) -> bool:
        """Note the indexes after a step, and return whether committed entries keep waiting."""
        is_late = now_s - self._behind_since_s >= self._late_after_s
        late_syncs = self._late_syncs + is_late
        if durable > self._durable:
            self._durable, self._behind_since_s = durable, math.inf
            self._late_syncs = late_syncs if is_late else 0
        if committed > durable:
            self._behind_since_s = min(self._behind_since_s, now_s)
        return is_late and late_syncs >= LATE_SYNCS
