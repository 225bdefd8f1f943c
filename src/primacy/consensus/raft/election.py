"""Raft elections, with pre-vote and leadership transfer (paper 5.2, 5.4.1; thesis 3.10, 9.6).

A member votes once per term, and a vote is durable before it is sent or counted. A pre-vote changes
no term. A member that has heard from its leader within the minimum election timeout grants no vote,
unless that leader asked for the election.

1. After its timeout, a follower asks in a *pre-vote* whether a quorum would elect it.
2. If so, it raises its term, stores its own vote and asks for the others.
3. A member votes only for a log that is at least as new as its own. Every quorum includes a member
   that has all committed entries, so the winner has them too.

Step 3 relies on members keeping their logs, so `Recollection` and `logs_owed` restrict the votes of
one that may have lost entries or is new. The other helpers affect only availability: they move the
leadership away from a member with bad links (`Bridging`) or a bad disk (`DiskLag`, `HungDisk`).

A candidate adopts a higher term from the reply to a pre-vote. A leader that has not heard from a
quorum for the maximum election timeout steps down. That check comes first in every step, so a
leader that was paused answers nothing from stale state.

To *transfer* the leadership, the leader refuses proposals, waits until the target has its whole
log, and sends it `TimeoutNow`. It gives up after the maximum election timeout.

`Core` is the member's shared state. Its `send` passes a message on at once, whereas `reply` holds
it until the member's writes are durable, and `reply_soon` only until its term and vote are.
`logs_owed` are the ends of the peers' logs when this member was admitted. The leader's *lease* here
is only the time in which its followers grant no vote.
"""

import math

