"""Faults of replicas, of a node being promoted, and of the store's leader."""

import asyncio
import signal
from uuid import uuid4

from primacy.coordination.api import Put, Txn
from primacy.demo.faults.context import HOST_DOWN_S, FaultContext
from primacy.demo.faults.damage import until_replaced
from primacy.demo.faults.primary import hand_over
from primacy.demo.ledger import read_ledger
from primacy.demo.writers import RW_ENDPOINT
from primacy.errors import Unavailable
from primacy.model import NodeId
from primacy.replication.records import FAILOVER_KEY, FailoverRequest, encoded

LAGGARD_BEFORE_S = 2.0
BLOCKED_S = 1.0
"""Long enough for unapplied transactions to collect in the relay log."""
AGENT_DEAD_S = 1.0
"""Shorter than the silence after which a primary stops counting on a replica."""
ROWS_AHEAD = 50
"""How far ahead of the newest row the conflicting rows begin, so that clients reach them soon."""
CONFLICTING_ROWS = 200
LEADER_WITHIN_S = 10.0


async def laggard(context: FaultContext, primary: NodeId) -> None:
    """Suspend a replica's server, kill the primary's host two seconds later, then resume it."""
    epoch = context.epoch
    slow = context.any_replica(primary)
    context.narrate("demo", f"{slow}'s server is stopped (SIGSTOP)")
    try:
        context.cluster.signal_part(slow, "database", signal.SIGSTOP)
        await context.pause(LAGGARD_BEFORE_S)
        context.cluster.kill_host(primary)
        context.narrate("demo", f"{primary}'s host dies")
        if context.promote_laggard:
            await _promote_on_purpose(context, slow, primary)
        await context.replaced(epoch)
        await context.pause(HOST_DOWN_S)
    finally:
        _resume_server(context, slow)
        context.start(primary)


async def _promote_on_purpose(context: FaultContext, slow: NodeId, primary: NodeId) -> None:
    """Lose the up-to-date replica's disk, and accept the loss so that `slow` is promoted.

    This loses acknowledged writes, which shows that the demo detects such a loss.
    """
    other = next(node for node in context.observer.nodes if node not in (slow, primary))
    data = context.database.data_directory(other)
    data.rename(data.with_name("data-lost"))
    context.cluster.signal_part(other, "database", signal.SIGKILL)
    context.narrate("demo", f"{other}'s disk is lost, and an operator accepts that")
    durability = context.observer.view().durability
    given_up = tuple(each.node for each in durability.members) if durability else (other,)
    request = FailoverRequest(
        request_id=uuid4().hex,
        accept_loss=tuple(node for node in given_up if node != slow),
        wall_s=context.clock.wall_s(),
    )
    await context.observer.store.txn(Txn(then=(Put(FAILOVER_KEY, encoded(request)),)))


def _resume_server(context: FaultContext, node: NodeId) -> None:
    try:
        context.cluster.signal_part(node, "database", signal.SIGCONT)
    except Unavailable as gone:
        context.narrate("demo", f"{gone.what}: its agent replaced it")
    else:
        context.narrate("demo", f"{node} thaws")


async def store_leader(context: FaultContext, primary: NodeId) -> None:
    """Kill the agent that leads the store, on a replica. Writes should not pause."""
    leader = await _leader_of_the_store(context)
    if leader == primary:
        await hand_over(context, primary, context.any_replica(primary))
        await context.healed()
        leader = await _leader_of_the_store(context)
    if leader == context.observer.primary:
        raise Unavailable(f"{leader} is both store leader and primary", hint="Run the fault again.")
    context.begin()
    context.narrate("demo", f"killing {leader}'s agent, the store's leader")
    try:
        context.cluster.signal_part(leader, "agent", signal.SIGKILL)
        await context.pause(HOST_DOWN_S)
    finally:
        context.start(leader)


