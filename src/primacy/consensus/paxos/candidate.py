"""Phase 1 of Multi-Paxos, run once for all slots that are not known to be chosen."""

from primacy.consensus.machine import Entry
from primacy.consensus.paxos import synod
from primacy.consensus.paxos.acceptor import Acceptor
from primacy.consensus.paxos.group import Group
from primacy.consensus.paxos.messages import Prepare, Promise
from primacy.model import NodeId

NO_OP = b""


class Candidate:
    """Collects a majority's votes, page by page, for the ballot that `acceptor` has promised."""

    def __init__(self, group: Group, acceptor: Acceptor) -> None:
        self._group = group
        self._acceptor = acceptor
        self._first = acceptor.chosen + 1
        self._votes: dict[int, list[Entry]] = {
            vote.index: [vote] for vote in acceptor.votes(self._first, acceptor.last)
        }
        self._next_page_of_peer = dict.fromkeys(group.peers, self._first)
        """The peers whose promise is not complete, each with the first slot of its next page."""
        group.broadcast(Prepare(acceptor.promised, self._first))

    @property
    def has_won(self) -> bool:
        # This includes the candidate's own promise.
        promise_count = len(self._group.voters) - len(self._next_page_of_peer)
        return promise_count >= self._group.majority and self._acceptor.is_promise_durable

    def on_promise(self, sender: NodeId, promise: Promise) -> None:
        if self._next_page_of_peer.get(sender) != promise.first:
            return
        for vote in promise.votes:
            self._votes.setdefault(vote.index, []).append(vote)
        if promise.has_more:
            self._next_page_of_peer[sender] += len(promise.votes)
            self._group.send(sender, Prepare(promise.ballot, self._next_page_of_peer[sender]))
        else:
            del self._next_page_of_peer[sender]

    def recovered_values(self) -> list[bytes]:
        """What the new leader must propose in each open slot. A gap is filled with a no-op."""
        return [
            # A vote of ballot 0 only stands for an empty slot.
            synod.value_to_propose((vote for vote in votes if vote.term), NO_OP)
            for _, votes in sorted(self._votes.items())
        ]
