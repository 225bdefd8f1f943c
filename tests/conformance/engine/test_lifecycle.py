"""The server lifecycle: ABSENT, STOPPED, RUNNING, HUNG and foreign data directories."""

import asyncio
import signal
import time
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path

import pytest
from tests.conformance.engine.cluster import UNTIL_S, EngineCluster, cancelled
from tests.conformance.engine.harness import A, Answer, B, C, D, E

from primacy.engines.api import Observation, ServerState
from primacy.errors import Conflict, PrimacyError, Rejected
from primacy.model import ORIGIN, Epoch

pytestmark = pytest.mark.soak_on("mariadb", "mysql", "postgresql")


def content(folder: Path) -> dict[str, bytes]:
    files = [path for path in folder.rglob("*") if path.is_file()]
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


async def test_server_state_transitions(cluster: EngineCluster) -> None:
    await cluster.harness.wipe(D)
    engine = cluster[D]
    seen = await engine.observe()
    assert (seen.state, seen.incarnation) == (ServerState.ABSENT, None)
    assert engine.guardian is None
    assert not await engine.attach()
    with pytest.raises(Conflict):
        await engine.start(as_primary=False)

    await engine.initialise()
    made = await engine.observe()
    assert made.state is ServerState.STOPPED
    assert made.incarnation
    assert made.received == made.applied == ORIGIN
    await engine.initialise()
    assert await engine.observe() == made, "called again"

    await engine.start(as_primary=False)
    seen = await engine.observe()
    assert (seen.state, seen.incarnation) == (ServerState.RUNNING, made.incarnation)
    assert seen.is_read_only
    assert seen.received == seen.applied == ORIGIN
    assert (seen.sealed_epoch, seen.following_epoch) == (0, 0)
    assert seen.replication.upstream is None
    assert not seen.replication.is_receiving
    assert not seen.replication.acknowledges
    assert seen.starts != made.starts
    guardian, pid = engine.guardian, cluster.harness.pid(D)
    assert guardian is not None
    await engine.start(as_primary=False)
    assert (engine.guardian, cluster.harness.pid(D)) == (guardian, pid), "called again"

    await engine.stop()
    await engine.stop()
    stopped = await engine.observe()
    assert (stopped.state, stopped.incarnation) == (ServerState.STOPPED, made.incarnation)
    assert guardian.exited.is_set()
    assert engine.guardian is None
    await engine.start(as_primary=True)
    assert (await engine.observe()).starts not in (made.starts, seen.starts)
    await engine.kill()
    await engine.kill()
    assert (await engine.observe()).state is ServerState.STOPPED


async def test_a_directory_that_primacy_did_not_make_is_never_touched(
    cluster: EngineCluster,
) -> None:
    await cluster.harness.wipe(D)
    data = cluster.harness.data(D)
    (data / "deep").mkdir(parents=True)
    (data / "ibdata1").write_bytes(b"somebody else's")
    (data / "deep" / "data.db").write_bytes(b"SQLite format 3\0 somebody else's")
    before = content(data)
    engine = cluster[D]
    seen = await engine.observe()
    assert (seen.state, seen.incarnation) == (ServerState.FOREIGN, None)
    assert str(data) in seen.detail
    with pytest.raises(Rejected):
        await engine.initialise()
    with pytest.raises(Conflict):
        await engine.start(as_primary=False)
    await cluster.ready(but=D)
    async with cluster.harness.serving(A):
        with pytest.raises(Rejected):
            await engine.clone(A, lambda _: None)
    assert not await engine.attach()
    for call in (engine.stop, engine.kill, engine.forget_old_data):
        await call()
    assert content(data) == before
    assert (await engine.observe()).state is ServerState.FOREIGN


async def test_the_data_of_another_node_are_foreign(cluster: EngineCluster) -> None:
    for node in (D, E):
        await cluster.harness.wipe(node)
    await cluster.harness.make(D)
    cluster.harness.root(E).mkdir(exist_ok=True)
    cluster.harness.data(D).rename(cluster.harness.data(E))
    seen = await cluster.seen(E)
    assert seen.state is ServerState.FOREIGN
    assert f"node {D}" in seen.detail
    with pytest.raises(Conflict):
        await cluster[E].start(as_primary=False)


async def test_crashed_server_is_stopped_and_restarts_with_all_data(cluster: EngineCluster) -> None:
    await cluster.ready()
    rows = [await cluster.write(A) for _ in range(3)]
    await cluster.caught_up(A, B, C)
    guardian, end = cluster[B].guardian, await cluster.end(B)
    assert guardian is not None
    cluster.signal(B, signal.SIGKILL)
    async with asyncio.timeout(UNTIL_S):
        await guardian.exited.wait()
    seen = await cluster.seen(B)
    assert seen.state is ServerState.STOPPED
    assert cluster[B].guardian is None
    await cluster[B].start(as_primary=True)
    seen = await cluster.seen(B)
    assert seen.state is ServerState.RUNNING
    assert cluster.is_level(seen.received, end)
    assert not seen.is_cut
    assert seen.is_read_only
    assert seen.replication.upstream is None
    assert seen.following_epoch == 0, "none since its start"
    assert seen.sealed_epoch == cluster.epoch
    assert set(rows) <= set(await cluster.harness.read(B))
    await cluster.attach(A, B)
    await cluster.write(A)
    await cluster.equal(A, B, C)


