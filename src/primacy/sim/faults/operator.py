"""Operator requests at random times: reinit, restart, pause and policy changes.

All are withdrawn when the faults are repaired.
"""

from collections.abc import Callable, Mapping

from primacy.coordination.api import Delete, Put
from primacy.model import NodeId
from primacy.replication.records import (
    PAUSE_KEY,
    POLICY_KEY,
    TASKS_PREFIX,
    DurabilityPolicy,
    NodeTask,
    Pause,
    encoded,
    node_key,
)
from primacy.sim.faults.context import FaultContext

DURATION_TTLS = 8.0
"""How long a request to a node remains in the store, in lease TTLs."""


class OperatorRequests:
    """Operator requests, scheduled like faults. They ignore the node that was drawn."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._count = 0
        self._keys: set[str] = set()
        """The keys of the requests that may be in the store."""
        # A change of the policy is listed twice, so that it is drawn twice as often.
        self._requests: list[Callable[[NodeId], None]] = [
            self._reinit,
            self._restart_database,
            self._pause,
            self._change_policy,
            self._change_policy,
        ]
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {"operator": self._next_request}

    def heal(self) -> None:
        for key in sorted(self._keys):
            self._withdraw(key)

    def _next_request(self, name: NodeId) -> None:
        """Make a random request, and maybe crash the primary's host while it is carried out."""
        context = self._context
        self._count += 1
        context.rng.choice(self._requests)(context.rng.choice(context.data))
        if context.rng.random() < 0.3:
            context.later(0.0, context.ttl_s, context.crash_host, context.primary() or name)

    def _write_request(self, key: str, value: bytes, *, for_s: float) -> None:
        """Write a request to the store, and delete it after `for_s`."""
        self._keys.add(key)
        self._context.write(Put(key, value))
        self._context.after(for_s, self._withdraw, key)

    def _withdraw(self, key: str) -> None:
        if key in self._keys:
            self._keys.discard(key)
            self._context.write(Delete(key))

    def _reinit(self, name: NodeId) -> None:
        """Ask for a `reinit`. A task's field `of` names the data or the start that it replaces."""
        incarnation = self._context.nodes[name].engine.files.incarnation
        if incarnation is not None:
            task = NodeTask(request_id=f"o{self._count}", node=name, kind="reinit", of=incarnation)
            self._request_task(name, task)

    def _restart_database(self, name: NodeId) -> None:
        start = str(self._context.nodes[name].engine.starts)
        task = NodeTask(request_id=f"o{self._count}", node=name, kind="restart-database", of=start)
        self._request_task(name, task)

    def _request_task(self, name: NodeId, task: NodeTask) -> None:
        for_s = DURATION_TTLS * self._context.ttl_s
        self._write_request(node_key(TASKS_PREFIX, name), encoded(task), for_s=for_s)

    def _pause(self, name: NodeId) -> None:
        del name
        self._write_request(PAUSE_KEY, encoded(Pause()), for_s=2 * self._context.ttl_s)

    def _change_policy(self, name: NodeId) -> None:
        """Set a random durability policy, which never allows a loss after degradation."""
        del name
        rng = self._context.rng
        policy = DurabilityPolicy(
            request_id=f"o{self._count}",
            acks=rng.choice([0, 1, 1, min(2, len(self._context.data) - 1)]),
            on_timeout=rng.choice(["block", "degrade"]),
            timeout_s=1.0,
            degrade_failover="refuse",
        )
        for_s = self._context.ttl_s * rng.uniform(1.0, DURATION_TTLS)
        self._write_request(POLICY_KEY, encoded(policy), for_s=for_s)
