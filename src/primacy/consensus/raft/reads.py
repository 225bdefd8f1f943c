"""Linearizable reads without a log write (ReadIndex, thesis 6.4).

A read completes when a quorum has answered a round of heartbeats that started after it, and the
leader has committed an entry of its own term. It does not depend on clocks.

Each read records the commit index, and concurrent reads share a round.
"""

from primacy.consensus.machine import ReadReady, Refused
from primacy.consensus.raft.core import Core, State
from primacy.consensus.raft.replication import Replication
from primacy.model import LogIndex, NodeId


class Reads:
    """Batches reads: those that arrive during one heartbeat round share the next."""

    def __init__(self, core: Core, replication: Replication) -> None:
        self._core = core
        self._replication = replication
        self._waiting: list[int] = []
        self._confirming: list[int] = []
        """The reads that wait for the heartbeat round `_round`, and are then served at `_index`."""
        self._round = 0
        self._index = LogIndex(0)

    def ask(self, read_id: int) -> None:
        limit = self._core.limits.reads_waiting_max
        if len(self._waiting) >= limit:
            reason = f"{limit} reads wait to be confirmed"
            self._core.effects.append(Refused(read_id, self._core.node, reason))
            return
        self._waiting.append(read_id)
        self._start()

    def settle(self) -> None:
        """Complete confirmed reads after a step, or refuse all reads if leadership was lost."""
        if not self._waiting and not self._confirming:
            return
        core = self._core
        if core.state is not State.LEADER:
            self._refuse_all()
            return
        if self._confirming:
            rounds = {peer: progress.round_answered for peer, progress in core.progress.items()}
            rounds[core.node] = self._replication.round
            if core.membership.reached(rounds) >= self._round:
                core.effects += [ReadReady(read_id, self._index) for read_id in self._confirming]
                self._confirming = []
        self._start()

    def _start(self) -> None:
        """Begin a round for the waiting reads, if none is running and this term has a commit."""
        core, replication = self._core, self._replication
        if self._confirming or not self._waiting:
            return
        if core.commit_index < replication.term_start_index:
            return
        self._confirming, self._waiting = self._waiting, []
        self._index = core.commit_index
        if not core.is_sole_voter:
            replication.heartbeat()
        self._round = replication.round

    def _refuse_all(self) -> None:
        core = self._core
        leader: NodeId | None = core.leader
        for read_id in self._confirming + self._waiting:
            core.effects.append(Refused(read_id, leader, "this member no longer leads"))
        self._confirming = []
        self._waiting = []
