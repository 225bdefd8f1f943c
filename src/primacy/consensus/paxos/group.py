"""A Multi-Paxos member's link to its group: who may take part, and when messages may leave.

An acceptor that lost its disk has forgotten its promises and must never vote again. Each member
therefore records the incarnation (a random disk identifier) of every peer and refuses any other.
A member with an empty disk waits for all peers, since any one may know its earlier disk.
"""

from collections.abc import Collection

from primacy.consensus.machine import Effect, Excluded, Send
from primacy.consensus.paxos.acceptor import Acceptor
from primacy.consensus.paxos.messages import Body, Hello, HelloReply, Message
from primacy.consensus.quorum import majority_of
from primacy.errors import Rejected
from primacy.model import NodeId

FIXED_MEMBERS = "the members of a Paxos cluster are fixed"


class Group:
    """The fixed set of voters, and the effects of the current step."""

    def __init__(
        self, node: NodeId, voters: Collection[NodeId], incarnation: str, acceptor: Acceptor
    ) -> None:
        self.node, self.voters = node, tuple(sorted(voters))
        self.peers = tuple(peer for peer in self.voters if peer != node)
        self.majority = majority_of(len(voters))
        self.effects: list[Effect[Message]] = []
        self.is_excluded = False
        self._incarnation = incarnation
        self._acceptor = acceptor
        self._unanswered = set(self.peers)
        self._waiting_for_disk: dict[tuple[NodeId, type], Body] = {}
        """The messages that wait for the disk, by receiver and kind."""
        if not self.is_admitted:
            acceptor.incarnations.clear()
        elif set(acceptor.incarnations) != set(voters):
            raise Rejected(
                f"{FIXED_MEMBERS}: it was created with {', '.join(sorted(acceptor.incarnations))},"
                f" but the configuration lists {', '.join(self.voters)}",
                hint="Restore the original list of nodes.",
            )

    @property
    def is_admitted(self) -> bool:
        return self.node in self._acceptor.incarnations and not self.is_excluded

    def send(self, to: NodeId, body: Body) -> None:
        """Send once the promise is durable. Only the newest waiting message of a kind is kept."""
        if self._acceptor.is_promise_durable:
            self.effects.append(Send(to, Message(self._incarnation, body)))
        else:
            self._waiting_for_disk[to, type(body)] = body

    def broadcast(self, body: Body) -> None:
        for peer in self.peers:
            self.send(peer, body)

    def release(self) -> None:
        """Send the messages that were waiting for the disk."""
        messages, self._waiting_for_disk = self._waiting_for_disk, {}
        for (to, _), body in messages.items():
            self.send(to, body)

    def ask_for_admission(self) -> None:
        for peer in sorted(self._unanswered):
            self.send(peer, Hello(self.voters))
        self._admit_if_answered()

    def screen(self, sender: NodeId, message: Message) -> bool:
        """Handle admission, and return whether Paxos may act on the message.

        A peer's refusal of this disk excludes this member. A sender whose disk is not the recorded
        one is refused, unless this member still awaits its own admission and so has promised
        nothing. It is admitted once every peer has accepted its `Hello`.
        """
        body = message.body
        if sender not in self.peers or self.is_excluded:
            return False
        if isinstance(body, HelloReply) and not body.is_accepted:
            if body.incarnation == self._incarnation:
                self.is_excluded = True
                reason = f"{self.node} has lost its votes with its disk, and {FIXED_MEMBERS}"
                self.effects.append(Excluded(sender, reason))
            return False
        if self._acceptor.incarnations.get(sender) != message.incarnation:
            if self.is_admitted:
                self.send(sender, HelloReply(message.incarnation, is_accepted=False))
                return False
            self._acceptor.record_incarnation(sender, message.incarnation)
            self._unanswered.add(sender)
        if isinstance(body, Hello) and body.voters == self.voters:
            self.send(sender, HelloReply(message.incarnation, is_accepted=True))
        elif isinstance(body, HelloReply) and body.incarnation == self._incarnation:
            self._unanswered.discard(sender)
            self._admit_if_answered()
        return self.is_admitted

    def _admit_if_answered(self) -> None:
        if not self._unanswered and not self.is_admitted:
            self._acceptor.record_incarnation(self.node, self._incarnation)
