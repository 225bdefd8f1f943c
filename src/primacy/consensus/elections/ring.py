"""The Ring election.

`Election` travels once around the ring and collects the ids of the live nodes. `Coordinator`
then travels around it with the highest id. Every hop is acknowledged, so that a dead successor
can be skipped. When elections overlap, the one with the higher initiator continues.

Each sender numbers the messages that it sends in `hop`, and the `Ack` repeats that number. A node's
*rank* is its index in `nodes`, and "higher" always refers to it. The base class, `Elector`, sends
the leader's heartbeats and calls `_initiate` when they stop.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from primacy.consensus.elections.base import Elector, Heartbeat
from primacy.consensus.machine import Send
from primacy.consensus.raft.timing import Timing
from primacy.model import NodeId


class Election(msgspec.Struct, frozen=True, tag=True):
    """`ids` lists the nodes visited so far, starting with the initiator."""

    ids: tuple[NodeId, ...]
    hop: int = 0


class Coordinator(msgspec.Struct, frozen=True, tag=True):
    """Announces the winner. `route` lists the nodes that are still to be told."""

    leader: NodeId
    route: tuple[NodeId, ...] = ()
    hop: int = 0


class Ack(msgspec.Struct, frozen=True, tag=True):
    """The successor has received the message numbered `hop`."""

    hop: int


Message = Election | Coordinator | Ack | Heartbeat


@dataclass(frozen=True, slots=True)
class _Hop:
    """A message that awaits its `Ack`, and the nodes to try next if none comes by `due_s`."""

    message: Election | Coordinator
    alternatives: tuple[NodeId, ...]
    due_s: float


class Ring(Elector[Election | Coordinator | Ack]):
    """One participant in a Ring election. Its successor is the node of the next higher rank."""

    def __init__(
        self,
        node: NodeId,
        nodes: Sequence[NodeId],
        timing: Timing,
        random: Callable[[], float],
        now_s: float,
    ) -> None:
        super().__init__(node, nodes, timing, random, now_s)
        after = self._rank(node) + 1
        self._successors = self._nodes[after:] + self._nodes[: after - 1]
        """All other nodes, in the order of the ring from this one on."""
        self._unacknowledged: dict[int, _Hop] = {}
        """The messages that await their `Ack`, by hop number."""
        self._last_hop = 0
        self._initiator = node
        """The node that began the election which this one has joined, while `is_electing`."""

    def _initiate(self) -> None:
        self._join((self.node,))

    def _on_message(self, sender: NodeId, message: Election | Coordinator | Ack) -> None:
        if isinstance(message, Ack):
            self._unacknowledged.pop(message.hop, None)
            return
        # Ignore a message that names no node, or one that is not in this ring.
        named = message.ids if isinstance(message, Election) else (message.leader, *message.route)
        if not named or not set(named) <= set(self._nodes):
            return
        self._effects.append(Send(sender, Ack(message.hop)))
        if isinstance(message, Coordinator):
            # `_on_claim` follows the winner, unless this node or its live leader ranks higher.
            self._on_claim(message.leader)
            self._forward(message, message.route)
        elif self.node in message.ids:
            # The election has been here before, so it has gone all the way round.
            self._announce(message.ids)
        elif not self.is_electing or self._rank(message.ids[0]) >= self._rank(self._initiator):
            # An election is dropped only if this node is in one with a higher initiator.
            self._join((*message.ids, self.node))

    def _join(self, ids: tuple[NodeId, ...]) -> None:
        """Pass an election on. `ids` are the nodes that it has visited, ending with this one."""
        # A node that still hears from a leader keeps it, and only passes the election on.
        if self._live_leader() is None:
            self._set_leader(None)
            self.is_electing = True
            self._initiator = ids[0]
            # If no winner is known by then, this node starts a new election. Each node of the ring
            # may take one heartbeat interval to be skipped.
            self._due_s = self._timeout_at_s() + len(self._nodes) * self._timing.heartbeat_s
        self._forward(Election(ids), self._successors)

    def _announce(self, ids: tuple[NodeId, ...]) -> None:
        """End an election that has gone round, and send its winner to the nodes that took part."""
        # The election normally ends at its initiator. If it ends at a later node, the earlier ones
        # have not answered on the second round and are down: at b, (a, b, c) leaves (b, c).
        live = ids[ids.index(self.node) :]
        winner = max(live, key=self._rank)
        self._on_claim(winner)
        self._forward(Coordinator(winner), live[1:])

    def _forward(self, message: Election | Coordinator, route: tuple[NodeId, ...]) -> None:
        """Send to the first node of `route`. An election with nobody left to ask ends here."""
        if not route:
            if isinstance(message, Election):
                self._announce(message.ids)
            return
        if isinstance(message, Coordinator):
            message = replace(message, route=route[1:])
        self._last_hop += 1
        due_s = self._now_s + self._timing.heartbeat_s
        self._unacknowledged[self._last_hop] = _Hop(message, route[1:], due_s)
        self._effects.append(Send(route[0], replace(message, hop=self._last_hop)))

    def _reply_due_s(self) -> float:
        return min((hop.due_s for hop in self._unacknowledged.values()), default=math.inf)

    def _on_no_reply(self) -> None:
        """Send the oldest unacknowledged message to the next node on its route."""
        hop = self._unacknowledged.pop(min(self._unacknowledged))
        self._forward(hop.message, hop.alternatives)
