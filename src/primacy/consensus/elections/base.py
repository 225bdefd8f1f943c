"""Failure detection shared by Bully and Ring: the leader sends heartbeats, and silence starts an
election. Heartbeats also let a returning node, or the two sides of a healed partition, discover
that the wrong node is leading.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence

import msgspec

from primacy.consensus.machine import Effect, Event, LeaderChanged, Received, Send, Tick
from primacy.consensus.raft.timing import Timing
from primacy.model import NodeId, Term


class Heartbeat(msgspec.Struct, frozen=True, tag=True):
    """The sender considers itself the leader."""


class Elector[M](ABC):
    """One participant. `nodes` is ordered from the lowest rank to the highest.

    A peer that does not answer within `timing.heartbeat_s` is taken to be down.
    """

    def __init__(
        self,
        node: NodeId,
        nodes: Sequence[NodeId],
        timing: Timing,
        random: Callable[[], float],
        now_s: float,
    ) -> None:
        self.node = node
        self.leader: NodeId | None = None
        self.is_electing = False
        self._nodes = tuple(nodes)
        self._timing = timing
        self._random = random
        self._rank = self._nodes.index
        """Returns a node's rank, which is its index in `nodes`."""
        self._now_s = now_s
        self._heard_at_s = -math.inf
        self._effects: list[Effect[M | Heartbeat]] = []
        # At `_due_s`, the leader sends its next heartbeat, and any other node starts an election.
        self.wake_at_s = self._due_s = self._timeout_at_s()

    def step(self, now_s: float, event: Event[M | Heartbeat]) -> list[Effect[M | Heartbeat]]:
        self._now_s = now_s
        self._effects = []
        if isinstance(event, Received) and event.sender in self._nodes:
            if isinstance(event.message, Heartbeat):
                self._on_claim(event.sender)
            else:
                self._on_message(event.sender, event.message)
        elif isinstance(event, Tick):
            self._on_tick()
        self.wake_at_s = min(self._due_s, self._reply_due_s())
        return self._effects

    @abstractmethod
    def _initiate(self) -> None:
        """Send the first messages of an election."""

    @abstractmethod
    def _on_message(self, sender: NodeId, message: M) -> None: ...

    @abstractmethod
    def _reply_due_s(self) -> float:
        """When to give up on an awaited reply; infinity if none is awaited."""

    @abstractmethod
    def _on_no_reply(self) -> None: ...

    def _on_tick(self) -> None:
        if self._now_s >= self._reply_due_s():
            self._on_no_reply()
        elif self._now_s >= self._due_s:
            if self.leader == self.node:
                self._broadcast(self._nodes, Heartbeat())
                self._due_s = self._now_s + self._timing.heartbeat_s
            else:
                self._start_election()

    def _start_election(self) -> None:
        self._set_leader(None)
        self.is_electing, self._due_s = True, self._timeout_at_s()
        self._initiate()

    def _on_claim(self, leader: NodeId) -> None:
        """Follow `leader`, unless this node or its current leader ranks higher."""
        current = self._live_leader()
        if current is not None and self._rank(current) > self._rank(leader):
            return
        if self._rank(leader) >= self._rank(self.node):
            self._set_leader(leader)
            self.is_electing = False
            self._heard_at_s = self._now_s
            next_beat_s = self._now_s + self._timing.heartbeat_s
            self._due_s = next_beat_s if leader == self.node else self._timeout_at_s()
        elif not self.is_electing:
            self._start_election()

    def _live_leader(self) -> NodeId | None:
        """Return the leader if it is this node, or has been heard within two heartbeats."""
        is_recent = self._now_s - self._heard_at_s < 2 * self._timing.heartbeat_s
        return self.leader if is_recent or self.leader == self.node else None

    def _set_leader(self, leader: NodeId | None) -> None:
        if leader != self.leader:
            self.leader = leader
            self._effects.append(LeaderChanged(leader, Term(0)))

    def _broadcast(self, nodes: Sequence[NodeId], message: M | Heartbeat) -> None:
        self._effects += [Send(to, message) for to in nodes if to != self.node]

    def _timeout_at_s(self) -> float:
        low_s, high_s = self._timing.election_timeout_min_s, self._timing.election_timeout_max_s
        return self._now_s + low_s + (high_s - low_s) * self._random()
