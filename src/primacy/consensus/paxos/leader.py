"""Phase 2 of Multi-Paxos: a stable leader proposes values and confirms reads in one ballot.

A read waits until the slots recovered in phase 1 are chosen and a majority has answered a
heartbeat sent after the read arrived. It therefore depends on no clock.

Proposals go to each follower in `Accept` messages, several at a time, and a slot is chosen once a
majority reports it as durable. Heartbeats are numbered in *rounds*. A follower's reply names the
first slot that it has missed, and the leader sends again from there, or sends a snapshot if that
slot has been compacted.

A *slot* is a position in the log, and a *ballot* one leader's term. `acceptor` is this member's own
log: its slots up to `base` are compacted, those up to `chosen` decided, and `last` is the highest.
Messages and other effects are appended to `group.effects`.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from primacy.consensus import machine
from primacy.consensus.machine import (
    Appended,
    Propose,
    ReadReady,
    Refused,
    SendSnapshot,
    SnapshotSent,
)
from primacy.consensus.paxos.acceptor import Acceptor
from primacy.consensus.paxos.candidate import NO_OP
from primacy.consensus.paxos.group import Group
from primacy.consensus.paxos.messages import Accept, Accepted, Chosen, Heartbeat, HeartbeatReply
from primacy.consensus.quorum import heard_by_majority_s, reached_by_majority
from primacy.consensus.raft.timing import Limits
from primacy.model import LogIndex, NodeId


@dataclass(slots=True)
class _Follower:
    next_slot: int
    heard_at_s: float
    durable: int = 0
    """It has durably accepted every slot up to here."""
    round: int = 0
    """The latest round of heartbeats that it has answered."""
    rewound_in_round: int = 0
    """Replies up to this round describe a loss that has already been handled."""
    is_receiving_snapshot: bool = False
    inflight: deque[tuple[int, int]] = field(default_factory=deque)
    """The last slot and the size in bytes of each unanswered `Accept`."""


class Leader:
    """The proposer of the ballot that `acceptor` has promised, until a higher one appears."""

    def __init__(
        self, group: Group, acceptor: Acceptor, limits: Limits, recovered: list[bytes], now_s: float
    ) -> None:
        """`recovered` has the values that phase 1 found for the slots after the chosen ones."""
        self._group = group
        self._acceptor = acceptor
        self._limits = limits
        self._ballot = acceptor.promised
        self._followers = {peer: _Follower(acceptor.chosen + 1, now_s) for peer in group.peers}
        self._unchosen_bytes = self._round = self._read_round = 0
        # Reads wait for the next round to begin, and are then being confirmed by `_read_round`.
        self._waiting_reads: list[int] = []
        self._confirming_reads: list[int] = []
        # The final no-op shows the store when this ballot has taken effect.
        self._propose(acceptor.chosen + 1, [*recovered, NO_OP])
        self._recovered_through = acceptor.last

    def heard_at_s(self, *, without: NodeId) -> dict[NodeId, float]:
        return {name: each.heard_at_s for name, each in self._followers.items() if name != without}

    def majority_heard_at_s(self, now_s: float) -> float:
        return heard_by_majority_s([now_s, *(each.heard_at_s for each in self._followers.values())])

    def propose(self, proposal: Propose) -> None:
        limit = self._limits.uncommitted_bytes_max
        if self._unchosen_bytes and self._unchosen_bytes + sum(map(len, proposal.commands)) > limit:
            self._refuse(proposal.proposal_id, f"over {limit} bytes are waiting to be chosen")
        elif NO_OP in proposal.commands:
            self._refuse(proposal.proposal_id, "a command must not be empty")
        else:
            first = LogIndex(self._acceptor.last + 1)
            self._group.effects.append(machine.Accepted(proposal.proposal_id, self._ballot, first))
            self._propose(first, proposal.commands)

    def read(self, read_id: int) -> None:
        if len(self._waiting_reads) < self._limits.reads_waiting_max:
            self._waiting_reads.append(read_id)
        else:
            self._refuse(read_id, f"{len(self._waiting_reads)} reads are already waiting")

    def resign(self) -> None:
        for read_id in self._confirming_reads + self._waiting_reads:
            self._group.effects.append(Refused(read_id, None, "this member is no longer leader"))

    def heartbeat(self) -> None:
        self._round += 1
        for peer, each in self._followers.items():
            beat = Heartbeat(self._ballot, self._acceptor.chosen, self._round, each.next_slot - 1)
            self._group.send(peer, beat)

    def on_reply(self, peer: NodeId, reply: Accepted | HeartbeatReply, now_s: float) -> None:
        """Note a follower's progress, go back if it reports a gap, and send it more."""
        follower = self._followers[peer]
        follower.heard_at_s = now_s
        follower.durable = max(follower.durable, reply.durable)
        follower.next_slot = max(follower.next_slot, reply.durable + 1)
        while follower.inflight and follower.inflight[0][0] <= reply.durable:
            follower.inflight.popleft()
        if isinstance(reply, HeartbeatReply):
            follower.round = max(follower.round, reply.round)
            if reply.missing and reply.round > follower.rewound_in_round:
                self._rewind(follower, reply.missing)
            if follower.next_slot <= self._acceptor.base and not follower.is_receiving_snapshot:
                follower.is_receiving_snapshot = True
                self._group.effects.append(SendSnapshot(peer, self._ballot))
        self._send_slots(peer, follower)

    def on_snapshot_sent(self, sent: SnapshotSent) -> None:
        follower = self._followers[sent.to]
        if follower.is_receiving_snapshot and sent.is_delivered:
            self._rewind(follower, min(sent.meta.index, self._acceptor.last) + 1)
        follower.is_receiving_snapshot = False

    def advance(self) -> None:
        """Learn what a majority has accepted, and answer the reads that are now confirmed."""
        acceptor = self._acceptor
        chosen = reached_by_majority(
            [acceptor.durable, *(each.durable for each in self._followers.values())]
        )
        if chosen > acceptor.chosen:
            votes = acceptor.votes(acceptor.chosen + 1, chosen)
            self._unchosen_bytes -= sum(len(vote.data) for vote in votes)
            acceptor.learn(chosen)
            self._group.broadcast(Chosen(self._ballot, chosen))
        if acceptor.chosen >= self._recovered_through:
            self._advance_reads()

    def _advance_reads(self) -> None:
        """Answer the reads whose round a majority has confirmed, and start a round for the rest."""
        while self._confirming_reads or self._waiting_reads:
            if not self._confirming_reads:
                self._confirming_reads, self._waiting_reads = self._waiting_reads, []
                self.heartbeat()
                self._read_round = self._round
            rounds = [self._round, *(each.round for each in self._followers.values())]
            if reached_by_majority(rounds) < self._read_round:
                return
            index = LogIndex(self._acceptor.chosen)
            self._group.effects += [ReadReady(each, index) for each in self._confirming_reads]
            self._confirming_reads = []

    def _propose(self, first: int, values: Sequence[bytes]) -> None:
        self._unchosen_bytes += sum(map(len, values))
        self._group.effects.append(Appended(self._acceptor.accept(first, values)))
        for peer, follower in self._followers.items():
            self._send_slots(peer, follower)

    def _send_slots(self, peer: NodeId, follower: _Follower) -> None:
        """Fill the follower's window. It is safe to propose a chosen value again."""
        acceptor, limits = self._acceptor, self._limits
        while (
            acceptor.base < follower.next_slot <= acceptor.last
            and len(follower.inflight) < limits.inflight_messages_max
            and sum(size for _, size in follower.inflight) < limits.inflight_bytes_max
        ):
            first = follower.next_slot
            values = tuple(vote.data for vote in acceptor.page(first))
            self._group.send(peer, Accept(self._ballot, first, values, acceptor.chosen))
            follower.next_slot += len(values)
            follower.inflight.append((follower.next_slot - 1, sum(map(len, values))))

    def _rewind(self, follower: _Follower, slot: int) -> None:
        """Send again from `slot`."""
        follower.next_slot = slot
        follower.rewound_in_round = self._round
        follower.inflight.clear()

    def _refuse(self, request_id: int, reason: str) -> None:
        self._group.effects.append(Refused(request_id, self._group.node, reason))
