"""A deterministic network of election nodes that advances by one message or timer at a time.

Unlike the full simulator it has no store or database, and it exposes every message in flight.
"""

import heapq
import math
import random
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from primacy.consensus.machine import Event, Received, Tick
from primacy.consensus.paxos import messages as paxos
from primacy.consensus.quorum import majority_of
from primacy.model import NodeId
from primacy.sim.lab.nodes import Algorithm, Node

ROUTINE = frozenset({"Heartbeat", "HeartbeatReply", "Hello", "HelloReply"})
"""Messages that are not part of an election."""


@dataclass(order=True, slots=True)
class Packet:
    """A message with its times. Packets sort by arrival, and then by `number`, the order sent."""

    arrives_s: float
    number: int
    sent_s: float
    sender: NodeId
    to: NodeId
    message: Any = field(compare=False)
    outcome: str = "in flight"

    @property
    def body(self) -> Any:
        return self.message.body if isinstance(self.message, paxos.Message) else self.message

    @property
    def kind(self) -> str:
        return type(self.body).__name__


class Cluster:
    """Nodes named 1 to `size`. Messages take `delay_s`, give or take the share `jitter`."""

    def __init__(
        self, algorithm: Algorithm, size: int, *, seed: int, delay_s: float, jitter: float = 0.05
    ) -> None:
        self._random = random.Random(seed)
        self._delay_s = delay_s
        self._jitter = jitter
        names = [NodeId(str(number)) for number in range(1, size + 1)]
        self.nodes = {name: Node(algorithm, name, names, self._random.random) for name in names}
        self.now_s = 0.0
        self.isolated: set[NodeId] = set()
        """One side of a partition. These nodes can reach only each other."""
        self.sent: list[Packet] = []
        self._in_flight: list[Packet] = []
        self._queued: list[Packet] = []
        """The packets that have arrived at a paused node."""

    def step(self, until_s: float) -> Packet | Node | None:
        """Return the next packet handled or node woken, or None on reaching `until_s`."""
        node = min(self.running(), key=lambda each: each.machine.wake_at_s, default=None)
        timer_s = math.inf if node is None else max(self.now_s, node.machine.wake_at_s)
        packet_s = max(self.now_s, self._in_flight[0].arrives_s) if self._in_flight else math.inf
        self.now_s = max(self.now_s, min(timer_s, packet_s, until_s))
        if min(timer_s, packet_s) >= until_s:
            return None
        if node is not None and timer_s < packet_s:
            self.handle(node, Tick())
            return node
        packet = heapq.heappop(self._in_flight)
        self._deliver(packet)
        return packet

    def run(self, duration_s: float) -> None:
        until_s = self.now_s + duration_s
        while self.step(until_s) is not None:
            pass

    def handle(self, node: Node, event: Event[Any]) -> None:
        """Give a node an event, and put the messages that it sends in flight."""
        for send in node.step(self.now_s, event):
            delay_s = self._delay_s * (1 + self._random.uniform(-self._jitter, self._jitter))
            packet = Packet(
                self.now_s + delay_s, len(self.sent), self.now_s, node.name, send.to, send.message
            )
            self.sent.append(packet)
            heapq.heappush(self._in_flight, packet)

    def revive(self, node: Node) -> None:
        """Restart a crashed node, or resume a paused one with the messages that waited for it."""
        waiting = [packet for packet in self._queued if packet.to == node.name]
        self._queued = [packet for packet in self._queued if packet.to != node.name]
        if node.status == "down":
            node.restart(self.now_s)
            return
        node.status = "up"
        for packet in waiting:
            heapq.heappush(self._in_flight, packet)

    def running(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.status == "up"]

    def claimants(self) -> list[Node]:
        """The running nodes that believe they are the leader."""
        return [node for node in self.running() if node.leader == node.name]

    def acting_leaders(self) -> list[Node]:
        """The claimants that can still act, because no majority has moved to a higher term.

        `token` is a node's term or ballot. Bully and Ring have none, so nothing stops their
        claimants.
        """
        return [
            claimant
            for claimant in self.claimants()
            if claimant.token is None
            or sum((node.token or 0) <= claimant.token for node in self.nodes.values())
            >= majority_of(len(self.nodes))
        ]

    def agreed_leader(self) -> Node | None:
        """The leader, if all running nodes outside `isolated` follow the same one of them."""
        leader_by_node = {n.name: n.leader for n in self.running() if n.name not in self.isolated}
        leader, *other_leaders = set(leader_by_node.values()) or {None}
        return None if other_leaders or leader not in leader_by_node else self.nodes[leader]

    def count_since(self, first: int) -> Counter[str]:
        """The election messages sent from packet number `first` on, by kind."""
        return Counter(each.kind for each in self.sent[first:] if each.kind not in ROUTINE)

    def _deliver(self, packet: Packet) -> None:
        receiver = self.nodes[packet.to]
        is_partitioned = (packet.sender in self.isolated) != (packet.to in self.isolated)
        if is_partitioned or receiver.status == "down":
            packet.outcome = "lost"
        elif receiver.status == "paused":
            packet.outcome = "queued"
            self._queued.append(packet)
        else:
            packet.outcome = "delivered"
            self.handle(receiver, Received(packet.sender, packet.message))
