"""The primary role: epochs, enabling writes, acknowledgements, markers and heartbeats."""

import asyncio
from contextlib import nullcontext, suppress

import pytest
from tests.conformance.engine.cluster import UNTIL_S, EngineCluster, cancelled, patiently
from tests.conformance.engine.harness import MEMBERS, SPARES, A, Answer, B, C

from primacy.engines.api import ServerState
from primacy.errors import Conflict, Rejected, Unavailable
from primacy.model import Epoch, NodeId, Position

pytestmark = pytest.mark.soak_on("mysql", "postgresql")


async def test_begin_epoch_is_idempotent(cluster: EngineCluster) -> None:
    await cluster.ready()
    await cluster.step_down(A)
    epoch = cluster.next_epoch()
    first = await cluster.begin(A)
    assert cluster.is_level(await cluster.end(A), Position(epoch, first))
    assert await cluster[A].begin_epoch(epoch, A) == first
    assert await cluster.new_agent(A)
    assert await cluster[A].begin_epoch(epoch, A) == first
    seen = await cluster.seen(A)
    assert seen.received == seen.applied
    assert cluster.is_level(seen.received, Position(epoch, first)), "and no more rows"
    assert seen.sealed_epoch == epoch
    assert (seen.following_epoch, seen.replication.upstream) == (0, None)
    with pytest.raises(Conflict):
        await cluster[A].begin_epoch(Epoch(epoch - 1), A)
    with pytest.raises(Conflict):
        await cluster[A].begin_epoch(Epoch(epoch + 1), B)
    with pytest.raises(Conflict):
        await cluster[A].follow(B, Epoch(epoch - 1), acknowledge=False)


@pytest.mark.parametrize("after_s", [0.0, 0.01, 0.1])
async def test_cancelled_begin_epoch_takes_effect_once(
    cluster: EngineCluster, after_s: float
) -> None:
    await cluster.ready()
    await cluster.caught_up(A, B, C)
    await cluster[A].kill()
    epoch = cluster.next_epoch()
    await cluster[C].seal(epoch)
    end = (await cluster[B].seal(epoch)).received
    await cluster[B].drain()
    await cluster.arm(B)
    await cancelled(lambda: cluster[B].begin_epoch(epoch, B), after_s)
    first = await patiently(lambda: cluster[B].begin_epoch(epoch, B))
    assert first == end.sequence + 1
    await cluster[B].set_acks(1)
    assert cluster.is_level(await cluster.end(B), Position(epoch, first))
    await cancelled(cluster[B].enable_writes, after_s)
    await cluster.attach(B, C)
    await cluster.open(B)
    assert not (await cluster.seen(B)).is_read_only
    await cluster.write(B)
    await cancelled(cluster[B].disable_writes, after_s)
    last = await patiently(cluster[B].disable_writes)
    assert cluster.is_level(await cluster.end(B), Position(epoch, last))
    await cluster.caught_up(B, C)
    await cancelled(cluster[B].demote, after_s)
    await patiently(cluster[B].kill if cluster.is_physical else cluster[B].demote)
    await cluster.up(B)
    await cluster.equal(B, C)


@pytest.mark.release_on("postgresql")
@pytest.mark.release_on("mariadb")
@pytest.mark.release_on("mysql")
async def test_epoch_row_needs_no_ack_and_leaves_writes_disabled(cluster: EngineCluster) -> None:
    await cluster.ready()
    await cluster.caught_up(A, B, C)
    await cluster[A].kill()
    epoch = cluster.next_epoch()
    await cluster[B].seal(epoch)
    async with asyncio.timeout(UNTIL_S):
        await cluster.begin(B, acks=1)  # No replica is attached.
    seen = await cluster.seen(B)
    assert seen.is_read_only
    assert not seen.sending.receivers
    assert await cluster.harness.write(B, cluster.row(), within_s=5) is Answer.REFUSED
    await cluster[C].seal(epoch)
    await cluster.attach(B, C)
    await cluster.until(C, lambda seen: seen.received.epoch == epoch)
    assert (await cluster.seen(B)).is_read_only, "an acknowledged row does not enable writes"
    assert await cluster.harness.write(B, cluster.row(), within_s=5) is Answer.REFUSED
    await cluster.open(B)
    await cluster[B].enable_writes()  # The call is idempotent.
    await cluster.write(B)
    await cluster.equal(B, C)


