"""Mutants of renewals in memory, and of the handling of stalled disks."""

from primacy.cluster.agent import Agent
from primacy.consensus.machine import Send
from primacy.consensus.raft.messages import Heartbeat
from primacy.coordination.embedded.member import StoreMember
from primacy.sim.store.member_host import SeenRaft


class LeavesAnyStall(SeenRaft):
    """The leader steps down over its disk, whether or not the others have one that works."""

    def step(self, now_s, event):
        core = self._core
        self._election._hung_disk.should_leave = lambda: (  # noqa: SLF001 - the planted bug.
            not core.is_sole_voter and core.disk_silent_s >= core.timing.disk_silence_max_s
        )
        return super().step(now_s, event)


class NeverLeavesItsDisk(SeenRaft):
    """The leader stays although only its own disk hangs."""

    def step(self, now_s, event):
        self._election.leave_if_disk_lags = lambda: None
        return super().step(now_s, event)


class CountsStalls(Agent):
    """Holds the time in which the store commits nothing against its database."""

    def __init__(self, **parts):
        super().__init__(**parts)
        self._stalls.discounted = lambda view, _: view


class NamesNoLease(StoreMember):
    """Confirms renewals through heartbeats that do not name them, so only the leader notes them."""

    def _with_renewals(self, effect):
        is_heartbeat = isinstance(effect, Send) and isinstance(effect.message, Heartbeat)
        return effect if is_heartbeat else super()._with_renewals(effect)
