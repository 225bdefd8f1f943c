"""Faults of replicas, of a node being promoted, and of the store's leader."""

import asyncio
import signal
from uuid import uuid4

from primacy.coordination.api import Put, Txn
from primacy.demo.faults.context import HOST_AWAY_S, FaultContext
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
ROWS_IN_THE_WAY = 200
LEADER_WITHIN_S = 10.0


async def laggard(stage: FaultContext, primary: NodeId) -> None:
    """Suspend a replica's server, kill the primary's host two seconds later, then resume it."""
    epoch = stage.epoch
    slow = stage.any_replica(primary)
    stage.say("demo", f"{slow}'s server is stopped (SIGSTOP)")
    try:
        stage.cluster.signal_part(slow, "database", signal.SIGSTOP)
        await stage.pause(LAGGARD_BEFORE_S)
        stage.cluster.kill_host(primary)
        stage.say("demo", f"{primary}'s host dies")
        if stage.promote_laggard:
            await _promote_on_purpose(stage, slow, primary)
        await stage.replaced(epoch)
        await stage.pause(HOST_AWAY_S)
    finally:
        _thaw(stage, slow)
        stage.start(primary)


async def _promote_on_purpose(stage: FaultContext, slow: NodeId, primary: NodeId) -> None:
    """The negative control: lose the up-to-date replica's disk, and accept the data loss."""
    other = next(node for node in stage.scene.nodes if node not in (slow, primary))
    data = stage.database.data_directory(other)
    data.rename(data.with_name("data-lost"))
    stage.cluster.signal_part(other, "database", signal.SIGKILL)
    stage.say("demo", f"{other}'s disk is lost, and an operator accepts that")
    members = stage.scene.view().durability
    given_up = tuple(each.node for each in members.members) if members else (other,)
    request = FailoverRequest(
        request_id=uuid4().hex,
        accept_loss=tuple(node for node in given_up if node != slow),
        wall_s=stage.clock.wall_s(),
    )
    await stage.scene.store.txn(Txn(then=(Put(FAILOVER_KEY, encoded(request)),)))


def _thaw(stage: FaultContext, node: NodeId) -> None:
    try:
        stage.cluster.signal_part(node, "database", signal.SIGCONT)
    except Unavailable as gone:
        stage.say("demo", f"{gone.what}: its agent replaced it")
    else:
        stage.say("demo", f"{node} thaws")


async def store_leader(stage: FaultContext, primary: NodeId) -> None:
    """Kill the agent that leads the store, on a replica. Writes should not pause."""
    leader = await _leader_of_the_store(stage)
    if leader == primary:
        await hand_over(stage, primary, stage.any_replica(primary))
        await stage.healed()
        leader = await _leader_of_the_store(stage)
    if leader == stage.scene.primary:
        raise Unavailable(f"{leader} is both store leader and primary", hint="Run the fault again.")
    stage.begin()
    stage.say("demo", f"killing {leader}'s agent, the store's leader")
    try:
        stage.cluster.signal_part(leader, "agent", signal.SIGKILL)
        await stage.pause(HOST_AWAY_S)
    finally:
        stage.start(leader)


async def _leader_of_the_store(stage: FaultContext) -> NodeId:
    """Wait for the store to name its leader, which a restarted member may not know yet."""
    deadline_s = stage.clock.now_s() + LEADER_WITHIN_S
    while (leader := (await stage.scene.store.status()).leader) is None:
        if stage.clock.now_s() > deadline_s:
            raise Unavailable(
                f"the store has no leader after {LEADER_WITHIN_S:.0f} s",
                hint="Run the demo with --keep and read the agents' logs.",
            )
        await stage.clock.sleep(0.1)
    return leader


async def replica_restart(stage: FaultContext, primary: NodeId) -> None:
    """Kill a replica whose applier is blocked, and kill the primary once it has restarted.

    The transactions that are only in the replica's relay log must be salvaged.
    """
    epoch = stage.epoch
    replica = stage.any_replica(primary)
    old_pid = stage.cluster.pids(replica).get("database")
    stage.say("demo", f"{replica}'s applier is blocked by a lock")
    lock = await asyncio.to_thread(stage.database.block_applier, replica)
    try:
        await stage.pause(BLOCKED_S)
        stage.cluster.signal_part(replica, "database", signal.SIGKILL)
        lock.close()
        await stage.until(
            lambda: stage.cluster.pids(replica).get("database") not in (old_pid, None),
            f"{replica}'s server is started again",
        )
        stage.say("demo", f"{replica}'s server has restarted; killing {primary}'s")
        try:
            stage.cluster.signal_part(primary, "database", signal.SIGKILL)
        except Unavailable:  # Commits were blocked if the other replica was not in the sync set.
            stage.say("demo", f"{primary} has already stepped down")
        await stage.replaced(epoch)
    finally:
        lock.close()


async def mid_promotion(stage: FaultContext, primary: NodeId) -> None:
    """Kill the primary's server, then the elected node's host before it enables writes."""
    epoch = stage.epoch
    pids = {node: stage.cluster.pids(node) for node in stage.replicas(primary)}
    stage.cluster.signal_part(primary, "database", signal.SIGKILL)
    await stage.until(lambda: stage.winner_after(epoch) is not None, "a new primary record")
    winner = stage.winner_after(epoch)
    if winner is None or winner == primary:
        stage.say("demo", f"{primary} was elected again; skipping the second crash")
        return
    try:
        stage.cluster.signal_parts(pids[winner], signal.SIGKILL)
        stage.cluster.kill_host(winner)
        opened = (
            "after enabling writes" if stage.scene.primary == winner else "before enabling writes"
        )
        stage.say("demo", f"{winner}'s host dies {opened}")
        await stage.replaced(epoch + 1)
        await stage.pause(HOST_AWAY_S)
    finally:
        stage.start(winner)


async def replica_agent(stage: FaultContext, primary: NodeId) -> None:
    """Kill the agent of an acknowledging replica, then the primary's host.

    The store has no majority without that agent, so it is restarted first.
    """
    epoch = stage.epoch
    replica = stage.any_replica(primary)
    stage.say("demo", f"{replica}'s agent is killed while its server keeps acknowledging")
    try:
        stage.cluster.signal_part(replica, "agent", signal.SIGKILL)
        await stage.pause(AGENT_DEAD_S)
        stage.cluster.kill_host(primary)
        stage.say("demo", f"{primary}'s host dies")
        await stage.pause(HOST_AWAY_S)
        stage.start(replica)
        await stage.replaced(epoch)
    finally:
        stage.start(replica)
        stage.start(primary)


async def broken_replica(stage: FaultContext, primary: NodeId) -> None:
    """Make a replica's applier fail, by inserting rows that conflict with future writes."""
    replica = stage.any_replica(primary)
    before = stage.scene.view().nodes[replica].incarnation
    lines = await asyncio.to_thread(read_ledger, stage.cluster.root / "ledger")
    newest = max(line.row for line in lines if line.door == RW_ENDPOINT)
    rows = range(newest + ROWS_AHEAD, newest + ROWS_AHEAD + ROWS_IN_THE_WAY)
    stage.say("demo", f"{replica}'s tables get rows that the primary does not have")
    await asyncio.to_thread(stage.database.put_in_the_way, replica, rows)
    await stage.until(
        lambda: stage.scene.view().nodes[replica].incarnation not in (before, None),
        "a new clone of the broken replica",
    )
