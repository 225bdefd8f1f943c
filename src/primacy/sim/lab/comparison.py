"""Runs Raft, Multi-Paxos, Bully and Ring through the same faults, and measures each election."""

from collections import Counter
from collections.abc import Iterable, Iterator

import msgspec

from primacy.errors import InvariantBroken
from primacy.sim.lab.cluster import Cluster
from primacy.sim.lab.nodes import Algorithm, Node

ALGORITHMS: tuple[Algorithm, ...] = ("raft", "paxos", "bully", "ring")
SCENARIOS = ("crash", "crash-lowest", "crash-highest", "partition", "pause")
"""In `crash-lowest` and `crash-highest`, that survivor is the first to notice the crash."""

DELAY_S = 0.005
ELECTION_MAX_S = 120.0


class Row(msgspec.Struct, frozen=True, kw_only=True):
    algorithm: str
    scenario: str
    nodes: int
    messages: int
    """Sent between the fault and agreement on a new leader, not counting heartbeats."""
    messages_by_kind: dict[str, int]
    theory: str
    time_to_leader_s: float
    max_leaders: int
    """The most leaders that were able to act at once."""
    max_claimants: int
    """The most nodes that believed they were the leader at once."""


def compare(sizes: Iterable[int], seeds: int) -> Iterator[Row]:
    """Yield one row for each size, scenario and algorithm.

    Messages and time are medians over the seeds, and the numbers of leaders are maxima.
    """
    for size in sizes:
        for scenario in SCENARIOS:
            for algorithm in ALGORITHMS:
                rows = [_Trial(algorithm, size, seed).run(scenario) for seed in range(seeds)]
                yield msgspec.structs.replace(
                    sorted(rows, key=lambda row: row.messages)[seeds // 2],
                    time_to_leader_s=sorted(row.time_to_leader_s for row in rows)[seeds // 2],
                    max_leaders=max(row.max_leaders for row in rows),
                    max_claimants=max(row.max_claimants for row in rows),
                )


def theory(algorithm: Algorithm, n: int) -> str:
    """The theoretical message count to replace the leader of `n` nodes."""
    if algorithm == "bully":
        return f"O(n) to O(n²): {n - 1}-{n * n - n - 1}"
    return f"2(n-1) = {2 * (n - 1)}"


class _Trial:
    def __init__(self, algorithm: Algorithm, size: int, seed: int) -> None:
        self._algorithm = algorithm
        self._size = size
        self._cluster = Cluster(algorithm, size, seed=seed, delay_s=DELAY_S)
        self._max_leaders = self._max_claimants = 0

    def run(self, scenario: str) -> Row:
        """Elect a leader, inject the scenario's fault, and measure the election that follows."""
        cluster = self._cluster
        leader = self._await_leader()
        others = [node for node in cluster.nodes.values() if node is not leader]
        if scenario in ("crash-lowest", "crash-highest"):
            self._favour(others[0 if scenario == "crash-lowest" else -1], others)
        # Let the cluster settle, so that only the second election is counted.
        cluster.run(1.1)
        first_packet = len(cluster.sent)
        began_s = cluster.now_s
        self._max_leaders = self._max_claimants = 0
        if scenario == "partition":
            # Cut off the largest minority that includes the leader.
            cluster.isolated = {node.name for node in [leader, *others][: (self._size - 1) // 2]}
        else:
            leader.status = "paused" if scenario == "pause" else "down"
        self._await_leader()
        counts: Counter[str] = cluster.count_since(first_packet)
        took_s = cluster.now_s - began_s
        cluster.isolated = set()
        if scenario == "pause":
            cluster.revive(leader)
        # The old leader is back after a partition or a pause, and may briefly act beside the new.
        self._await_leader()
        return Row(
            algorithm=self._algorithm,
            scenario=scenario,
            nodes=self._size,
            messages=counts.total(),
            messages_by_kind=dict(counts),
            theory=theory(self._algorithm, self._size),
            time_to_leader_s=round(took_s, 3),
            max_leaders=self._max_leaders,
            max_claimants=self._max_claimants,
        )

    def _favour(self, first: Node, followers: list[Node]) -> None:
        """Give `first` the shortest timeout. The restart makes every algorithm draw a new one."""
        for node in followers:
            node.draw = (lambda: 0.1) if node is first else (lambda: 0.99)
            node.restart(self._cluster.now_s)

    def _await_leader(self) -> Node:
        cluster = self._cluster
        deadline_s = cluster.now_s + ELECTION_MAX_S
        while True:
            self._max_leaders = max(self._max_leaders, len(cluster.acting_leaders()))
            self._max_claimants = max(self._max_claimants, len(cluster.claimants()))
            if (leader := cluster.agreed_leader()) is not None:
                return leader
            if cluster.step(deadline_s) is None:
                raise InvariantBroken("no-dead-end", f"{self._algorithm} elected no leader")