@pytest.mark.release_on("postgresql")
@pytest.mark.release_on("mariadb")
@pytest.mark.release_on("mysql")
async def test_commit_is_invisible_until_acknowledged(cluster: EngineCluster) -> None:
    await cluster.ready()
    assert (await cluster.seen(A)).sending.waiting_commits == 0
    for node in (B, C):
        await cluster[A].exclude(node)
    async with cluster.writing(A) as (row, answer):
        seen = await cluster.seen(A)
        assert seen.state is ServerState.RUNNING, "blocked, not hung"
        assert (seen.sending.waiting_commits, seen.sending.acks) == (1, 1)
        waits_at = seen.sending.waits_at or seen.received.sequence
        assert cluster.is_level(seen.received, Position(cluster.epoch, waits_at))
        await cluster[A].write_marker()
        assert (await cluster.seen(A)).sending.has_released(seen.sending) is False
        assert row not in await cluster.harness.read(A)
        await cluster[A].admit(B)
        await cluster.released(answer)
    assert (await cluster.seen(A)).sending.has_released(seen.sending) is not False
    assert row in await cluster.harness.read(A)
    await cluster[A].admit(C)
    assert row in await cluster.equal(A, B, C)


async def test_lowering_acks_while_commits_wait_needs_permission_from_record(
    cluster: EngineCluster,
) -> None:
    await cluster.ready()
    for _ in range(2):
        await cluster[A].set_acks(0)
        assert (await cluster.seen(A)).sending.acks == 0
    for node in (B, C):
        await cluster[A].exclude(node)
    await cluster.write(A, is_promised=False)  # No acknowledgement is required.
    for _ in range(2):
        await cluster[A].set_acks(1)
        assert (await cluster.seen(A)).sending.acks == 1
    async with cluster.writing(A) as (_, answer):
        for _ in range(2):
            with pytest.raises(Conflict):
                await cluster[A].set_acks(0)
        await cluster[A].set_acks(1)  # The current value is accepted.
        seen = await cluster.seen(A)
        assert (seen.sending.acks, seen.sending.waiting_commits) == (1, 1)
        assert not answer.done()
        await cluster[A].set_acks(0, may_release=True)
        assert await answer is Answer.ACKNOWLEDGED
    for node in (B, C):
        await cluster[A].admit(node)
    await cluster.until(A, lambda seen: seen.sending.receivers == {B, C})
    await cluster.equal(A, B, C)


@pytest.mark.not_on("mariadb")
async def test_commit_waits_for_required_number_of_acks(cluster: EngineCluster) -> None:
    await cluster.ready()
    await cluster[A].set_acks(2)
    await cluster.write(A)
    await cluster[A].exclude(C)
    async with cluster.writing(A) as (row, answer):
        end = await cluster.end(A)
        await cluster.until(B, lambda seen: seen.received >= end)
        assert not answer.done(), "one of two has it"
        with pytest.raises(Conflict):
            await cluster[A].set_acks(1)
        await cluster[A].admit(C)
        await cluster.released(answer)
    assert row in await cluster.equal(A, B, C)
    await cluster[A].exclude(C)
    async with cluster.writing(A) as (_, answer):
        await cluster[A].set_acks(1, may_release=True)
        assert await answer is Answer.ACKNOWLEDGED
    await cluster[A].admit(C)


async def test_ack_on_applied_waits_until_readers_see_write(cluster: EngineCluster) -> None:
    await cluster.ready()
    if "applied" not in cluster[A].capabilities.ack_on:
        with pytest.raises(Rejected):
            await cluster[A].set_ack_on("applied")
        await cluster[A].set_ack_on("received")
        return
    await cluster[A].exclude(C)
    await cluster[A].set_ack_on("applied")
    async with cluster.harness.applier_held(B), cluster.writing(A) as (row, answer):
        end = await cluster.end(A)
        assert (await cluster.until(B, lambda seen: seen.received >= end)).applied < end
        await cluster[A].set_acks(1)  # This leaves `ack_on` unchanged.
        assert (await cluster.seen(A)).sending.ack_on == "applied"
        assert not answer.done(), "it is received, and not applied"
        await cluster[A].set_ack_on("received")
        if cluster.is_physical:  # A waiting commit keeps the level that it began with.
            await cluster[A].admit(C)
        assert await answer is Answer.ACKNOWLEDGED
    await cluster[A].admit(C)
    assert row in await cluster.equal(A, B, C)


async def test_unsupported_ack_count_is_rejected(cluster: EngineCluster) -> None:
    await cluster.ready()
    for acks in (-1, len(MEMBERS) + len(SPARES)):
        with pytest.raises(Rejected):
            await cluster[A].set_acks(acks)
    assert (await cluster.seen(A)).sending.acks == 1
    await cluster.write(A)


