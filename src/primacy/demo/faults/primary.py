"""Faults that kill or suspend the primary's processes, and the planned switchover."""

import asyncio
import signal
from uuid import uuid4

from primacy.coordination.api import Put, Txn
from primacy.coordination.records import read
from primacy.demo.faults.context import HOST_DOWN_S, FaultContext
from primacy.errors import Unavailable
from primacy.model import NodeId
from primacy.replication.records import (
    OUTCOMES_PREFIX,
    SWITCHOVER_KEY,
    RequestOutcome,
    SwitchoverRequest,
    encoded,
)

SUSPENDED_S = 20.0
"""How long a host stays frozen, or a killed agent stays down."""


async def crash(context: FaultContext, primary: NodeId) -> None:
    """Kill the primary's database server with SIGKILL."""
    epoch = context.epoch
    context.narrate("demo", f"killing {primary}'s database server")
    context.cluster.signal_part(primary, "database", signal.SIGKILL)
    await context.replaced(epoch)


async def host(context: FaultContext, primary: NodeId) -> None:
    """Kill the primary's agent, guard, router and database at once, and restart them later."""
    epoch = context.epoch
    try:
        context.narrate("demo", f"killing all of {primary}'s processes")
        context.cluster.kill_host(primary)
        await context.replaced(epoch)
        await context.pause(HOST_DOWN_S)
    finally:
        context.start(primary)


async def switchover(context: FaultContext, primary: NodeId) -> None:
    """Request a planned change of primary, as `primacy switchover` does."""
    view = context.observer.view()
    sync_set = sorted(member.node for member in view.durability.members) if view.durability else []
    if not sync_set:
        raise Unavailable(f"no replica can take over from {primary}", hint="See the sync set.")
    await hand_over(context, primary, context.rng.choice(sync_set))


async def hand_over(context: FaultContext, primary: NodeId, target: NodeId) -> None:
    """Switch over. A replica that is too far behind is asked again while it is catching up."""
    epoch = context.epoch
    context.narrate("demo", f"switchover from {primary} to {target}")
    while True:
        lag = _lag(context, primary, target)
        refusal = await _request_switchover(context, target, epoch)
        if not refusal:
            return
        # These words appear only in the refusal of a target that has not caught up in time.
        if " behind after " not in refusal or _lag(context, primary, target) >= lag:
            raise Unavailable(
                f"the switchover to {target} was refused: {refusal}",
                hint="Run the demo with --keep and read the agents' logs.",
            )
        context.narrate("demo", f"{target} is catching up, so the switchover is requested again")


def _lag(context: FaultContext, primary: NodeId, target: NodeId) -> int:
    nodes = context.observer.view().nodes
    return nodes[primary].received.sequence - nodes[target].applied.sequence


async def _request_switchover(context: FaultContext, target: NodeId, epoch: int) -> str:
    """Request a switchover. Return why it was refused, or "" once there is a new primary."""
    request = SwitchoverRequest(
        request_id=uuid4().hex, target=target, wall_s=context.clock.wall_s()
    )
    await context.observer.store.txn(Txn(then=(Put(SWITCHOVER_KEY, encoded(request)),)))
    try:
        await context.replaced(epoch)
    except Unavailable:
        key = f"{OUTCOMES_PREFIX}{request.request_id}"
        outcome, _ = await read(context.observer.store, key, RequestOutcome)
        if outcome is None or outcome.is_done:
            raise
        return outcome.detail
    return ""


async def freeze(context: FaultContext, primary: NodeId) -> None:
    """Suspend all of the primary's processes for 20 s, then resume them, the database first."""
    pids = context.cluster.pids(primary)
    try:
        context.cluster.signal_parts(pids, signal.SIGSTOP)
        await context.pause(SUSPENDED_S)
    finally:
        context.narrate("demo", f"{primary} resumes")
        for part in ("database", "router", "guard", "agent"):
            # Skip a process that has ended or been replaced meanwhile.
            if context.cluster.pids(primary).get(part) == pids.get(part, 0):
                context.cluster.signal_part(primary, part, signal.SIGCONT)


async def agent(context: FaultContext, primary: NodeId) -> None:
    """Kill only the agent, for 20 s. The guard kills the database at its deadline."""
    epoch = context.epoch
    try:
        context.cluster.signal_part(primary, "agent", signal.SIGKILL)
        await context.pause(SUSPENDED_S)
        await context.replaced(epoch)
    finally:
        context.start(primary)


async def guard(context: FaultContext, primary: NodeId) -> None:
    """Kill only the guard. The kernel then kills its database."""
    epoch = context.epoch
    context.cluster.signal_part(primary, "guard", signal.SIGKILL)
    await context.replaced(epoch)


async def hang(context: FaultContext, primary: NodeId) -> None:
    """Suspend only the database and never resume it, so that its agent must step down."""
    epoch = context.epoch
    context.cluster.signal_part(primary, "database", signal.SIGSTOP)
    await context.replaced(epoch)


async def no_restart(context: FaultContext, primary: NodeId) -> None:
    """Kill the primary's server and prevent it from restarting."""
    epoch = context.epoch
    obstacle = await asyncio.to_thread(context.database.keep_down, primary)
    try:
        context.cluster.signal_part(primary, "database", signal.SIGKILL)
        await context.replaced(epoch)
        await context.pause(HOST_DOWN_S)
    finally:
        obstacle.close()
        context.narrate("demo", f"{primary}'s server can start again")
