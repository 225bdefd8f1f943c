"""The interface between the embedded store and its consensus algorithm, Raft or Multi-Paxos."""

from typing import Any, Literal, Protocol

from primacy.consensus.machine import Machine
from primacy.consensus.raft.core import State
from primacy.model import LogIndex, NodeId, Term

Algorithm = Literal["raft", "paxos"]


class Consensus(Machine[Any], Protocol):
    """One member of a replicated log. The store passes its messages on without reading them."""

    @property
    def node(self) -> NodeId: ...

    @property
    def state(self) -> State: ...

    @property
    def term(self) -> Term:
        """The current Raft term, or the highest Paxos ballot promised."""

    @property
    def leader(self) -> NodeId | None: ...

    @property
    def commit_index(self) -> LogIndex: ...

    @property
    def is_admitted(self) -> bool:
        """Whether the other members have accepted this member's disk, so that it may vote."""