@pytest.mark.release_on("postgresql")
@pytest.mark.release_on("mariadb")
@pytest.mark.release_on("mysql")
async def test_excluded_replica_is_disconnected_and_acknowledges_nothing(
    cluster: EngineCluster,
) -> None:
    await cluster.ready()
    end = await cluster.end(A)
    for _ in range(2):
        await cluster[A].exclude(C)
        seen = await cluster.seen(A)
        assert seen.sending.receivers == {B}
        assert seen.sending.excluded == {C}
        assert seen.sending.acknowledging_count == 1
        assert cluster.is_level(seen.received, end), "it is no matter of the log"
    away = await cluster.until(C, lambda seen: not seen.replication.is_receiving)
    assert away.replication.acknowledges, "it would, as soon as it is let in"
    await cluster.write(A)
    await cluster[A].exclude(B)
    async with cluster.writing(A) as (_, answer):
        for node in (B, C):
            with suppress(Unavailable):
                await cluster.attach(A, node, acknowledge=node == B)
            assert not (await cluster.seen(node)).replication.is_receiving
        assert (await cluster.seen(A)).sending.receivers == frozenset()
        assert not answer.done(), "however often they try"
        await cluster.until(C, lambda seen: not seen.replication.acknowledges)
        for _ in range(2):
            await cluster[A].admit(C)  # Until it is told not to, c would acknowledge at once.
        await cluster.attach(A, C, acknowledge=False)
        seen = await cluster.until(A, lambda seen: seen.sending.receivers == {C})
        assert seen.sending.excluded == {B}
        assert not answer.done(), "c is back, and silent"
        end = await cluster.end(A)
        await cluster.until(C, lambda seen: seen.received >= end)
        await cluster.attach(A, C)
        await cluster.released(answer)  # It acknowledges what it has received in silence.
    await cluster[A].admit(B)
    await cluster.attach(A, B)
    await cluster.equal(A, B, C)


async def test_exclude_and_admit_reject_unknown_node(cluster: EngineCluster) -> None:
    await cluster.ready()
    for call in (cluster[A].exclude, cluster[A].admit):
        # SQLite has no account per node, so it cannot tell this name from a removed node's.
        is_known = cluster[A].capabilities.name == "sqlite"
        with nullcontext() if is_known else pytest.raises(Rejected):
            await call(NodeId("nobody"))
    assert (await cluster.seen(A)).sending.excluded == frozenset()


async def test_exclusions_end_with_the_epoch(cluster: EngineCluster) -> None:
    await cluster.ready()
    await cluster[A].exclude(C)
    await cluster.step_down(A)
    epoch = cluster.next_epoch()
    await cluster.begin(A)
    assert (await cluster.seen(A)).sending.excluded == frozenset()
    await cluster[A].exclude(C)
    await cluster[A].begin_epoch(epoch, A)
    assert (await cluster.seen(A)).sending.excluded == {C}, "called again: the same epoch"
    await cluster.attach(A, B)
    await cluster.open(A)
    await cluster.hand_over(A, B)
    assert (await cluster.seen(A)).sending.excluded == frozenset(), "it leads no more"


async def test_disconnecting_unknown_clients_does_not_affect_replicas(
    cluster: EngineCluster,
) -> None:
    await cluster.ready()
    assert (await cluster.seen(A)).sending.unknown_replicas == frozenset()
    assert await cluster[A].disconnect_unknown_replicas(()) == frozenset()
    seen = await cluster.seen(A)
    assert seen.sending.receivers == {B, C}
    assert seen.sending.acknowledging_count == 2
    await cluster.write(A)


async def test_disabling_writes_rejects_new_ones_and_leaves_none_in_flight(
    cluster: EngineCluster,
) -> None:
    await cluster.ready()
    answers: dict[int, Answer] = {}

    async def write() -> None:
        answer = Answer.ACKNOWLEDGED
        while answer is Answer.ACKNOWLEDGED:
            row = cluster.row()
            answer = answers[row] = await cluster.harness.write(A, row, within_s=10)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(6):
            tasks.create_task(write())
        while len(answers) < 30:
            await asyncio.sleep(0.005)
        last = await cluster[A].disable_writes()
        seen = await cluster.seen(A)
        assert cluster.is_level(seen.received, Position(cluster.epoch, last))
        assert seen.is_read_only
        assert seen.sending.waiting_commits == 0
    closed = Position(cluster.epoch, last)
    assert cluster.is_level(Position(cluster.epoch, await cluster[A].disable_writes()), closed)
    shown = set(await cluster.harness.read(A))
    for row, answer in answers.items():
        if answer is not Answer.UNKNOWN:
            assert (row in shown) == (answer is Answer.ACKNOWLEDGED), (row, answer)
    assert cluster.is_level(await cluster.end(A), closed)
    with pytest.raises(Conflict):
        await cluster[A].beat()
    await cluster[A].enable_writes()
    await cluster.write(A)
    await cluster.equal(A, B, C)


