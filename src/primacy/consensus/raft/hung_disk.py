"""Decides whether a leader whose disk hangs should step down.

An election needs syncs, so during a stall that the other disks share, it would only end the
confirmation of reads and renewals. The leader therefore tests those disks with an empty entry.

It does so once its oldest write has waited for the minimum and the maximum election timeout
together. If a quorum of the others syncs that entry within the minimum timeout, the leader steps
down and sends `TimeoutNow` to the voter with the longest log. Otherwise it stays and tries again.
Once its disk has hung for 40 s, it also gives way to a quorum that is slow.
"""

from primacy.consensus.raft.core import Core
from primacy.consensus.raft.replication import Replication

SHARED_STALL_MAX_S = 40.0
"""After this long, the leader also leaves to disks that may be too slow for an election."""


class HungDisk:
    """A member creates a new one each time it is elected."""

    def __init__(self, core: Core, replication: Replication) -> None:
        self._core = core
        self._replication = replication
        self._probe: tuple[int, float] | None = None
        """The index of the empty entry that the others have yet to sync, and its time."""
        self._next_test_s = 0.0

    def should_leave(self) -> bool:
        """Whether the leader should step down now. Call this after each of its steps.

        While the disk hangs, one call appends the empty entry, and a later one decides once a
        quorum has synced it.
        """
        core, timing = self._core, self._core.timing
        if core.is_sole_voter or core.disk_silent_s < timing.disk_silence_max_s:
            self._probe = None
            return False
        if self._probe is None:
            if core.now_s >= self._next_test_s:
                self._probe = self._replication.append_empty(), core.now_s
            return False
        index, appended_s = self._probe
        if self._replication.synced_index < index:
            return False
        self._probe = None
        self._next_test_s = core.now_s + timing.election_timeout_max_s
        is_quick = core.now_s - appended_s <= timing.election_timeout_min_s
        return is_quick or core.disk_silent_s >= SHARED_STALL_MAX_S
