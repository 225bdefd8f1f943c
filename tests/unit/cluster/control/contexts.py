"""The context of an operator request, on the memory store."""

from primacy.clock import SystemClock
from primacy.cluster.control.requests import ControlContext
from primacy.cluster.control.roster import Roster
from primacy.coordination.memory import MemoryStore
from primacy.model import NodeId
from primacy.replication.records import (
    DurabilityPolicy,
)

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")
CONFIGURED = DurabilityPolicy(
    request_id="", acks=1, on_timeout="block", timeout_s=10.0, degrade_failover="refuse"
)
ROSTER = Roster(cluster="shop", members=(A, B, C), data_nodes=(A, B, C), durability=CONFIGURED)


def context() -> ControlContext:
    clock = SystemClock()
    return ControlContext(MemoryStore(clock), ROSTER, clock)