async def test_failure_to_disable_writes_changes_nothing(cluster: EngineCluster) -> None:
    await cluster.ready()
    for node in (B, C):
        await cluster[A].exclude(node)
    async with cluster.writing(A) as (_, answer):
        with pytest.raises(Unavailable):
            await cluster[A].disable_writes()
        assert not (await cluster.seen(A)).is_read_only
        with pytest.raises(Conflict):
            await cluster[A].demote()
        assert not answer.done(), "nobody released it"
        for node in (B, C):
            await cluster[A].admit(node)
        await cluster.released(answer)
    await cluster.write(A)
    await cluster[A].beat()
    await cluster[A].disable_writes()


async def test_demotion_requires_idle_log(cluster: EngineCluster) -> None:
    await cluster.ready()
    with pytest.raises(Conflict):
        await cluster[A].demote()
    if cluster.is_physical:  # It is stopped, and whatever it wrote meanwhile is rewound.
        return
    await appended(cluster, await cluster[A].disable_writes())
    with pytest.raises(Conflict):
        await cluster[A].demote()
    last = await cluster[A].disable_writes()
    for _ in range(2):
        await cluster[A].demote()
    seen = await cluster.seen(A)
    assert (seen.received.sequence, seen.is_read_only) == (last, True)
    await cluster.hand_over(A, B, C)
    await cluster.write(B)
    await cluster.equal(B, A, C)
    await cluster.hand_over(B, A, C)
    await cluster.write(A)
    await cluster.equal(A, B, C)


async def appended(cluster: EngineCluster, end: int) -> int:
    """Write a marker after `end` and return its sequence.

    A busy log returns its current end instead of writing a marker, so this retries.
    """
    async with asyncio.timeout(UNTIL_S):
        while (marker := await cluster[A].write_marker()) <= end:
            assert marker == end
    return marker


async def test_marker_needs_no_acknowledgement(cluster: EngineCluster) -> None:
    await cluster.ready()
    row = await cluster.write(A)
    end = await cluster.end(A)
    first = await appended(cluster, end.sequence)
    second = await appended(cluster, first)
    for node in (B, C):
        await cluster.until(node, lambda seen: seen.received.sequence >= second)
    for node in (B, C):
        await cluster[A].exclude(node)
    await appended(cluster, second)
    async with cluster.writing(A):
        waiting = await cluster.end(A)
        async with asyncio.timeout(UNTIL_S):
            marker = await cluster[A].write_marker()
        assert marker >= waiting.sequence, "whatever anybody could have acknowledged"
        for node in (B, C):
            await cluster[A].admit(node)
        await cluster.until(B, lambda seen: seen.received.sequence >= marker)
    assert row in await cluster.equal(A, B, C)


async def test_heartbeats_are_numbered_replicated_and_block_with_the_commits(
    cluster: EngineCluster,
) -> None:
    await cluster.ready()
    before = (await cluster.seen(A)).heartbeat
    for _ in range(3):
        await cluster[A].beat()
        number = (await cluster.seen(A)).heartbeat
        assert number > before
        before = number
    for node in (B, C):
        seen = await cluster.until(node, lambda seen: seen.heartbeat >= before)
        again = await cluster.seen(node)
        assert again.heartbeat_age_s >= seen.heartbeat_age_s >= 0.0
    for node in (B, C):
        await cluster[A].exclude(node)
    beating = asyncio.create_task(cluster[A].beat())
    try:
        await cluster.until(A, lambda seen: seen.sending.waiting_commits == 1)
        assert (await cluster.seen(A)).heartbeat == before
    finally:
        beating.cancel()
        await asyncio.wait([beating])
    for node in (B, C):
        await cluster[A].admit(node)
    await cluster.until(A, lambda seen: not seen.sending.waiting_commits)
    await cluster.until(B, lambda seen: seen.heartbeat > before)
