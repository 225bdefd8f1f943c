"""The operations and waits that all faults share."""

import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from primacy.clock import Clock
from primacy.demo.database import DemoDatabase
from primacy.errors import Rejected, Unavailable
from primacy.local.disks import SmallDisk
from primacy.local.network import CuttableNetwork
from primacy.local.nodes import LocalCluster
from primacy.local.observer import ClusterObserver, Narrate
from primacy.model import NodeId

NEW_PRIMARY_WITHIN_S = 60.0
HEALED_WITHIN_S = 90.0
BETWEEN_FAULTS_S = 0.5
CAUGHT_UP_LAG = 100
"""The lag, in transactions, that counts as caught up: about half a second of the demo's load."""
CATCH_UP_WITHIN_S = 20.0
HOST_DOWN_S = 2.0
"""How long a host stays down after a new primary has enabled writes."""
IN_A_PAIR_WITHIN_S = 10.0
"""Two faults at once may leave no majority, so each is repaired after this long regardless."""


@dataclass(slots=True, kw_only=True)
class FaultContext:
    """The cluster, observer and database that a fault acts on."""

    cluster: LocalCluster
    observer: ClusterObserver
    database: DemoDatabase
    clock: Clock
    rng: random.Random
    narrate: Narrate
    """Prints a line of the timeline, given its source (here always "demo") and its text."""
    cut: CuttableNetwork | None = None
    """The cluster's network, if it can be partitioned."""
    disk: SmallDisk | None = None
    """The small disk, if one of the nodes has one."""
    promote_laggard: bool = False
    """Whether the fault `laggard` loses writes on purpose, to show that the demo notices."""
    is_paired: bool = False
    """Whether another fault runs at the same time."""
    began_wall_s: float = 0.0
    """The wall time from which the outage is measured."""

    def begin(self) -> None:
        """Start measuring the outage now, excluding the fault's preparation."""
        self.began_wall_s = self.clock.wall_s()

    @property
    def epoch(self) -> int:
        return self.observer.view().epoch

    @property
    def network(self) -> CuttableNetwork:
        """The network to partition. Raises `Rejected` if the nodes use plain loopback."""
        if self.cut is None:
            raise Rejected(
                "this cluster's network cannot be cut", hint="Use namespaces or a relay."
            )
        return self.cut

    def replicas(self, primary: NodeId) -> list[NodeId]:
        return [node for node in self.observer.nodes if node != primary]

    def any_replica(self, primary: NodeId) -> NodeId:
        return self.rng.choice(self.replicas(primary))

    def winner_after(self, epoch: int) -> NodeId | None:
        """Return the node that holds a primary record of a later epoch, or None."""
        record = self.observer.view().primary
        return record.node if record is not None and record.epoch > epoch else None

    async def healed(self) -> None:
        """Wait until every node is healthy. Raises `Unavailable` on a timeout."""
        what = "all nodes to be healthy"
        await self.observer.wait_until(lambda: not self.observer.problems(), what, HEALED_WITHIN_S)

    async def wait_for_catch_up(self) -> None:
        """Pause between faults to keep their outages apart, and let the replicas catch up.

        A replica can still lag after it has joined the sync set.
        """
        await self.clock.sleep(BETWEEN_FAULTS_S)
        try:
            await self.observer.wait_until(
                lambda: self.observer.lag() <= CAUGHT_UP_LAG,
                "replicas that have caught up",
                CATCH_UP_WITHIN_S,
            )
        except Unavailable:
            self.narrate(
                "demo", f"a replica is {self.observer.lag()} transactions behind; continuing"
            )

    async def wait_for_primary(self) -> NodeId:
        """Wait for a writable primary and return it, or raise `Unavailable` on a timeout.

        On a busy machine a lease can expire without any injected fault.
        """
        while (primary := self.observer.primary) is None:
            await self.observer.wait_until(
                lambda: self.observer.primary is not None, "a primary", NEW_PRIMARY_WITHIN_S
            )
        return primary

    async def replaced(self, epoch: int) -> None:
        """Wait until a primary of a later epoch has enabled writes."""
        await self.until(
            lambda: self.epoch > epoch and self.observer.primary is not None, "a new primary"
        )

    async def until(self, holds: Callable[[], bool], what: str) -> None:
        """Wait for a condition. A timeout raises `Unavailable` unless the fault is paired."""
        within_s = IN_A_PAIR_WITHIN_S if self.is_paired else NEW_PRIMARY_WITHIN_S
        try:
            await self.observer.wait_until(holds, what, within_s)
        except Unavailable:
            if not self.is_paired:
                raise
            self.narrate("demo", f"waited {within_s:.0f} s for {what}; repairing anyway")

    async def pause(self, for_s: float) -> None:
        await self.clock.sleep(for_s)

    def start(self, node: NodeId) -> None:
        self.narrate("demo", f"starting {node} again")
        self.cluster.start(node)


Run = Callable[[FaultContext, NodeId], Awaitable[None]]
"""A function that injects a fault, waits for its effect and repairs it."""
