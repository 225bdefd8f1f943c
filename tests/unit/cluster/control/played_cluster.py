"""A simulated cluster that answers operator requests."""

from primacy.clock import SystemClock
from primacy.cluster.control.requests import ControlContext
from primacy.cluster.control.roster import Roster
from primacy.coordination.api import Delete, Op, Put, Txn
from primacy.coordination.memory import MemoryStore
from primacy.model import Epoch, Incarnation, Member, NodeId, Position, Revision
from primacy.replication.records import (
    CONFIG_SEEN_PREFIX,
    DURABILITY_KEY,
    NODES_PREFIX,
    OUTCOMES_PREFIX,
    PRIMARY_KEY,
    SWITCHOVER_KEY,
    TASKS_PREFIX,
    ConfigSeen,
    DurabilityRecord,
    NodeStatus,
    NodeTask,
    PrimaryRecord,
    RequestOutcome,
    SwitchoverRequest,
    decoded,
    encoded,
    node_key,
)

A, B, C, W = NodeId("a"), NodeId("b"), NodeId("c"), NodeId("w")
DATA = (A, B, C)
ROSTER = Roster(cluster="shop", members=(A, B, C, W), data_nodes=DATA)
LIFE = Incarnation("life")


class Played:
    """Three simulated nodes that carry out requests, unless configured to misbehave."""

    def __init__(self) -> None:
        clock = SystemClock()
        self.store = MemoryStore(clock)
        self.context = ControlContext(self.store, ROSTER, clock)
        self.primary, self.epoch = A, Epoch(1)
        self.starts = dict.fromkeys(DATA, 1)
        self.lives = dict.fromkeys((*DATA, W), 1)
        self.outside: set[NodeId] = set()
        self.ill: set[NodeId] = set()
        self.quiet: set[NodeId] = set()
        """Members of the sync set that are not acknowledging yet."""
        self.left_out_by_b: set[NodeId] = set()
        """Nodes that a new configuration makes cascading replicas once B is primary."""
        self.falls_ill: NodeId | None = None
        """The node that stops applying after its restart."""
        self.leads_after: NodeId | None = None
        """The node during whose restart the primary fails over to B."""
        self.done: list[str] = []

    def status(self, node: NodeId) -> NodeStatus:
        is_primary = node == self.primary
        return NodeStatus(
            node=node,
            incarnation=LIFE,
            state="running",
            is_read_only=not is_primary,
            received=Position(self.epoch, 5),
            following_epoch=Epoch(0) if is_primary else self.epoch,
            upstream=None if is_primary else self.primary,
            is_receiving=not is_primary,
            is_applying=not is_primary and node not in self.ill,
            acknowledges=not is_primary and node not in self.quiet,
            server_start=self.starts[node],
            agent=f"agent-{self.lives[node]}",
        )

    def records(self) -> list[Op]:
        left_out = self.outside | (self.left_out_by_b if self.primary == B else set())
        members = [Member(n, LIFE) for n in DATA if n != self.primary and n not in left_out]
        primary = PrimaryRecord(node=self.primary, incarnation=LIFE, epoch=self.epoch)
        durability = DurabilityRecord(
            epoch=self.epoch, primary=Member(self.primary, LIFE), acks=1, members=tuple(members)
        )
        return [
            Put(PRIMARY_KEY, encoded(primary)),
            Put(DURABILITY_KEY, encoded(durability)),
            *(Put(node_key(NODES_PREFIX, node), encoded(self.status(node))) for node in DATA),
            Put(node_key(CONFIG_SEEN_PREFIX, W), encoded(self.witness())),
        ]

    def witness(self) -> ConfigSeen:
        return ConfigSeen(node=W, file="x", running="x", agent=f"agent-{self.lives[W]}")

    async def publish(self, *more: Op) -> None:
        await self.store.txn(Txn(then=(*self.records(), *more)))

    async def play(self, revision: Revision) -> None:
        async with self.store.watch(
            "cluster/", is_prefix=True, from_revision=Revision(revision + 1)
        ) as batches:
            async for batch in batches:
                for change in batch.changes:
                    if change.after is None:
                        continue
                    if change.key.startswith(TASKS_PREFIX):
                        await self.perform(decoded(NodeTask, change.after.value))
                    if change.key == SWITCHOVER_KEY:
                        await self.switch(decoded(SwitchoverRequest, change.after.value))

    async def perform(self, task: NodeTask) -> None:
        lives = {
            "restart-database": str(self.starts.get(task.node)),
            "restart-agent": f"agent-{self.lives[task.node]}",
            "reinit": LIFE,
        }
        assert task.of == lives[task.kind]
        assert task.kind == "restart-agent" or task.node != self.primary
        ill_before = self.ill | self.outside
        assert not ill_before, f"{task.node} is restarted while {ill_before} is not well"
        self.done.append(f"{task.node} {task.kind}")
        if task.node != W:
            self.outside.add(task.node)
        if task.kind == "restart-database":
            self.starts[task.node] += 1
        self.lives[task.node] += task.kind == "restart-agent"
        if self.leads_after == task.node:
            self.primary, self.epoch = B, Epoch(self.epoch + 1)
        if self.falls_ill == task.node:
            self.ill.add(task.node)
        await self.publish(*_outcome(node_key(TASKS_PREFIX, task.node), task.request_id))
        self.outside.discard(task.node)  # It comes back into the sync set a moment later.
        await self.publish()

    async def switch(self, request: SwitchoverRequest) -> None:
        self.done.append(f"switchover from {self.primary}")
        self.primary, self.epoch = (B if self.primary == A else A), Epoch(self.epoch + 1)
        await self.publish(*_outcome(SWITCHOVER_KEY, request.request_id))


def _outcome(key: str, request_id: str) -> tuple[Op, Op]:
    done = RequestOutcome(request_id=request_id, is_done=True, detail="done")
    return Delete(key), Put(f"{OUTCOMES_PREFIX}{request_id}", encoded(done))
