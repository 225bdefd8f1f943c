"""Rolling restarts of a simulated cluster: order, waiting and stopping at an unhealthy node."""

import asyncio
import math
from collections.abc import Coroutine
from dataclasses import replace
from typing import Any

import msgspec
import pytest
from tests.unit.cluster.control.compacted_store import Forgetful
from tests.unit.cluster.control.played_cluster import (
    DATA,
    ROSTER,
    A,
    B,
    C,
    Played,
    W,
)

from primacy.clock import SystemClock
from primacy.cluster.control.health import expected_members, health_problems
from primacy.cluster.control.requests import ControlContext
from primacy.cluster.control.rolling_restart import Progress, restart, watch_records
from primacy.cluster.control.roster import Roster
from primacy.cluster.control.tasks import Kind, perform, reinit
from primacy.coordination.api import Put, StoreStatus, Txn
from primacy.coordination.memory import MemoryStore
from primacy.errors import Conflict, PrimacyError, Rejected, Unavailable
from primacy.model import NodeId
from primacy.replication.records import (
    NODES_PREFIX,
    PAUSE_KEY,
    TASKS_PREFIX,
    Pause,
    encoded,
    node_key,
)

LONG_S = 20.0


def told(cluster: Played, ask: Coroutine[Any, Any, Any]) -> None:
    """Run `ask` against the simulated cluster and propagate its error unwrapped."""

    async def both() -> None:
        await cluster.publish()
        found = await cluster.store.range("cluster/")
        playing = asyncio.get_running_loop().create_task(cluster.play(found.revision))
        try:
            async with asyncio.timeout(2 * LONG_S):
                await ask
        finally:
            playing.cancel()
            await asyncio.wait([playing])
            if not playing.cancelled() and playing.exception():
                raise AssertionError from playing.exception()

    asyncio.run(both())


def test_replicas_come_first_one_at_a_time_and_the_primary_last_after_a_switchover() -> None:
    cluster, progress = Played(), Progress()
    told(cluster, restart(cluster.context, parts=["restart-database"], progress=progress))
    assert cluster.done == [
        "b restart-database",
        "c restart-database",
        "switchover from a",
        "a restart-database",
    ]
    assert [each.node for each in progress.done] == [B, C, A]
    assert progress.switched_to == B


@pytest.mark.parametrize(
    ("part", "leads_after", "done"),
    [
        ("restart-database", C, ["b", "c", "a"]),
        ("restart-agent", W, ["w", "a", "c", "switchover from b", "b"]),
    ],
    ids=["by one that was restarted before", "by one that is still to come"],
)
def test_restart_handles_failover_midway(part: Kind, leads_after: NodeId, done: list[str]) -> None:
    cluster = Played()
    cluster.leads_after = leads_after
    told(cluster, restart(cluster.context, parts=[part], progress=Progress()))
    assert [each.removesuffix(f" {part}") for each in cluster.done] == done


def test_agent_restarts_before_database_on_each_node() -> None:
    cluster, lines = Played(), list[str]()
    asked = restart(
        cluster.context,
        parts=["restart-database", "restart-agent"],
        progress=Progress(),
        report=lines.append,
    )
    told(cluster, asked)
    assert cluster.done[:4] == [
        "w restart-agent",
        "b restart-agent",
        "b restart-database",
        "c restart-agent",
    ]
    assert any(line.startswith("b: healthy again after") for line in lines)


def test_restart_stops_at_first_node_that_does_not_recover() -> None:
    cluster, progress = Played(), Progress()
    cluster.falls_ill = B
    asked = restart(cluster.context, parts=["restart-database"], progress=progress, timeout_s=0.3)
    with pytest.raises(Unavailable, match="not become healthy within"):
        told(cluster, asked)
    assert cluster.done == ["b restart-database"]
    assert progress.done == []


@pytest.mark.parametrize(
    ("ill", "outside", "said"),
    [({C}, set(), "c: running"), (set(), {C}, "")],
    ids=["a replica that does not apply", "one that was outside from the beginning"],
)
def test_restart_requires_healthy_cluster(
    ill: set[NodeId], outside: set[NodeId], said: str
) -> None:
    cluster = Played()
    cluster.ill, cluster.outside = ill, outside
    if not said:
        found = asyncio.run(_ailments(cluster))
        assert found == []  # A node that was never in the sync set does not block.
        return
    with pytest.raises(Conflict, match=f"cannot start the restart: {said}"):
        told(cluster, restart(cluster.context, parts=["restart-agent"], progress=Progress()))
    assert cluster.done == []


def test_restart_waits_until_previous_member_acknowledges() -> None:
    """Restarting the other member now would block commits until the primary stepped down."""
    cluster = Played()
    cluster.quiet = {C}
    assert asyncio.run(_ailments(cluster)) == ["c does not acknowledge yet"]


async def _ailments(cluster: Played) -> list[str]:
    await cluster.publish()
    async with watch_records(cluster.context) as watch:
        view = watch.view()
    return health_problems(view, DATA, expected_members(view))


class Away(MemoryStore):
    """A member of the store that does not answer the first few times."""

    def __init__(self, times: float) -> None:
        super().__init__(SystemClock())
        self.times = times

    async def status(self) -> StoreStatus:
        self.times -= 1
        if self.times >= 0:
            raise Unavailable("nobody answers", hint="")
        return await super().status()


