"""The Bully election (Garcia-Molina, 1982).

A node sends `Election` to all higher nodes. Each that is up replies `Alive` and holds its own
election. The node that gets no reply announces itself with `Coordinator`. If that announcement
never comes, the others time out and start again.
"""

import math

import msgspec

from primacy.consensus.elections.base import Elector, Heartbeat
from primacy.consensus.machine import Send
from primacy.model import NodeId


class Election(msgspec.Struct, frozen=True, tag=True):
    """Asks whether the receiver, which ranks higher, is up."""


class Alive(msgspec.Struct, frozen=True, tag=True):
    """The sender is up and takes over the election."""


class Coordinator(msgspec.Struct, frozen=True, tag=True):
    """The sender has won."""


Message = Election | Alive | Coordinator | Heartbeat


class Bully(Elector[Election | Alive | Coordinator]):
    """One participant in a Bully election."""

    _alive_due_s = math.inf
    """When this node wins, unless a higher one has replied by then."""

    def _initiate(self) -> None:
        higher_nodes = self._nodes[self._rank(self.node) + 1 :]
        self._broadcast(higher_nodes, Election())
        self._alive_due_s = self._now_s + (self._timing.heartbeat_s if higher_nodes else 0.0)

    def _on_message(self, sender: NodeId, message: Election | Alive | Coordinator) -> None:
        match message:
            case Election():
                self._effects.append(Send(sender, Alive()))
                if self.leader == self.node:
                    self._effects.append(Send(sender, Coordinator()))
                elif not self.is_electing and self._live_leader() is None:
                    self._start_election()
            case Alive():
                self._alive_due_s = math.inf
            case Coordinator():
                self._on_claim(sender)

    def _reply_due_s(self) -> float:
        return self._alive_due_s if self.is_electing else math.inf

    def _on_no_reply(self) -> None:
        """No higher node has answered, so become the leader and tell the lower ones."""
        self._on_claim(self.node)
        self._broadcast(self._nodes[: self._rank(self.node)], Coordinator())
