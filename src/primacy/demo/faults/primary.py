"""Faults that kill or suspend the primary's processes, and the planned switchover."""

import asyncio
import signal
from uuid import uuid4

from primacy.coordination.api import Put, Txn
from primacy.demo.faults.context import HOST_AWAY_S, FaultContext
from primacy.errors import Unavailable
from primacy.model import NodeId
from primacy.replication.records import SWITCHOVER_KEY, SwitchoverRequest, encoded

AWAY_S = 20.0
"""How long a host stays frozen, or a killed agent stays down."""


async def crash(stage: FaultContext, primary: NodeId) -> None:
    """Kill the primary's database server with SIGKILL."""
    epoch = stage.epoch
    stage.say("demo", f"killing {primary}'s database server")
    stage.cluster.signal_part(primary, "database", signal.SIGKILL)
    await stage.replaced(epoch)


async def host(stage: FaultContext, primary: NodeId) -> None:
    """Kill the primary's agent, guard, router and database at once, and restart them later."""
    epoch = stage.epoch
    try:
        stage.say("demo", f"killing all of {primary}'s processes")
        stage.cluster.kill_host(primary)
        await stage.replaced(epoch)
        await stage.pause(HOST_AWAY_S)
    finally:
        stage.start(primary)


async def switchover(stage: FaultContext, primary: NodeId) -> None:
    """Request a planned change of primary, as `primacy switchover` does."""
    view = stage.scene.view()
    able = sorted(member.node for member in view.durability.members) if view.durability else []
    if not able:
        raise Unavailable(f"no replica can take over from {primary}", hint="See the sync set.")
    await hand_over(stage, primary, stage.rng.choice(able))


async def hand_over(stage: FaultContext, primary: NodeId, target: NodeId) -> None:
    epoch = stage.epoch
    request = SwitchoverRequest(request_id=uuid4().hex, target=target, wall_s=stage.clock.wall_s())
    stage.say("demo", f"switchover from {primary} to {target}")
    await stage.scene.store.txn(Txn(then=(Put(SWITCHOVER_KEY, encoded(request)),)))
    await stage.replaced(epoch)


async def freeze(stage: FaultContext, primary: NodeId) -> None:
    """Suspend all of the primary's processes for 20 s, then resume them, the database first."""
    pids = stage.cluster.pids(primary)
    try:
        stage.cluster.signal_parts(pids, signal.SIGSTOP)
        await stage.pause(AWAY_S)
    finally:
        stage.say("demo", f"{primary} resumes")
        for part in ("database", "router", "guard", "agent"):
            if stage.cluster.pids(primary).get(part) == pids.get(part, 0):
                stage.cluster.signal_part(primary, part, signal.SIGCONT)


async def agent(stage: FaultContext, primary: NodeId) -> None:
    """Kill only the agent, for 20 s. The guard kills the database at its deadline."""
    epoch = stage.epoch
    try:
        stage.cluster.signal_part(primary, "agent", signal.SIGKILL)
        await stage.pause(AWAY_S)
        await stage.replaced(epoch)
    finally:
        stage.start(primary)


async def guard(stage: FaultContext, primary: NodeId) -> None:
    """Kill only the guard. The kernel then kills its database."""
    epoch = stage.epoch
    stage.cluster.signal_part(primary, "guard", signal.SIGKILL)
    await stage.replaced(epoch)


async def hang(stage: FaultContext, primary: NodeId) -> None:
    """Suspend only the database and never resume it, so that its agent must step down."""
    epoch = stage.epoch
    stage.cluster.signal_part(primary, "database", signal.SIGSTOP)
    await stage.replaced(epoch)


async def no_restart(stage: FaultContext, primary: NodeId) -> None:
    """Kill the primary's server and prevent it from restarting."""
    epoch = stage.epoch
    held = await asyncio.to_thread(stage.database.keep_down, primary)
    try:
        stage.cluster.signal_part(primary, "database", signal.SIGKILL)
        await stage.replaced(epoch)
        await stage.pause(HOST_AWAY_S)
    finally:
        held.close()
        stage.say("demo", f"{primary}'s server can start again")