def test_an_agent_is_stopped_only_where_the_store_keeps_its_majority() -> None:
    """A member that has just restarted may not be voting yet, and a witness may be down."""
    cluster = Played()

    def asked(away: Away, timeout_s: float) -> Coroutine[Any, Any, None]:
        singles = {node: away if node == C else cluster.store for node in (A, B, C)}
        context = replace(cluster.context, singles=singles)
        part: Kind = "restart-agent"
        return restart(context, parts=[part], progress=Progress(), only=B, timeout_s=timeout_s)

    with pytest.raises(Unavailable, match=r"without b the store would have no majority.*: c"):
        told(cluster, asked(Away(math.inf), 0.05))
    assert cluster.done == []
    back = Away(2)
    told(cluster, asked(back, LONG_S))
    assert cluster.done == ["b restart-agent"]
    assert back.times < 0


def test_cascading_replica_is_not_awaited_in_sync_set() -> None:
    cluster, progress = Played(), Progress()
    cluster.left_out_by_b = {C}
    cluster.context = replace(cluster.context, roster=replace(ROSTER, cascaded=frozenset({C})))
    told(
        cluster,
        restart(cluster.context, parts=["restart-agent"], progress=progress, timeout_s=LONG_S),
    )
    assert cluster.done[-2:] == ["switchover from a", "a restart-agent"]


def test_single_node_restart_refuses_primary() -> None:
    cluster = Played()
    told(
        cluster,
        restart(cluster.context, parts=["restart-database"], progress=Progress(), only=C),
    )
    assert cluster.done == ["c restart-database"]
    told(cluster, restart(cluster.context, parts=["restart-agent"], progress=Progress(), only=W))
    assert cluster.done[1:] == ["w restart-agent"]
    with pytest.raises(Rejected, match="w is a witness"):
        told(
            cluster,
            restart(cluster.context, parts=["restart-database"], progress=Progress(), only=W),
        )
    with pytest.raises(Conflict, match="a is the primary"):
        told(
            cluster, restart(cluster.context, parts=["restart-agent"], progress=Progress(), only=A)
        )


def test_nothing_to_restart_or_no_successor_is_an_input_error() -> None:
    cluster = Played()
    with pytest.raises(Rejected, match="nothing to restart"):
        told(cluster, restart(cluster.context, parts=[], progress=Progress()))
    alone = ControlContext(
        cluster.store, Roster(cluster="x", members=(A,), data_nodes=(A,)), SystemClock()
    )
    with pytest.raises(Rejected, match="at least two data nodes"):
        told(cluster, restart(alone, parts=["restart-agent"], progress=Progress()))


def test_restart_of_only_acknowledging_replica_is_refused() -> None:
    """While the only replica's server restarts, every write would wait for it."""
    cluster = Played()
    roster = Roster(cluster="shop", members=(A, B, W), data_nodes=(A, B))
    two = ControlContext(cluster.store, roster, SystemClock())
    for only in (None, B):
        ask = restart(two, parts=["restart-database"], progress=Progress(), only=only)
        with pytest.raises(Conflict, match="writes need 1 acknowledgement") as caught:
            told(cluster, ask)
        assert "--on-timeout degrade" in str(caught.value)
    assert cluster.done == []


async def test_unaccepted_task_is_withdrawn() -> None:
    cluster = Played()

    await cluster.publish()
    with pytest.raises(Unavailable, match="withdrawn"):
        await perform(cluster.context, B, "restart-agent", timeout_s=0.01)
    assert (await cluster.store.range(TASKS_PREFIX, is_prefix=True)).items == ()


async def test_reinit_is_refused_for_primary_witness_and_during_pause() -> None:
    cluster = Played()

    async def refused(node: str) -> PrimacyError:
        with pytest.raises(PrimacyError) as caught:
            await reinit(cluster.context, node, is_data_given_up=True, timeout_s=LONG_S)
        return caught.value

    await cluster.publish()
    assert "is the primary" in (await refused("a")).what
    assert "is a witness" in (await refused("w")).what
    assert "there is no node" in (await refused("z")).what
    stopped = msgspec.structs.replace(cluster.status(C), incarnation=None, state="absent")
    await cluster.publish(Put(node_key(NODES_PREFIX, C), encoded(stopped)))
    assert "cannot run reinit" in (await refused("c")).what
    await cluster.publish(Put(PAUSE_KEY, encoded(Pause())))
    assert "paused" in (await refused("b")).what


def test_reinit_names_incarnation_to_discard() -> None:
    cluster = Played()
    with pytest.raises(Rejected, match="the data of b would be replaced"):
        told(cluster, reinit(cluster.context, "b", is_data_given_up=False, timeout_s=LONG_S))
    told(cluster, reinit(cluster.context, "b", is_data_given_up=True, timeout_s=LONG_S))
    assert cluster.done == ["b reinit"]


async def test_watcher_continues_after_history_compaction() -> None:
    clock = SystemClock()
    context = ControlContext(Forgetful(clock), ROSTER, clock)
    async with watch_records(context) as found:
        await context.store.txn(Txn(then=(Put(PAUSE_KEY, encoded(Pause(reason="new disks"))),)))
        await found.caught_up(LONG_S)
        assert found.view().pause is not None
