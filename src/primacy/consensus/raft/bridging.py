"""Moves the leadership of a group away from a cut or lossy link. Raft and Multi-Paxos both use it.

Clients write only through the leader, so a node that cannot reach it would lose its leases, even
though it reaches a majority. Such a voter asks the others for pre-votes. A follower that gets this
request while it still hears the leader sends the leader `TimeoutNow`, as an offer to take over. The
leader accepts if another voter has been silent for the minimum election timeout. Learners ask for
no votes, so this does not help them.

A leader whose own links lose packets is still heard, but delays the renewals of all other nodes.
With each heartbeat, it therefore reads the kernel's counters of its connections. A link is *lossy*
if it has lost at least two packets, and a tenth of all, within the maximum election timeout. If the
peers behind such links form a quorum, the leader sends one of them `TimeoutNow` and steps down,
whether or not that arrives. It then does not campaign for three maximum timeouts. The primary's
member stays, because its own renewals would otherwise have to cross those links.

These rules move the leadership at most once in ten maximum timeouts. Only liveness depends on them.
"""

import math
from collections.abc import Mapping

from primacy.consensus.raft.timing import Timing
from primacy.model import NodeId

PAUSE_TIMEOUTS = 10
"""The election timeouts between two transfers by one member, in case no member reaches all."""
ABSTAIN_TIMEOUTS = 3
"""The election timeouts for which a leader that left for its links or disk does not campaign."""


class Bridging:
    """One member's state for these rules. It decides, and the caller sends the messages."""

    def __init__(self, timing: Timing) -> None:
        self._timing = timing
        self._asked_for_votes_at_s: dict[NodeId, float] = {}
        """When each voter last asked this member for support."""
        self._offer_due_s = math.inf
        self._may_leave_from_s = -math.inf

    def on_search(self, voter: NodeId, now_s: float) -> None:
        """Note that a voter has asked for support. If it reaches the leader, it asks that too."""
        self._asked_for_votes_at_s[voter] = now_s
        self._offer_due_s = min(self._offer_due_s, now_s + self._timing.heartbeat_s)

    def should_offer(self, leader: NodeId, now_s: float) -> bool:
        """Whether a follower that has just heard from its leader offers to take over."""
        if now_s < self._offer_due_s:
            return False
        self._offer_due_s = math.inf
        recent_s = now_s - self._timing.election_timeout_max_s
        return any(
            at_s > recent_s for voter, at_s in self._asked_for_votes_at_s.items() if voter != leader
        )

    def should_accept(self, heard_at_s: Mapping[NodeId, float], now_s: float) -> bool:
        """Whether the leader accepts an offer, given when it last heard from each other voter.

        It does if a voter has neither been heard nor asked for votes for the minimum election
        timeout.
        """
        silent_since_s = now_s - self._timing.election_timeout_min_s
        has_lost_a_voter = any(
            max(at_s, self._asked_for_votes_at_s.get(voter, at_s)) <= silent_since_s
            for voter, at_s in heard_at_s.items()
        )
        return has_lost_a_voter and self.try_leaving(now_s)

    def try_leaving(self, now_s: float) -> bool:
        """Whether the leader may give up its role now. If so, the next pause begins."""
        if now_s < self._may_leave_from_s:
            return False
        self._may_leave_from_s = now_s + PAUSE_TIMEOUTS * self._timing.election_timeout_max_s
        return True
