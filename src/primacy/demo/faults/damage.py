"""Faults that damage one node's files, or replace them by an older copy.

An *incarnation* identifies one copy of a node's data, so it changes when the node is copied again.
The cluster marks a damaged or differing copy as a *suspect*. The mark either says that the copy is
wrong, or leaves a *dispute* about which copy is right.
"""

import asyncio
import shutil
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

from primacy.cluster.control.diverged import dismiss
from primacy.cluster.control.requests import ControlContext
from primacy.config import load
from primacy.coordination.api import Put, Txn
from primacy.demo.database import PAYMENT
from primacy.demo.faults.context import HEALED_WITHIN_S, FaultContext
from primacy.demo.faults.primary import hand_over
from primacy.engines.programs import run_collecting
from primacy.errors import Unavailable
from primacy.model import Incarnation, NodeId
from primacy.node.store.access import roster
from primacy.replication.records import (
    SWITCHOVER_KEY,
    TASKS_PREFIX,
    NodeTask,
    SwitchoverRequest,
    encoded,
    node_key,
)
from primacy.replication.suspicion import describe

ROLLED_BACK = ("data", "notes", "store")
"""The directories that a snapshot of the node's volume takes back in time."""
WRITING_S = 2.0
"""How long the node is primary, and takes writes that its older copy lacks."""
DISPUTE_LEFT_S = 10.0
"""How long a dispute is left to the cluster before the demo decides it, as an operator would."""


async def bit_flip(context: FaultContext, primary: NodeId) -> None:
    """Flip a bit in a replica's data, make that node the primary, and use the damaged row."""
    victim, database = context.any_replica(primary), context.database
    await asyncio.to_thread(database.store_payment, primary)
    await _until_applied(context, victim, primary)
    old_incarnation = context.observer.view().nodes[victim].incarnation
    await context.cluster.shut_down([victim])
    try:
        await asyncio.to_thread(database.flip_bit, victim)
        context.narrate("demo", f"one bit flips on {victim}'s disk: {PAYMENT!r} is now 'pay 9000'")
    finally:
        await _restart(context, victim)
    await _promote_unless_found(context, victim, old_incarnation)
    context.begin()
    with suppress(Unavailable):
        await asyncio.to_thread(database.meet_damage, victim, await context.wait_for_primary())
    await until_replaced(context, victim, old_incarnation)
    for node in context.observer.nodes:
        if (texts := await asyncio.to_thread(database.payments, node)) != [PAYMENT]:
            raise Unavailable(f"{node} has {texts} instead of {PAYMENT!r}", hint="See its log.")
    context.narrate("demo", f"every node has {PAYMENT!r}")


async def stale_disk(context: FaultContext, primary: NodeId) -> None:
    """Cut the power of all hosts, and start the primary's from an earlier snapshot of its disk."""
    victim = context.any_replica(primary)
    state_dir, snapshot = context.cluster.nodes[victim].state_dir, context.cluster.root / "snapshot"
    old_incarnation = context.observer.view().nodes[victim].incarnation
    await context.cluster.shut_down([victim])
    try:
        await _copy(state_dir, snapshot)
        context.narrate("demo", f"a snapshot of {victim}'s disk is taken")
    finally:
        await _restart(context, victim)
    await hand_over(context, primary, victim)
    await context.healed()
    await context.pause(WRITING_S)
    epoch = context.epoch
    context.begin()
    try:
        for node in context.observer.nodes:
            context.cluster.kill_host(node)
        await _copy(snapshot, state_dir)
        context.narrate("demo", f"all hosts lose power, and {victim}'s disk is put back")
    finally:
        shutil.rmtree(snapshot)
        for node in context.observer.nodes:
            context.start(node)
    await context.replaced(epoch)
    await until_replaced(context, victim, old_incarnation)


async def until_replaced(context: FaultContext, node: NodeId, before: Incarnation | None) -> None:
    """Wait until the node's damaged data has been replaced, and dismiss the copy that is kept."""
    observer = context.observer

    def is_replaced() -> bool:
        return observer.view().nodes[node].incarnation not in (before, None)

    def is_decided() -> bool:
        view = observer.view()
        is_dispute_overdue = node in view.suspects and view.suspects_for_s >= DISPUTE_LEFT_S
        return is_replaced() or view.is_wrong(node) or is_dispute_overdue

    await observer.wait_until(is_decided, f"a report of the damage on {node}", HEALED_WITHIN_S)
    if (mark := observer.view().suspects.get(node)) is not None:
        context.narrate("demo", f"{node}: {describe(mark)}")
        if not mark.is_wrong:
            context.narrate("demo", f"an operator decides against {node}")
            task = NodeTask(request_id=uuid4().hex, node=node, kind="reinit", of=mark.incarnation)
            await observer.store.txn(Txn(then=(Put(node_key(TASKS_PREFIX, node), encoded(task)),)))
    await observer.wait_until(is_replaced, f"a new copy on {node}", HEALED_WITHIN_S)
    await context.healed()
    control = ControlContext(
        observer.store, roster(load(context.cluster.config_path)), context.clock
    )
    for record in observer.view().diverged.values():
        # Such a record describes the damaged files that were kept aside.
        if record.why_replaced and not record.dismissed_wall_s:
            context.narrate("demo", f"{record.node} was copied again; dismissing {record.ident}")
            await dismiss(control, record.ident)


async def _until_applied(context: FaultContext, node: NodeId, primary: NodeId) -> None:
    """Wait until the node has everything that the primary has written so far."""
    await context.pause(1.0)  # The primary publishes its position more often than this.
    end = context.observer.view().nodes[primary].received
    await context.until(
        lambda: context.observer.view().nodes[node].applied >= end, f"{node} to catch up"
    )


async def _restart(context: FaultContext, node: NodeId) -> None:
    """Start a node, and wait until its new agent reports it as healthy."""
    agent = context.observer.view().nodes[node].agent
    context.start(node)
    await context.until(lambda: context.observer.view().nodes[node].agent != agent, "its agent")
    await context.healed()
    await context.wait_for_catch_up()


async def _promote_unless_found(
    context: FaultContext, node: NodeId, incarnation: Incarnation | None
) -> None:
    """Ask for a switchover to the damaged node. It is refused if the damage is found first."""
    observer = context.observer
    if node in observer.view().suspects or observer.view().nodes[node].incarnation != incarnation:
        return
    context.narrate("demo", f"switchover to {node}")
    request = SwitchoverRequest(request_id=uuid4().hex, target=node)
    result = await observer.store.txn(Txn(then=(Put(SWITCHOVER_KEY, encoded(request)),)))
    await context.until(
        lambda: observer.view().revision >= result.revision and observer.view().switchover is None,
        "the end of the switchover",
    )
    await context.healed()


async def _copy(source: Path, target: Path) -> None:
    """Copy with owners and holes, which `shutil` does not preserve."""
    await asyncio.to_thread(target.mkdir, exist_ok=True)
    for name in filter(lambda name: (source / name).exists(), ROLLED_BACK):
        shutil.rmtree(target / name, ignore_errors=True)
        code, output = await run_collecting(["cp", "-a", str(source / name), str(target / name)])
        if code:
            raise Unavailable(
                f"{source / name} cannot be copied: {output}", hint="Free some space."
            )
