"""Ask one node to restart or to replace its data, and wait for the result.

A *task* is a record in the store, which the node's agent carries out and answers. Errors are those
of `requests.ask`. A task that times out is withdrawn, but a copy or start that is already running
continues.
"""

import secrets
from typing import Literal

from primacy.cluster.control.last_copies import last_copy_warnings
from primacy.cluster.control.requests import ControlContext, Report, ask, ignore_progress
from primacy.cluster.suspects import read_suspects
from primacy.coordination.records import read
from primacy.errors import Conflict, Rejected, Unavailable
from primacy.model import NodeId
from primacy.replication.records import (
    CONFIG_SEEN_PREFIX,
    NODES_PREFIX,
    PAUSE_KEY,
    PRIMARY_KEY,
    TASKS_PREFIX,
    ConfigSeen,
    NodeStatus,
    NodeTask,
    PrimaryRecord,
    RequestOutcome,
    node_key,
)

Kind = Literal["reinit", "restart-database", "restart-agent"]

REINIT_WITHIN_S = 3600.0
RESTART_WITHIN_S = 120.0
"""The default timeouts. Copying a large database takes a long time."""


async def reinit(
    context: ControlContext,
    node: str,
    *,
    is_data_given_up: bool,
    timeout_s: float = REINIT_WITHIN_S,
    report: Report = ignore_progress,
) -> RequestOutcome:
    """Replace the node's data with a new copy.

    The node leaves the sync set first, and keeps its old data until it is healthy again. If the
    copies differ and it is not known which is right, the request declares this node's to be wrong.
    The primary may be named only if its data is suspected, and it then hands over its role first.

    `is_data_given_up` is the operator's confirmation, without which it raises `Rejected`.
    """
    name = data_node(context, node)
    warnings = await last_copy_warnings(context.store, [name])
    if not is_data_given_up:
        raise Rejected(
            "; ".join(
                [f"the data of {name} would be replaced by a copy of the primary's", *warnings]
            ),
            hint="Confirm with --yes.",
        )
    if (await context.store.range(PAUSE_KEY)).items:
        raise Conflict("the cluster is paused", hint="Run `primacy resume` first.")
    if await primary_of(context) == name and name not in await read_suspects(context.store):
        raise Rejected(
            f"{name} is the primary, so its data cannot be replaced",
            hint="Run `primacy switchover` first.",
        )
    for warning in warnings:
        report(f"warning: {warning}")
    return await perform(context, name, "reinit", timeout_s=timeout_s, report=report)


async def perform(
    context: ControlContext,
    node: NodeId,
    kind: Kind,
    *,
    timeout_s: float,
    report: Report = ignore_progress,
) -> RequestOutcome:
    """Submit a task for the node's current instance and wait for the outcome."""
    of = await _instance(context, node, kind)
    task = NodeTask(
        request_id=secrets.token_hex(8), node=node, kind=kind, of=of, wall_s=context.clock.wall_s()
    )
    return await ask(context.store, node_key(TASKS_PREFIX, node), task, timeout_s, report)


async def _instance(context: ControlContext, node: NodeId, kind: Kind) -> str:
    """Identify the data or process that the task replaces. Raises `Conflict` if there is none.

    The task is done once the node has a different one, so it cannot take effect twice.
    """
    if node in context.roster.witnesses:
        return await _witness_instance(context, node)
    status = await status_of(context, node)
    of = {
        "reinit": status.incarnation or "",
        "restart-database": str(status.server_start),
        "restart-agent": status.agent,
    }[kind]
    if not of or (kind == "restart-database" and status.state != "running"):
        raise Conflict(
            f"cannot run {kind} on {node} now: its server is {status.state}",
            hint="See `primacy status`. The agent may already be repairing the node.",
        )
    return of


async def _witness_instance(context: ControlContext, node: NodeId) -> str:
    """Identify a witness's agent by its report on the configuration, since it has no status."""
    seen, _ = await read(context.store, node_key(CONFIG_SEEN_PREFIX, node), ConfigSeen)
    if seen is None:
        raise _not_reported(node)
    return seen.agent


def data_node(context: ControlContext, name: str) -> NodeId:
    """Validate the name of a data node. Raises `Rejected` for a witness."""
    node = context.roster.node(name)
    if node in context.roster.witnesses:
        raise Rejected(f"{node} is a witness: it has no data", hint="Name a data node.")
    return node


async def primary_of(context: ControlContext) -> NodeId | None:
    primary, _ = await read(context.store, PRIMARY_KEY, PrimaryRecord)
    return None if primary is None else primary.node


async def status_of(context: ControlContext, node: NodeId) -> NodeStatus:
    """Return the node's last status. Raises `Unavailable` if it has never reported."""
    status, _ = await read(context.store, node_key(NODES_PREFIX, node), NodeStatus)
    if status is None:
        raise _not_reported(node)
    return status


def _not_reported(node: NodeId) -> Unavailable:
    return Unavailable(f"{node} has not reported yet", hint="Check that its agent is running.")
