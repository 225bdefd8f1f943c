"""Prevents a member whose disk was wiped from voting twice.

Each store directory has a random *incarnation*, which every message carries. A voter that lost its
disk could vote twice, so until a configuration is stored these rules apply:

1. A member durably records each peer's incarnation before it replies.
2. A message with another incarnation gets a `Refusal`, and its sender stays out until it is
   replaced. A member that is not yet admitted records the new incarnation instead, so disks may be
   wiped before the group first forms.
3. A member with an empty disk sends `Hello` and takes part only when *every* other voter has
   accepted it.
4. Each `HelloReply` gives the end of the sender's log. The new member supports no candidate with a
   shorter log until it sees a leader commit in its own term. Otherwise two nodes added to a stopped
   group of one could overwrite its log.

A majority would not be enough in rule 3. If a and b lose their disks while c is away, they would
admit each other and overwrite what a and c had committed. As a result, the first start of a cluster
needs all voters. Since there can be no leader yet, the members then campaign within 0.3 s instead
of an election timeout.

A member records its admission by storing its own incarnation. Once a configuration is stored in the
log, it names each member's disk, and only a leader can admit a new one.
`core.is_reconfigured` says that this is the case.

`core` is the member's Raft state. Its `excluded_by` is the peer that has refused this disk, if any,
and `logs_owed` has the ends of the logs from rule 4. `is_joined` means that the disk entered a
running group instead of founding it. `founding_s`, if set, is the short interval for the first
start.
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

REPLACE_NODE = "Run `primacy node replace {}`"
"""Ends the reason for a refusal that a replacement of the node cures."""


class Admission:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._unanswered = set() if core.is_admitted else set(core.membership.voters) - {core.node}
        self._excluders: set[NodeId] = set()
        self.hello_due_s = math.inf if core.is_admitted else core.now_s

    def on_time(self) -> None:
        """Send `Hello` to the voters that have not answered, or finish if none are left."""
        core = self._core
        if core.is_admitted or core.excluded_by is not None or core.now_s < self.hello_due_s:
            return
        if not self._unanswered:
            self._admit()
            return
        for peer in sorted(self._unanswered):
            core.send(peer, Hello(core.term, core.incarnation))
        self.hello_due_s = core.now_s + (
            core.timing.founding_s or core.timing.election_timeout_min_s
        )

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
        """Whether a heartbeat that names its receiver's disk names this one.

        If so, the leader's stored configuration has this disk, which admits it.
        """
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
        """Check the sender against the stored configuration.

        Any leader is followed, since this member's configuration may be out of date. Votes and
        acknowledgements count only from the disks that the configuration names.
        """
        core = self._core
        if isinstance(message, Append | TimeoutNow):
            return True
        if isinstance(message, Heartbeat):
            # This heartbeat names no disk, so it may have been meant for an earlier disk of this
            # node. A member that has joined takes it only if it commits nothing.
            return not core.is_joined or message.commit_index == 0
        configured_disk = core.membership.incarnations.get(sender)
        if configured_disk not in (None, message.incarnation) and sender in core.membership.voters:
            self._refuse(sender, configured_disk or "", message)
        return configured_disk == message.incarnation and not isinstance(message, Hello)

    def on_invite(self, sender: NodeId) -> None:
        """Offer to join, if this disk is blank or takes its configuration from the log.

        A disk that founded a group and never saw it change may hold an unrelated log.
        """
        core = self._core
        if not core.is_admitted or core.is_reconfigured:
            core.send(sender, Join(core.term, core.incarnation))

    def _is_noted(self, sender: NodeId, message: Message) -> bool:
        """Check the sender's disk against the recorded one, in the initial configuration.

        Before its own admission, this member takes only greetings, from any disk. Afterwards it
        records a peer's first disk, and refuses any other.
        """
        core = self._core
        recorded_disk = core.incarnations.get(sender)
        if recorded_disk == message.incarnation:
            return core.is_admitted or isinstance(message, Hello | HelloReply)
        if not core.is_admitted:
            if not isinstance(message, Hello | HelloReply):
                return False
            # The previous incarnation promised this member nothing, so it can be replaced.
            core.note_incarnation(sender, message.incarnation)
            if sender in core.membership.voters:
                self._unanswered.add(sender)
            return True
        if recorded_disk is None:
            core.note_incarnation(sender, message.incarnation)
            return True
        self._refuse(sender, recorded_disk, message)
        return False

    def _refuse(self, sender: NodeId, known: str, message: Message) -> None:
        core = self._core
        reason = (
            f"the disk of {sender} was wiped, replaced or restored ({known[:6]} is now"
            f" {message.incarnation[:6]}). {REPLACE_NODE.format(sender)}"
        )
        core.reply_soon(sender, Refusal(core.term, core.incarnation, message.incarnation, reason))

    def on_hello(self, sender: NodeId, message: Hello) -> None:
        """Answer with the end of this log. `knows` has already recorded the sender's disk."""
        core = self._core
        log, own_disk = core.log, core.incarnation
        reply = HelloReply(core.term, own_disk, message.incarnation, log.last_index, log.last_term)
        core.reply_soon(sender, reply)

    def on_hello_reply(self, sender: NodeId, message: HelloReply) -> None:
        """Count a voter's acceptance, and complete the admission if it was the last."""
        if message.to_incarnation != self._core.incarnation or self._core.is_admitted:
            return
        core = self._core
        if message.last_index:
            core.logs_owed = {**core.logs_owed, sender: (message.last_term, message.last_index)}
        self._unanswered.discard(sender)
        if not self._unanswered:
            self._admit()

    def on_refusal(self, sender: NodeId, message: Refusal) -> None:
        """Stop participating. Only an operator can establish that this disk is safe to use."""
        core = self._core
        if message.refused_incarnation != core.incarnation:
            return  # It refers to an earlier incarnation.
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
        """Record this member's admission, and campaign early if it is alone or the group is new."""
        core = self._core
        core.is_admitted = True
        core.note_incarnation(core.node, core.incarnation)
        self.hello_due_s = math.inf
        core.draw_election_timeout()
        if core.is_sole_voter:
            core.election_due_s = core.now_s
        elif core.timing.founding_s and core.term == 0 and not core.logs_owed:
            core.election_due_s = core.now_s + core.timing.founding_s * (0.5 + core.rng())
