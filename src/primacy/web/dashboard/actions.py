"""Preview the dashboard's actions, and run them independently of the request that started them.

The management API withdraws a request when its client disconnects. A page reload must not do
that, so these run as tasks of the HTTP server, and pages poll for the result.
"""

import asyncio
import secrets
import shlex
from collections import deque
from typing import Annotated, Literal, assert_never

import msgspec

from primacy.cluster.control import requests, tasks
from primacy.cluster.control.answers import ClusterAnswer
from primacy.cluster.control.bodies import NodeName
from primacy.cluster.control.requests import ControlContext, Report
from primacy.cluster.control.roster import Roster
from primacy.errors import Conflict, OutcomeUnknown, PrimacyError
from primacy.web.dashboard.verdicts import healthy_sync_replicas

OPERATIONS_MAX = 16


class Action(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    kind: Literal["switchover", "pause", "resume", "reinit"]
    node: NodeName | None = None
    reason: Annotated[str, msgspec.Meta(max_length=500)] = ""
    epoch: int = 0
    """The epoch of the preview that the user confirmed."""


class Preview(msgspec.Struct, frozen=True, kw_only=True):
    title: str
    command: str
    effects: list[str]
    blockers: list[str]
    """Why the action cannot run now."""
    epoch: int


class Operation(msgspec.Struct, kw_only=True):
    """A running or finished action."""

    id: str
    title: str
    updated_at_s: float
    state: Literal["running", "done", "failed", "unknown"] = "running"
    detail: str = ""


def preview(action: Action, status: ClusterAnswer, roster: Roster) -> Preview:
    """Describe what the action would do. The planner still makes its own checks."""
    node = action.node or ""
    match action.kind:
        case "switchover":
            title = f"Switch over to {node}"
            arguments = ["--to", roster.candidate(node)]
            effects = [
                f"The primary stops accepting writes until {node} has applied all of them.",
                f"Node {node} becomes the primary in epoch {status.epoch + 1}, with no write lost.",
                "Open transactions are rolled back, and clients reconnect.",
            ]
        case "reinit":
            title = f"Reinitialize {node}"
            arguments = [roster.node(node), "--yes"]
            effects = [
                f"Node {node} leaves the sync set, and its data is replaced by a new copy.",
                "Its old data is deleted once the copy is healthy.",
            ]
            other_replicas = set(healthy_sync_replicas(status)) - {node}
            if status.durability is not None and len(other_replicas) < status.durability.acks:
                effects.append("Too few other replicas are in sync: writes may wait for the copy.")
        case "pause":
            title = "Pause failovers"
            arguments = ["--reason", action.reason] if action.reason else []
            effects = [
                "If the primary fails, no other node is promoted until you resume.",
                "Nodes do not rejoin automatically. Writes and fencing continue.",
            ]
        case "resume":
            title = "Resume failovers"
            arguments = []
            effects = ["Automatic failovers and rejoins start again."]
        case _:
            assert_never(action.kind)
    return Preview(
        title=title,
        command=shlex.join(["primacy", action.kind, *arguments]),
        effects=effects,
        blockers=_blockers(action, status),
        epoch=status.epoch,
    )


def _blockers(action: Action, status: ClusterAnswer) -> list[str]:
    if not status.store.has_majority:
        return ["This node cannot reach a majority of the store."]
    if action.kind in ("pause", "resume"):
        return []
    node = next((each for each in status.nodes if each.node == action.node), None)
    if node is None or node.role != "replica":
        return [f"Node {action.node} is not a replica."]
    # Each message maps to whether it applies.
    checks = {"There is no primary.": status.primary is None}
    if action.kind == "reinit":
        checks["The cluster is paused."] = status.is_paused
        checks[f"Node {node.node} is unreachable."] = node.state == "unreachable"
    else:
        needs_sync = status.durability is not None and status.durability.acks > 0
        checks["Another switchover is in progress."] = status.switchover is not None
        checks[f"Node {node.node} is not healthy: {node.health}."] = not node.is_healthy
        checks[f"Node {node.node} is not in the sync set."] = needs_sync and not node.is_in_sync_set
    return [text for text, applies in checks.items() if applies]


class ActionRunner:
    """Runs confirmed actions and keeps the recent ones in memory."""

    def __init__(self, group: asyncio.TaskGroup) -> None:
        self._group = group
        self._tasks: dict[str, asyncio.Task[None]] = {}
        """The running actions by title, so that the same action cannot run twice at once."""
        self.operations: deque[Operation] = deque()

    def start(self, context: ControlContext, action: Action, status: ClusterAnswer) -> Operation:
        """Raises `Conflict` if the preview is out of date or the action is already running."""
        plan = preview(action, status, context.roster)
        if plan.blockers:
            raise Conflict("the action is not possible now", hint=" ".join(plan.blockers))
        if action.epoch != status.epoch:
            raise Conflict("the primary has changed since the preview", hint="Confirm it again.")
        if plan.title in self._tasks or len(self._tasks) >= OPERATIONS_MAX:
            raise Conflict("an earlier action is still running", hint="Wait for it to finish.")
        if len(self.operations) >= OPERATIONS_MAX:
            self.operations.remove(next(one for one in self.operations if one.state != "running"))
        operation = Operation(
            id=secrets.token_hex(8), title=plan.title, updated_at_s=context.clock.wall_s()
        )
        self.operations.append(operation)
        self._tasks[plan.title] = self._group.create_task(self._run(context, action, operation))
        return operation

    def cancel(self) -> None:
        """Withdraw the running actions, because the server is stopping."""
        for task in self._tasks.values():
            task.cancel()

    async def _run(self, context: ControlContext, action: Action, operation: Operation) -> None:
        def progress(line: str) -> None:
            operation.detail = line

        try:
            operation.detail = await _perform(context, action, progress)
            operation.state = "done"
        except PrimacyError as error:
            operation.detail = str(error)
            operation.state = "unknown" if isinstance(error, OutcomeUnknown) else "failed"
        finally:
            operation.updated_at_s = context.clock.wall_s()
            del self._tasks[operation.title]


async def _perform(context: ControlContext, action: Action, report: Report) -> str:
    match action.kind:
        case "pause":
            return await requests.pause(context, reason=action.reason)
        case "resume":
            return await requests.resume(context)
        case "switchover":
            timeout_s = requests.SWITCHOVER_WITHIN_S
            work = requests.switchover(context, to=action.node, timeout_s=timeout_s, report=report)
        case "reinit":
            work = tasks.reinit(context, action.node or "", is_data_given_up=True, report=report)
        case _:
            assert_never(action.kind)
    return (await work).detail
