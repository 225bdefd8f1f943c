"""Faults that take down all hosts at once."""

import shutil

from primacy.demo.faults.context import FaultContext
from primacy.model import NodeId

DARK_S = 1.0
BETWEEN_STARTS_MAX_S = 2.0


async def blackout(stage: FaultContext, primary: NodeId) -> None:
    """Kill all processes on all hosts at once, then restart the hosts in a random order."""
    del primary
    await _dark(stage, lost=None)


async def power(stage: FaultContext, primary: NodeId) -> None:
    """Like `blackout`, but the primary also loses its data. Its store directory is kept."""
    await _dark(stage, lost=primary)


async def _dark(stage: FaultContext, *, lost: NodeId | None) -> None:
    epoch = stage.epoch
    order = list(stage.scene.nodes)
    stage.rng.shuffle(order)
    try:
        for node in stage.scene.nodes:
            stage.cluster.kill_host(node)
        if lost is not None:
            _wipe(stage, lost)
        await stage.pause(DARK_S)
    finally:
        for node in order:
            stage.start(node)
            if node != order[-1]:
                await stage.pause(stage.rng.uniform(0, BETWEEN_STARTS_MAX_S))
    await stage.replaced(epoch)


def _wipe(stage: FaultContext, node: NodeId) -> None:
    for each in stage.cluster.nodes[node].state_dir.iterdir():
        if each.is_dir() and each.name != "store":
            shutil.rmtree(each)
    stage.say("demo", f"{node}'s data disk is gone")
