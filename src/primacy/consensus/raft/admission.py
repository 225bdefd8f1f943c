"""Admission: no disk votes twice, not even one that was wiped in between.

Every member durably notes which life (incarnation) of each peer it deals with, before it says
anything that depends on it. A message from another life is refused, with the reason. A member
that starts blank asks every other voter whether it is known, and takes part in nothing until
every one of them has answered that it knows no other life of it.

Why every one and not a majority: take the voters a, b, c. a votes for c in term 5; c's election
rests on a and c. Now a and b lose their disks while c is away. If a majority sufficed, the two
blank disks would admit each other, elect a leader of term 1 and overwrite what c and the old a
had committed. Only c knows the old life of a, so only c's answer is worth anything; and which
peer is the one that knows, nobody can tell beforehand.

Nobody promises anything to a member that was not admitted: it has led nothing. So it holds no
earlier life against a peer, and disks may be wiped until a group is founded. Any peer that was
promised something was admitted, and does.

Where members are added to a group (on a stopped cluster), the blank ones may be a majority: one
node that becomes three. They would elect each other and overwrite what the old ones have. So each
notes how far the logs reached of those who let it in, and neither leads nor votes for whoever has
less, until an entry of a leader's own term is committed here: everything before stands in this log
then. Where whoever had more is gone for good, the way out is a configuration without it.

The admission itself is noted by writing the own incarnation into `HardState.incarnations`: a
member that crashes while it still asks goes on asking.

    ASKING --- every voter answered, durably noted ---> ADMITTED
       |                                                   |
       +----------------- a voter refused -----------------+---> EXCLUDED, for this life
"""

import math

from primacy.consensus.machine import Excluded
from primacy.consensus.raft.core import Core
from primacy.consensus.raft.messages import (
    Append,
    Heartbeat,
    Hello,
    HelloReply,
    Join,
    Message,
    PreVoteRequest,
    Refusal,
    TimeoutNow,
    VoteRequest,
)
from primacy.model import NodeId


class Admission:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._unanswered = set() if core.is_admitted else set(core.membership.voters) - {core.node}
        self._excluders: set[NodeId] = set()
        self.hello_due_s = math.inf if core.is_admitted else core.now_s

    def on_time(self) -> None:
        """Ask those that have not answered; with no peers there is nobody to ask."""
        core = self._core
        if core.is_admitted or core.excluded_by is not None or core.now_s < self.hello_due_s:
            return
        if not self._unanswered:
            self._admit()
            return
        for peer in sorted(self._unanswered):
            core.send(peer, Hello(core.term, core.incarnation))
        self.hello_due_s = core.now_s + core.timing.election_timeout_min_s

    def knows(self, sender: NodeId, message: Message) -> bool:
        """Whether the message may be processed, judging by the disks of sender and receiver."""
        core = self._core
        if isinstance(message, Heartbeat) and message.to_incarnation:
            return self._is_addressed_here(sender, message)
        if isinstance(message, PreVoteRequest | VoteRequest) and message.is_reconfigured:
            return core.is_admitted and core.excluded_by is None
        if core.is_reconfigured:
            return self._is_configured(sender, message)
        is_peer = sender in core.peers or sender == core.leader
        return is_peer and core.excluded_by is None and self._is_noted(sender, message)

    def _is_addressed_here(self, sender: NodeId, message: Heartbeat) -> bool:
        """A leader whose stored configuration names this disk admits it."""
        core = self._core
        if message.to_incarnation != core.incarnation:
            if not core.is_admitted:
                self.on_invite(sender)
            return False
        core.excluded_by = None
        if not core.is_admitted:
            core.join()
            self._admit()
        if not core.is_reconfigured and core.incarnations.get(sender) != message.incarnation:
            core.note_incarnation(sender, message.incarnation)
        return True

    def _is_configured(self, sender: NodeId, message: Message) -> bool:
        """Any leader is followed, since this member's configuration may be out of date. Votes and
        acknowledgements count only from the disks that the configuration names."""
        core = self._core
        if isinstance(message, Append | TimeoutNow):
            return True
        if isinstance(message, Heartbeat):  # Without an address it may be for an earlier disk.
            return not core.is_joined or message.commit_index == 0
        known = core.membership.incarnations.get(sender)
        if known not in (None, message.incarnation) and sender in core.membership.voters:
            self._refuse(sender, known or "", message)
        return known == message.incarnation and not isinstance(message, Hello)

    def on_invite(self, sender: NodeId) -> None:
        """A disk that founded a group and never saw it change may hold an unrelated log."""
        core = self._core
        if not core.is_admitted or core.is_reconfigured:
            core.send(sender, Join(core.term, core.incarnation))

    def _is_noted(self, sender: NodeId, message: Message) -> bool:
        core = self._core
        known = core.incarnations.get(sender)
        if known == message.incarnation:
            return core.is_admitted or isinstance(message, Hello | HelloReply)
        if not core.is_admitted:
            if not isinstance(message, Hello | HelloReply):
                return False
            # A later life replaces the one before: that has promised nothing to this member.
            core.note_incarnation(sender, message.incarnation)
            if sender in core.membership.voters:
                self._unanswered.add(sender)
            return True
        if known is None:
            core.note_incarnation(sender, message.incarnation)
            return True
        self._refuse(sender, known, message)
        return False

    def _refuse(self, sender: NodeId, known: str, message: Message) -> None:
        core = self._core
        reason = (
            f"{sender} was {known[:6]} and now says {message.incarnation[:6]}: its disk was"
            " wiped, replaced or restored, and it may have voted before"
        )
        core.reply_soon(sender, Refusal(core.term, core.incarnation, message.incarnation, reason))

    def on_hello(self, sender: NodeId, message: Hello) -> None:
        core = self._core
        log, own = core.log, core.incarnation
        reply = HelloReply(core.term, own, message.incarnation, log.last_index, log.last_term)
        core.reply_soon(sender, reply)

    def on_hello_reply(self, sender: NodeId, message: HelloReply) -> None:
        if message.to_incarnation != self._core.incarnation or self._core.is_admitted:
            return
        core = self._core
        if message.last_index:
            core.logs_owed = {**core.logs_owed, sender: (message.last_term, message.last_index)}
        self._unanswered.discard(sender)
        if not self._unanswered:
            self._admit()

    def on_refusal(self, sender: NodeId, message: Refusal) -> None:
        """Stop for good: only a person can tell that this disk never voted."""
        core = self._core
        if message.refused_incarnation != core.incarnation:
            return  # It is about an earlier life.
        if core.is_reconfigured or sender not in core.peers:
            return  # The sender's configuration may be out of date.
        if sender not in self._excluders:
            self._excluders.add(sender)
            core.effects.append(Excluded(sender, message.reason))
        if core.excluded_by is None:
            core.excluded_by = sender
            self.hello_due_s = math.inf
            core.follow(core.term, None)

    def _admit(self) -> None:
        core = self._core
        core.is_admitted = True
        core.note_incarnation(core.node, core.incarnation)
        self.hello_due_s = math.inf
        core.draw_election_timeout()
        if core.is_sole_voter:
            core.election_due_s = core.now_s
