"""Single-decree Paxos: a fixed group of nodes chooses one value.

The phases are those of section 2.2 of Lamport's "Paxos Made Simple". Every node is a proposer,
an acceptor and a learner. A vote is an `Entry` whose term is the ballot number. The three
functions at the top are the rules that make Paxos safe; Multi-Paxos applies them to each slot.
"""

import math
from collections.abc import Callable, Collection, Iterable

import msgspec

from primacy.consensus.machine import (
    Apply,
    Effect,
    Entry,
    Event,
    HardState,
    Persist,
    Persisted,
    Propose,
    Received,
    Send,
    Tick,
)
from primacy.consensus.quorum import majority_of
from primacy.model import LogIndex, NodeId, Term


def next_ballot(above: int, node: NodeId, voters: Collection[NodeId]) -> Term:
    """The node's lowest ballot greater than `above`. No two nodes share a ballot."""
    return Term(above + 1 + (sorted(voters).index(node) - above) % len(voters))


def is_allowed(ballot: Term, promised: Term) -> bool:
    """Whether an acceptor may answer a request without breaking its promise."""
    return ballot >= promised


def value_to_propose(votes: Iterable[Entry], own: bytes) -> bytes:
    """The value of the highest ballot among a majority's votes, or `own` if there are none."""
    highest = max(votes, key=lambda vote: vote.term, default=None)
    return own if highest is None else highest.data


class Prepare(msgspec.Struct, frozen=True, tag=True):
    ballot: Term


class Promise(msgspec.Struct, frozen=True, tag=True):
    ballot: Term
    vote: Entry | None


class Accept(msgspec.Struct, frozen=True, tag=True):
    ballot: Term
    value: bytes


class Accepted(msgspec.Struct, frozen=True, tag=True):
    ballot: Term
    value: bytes


class Nack(msgspec.Struct, frozen=True, tag=True):
    promised: Term


Message = Prepare | Promise | Accept | Accepted | Nack


class Synod:
    """One node. `Propose` offers a value, and `Apply` reports the chosen value once.

    A proposer starts a higher ballot after `retry_s()` seconds without a decision. After a
    restart, pass the `promised` ballot and the `vote` of the last durable `Persist`.
    """

    def __init__(
        self,
        node: NodeId,
        voters: Collection[NodeId],
        retry_s: Callable[[], float],
        promised: Term = Term(0),
        vote: Entry | None = None,
    ) -> None:
        self.node, self._voters, self._retry_s = node, sorted(voters), retry_s
        self.promised = promised
        self.vote = vote
        self.ballot = self._highest_seen = Term(0)
        self.chosen: bytes | None = None
        self.wake_at_s = math.inf
        self._value = b""
        self._majority = majority_of(len(voters))
        self._promises: dict[NodeId, Entry | None] = {}
        self._accepted_by: dict[Term, set[NodeId]] = {}
        self._write_id = 0
        self._unsent: dict[int, list[Effect[Message]]] = {}
        """The messages that wait for the disk, by the id of the write on which they depend."""

    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        match event:
            case Propose((value, *_)) if self.chosen is None:
                self._value = value
                return self._prepare(now_s)
            case Tick() if now_s >= self.wake_at_s:
                return self._prepare(now_s)
            case Received(sender, message):
                return self._receive(sender, message)
            case Persisted(write_id):
                durable_ids = [unsent_id for unsent_id in self._unsent if unsent_id <= write_id]
                return [send for unsent_id in durable_ids for send in self._unsent.pop(unsent_id)]
            case _:
                return []

    def _prepare(self, now_s: float) -> list[Effect[Message]]:
        """Phase 1a. The ballot is saved first, so that it is not reused after a restart."""
        above = max(self.promised, self._highest_seen)
        self.promised = self.ballot = next_ballot(above, self.node, self._voters)
        self._promises = {}
        self.wake_at_s = now_s + self._retry_s()
        return self._save_then_send(self._voters, Prepare(self.ballot))

    def _receive(self, sender: NodeId, message: Message) -> list[Effect[Message]]:
        if isinstance(message, Prepare | Accept) and not is_allowed(message.ballot, self.promised):
            return [Send(sender, Nack(self.promised))]
        match message:
            case Prepare(ballot):  # Phase 1b.
                self.promised = ballot
                return self._save_then_send([sender], Promise(ballot, self.vote))
            case Promise(ballot, vote):  # Phase 2a.
                if ballot == self.ballot and sender not in self._promises:
                    self._promises[sender] = vote
                    if len(self._promises) == self._majority:
                        value = value_to_propose(filter(None, self._promises.values()), self._value)
                        return [Send(to, Accept(ballot, value)) for to in self._voters]
            case Accept(ballot, value):  # Phase 2b.
                self.promised, self.vote = ballot, Entry(ballot, LogIndex(1), value)
                return self._save_then_send(self._voters, Accepted(ballot, value))
            case Accepted(ballot, value):  # Learning.
                self._accepted_by.setdefault(ballot, set()).add(sender)
                if self.chosen is None and len(self._accepted_by[ballot]) >= self._majority:
                    self.chosen = value
                    self.wake_at_s = math.inf
                    return [Apply((Entry(ballot, LogIndex(1), value),))]
            case Nack(promised):
                self._highest_seen = max(self._highest_seen, promised)
        return []

    def _save_then_send(self, nodes: list[NodeId], message: Message) -> list[Effect[Message]]:
        self._write_id += 1
        self._unsent[self._write_id] = [Send(to, message) for to in nodes]
        votes = () if self.vote is None else (self.vote,)
        return [Persist(self._write_id, HardState(term=self.promised), votes)]
