"""Handles operator tasks on a witness, which has no planner. Only an agent restart applies."""

from collections.abc import Callable

import msgspec

from primacy.clock import Clock
from primacy.cluster.actions import EndTask
from primacy.cluster.transactions import end_task_txn
from primacy.coordination.api import KeyValue, Store
from primacy.errors import PrimacyError, Rejected
from primacy.model import NodeId, Revision
from primacy.replication.records import TASKS_PREFIX, NodeTask, decoded, node_key
from primacy.telemetry import Event, Sink

RETRY_S = 1.0


class WitnessTasks:
    """Watches one witness's task key on behalf of one agent process."""

    def __init__(
        self, node: NodeId, instance: str, *, store: Store, clock: Clock, events: Sink
    ) -> None:
        self._node = node
        self._instance = instance
        self._store = store
        self._clock = clock
        self._events = events
        self._key = node_key(TASKS_PREFIX, node)

    async def wait_for_restart_request(self, check: Callable[[], object] = lambda: None) -> None:
        """Wait for a request to restart this agent, and answer any other task meanwhile.

        The request is refused if `check` raises `Rejected`.
        """
        while True:
            try:
                found = await self._store.range(self._key)
                for item in found.items:
                    if await self._is_restart(item, check):
                        return
                if await self._watch_for_restart(Revision(found.revision + 1), check):
                    return
            except (PrimacyError, msgspec.ValidationError) as error:
                self._events(Event("tasks-not-followed", {"reason": str(error)}))
                await self._clock.sleep(RETRY_S)

    async def _watch_for_restart(self, revision: Revision, check: Callable[[], object]) -> bool:
        async with self._store.watch(self._key, from_revision=revision) as batches:
            async for batch in batches:
                for change in batch.changes:
                    if change.after is not None and await self._is_restart(change.after, check):
                        return True
        return False

    async def _is_restart(self, item: KeyValue, check: Callable[[], object]) -> bool:
        """Return True if this agent should restart now. Otherwise answer the task.

        A request to restart stays in the store until the next agent finds it. That agent sees that
        it names another process, and reports it as done.
        """
        task = decoded(NodeTask, item.value)
        is_done = task.kind == "restart-agent"
        reason = "the agent has started again" if is_done else f"{self._node} is a witness"
        if is_done and task.of == self._instance:  # The request is about this very process.
            try:
                check()
            except Rejected as error:
                is_done, reason = False, f"{self._node} would not start again: {error}"
            else:
                return True
        end = EndTask(
            node=self._node,
            mod=item.mod,
            request_id=task.request_id,
            is_done=is_done,
            reason=reason,
        )
        await self._store.txn(end_task_txn(end))
        return False