from primacy.consensus.raft.bridging import ABSTAIN_TIMEOUTS, Bridging
from primacy.consensus.raft.core import Core, State
from primacy.consensus.raft.disk_lag import DiskLag
from primacy.consensus.raft.hung_disk import HungDisk
from primacy.consensus.raft.messages import (
    PreVoteReply,
    PreVoteRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from primacy.consensus.raft.recollection import Recollection
from primacy.consensus.raft.replication import Replication
from primacy.model import NodeId, Term


class Election:
    def __init__(self, core: Core, replication: Replication) -> None:
        self._core = core
        self._replication = replication
        self._recollection: Recollection = replication.recollection
        self._granted: set[NodeId] = set()
        self._refused: set[NodeId] = set()
        self.transfer_to: NodeId | None = None
        self._transfer_due_s = math.inf
        self._is_timeout_now_sent = False
        self._bridging = Bridging(core.timing)
        self._disk_lag = DiskLag(core.timing)
        self._hung_disk = HungDisk(core, replication)

    # ---- candidate ----------------------------------------------------------------------

    def pre_campaign(self) -> None:
        """Start a pre-vote, which tests for a majority without disrupting the current term."""
        core = self._core
        log = core.log
        if not core.may_campaign or not self._is_up_to_date(log.last_term, log.last_index):
            core.follow(core.term, None)  # A learner, or a new member that lacks the others' log.
            return
        core.state = State.PRE_CANDIDATE
        core.name_leader(None)
        core.draw_election_timeout()
        self._granted = {core.node}
        self._refused = set()
        if core.is_sole_voter:
            self._campaign(is_transfer=False)
            return
        for peer in core.peers:
            core.send(
                peer,
                PreVoteRequest(
                    core.term, core.incarnation, log.last_index, log.last_term, core.is_reconfigured
                ),
            )

    def _campaign(self, *, is_transfer: bool) -> None:
        core, log = self._core, self._core.log
        core.state = State.CANDIDATE
        core.vote(Term(core.term + 1), core.node)
        core.name_leader(None)
        core.draw_election_timeout()
        self._granted = set()  # Its own vote is added by `on_durable`.
        self._refused = set()
        for peer in core.peers:
            # Sent only once the vote is durable. Otherwise a restarted candidate could campaign in
            # the same term with a different log.
            core.reply(
                peer,
                VoteRequest(
                    core.term,
                    core.incarnation,
                    log.last_index,
                    log.last_term,
                    is_transfer,
                    core.is_reconfigured,
                ),
            )

    def on_durable(self) -> None:
        """Count the candidate's own vote once it is durable."""
        core = self._core
        if core.state is State.CANDIDATE and core.is_vote_durable:
            self._granted.add(core.node)
            self._lead_if_elected()

    def on_pre_vote_reply(self, sender: NodeId, message: PreVoteReply) -> None:
        core = self._core
        if core.state is not State.PRE_CANDIDATE or message.for_term != core.term + 1:
            return
        (self._granted if message.is_granted else self._refused).add(sender)
        if core.membership.is_quorum(self._granted):
            self._campaign(is_transfer=False)
        else:
            self._stand_back_if_refused()

    def on_vote_reply(self, sender: NodeId, message: VoteReply) -> None:
        if self._core.state is not State.CANDIDATE:
            return
        (self._granted if message.is_granted else self._refused).add(sender)
        self._lead_if_elected()
        self._stand_back_if_refused()

    def _lead_if_elected(self) -> None:
        core = self._core
        if core.node in self._granted and core.membership.is_quorum(self._granted):
            core.state = State.LEADER
            core.name_leader(core.node)
            core.election_due_s = math.inf
            self.transfer_to = None
            self._disk_lag = DiskLag(core.timing)
            self._hung_disk = HungDisk(core, self._replication)
            self._recollection.on_caught_up()
            self._replication.lead()

    def _stand_back_if_refused(self) -> None:
        """Become a follower again once a quorum has refused."""
        core = self._core
        if core.state is not State.LEADER and core.membership.is_quorum(self._refused):
            core.follow(core.term, None)

    # ---- voter --------------------------------------------------------------------------

    def is_lease_held(self) -> bool:
        """Whether this member leads or heard from its leader within the election timeout."""
        core = self._core
        if core.leader is None:
            return False
        heard_ago_s = core.now_s - core.leader_heard_at_s
        return core.leader == core.node or heard_ago_s < core.timing.election_timeout_min_s

    def on_pre_vote_request(self, sender: NodeId, message: PreVoteRequest) -> None:
        core = self._core
        if self.is_lease_held() and sender in core.membership.voters:
            self._bridging.on_search(sender, core.now_s)
        is_granted = (
            message.term >= core.term
            and not self.is_lease_held()
            and self._is_up_to_date(message.last_term, message.last_index)
        )
        for_term = Term(message.term + 1)
        end = (core.log.last_index, core.log.last_term)
        reply = PreVoteReply(core.term, core.incarnation, for_term, is_granted, *end)
        core.reply_soon(sender, reply)

    def on_vote_request(self, sender: NodeId, message: VoteRequest) -> None:
        core = self._core
        if message.term > core.term:
            if self.is_lease_held() and not message.is_transfer:
                return  # The leader is alive, so do not even adopt the term.
            core.follow(message.term, None)
        is_granted = (
            message.term == core.term
            and core.voted_for in (None, sender)
            and core.leader in (None, sender)
            # A member that may have forgotten its vote in a term does not vote in it.
            and message.term > self._recollection.abstains_through
            and self._is_up_to_date(message.last_term, message.last_index)
        )
        if not is_granted:
            core.reply_soon(sender, VoteReply(core.term, core.incarnation, is_granted=False))
            return
        if core.voted_for is None:
            core.vote(core.term, sender)
        core.draw_election_timeout()
        core.reply(sender, VoteReply(core.term, core.incarnation, is_granted=True))

    def _is_up_to_date(self, last_term: int, last_index: int) -> bool:
        """Whether a log that ends there is at least as new as this one and all `logs_owed`."""
        core = self._core
        own_end = (core.log.last_term, core.log.last_index)
        is_as_new = (last_term, last_index) >= max(own_end, *core.logs_owed.values(), (0, 0))
        return is_as_new and self._recollection.may_support(last_term, last_index)

    # ---- transfer -----------------------------------------------------------------------

    def transfer(self, to: NodeId) -> None:
        """Transfer leadership once `to` has caught up, giving up after one election timeout."""
        core = self._core
        if core.state is not State.LEADER or to == core.node or to not in core.membership.voters:
            return
        self.transfer_to = to
        self._transfer_due_s = core.now_s + core.timing.election_timeout_max_s
        self._is_timeout_now_sent = False
        self.go_on_with_transfer()

    def go_on_with_transfer(self) -> None:
        core, to = self._core, self.transfer_to
        if to is None:
            return
        if core.state is not State.LEADER or core.now_s >= self._transfer_due_s:
            self.transfer_to = None
        elif not self._is_timeout_now_sent and core.progress[to].match_index == core.log.last_index:
            self._is_timeout_now_sent = True
            core.send(to, TimeoutNow(core.term, core.incarnation))

    def leave_to_another(self) -> None:
        """Step down, and ask the responding voter with the longest log to campaign at once."""
        core = self._core
        heard_after_s = core.now_s - core.timing.election_timeout_min_s
        match_indexes = {
            peer: progress.match_index
            for peer, progress in core.progress.items()
            if progress.heard_at_s > heard_after_s and peer in core.membership.voters
        }
        if match_indexes:
            successor = max(match_indexes, key=lambda peer: match_indexes[peer])
            core.send(successor, TimeoutNow(core.term, core.incarnation))
        core.follow(core.term, None)

    def on_lossy_links(self, peers: frozenset[NodeId]) -> None:
        """Give up the leadership if the `peers` whose links lose packets form a quorum."""
        core = self._core
        if core.state is State.LEADER and core.membership.is_quorum(peers):
            self._leave_and_abstain()

    def leave_if_disk_lags(self) -> None:
        """Give up the leadership if this member's disk keeps lagging, or hangs."""
        core = self._core
        if core.state is not State.LEADER:
            return
        last, synced = core.log.last_index, self._replication.synced_index
        if self._disk_lag.is_lasting(
            core.now_s, last=last, committed=synced, durable=core.stable_index
        ):
            self._leave_and_abstain()
        elif self._hung_disk.should_leave():
            self.leave_to_another()

    def _leave_and_abstain(self) -> None:
        """Step down and do not campaign for a while, unless this member has done so recently."""
        core = self._core
        if self._bridging.try_leaving(core.now_s):
            self.leave_to_another()
            core.election_due_s = core.now_s + ABSTAIN_TIMEOUTS * core.timing.election_timeout_max_s

    def offer_to_lead(self, leader: NodeId) -> None:
        """Offer to take over if a voter that reaches this follower is looking for a leader."""
        core = self._core
        if self._bridging.should_offer(leader, core.now_s) and self._can_take_over():
            core.send(leader, TimeoutNow(core.term, core.incarnation))

    def on_timeout_now(self, sender: NodeId) -> None:
        """Campaign at once. On a leader, the message is instead a follower's offer to take over."""
        core = self._core
        if core.state is State.LEADER:
            others = (core.progress.keys() - {sender}).intersection(core.membership.voters)
            heard_at_s = {voter: core.progress[voter].heard_at_s for voter in others}
            if self.transfer_to is None and self._bridging.should_accept(heard_at_s, core.now_s):
                self.transfer(sender)
        elif self._can_take_over():
            self._campaign(is_transfer=True)

    def _can_take_over(self) -> bool:
        """Whether this member may campaign, and has no sign that its log has lost entries."""
        log = self._core.log
        has_all_entries = self._recollection.may_support(log.last_term, log.last_index)
        return self._core.may_campaign and has_all_entries
