"""The safety properties of Multi-Paxos, checked after every step of a simulation.

The checker works out which values are chosen from the writes that disks have confirmed. It does
not trust a member's own view of what is durable or chosen.

A value is chosen for a slot once a majority has durably voted for it in one ballot. The central
check is that no higher ballot then proposes another value for that slot.

The types are shared with Raft, and have its names. A `Term` is a ballot, and an `Entry` is a vote,
whose `index` is the slot and whose `term` is the ballot. The effect `Accepted` says that a leader
has given slots to a client's commands, and `Appended` that a member has cast votes, which need not
be durable yet. A vote without data fills a gap in the log, and comes from no client.
"""

from collections.abc import Collection, Iterable, Sequence

from primacy.consensus import machine
from primacy.consensus.machine import Effect, Entry, Event, Persist
from primacy.consensus.paxos.messages import Message, Prepare, Promise
from primacy.consensus.paxos.node import MultiPaxos
from primacy.consensus.quorum import majority_of
from primacy.errors import InvariantBroken
from primacy.model import NodeId, Term


class PaxosHistory:
    """Call `started` whenever a member starts, and `observe` after each of its steps."""

    def __init__(self, voters: Collection[NodeId]) -> None:
        self._majority = majority_of(len(voters))
        self._owners: dict[Term, NodeId] = {}
        """The proposer of each ballot."""
        self._proposals: dict[int, dict[Term, bytes]] = {}
        """For each slot, the value that each ballot has proposed."""
        self._origins: dict[tuple[int, bytes], Term] = {}
        """For each slot and command, the ballot in which a client submitted it."""
        self._voters: dict[tuple[int, Term], set[NodeId]] = {}
        """For each slot and ballot, the members whose vote is durable."""
        self._chosen: dict[int, Entry] = {}
        # For each member: the write that its disk has not confirmed yet, the highest ballot that it
        # has durably promised, and the highest slot for which it has durably voted.
        self._writes: dict[NodeId, Persist] = {}
        self._promised: dict[NodeId, Term] = {}
        self._last_vote: dict[NodeId, int] = {}
        self._reads: dict[tuple[NodeId, int], int] = {}
        """For each member's pending read, the highest slot applied anywhere when it began."""
        self._applied = 0

    def started(self, member: MultiPaxos) -> None:
        if member.term < self._promised.get(member.node, 0):
            raise InvariantBroken("promises-are-kept", f"{member.node} forgot its promise")
        self._promised[member.node] = member.term
        acceptor = member.acceptor
        self._count(member.node, acceptor.votes(acceptor.base + 1, acceptor.last))

    def disk_replaced(self, node: NodeId) -> None:
        """Excuse what the member has lost. A value that its votes have chosen stays chosen."""
        self._promised.pop(node, None)
        self._last_vote.pop(node, None)

    def applied_term(self, slot: int) -> Term:
        """The ballot in which a client submitted the command that was chosen for `slot`."""
        return self._origins[slot, self._chosen[slot].data]

    def observe(
        self, member: MultiPaxos, effects: Sequence[Effect[Message]], event: Event[Message]
    ) -> None:
        node = member.node
        if isinstance(event, machine.Persisted):
            write = self._writes.pop(node)
            if write.hard is not None:
                if write.hard.term < self._promised.get(node, 0):
                    raise InvariantBroken("promises-are-kept", f"{node} lowered its promise")
                self._promised[node] = write.hard.term
            self._count(node, write.entries)
        elif isinstance(event, machine.ReadIndex):
            self._reads[node, event.read_id] = self._applied
        if member.acceptor.last < self._last_vote.get(node, 0):
            raise InvariantBroken("votes-are-kept", f"{node} lost slot {self._last_vote[node]}")
        for effect in effects:
            if isinstance(effect, machine.Accepted) and isinstance(event, machine.Propose):
                for slot, command in enumerate(event.commands, effect.first_index):
                    self._origins.setdefault((slot, command), effect.term)
            self._on_effect(node, effect)

    def _on_effect(self, node: NodeId, effect: Effect[Message]) -> None:
        match effect:
            case Persist():
                self._writes[node] = effect
            case machine.Appended(entries):
                self._on_votes(entries)
            case machine.Apply(entries):
                self._on_applied(node, entries)
            case machine.ReadReady(read_id, index):
                if index < self._reads.pop((node, read_id)):
                    raise InvariantBroken("reads-are-current", f"{node} read at slot {index}")
            case machine.Send(_, Message(_, Prepare() | Promise() as body)):
                if body.ballot > self._promised[node]:
                    raise InvariantBroken("durable-before-acknowledged", f"{node} sent {body}")
                if isinstance(body, Prepare) and self._owners.setdefault(body.ballot, node) != node:
                    raise InvariantBroken("one-proposer-per-ballot", f"{node} sent {body}")
            case _:
                pass

    def _on_votes(self, votes: Iterable[Entry]) -> None:
        for vote in votes:
            proposals = self._proposals.setdefault(vote.index, {})
            if proposals.setdefault(vote.term, vote.data) != vote.data:
                raise InvariantBroken("one-value-per-ballot", f"slot {vote.index} in {vote.term}")
            self._check_agreement(vote.index)

    def _on_applied(self, node: NodeId, entries: Iterable[Entry]) -> None:
        for entry in entries:
            chosen = self._chosen.get(entry.index)
            if chosen is None or chosen.data != entry.data:
                raise InvariantBroken("only-chosen-is-applied", f"{node}, slot {entry.index}")
            if entry.data and (entry.index, entry.data) not in self._origins:
                raise InvariantBroken("only-proposed-is-chosen", f"{node}, slot {entry.index}")
            self._applied = max(self._applied, entry.index)

    def _count(self, node: NodeId, durable: Iterable[Entry]) -> None:
        """Count a member's durable votes, and note the lowest ballot that has chosen each slot."""
        for vote in durable:
            self._last_vote[node] = max(self._last_vote.get(node, 0), vote.index)
            voters = self._voters.setdefault((vote.index, vote.term), set())
            voters.add(node)
            chosen = self._chosen.get(vote.index)
            is_earliest = chosen is None or vote.term <= chosen.term
            # A vote of ballot 0 only stands for an empty slot.
            if vote.term and len(voters) >= self._majority and is_earliest:
                self._chosen[vote.index] = vote
                self._check_agreement(vote.index)

    def _check_agreement(self, slot: int) -> None:
        chosen = self._chosen.get(slot)
        for ballot, value in self._proposals[slot].items():
            if chosen is not None and ballot > chosen.term and value != chosen.data:
                detail = f"ballot {ballot} changes slot {slot}, chosen in ballot {chosen.term}"
                raise InvariantBroken("chosen-never-changes", detail)
