"""One node of an election experiment: a real state machine with an in-memory disk."""

from collections.abc import Callable, Sequence
from typing import Any, Literal

from primacy.consensus.elections.base import Elector
from primacy.consensus.elections.bully import Bully
from primacy.consensus.elections.ring import Ring
from primacy.consensus.machine import Event, Persist, Persisted, Send
from primacy.consensus.paxos.node import MultiPaxos
from primacy.consensus.paxos.synod import Synod
from primacy.consensus.raft.node import Raft
from primacy.consensus.raft.timing import Timing
from primacy.model import NodeId
from primacy.sim.store.member_files import MemberFiles

Algorithm = Literal["raft", "paxos", "bully", "ring", "synod"]
Status = Literal["up", "down", "paused"]

TIMING = Timing(heartbeat_s=0.25, election_timeout_min_s=1.0, election_timeout_max_s=2.0)
RETRY_S = 0.12
"""A single-decree proposer's retry interval without backoff: three message delays in the lab."""


class Node:
    """Gives the five algorithms one interface. Disk writes complete at once."""

    def __init__(
        self, algorithm: Algorithm, name: NodeId, names: Sequence[NodeId], draw: Callable[[], float]
    ) -> None:
        self.name = name
        self.draw = draw
        """Returns the random numbers from which the node's timeouts are drawn. It may be replaced.
        """
        self.status: Status = "up"
        self.has_backoff = False
        self._algorithm = algorithm
        self._names = names
        self._files = MemberFiles(f"disk-{name}")
        self.machine = self._boot(0.0)

    def restart(self, now_s: float) -> None:
        self.status, self.machine = "up", self._boot(now_s)

    def step(self, now_s: float, event: Event[Any]) -> list[Send[Any]]:
        sends: list[Send[Any]] = []
        for effect in self.machine.step(now_s, event):
            if isinstance(effect, Send):
                sends.append(effect)
            elif isinstance(effect, Persist):
                self._files.persist(effect, {})
                sends += self.step(now_s, Persisted(effect.write_id))
        return sends

    @property
    def leader(self) -> NodeId | None:
        """The node that this one believes to be the leader."""
        if self.status == "down" or isinstance(self.machine, Synod):
            return None
        return self.machine.leader

    @property
    def token(self) -> int | None:
        """The term or ballot, which can serve as a fencing token. Bully and Ring have none."""
        return self.machine.term if isinstance(self.machine, Raft | MultiPaxos) else None

    def describe(self) -> tuple[str, str]:
        """The node's role, and a summary of its state."""
        machine = self.machine
        if isinstance(machine, Synod):
            if machine.chosen is not None:
                return "decided", f"learned {machine.chosen.decode()}"
            vote = "no vote" if machine.vote is None else f"voted {machine.vote.data.decode()}"
            role = "proposer" if machine.ballot else "acceptor"
            return role, f"promised {machine.promised}, {vote}"
        leader = "no leader" if self.leader is None else f"leader {self.leader}"
        if isinstance(machine, Elector):
            role = "candidate" if machine.is_electing else "follower"
            return "leader" if self.leader == self.name else role, leader
        unit = "term" if isinstance(machine, Raft) else "ballot"
        return (
            machine.state.value,
            f"{leader}, {unit} {machine.term}, commit {machine.commit_index}",
        )

    def _boot(self, now_s: float) -> Raft | MultiPaxos | Elector[Any] | Synod:
        """Build the state machine from the disk. `synod` is single-decree Paxos."""
        restored, _ = self._files.restore()
        match self._algorithm:
            case "raft" | "paxos":
                member = Raft if self._algorithm == "raft" else MultiPaxos
                return member(self.name, self._names, TIMING, restored, self._random, now_s)
            case "bully" | "ring":
                elector = Bully if self._algorithm == "bully" else Ring
                return elector(self.name, self._names, TIMING, self._random, now_s)
            case "synod":
                vote = next(iter(restored.entries), None)
                return Synod(self.name, self._names, self._retry_s, restored.hard.term, vote)

    def _random(self) -> float:
        return self.draw()

    def _retry_s(self) -> float:
        return RETRY_S + (self.draw() if self.has_backoff else 0.0)