async def _leader_of_the_store(context: FaultContext) -> NodeId:
    """Wait for the store to name its leader, which a restarted member may not know yet."""
    deadline_s = context.clock.now_s() + LEADER_WITHIN_S
    while (leader := (await context.observer.store.status()).leader) is None:
        if context.clock.now_s() > deadline_s:
            raise Unavailable(
                f"the store has no leader after {LEADER_WITHIN_S:.0f} s",
                hint="Run the demo with --keep and read the agents' logs.",
            )
        await context.clock.sleep(0.1)
    return leader


async def replica_restart(context: FaultContext, primary: NodeId) -> None:
    """Kill a replica whose applier is blocked, and kill the primary once it has restarted.

    The transactions that are only in the replica's relay log must be salvaged.
    """
    epoch = context.epoch
    replica = context.any_replica(primary)
    old_pid = context.cluster.pids(replica).get("database")
    context.narrate("demo", f"{replica}'s applier is blocked by a lock")
    lock = await asyncio.to_thread(context.database.block_applier, replica)
    try:
        await context.pause(BLOCKED_S)
        context.cluster.signal_part(replica, "database", signal.SIGKILL)
        lock.close()
        await context.until(
            lambda: context.cluster.pids(replica).get("database") not in (old_pid, None),
            f"{replica}'s server is started again",
        )
        context.narrate("demo", f"{replica}'s server has restarted; killing {primary}'s")
        try:
            context.cluster.signal_part(primary, "database", signal.SIGKILL)
        except Unavailable:  # Commits were blocked if the other replica was not in the sync set.
            context.narrate("demo", f"{primary} has already stepped down")
        await context.replaced(epoch)
    finally:
        lock.close()


async def mid_promotion(context: FaultContext, primary: NodeId) -> None:
    """Kill the primary's server, then the elected node's host before it enables writes."""
    epoch = context.epoch
    pids = {node: context.cluster.pids(node) for node in context.replicas(primary)}
    context.cluster.signal_part(primary, "database", signal.SIGKILL)
    await context.until(lambda: context.winner_after(epoch) is not None, "a new primary record")
    winner = context.winner_after(epoch)
    if winner is None or winner == primary:
        context.narrate("demo", f"{primary} was elected again; skipping the second crash")
        return
    try:
        context.cluster.signal_parts(pids[winner], signal.SIGKILL)
        context.cluster.kill_host(winner)
        when = (
            "after enabling writes"
            if context.observer.primary == winner
            else "before enabling writes"
        )
        context.narrate("demo", f"{winner}'s host dies {when}")
        # The killed winner has used up the next epoch, so wait for one after that.
        await context.replaced(epoch + 1)
        await context.pause(HOST_DOWN_S)
    finally:
        context.start(winner)


async def replica_agent(context: FaultContext, primary: NodeId) -> None:
    """Kill the agent of an acknowledging replica, then the primary's host.

    The store has no majority without that agent, so it is restarted first.
    """
    epoch = context.epoch
    replica = context.any_replica(primary)
    context.narrate("demo", f"{replica}'s agent is killed while its server keeps acknowledging")
    try:
        context.cluster.signal_part(replica, "agent", signal.SIGKILL)
        await context.pause(AGENT_DEAD_S)
        context.cluster.kill_host(primary)
        context.narrate("demo", f"{primary}'s host dies")
        await context.pause(HOST_DOWN_S)
        context.start(replica)
        await context.replaced(epoch)
    finally:
        context.start(replica)
        context.start(primary)


async def broken_replica(context: FaultContext, primary: NodeId) -> None:
    """Make a replica's applier fail, by inserting rows that conflict with future writes."""
    replica = context.any_replica(primary)
    old_incarnation = context.observer.view().nodes[replica].incarnation
    lines = await asyncio.to_thread(read_ledger, context.cluster.root / "ledger")
    newest = max(line.row for line in lines if line.endpoint == RW_ENDPOINT)
    rows = range(newest + ROWS_AHEAD, newest + ROWS_AHEAD + CONFLICTING_ROWS)
    context.narrate("demo", f"{replica}'s tables get rows that the primary does not have")
    await asyncio.to_thread(context.database.insert_conflicting_rows, replica, rows)
    await until_replaced(context, replica, old_incarnation)