async def timed(look: Coroutine[object, object, Observation]) -> tuple[Observation, float]:
    """Return the observation and its duration, excluding stalls of this process."""
    looking, took_s = asyncio.create_task(look), 0.0
    while not looking.done():
        began_s = time.monotonic()
        await asyncio.wait([looking], timeout=0.05)
        took_s += min(time.monotonic() - began_s, 0.1)
    return looking.result(), took_s


async def test_frozen_server_is_reported_hung_in_time_and_recovers(cluster: EngineCluster) -> None:
    await cluster.ready()
    before = await cluster.seen(C)
    async with cluster.impatient(C), cluster.frozen(C):
        for _ in range(2):
            seen, took_s = await timed(cluster.seen(C))
            assert took_s < cluster.harness.observed_within_s + 1.0
            assert seen.state is ServerState.HUNG
            assert seen.detail
            assert seen.incarnation == before.incarnation
            assert seen.sealed_epoch == before.sealed_epoch
    await cluster.until(C, lambda seen: seen.state is ServerState.RUNNING)
    await cluster.write(A)
    await cluster.equal(A, B, C)


async def test_a_short_pause_is_not_reported_as_a_hang(cluster: EngineCluster) -> None:
    await cluster.ready()
    async with cluster.frozen(C):
        looking = asyncio.create_task(cluster.seen(C))
        await asyncio.sleep(0.1)
    assert (await looking).state is ServerState.RUNNING


async def test_a_hung_server_can_be_killed(cluster: EngineCluster) -> None:
    await cluster.ready()
    async with cluster.frozen(C), asyncio.timeout(10):
        await cluster[C].kill()
    assert (await cluster.seen(C)).state is ServerState.STOPPED


async def test_restarted_agent_attaches_to_running_server(cluster: EngineCluster) -> None:
    await cluster.ready()
    before, pid = await cluster.seen(B), cluster.harness.pid(B)
    assert await cluster.new_agent(B)
    seen = await cluster.seen(B)
    assert cluster.harness.pid(B) == pid
    for name in ("state", "incarnation", "sealed_epoch", "following_epoch", "starts"):
        assert getattr(seen, name) == getattr(before, name), name
    assert seen.replication.acknowledges, "it surely does"
    assert await cluster[B].attach(), "called again"
    await cluster.write(A)
    await cluster.equal(A, B, C)

    assert await cluster.new_agent(A)
    guardian = cluster[A].guardian
    assert guardian is not None
    await guardian.close(cluster.epoch)  # The guard accepts the new agent.
    assert not (await cluster.seen(A)).is_read_only, "writes are still enabled"
    assert (await cluster.seen(A)).sending.acks == 1

    await cluster[C].kill()
    assert not await cluster.new_agent(C)
    assert (await cluster.seen(C)).state is ServerState.STOPPED


@pytest.mark.parametrize("after_s", [0.0, 0.02, 0.2])
async def test_cancelled_start_can_be_retried(cluster: EngineCluster, after_s: float) -> None:
    await cluster.harness.wipe(D)
    await cluster.harness.make(D)
    await cancelled(lambda: cluster[D].start(as_primary=False), after_s)
    await cluster[D].start(as_primary=False)
    assert (await cluster.seen(D)).state is ServerState.RUNNING
    await cancelled(cluster[D].kill, after_s / 10)
    await cluster[D].kill()
    assert (await cluster.seen(D)).state is ServerState.STOPPED


async def test_stop_kills_primary_with_waiting_commits(cluster: EngineCluster) -> None:
    """A clean shutdown would commit an unacknowledged write, or report it as committed."""

    await cluster.ready()
    for node in (B, C):
        await cluster[A].exclude(node)
    async with cluster.writing(A) as (_, answer):
        await cluster[A].stop()
        assert (await cluster.seen(A)).state is ServerState.STOPPED
        assert await answer is not Answer.ACKNOWLEDGED


async def error_of(call: Callable[[], Awaitable[object]]) -> PrimacyError | None:
    try:
        await call()
    except PrimacyError as error:
        return error
    return None


@pytest.mark.parametrize("state", [ServerState.ABSENT, ServerState.STOPPED])
async def test_calls_without_running_server_raise_primacy_error(
    cluster: EngineCluster, state: ServerState
) -> None:
    await cluster.harness.wipe(D)
    if state is ServerState.STOPPED:
        await cluster.harness.make(D)
    epoch, engine = Epoch(cluster.epoch + 1), cluster[D]
    calls: dict[str, Callable[[], Awaitable[object]]] = {
        "follow": lambda: engine.follow(A, epoch, acknowledge=True),
        "drain": engine.drain,
        "begin_epoch": lambda: engine.begin_epoch(epoch, D),
        "set_acks": lambda: engine.set_acks(1),
        "set_ack_on": lambda: engine.set_ack_on("received"),
        "enable_writes": engine.enable_writes,
        "disable_writes": engine.disable_writes,
        "write_marker": engine.write_marker,
        "exclude": lambda: engine.exclude(B),
        "admit": lambda: engine.admit(B),
        "demote": engine.demote,
        "beat": engine.beat,
    }
    found = {name: await error_of(call) for name, call in calls.items()}
    assert [name for name, error in found.items() if error is None] == []
    assert (await cluster.seen(D)).state is state
