"""Keeps a member whose disk is an older copy from voting on the basis of what it has forgotten.

A directory that was put back from a snapshot keeps its incarnation, but may have forgotten entries
and votes. A member cannot tell, so these rules apply after every start:

1. It sends each voter a pre-vote request, whose reply gives the end of that voter's log. It neither
   votes nor campaigns until all have answered, or for the maximum election timeout.
2. It then supports no log that is shorter than an answer, until it has everything that a leader has
   committed. An answer binds for six election timeouts, in case its sender fails. It does not vote
   in a higher term that an answer named.
3. It ignores a heartbeat's commit index beyond what it has compared with that leader, and says so
   in its reply. The leader then forgets what the member had acknowledged, and probes it again.
4. If that commit index is beyond its log, it has forgotten entries. It supports no log that ends
   before that index, and its agent reports the older disk.

The wait in rule 1 is limited, so elections need no more members than they otherwise do. The rules
protect the log while the other voters are up. If they are not, the node needs an empty disk and
`primacy node replace`.
"""

import math

from primacy.consensus.raft.core import Core
from primacy.consensus.raft.messages import PreVoteReply, PreVoteRequest
from primacy.model import NodeId, Term

BINDING_TIMEOUTS = 6
"""The election timeouts for which an answer binds. A longer log that is up wins long before."""


class Recollection:
    def __init__(self, core: Core) -> None:
        self._core = core
        voters = {*core.membership.voters, *core.membership.outgoing} - {core.node}
        self._unanswered = voters if core.is_admitted else set()
        self._waits_until_s = core.now_s + core.timing.election_timeout_max_s
        self._ends: list[tuple[float, tuple[int, int]]] = []
        """Until when each answer binds, and the term and index at which that log ends."""
        self._owed_index = 0
        """No log that ends before this index is supported, until this member has it again."""
        self.forgotten_index = 0
        """An entry that this member has acknowledged and then lacked, or 0. It stays set."""
        self.abstains_through = Term(0)
        """The member may have voted in any term up to this one."""
        self.ask_due_s = core.now_s if self._unanswered else math.inf

    @property
    def is_waiting(self) -> bool:
        return bool(self._unanswered) and self._core.now_s < self._waits_until_s

    def on_time(self) -> None:
        """Ask the voters that have not answered, and put off an election until they have."""
        core, log = self._core, self._core.log
        if not self.is_waiting:
            self.ask_due_s = math.inf
            return
        if core.now_s >= core.election_due_s:
            core.election_due_s = self._waits_until_s + core.rng() * core.timing.heartbeat_s
        if core.now_s >= self.ask_due_s:
            self.ask_due_s = core.now_s + core.timing.heartbeat_s
            question = PreVoteRequest(
                core.term, core.incarnation, log.last_index, log.last_term, core.is_reconfigured
            )
            for peer in sorted(self._unanswered):
                core.send(peer, question)

    def on_log_end(self, sender: NodeId, message: PreVoteRequest | PreVoteReply) -> None:
        """Note where a voter's log ends. Call this before the message's term is adopted."""
        core = self._core
        if sender not in self._unanswered:
            return
        self._unanswered.discard(sender)
        until_s = core.now_s + BINDING_TIMEOUTS * core.timing.election_timeout_max_s
        self._ends.append((until_s, (message.last_term, message.last_index)))
        if message.term > core.term:
            self.abstains_through = max(self.abstains_through, message.term)

    def on_forgotten(self, index: int) -> None:
        """The leader has committed `index` with this member's acknowledgement, which it lacks."""
        self._owed_index = self.forgotten_index = max(self.forgotten_index, index)

    def on_caught_up(self) -> None:
        """This member leads, or has everything that the leader of its term has committed."""
        self._unanswered.clear()
        self._ends.clear()

    def may_support(self, last_term: int, last_index: int) -> bool:
        """Whether a log that ends there has all that this member may have acknowledged."""
        now_s = self._core.now_s
        if self._core.commit_index >= self._owed_index:
            self._owed_index = 0
        if self.is_waiting or last_index < self._owed_index:
            return False
        return all((last_term, last_index) >= end for until_s, end in self._ends if now_s < until_s)
