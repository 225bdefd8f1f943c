"""Classic Paxos bugs. Each mutant is the arguments of one `monkeypatch.setattr` call."""

from dataclasses import replace

import msgspec

from primacy.consensus.machine import ReadReady
from primacy.consensus.paxos import leader, synod
from primacy.consensus.paxos.acceptor import Acceptor
from primacy.consensus.paxos.candidate import Candidate
from primacy.consensus.paxos.leader import Leader

restore = Acceptor.__init__


def lowest_vote(votes, own):
    lowest = min(votes, key=lambda vote: vote.term, default=None)
    return own if lowest is None else lowest.data


def restore_without_promise(self, restored, limits):
    hard = msgspec.structs.replace(restored.hard, term=0)
    restore(self, replace(restored, hard=hard), limits)


def learn_any_vote(self, chosen):
    self.chosen = max(self.chosen, min(chosen, self.last))
    self.received = max(self.received, self.chosen)


def read_at_once(self, read_id):
    self._group.effects.append(ReadReady(read_id, self._acceptor.chosen))


MUTANTS = {
    "ignores-earlier-votes": (synod, "value_to_propose", lambda votes, own: own),
    "adopts-lowest-vote": (synod, "value_to_propose", lowest_vote),
    "accepts-below-promise": (synod, "is_allowed", lambda ballot, promised: True),
    "shares-ballots": (synod, "next_ballot", lambda above, node, voters: above + 1),
    "forgets-promise": (Acceptor, "__init__", restore_without_promise),
    "promises-before-fsync": (Acceptor, "is_promise_durable", True),
    "votes-before-fsync": (Acceptor, "durable", property(lambda self: self.received)),
    "learns-stale-vote": (Acceptor, "learn", learn_any_vote),
    "skips-phase-one": (Candidate, "has_won", True),
    "chooses-without-majority": (leader, "reached_by_majority", max),
    "reads-without-majority": (Leader, "read", read_at_once),
}
