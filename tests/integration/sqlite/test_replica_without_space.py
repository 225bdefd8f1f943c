"""A replica with a full disk reports it, waits for space and resumes automatically."""

import asyncio
from pathlib import Path

import pytest
from tests.integration.sqlite.in_process import Trio, count, damage, given_up, trio
from tests.polling import eventually

import primacy
import primacy.driver as db
from primacy.clock import SystemClock
from primacy.engines.sqlite.server.replica import Replica
from primacy.engines.sqlite.storage.applier import Applier
from primacy.errors import Conflict
from primacy.local.disks import SmallDisk, why_no_disk
from primacy.replication.log.record import Point
from primacy.replication.pull.acks import Requirement
from primacy.replication.pull.follower import ReceiverState
from primacy.replication.pull.messages import Refusal

pytestmark = pytest.mark.integration

WHY_NO_DISK = why_no_disk(supports_user_namespace=False)


def replica_of(nodes: Trio, name: str) -> Replica:
    replica = nodes.servers[name].roles.replica
    assert replica is not None
    return replica


async def limit_pages(replica: Replica, pages: int) -> None:
    """Simulate a full disk by limiting the number of database pages."""

    def work(applier: Applier) -> None:
        applier._connection.pragma("max_page_count", pages)  # noqa: SLF001 - the limit is its own.

    applier, thread = replica._applier, replica._thread  # noqa: SLF001 - it is used there only.
    assert applier is not None
    await thread.run(lambda: work(applier))


async def test_replica_without_space_stops_acknowledging_and_resumes(
    tmp_path: Path,
) -> None:
    async with trio(tmp_path) as nodes:
        await nodes.enthrone("a", 1, acks=1, others="bc")
        writer = await primacy.connect_async(nodes.url, isolation_level=None)
        await writer.execute("CREATE TABLE t (n INTEGER PRIMARY KEY, x)")
        await count(nodes.url_of("b"), writer.token)
        b = replica_of(nodes, "b")
        await limit_pages(b, 1)  # The limit becomes its current size.
        await writer.execute("INSERT INTO t VALUES (1, zeroblob(100000))")
        await eventually(lambda: b.trouble)
        assert "full" in b.trouble
        assert not b.must_clone
        assert b.staleness_s() is None
        assert not b.receiver.status.acknowledges
        assert b.acknowledges  # It will resume, so it must still count as acknowledging.
        await nodes.follow("b", "a", 1)  # An agent that has not noticed yet does this.
        b.acknowledge(wanted=True)
        assert not b.receiver.status.acknowledges
        await writer.execute("INSERT INTO t VALUES (2, 'c acknowledges')")
        await limit_pages(b, 1 << 30)
        await eventually(lambda: not b.trouble)
        assert b.receiver.status.acknowledges
        assert await count(nodes.url_of("b"), writer.token) == 2
        b.acknowledge(wanted=False)
        assert not b.acknowledges
        b.acknowledge(wanted=True)
        await nodes.servers["c"].roles.rest()
        await writer.execute("INSERT INTO t VALUES (3, 'b acknowledges')")
        await writer.close()


async def test_replica_waiting_for_space_does_not_acknowledge_commits(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        await nodes.enthrone("a", 1, acks=1, others="bc")
        writer = await primacy.connect_async(nodes.url, isolation_level=None)
        await writer.execute("CREATE TABLE t (n INTEGER PRIMARY KEY, x)")
        await count(nodes.url_of("b"), writer.token)
        b = replica_of(nodes, "b")
        await limit_pages(b, 1)
        await writer.execute("INSERT INTO t VALUES (1, zeroblob(100000))")  # c acknowledges it.
        await eventually(lambda: b.trouble)
        nodes.servers["a"].roles.require(Requirement(acks=2))
        other = await primacy.connect_async(nodes.url, isolation_level=None)
        insert = "INSERT INTO t VALUES (2, 'nobody is told')"
        assert isinstance(await given_up(nodes, other, insert, at=4), db.OutcomeUnknown)
        await other.close()
        assert await count(nodes.url_of("b"), "") == 0
        await limit_pages(b, 1 << 30)
        await eventually(lambda: not b.trouble and b.applied.index == 4)
        await eventually(lambda: nodes.servers["a"].roles.log.durable.index == 4)
        assert await count(nodes.url_of("a"), "a@1:4") == 2
        await writer.close()


async def test_unusable_replica_refuses_to_follow(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown: list[bool] = []

    async with trio(tmp_path) as nodes:
        await nodes.enthrone("a", 1, acks=1, others="bc")
        writer = await primacy.connect_async(nodes.url, isolation_level=None)
        await writer.execute("CREATE TABLE t (n INTEGER PRIMARY KEY)")
        await count(nodes.url_of("b"), writer.token)
        b = replica_of(nodes, "b")
        stop = b.receiver.stop

        async def stop_and_look() -> Point:
            shown.append(b.acknowledges)
            return await stop()

        monkeypatch.setattr(b.receiver, "stop", stop_and_look)
        assert b.acknowledges
        damage(nodes.servers["b"].spec.database_path)
        await writer.execute("INSERT INTO t VALUES (1)")
        await eventually(lambda: b.must_clone)
        await eventually(lambda: b.receiver.status.state is ReceiverState.STOPPED)
        with pytest.raises(Conflict, match="has stopped applying"):
            await nodes.follow("b", "a", 1)
        assert not b.receiver.status.acknowledges
        assert shown[0] is False, "while it stops it is not said to acknowledge any more"
        await writer.close()


@pytest.mark.skipif(WHY_NO_DISK != "", reason=f"unavailable: no disk can be mounted: {WHY_NO_DISK}")
def test_a_replica_on_a_full_disk_loses_nothing_and_catches_up_when_there_is_space(
    tmp_path: Path,
) -> None:
    """Either the log or the database may run out of space first."""
    (tmp_path / "b").mkdir()
    disk = SmallDisk(tmp_path / "b", SystemClock())

    async def work() -> None:
        async with trio(tmp_path) as nodes:
            await nodes.enthrone("a", 1, acks=1, others="bc")
            writer = await primacy.connect_async(nodes.url, isolation_level=None)
            await writer.execute("CREATE TABLE t (n INTEGER PRIMARY KEY, x)")
            await count(nodes.url_of("b"), writer.token)
            b = replica_of(nodes, "b")
            await disk.fill()
            for number in range(40):
                await writer.execute("INSERT INTO t VALUES (?, randomblob(20000))", (number,))

            def is_told() -> bool:
                return b.trouble != "" or b.receiver.status.refusal is Refusal.DISK

            await eventually(is_told)
            assert not b.must_clone
            assert b.staleness_s() is None
            disk.free()
            assert await count(nodes.url_of("b"), writer.token) == 40
            await eventually(lambda: b.receiver.status.acknowledges and not b.trouble)
            assert not nodes.servers["b"].ended.is_set()
            await writer.close()

    try:
        asyncio.run(work())
    finally:
        disk.close(is_kept=False)
