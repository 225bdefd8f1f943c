"""Role changes among a primary and two replicas in one event loop."""

import asyncio
import itertools
import os
import socket
import threading
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest
from tests.integration.sqlite.in_process import (
    NAMES,
    WAIT_S,
    Trio,
    count,
    damage,
    given_up,
    leave_a_tail,
    told,
    tried,
    trio,
)
from tests.polling import eventually
from tests.ports import LOOPBACK, free_ports

import primacy
import primacy.driver as db
from primacy.clock import SystemClock
from primacy.driver.aio import AsyncConnection
from primacy.engines.sqlite.control import RoleNow, Writes
from primacy.engines.sqlite.server.process import SqliteServer
from primacy.engines.sqlite.server.recovery import Replay
from primacy.engines.sqlite.server.spec import Spec
from primacy.engines.sqlite.storage.applier import Applier
from primacy.errors import Conflict, Rejected
from primacy.model import Epoch
from primacy.replication.log.log import Log
from primacy.replication.log.record import Header, Point
from primacy.replication.pull.acks import Requirement
from primacy.replication.pull.follower import ReceiverState
from primacy.telemetry import Event, ignore

pytestmark = pytest.mark.integration


async def test_replicas_show_every_acknowledged_commit(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        await nodes.enthrone("a", 1, acks=1, others="bc")
        writer = await primacy.connect_async(nodes.url, isolation_level=None)
        await writer.execute("CREATE TABLE t (n INTEGER PRIMARY KEY)")
        for number in range(20):
            await writer.execute("INSERT INTO t VALUES (?)", (number,))
        for name in "bc":
            assert await count(nodes.url_of(name), writer.token) == 20
        fresh = await primacy.connect_async(
            f"{nodes.url}?target=replica&fresh_ms=60000", isolation_level=None
        )
        fresh.token = writer.token
        cursor = await fresh.execute("SELECT count(*) FROM t")
        assert (await cursor.fetchone(), fresh.server in "bc") == ((20,), True)
        assert fresh.token == writer.token  # The token names the node that wrote.
        with pytest.raises(db.Unavailable, match="does not accept writes"):
            await fresh.execute("INSERT INTO t VALUES (-1)")
        for each in (writer, fresh):
            await each.close()


class Traffic:
    """Writers with and without idempotency keys, which run until stopped."""

    def __init__(self, url: str) -> None:
        self.answered: set[int] = set()
        self.increments = 0
        self.is_over = asyncio.Event()
        self._url = url
        self._numbers = itertools.count()

    async def _connected(self) -> AsyncConnection:
        """Connect with timeouts long enough for a failover."""
        return await primacy.connect_async(
            self._url, isolation_level=None, timeout_s=WAIT_S, connect_timeout_s=WAIT_S
        )

    async def write(self) -> None:
        mine = await self._connected()
        while not self.is_over.is_set():
            number = next(self._numbers)
            try:
                await mine.execute("INSERT INTO t VALUES (?)", (number,))
            except db.OutcomeUnknown, db.Unavailable:
                continue
            self.answered.add(number)
        await mine.close()

    async def increment(self) -> None:
        mine = await self._connected()
        while not self.is_over.is_set():
            key = db.idempotency_key()
            await mine.execute("UPDATE counter SET c = c + 1", idempotency_key=key)
            self.increments += 1
        await mine.close()

    async def some_more(self) -> None:
        so_far = len(self.answered)
        await eventually(lambda: len(self.answered) > so_far + 50)


async def fail_over(nodes: Trio, old: str, epoch: int) -> str:
    """Seal the replicas and promote the most advanced. Truncate uncommitted old records."""
    await nodes.servers[old].roles.abdicate("a failover")
    sealed = {
        name: (await nodes.servers[name].roles.rest()).position for name in NAMES if name != old
    }
    new = max(sealed, key=lambda name: sealed[name])
    (other,) = set(sealed) - {new}
    await nodes.enthrone(new, epoch, acks=1, others=other)
    await rejoin(nodes, old, new, epoch)
    return new


async def rejoin(nodes: Trio, old: str, new: str, epoch: int) -> None:
    roles = nodes.servers[old].roles
    await nodes.follow(old, new, epoch)
    replica = roles.replica
    assert replica is not None
    settled = (ReceiverState.STREAMING, ReceiverState.DIVERGED)
    await eventually(lambda: replica.receiver.status.state in settled)
    parted = replica.receiver.status.parted
    if parted is not None:
        assert parted.common is not None
        assert replica.applied <= parted.common
        await roles.rest()
        roles.log.cut(parted.common.index)
        await nodes.follow(old, new, epoch)


async def test_clients_keep_writing_through_failovers(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        await nodes.enthrone("a", 1, acks=1, others="bc")
        setup = await primacy.connect_async(nodes.url, isolation_level=None)
        await setup.executescript(
            "CREATE TABLE t (n INTEGER PRIMARY KEY); CREATE TABLE counter (c);"
            "INSERT INTO counter VALUES (0)"
        )
        await setup.close()
        traffic = Traffic(nodes.url)
        async with asyncio.TaskGroup() as tasks:
            for each in (traffic.write, traffic.write, traffic.increment, traffic.increment):
                tasks.create_task(each())
            leads = "a"
            for epoch in range(2, 6):
                await traffic.some_more()
                leads = await fail_over(nodes, leads, epoch)
            await traffic.some_more()
            traffic.is_over.set()
        check = await primacy.connect_async(nodes.url, isolation_level=None)
        found = {row[0] async for row in await check.execute("SELECT n FROM t")}
        (total,) = await (await check.execute("SELECT c FROM counter")).fetchone()
        assert traffic.answered <= found
        assert total == traffic.increments
        for name in NAMES:
            assert await count(nodes.url_of(name), check.token) == len(found)
        await check.close()


async def test_a_commit_without_its_acknowledgement_is_not_answered_and_not_shown(
    tmp_path: Path,
) -> None:
    async with trio(tmp_path) as nodes:
        await nodes.enthrone("a", 1, acks=1, others="bc")
        writer = await primacy.connect_async(nodes.url, isolation_level=None)
        await writer.execute("CREATE TABLE t (n INTEGER PRIMARY KEY)")
        for name in "bc":
            await nodes.servers[name].roles.rest()
        assert isinstance(await given_up(nodes, writer, at=3), db.OutcomeUnknown)
        assert await count(nodes.url_of("a"), "") == 0
        await nodes.follow("b", "a", 1)
        await eventually(lambda: nodes.servers["a"].roles._state.applied.index == 3)  # noqa: SLF001 - committed now.
        assert await count(nodes.url_of("a"), "") == 1
        await writer.close()


async def test_stepping_down_leaves_waiting_commits_in_doubt_and_closes_clients(
    tmp_path: Path,
) -> None:
    async with trio(tmp_path) as nodes:
        await nodes.enthrone("a", 1, acks=2, others="bc")
        writer = await primacy.connect_async(nodes.url_of("a"), isolation_level=None)
        await writer.execute("CREATE TABLE t (n INTEGER PRIMARY KEY)")
        await nodes.servers["c"].roles.rest()
        roles = nodes.servers["a"].roles
        async with asyncio.TaskGroup() as tasks:
            writing = tasks.create_task(tried(writer))
            await eventually(lambda: roles.log.durable.index == 3)
            await roles.abdicate("sealed")
        assert isinstance(writing.result(), db.OutcomeUnknown)
        assert roles.now is RoleNow.RESTING
        assert await count(nodes.url_of("a"), "") == 0
        with pytest.raises(Conflict, match="is resting, not primary"):
            roles.enable_writes()
        await writer.close()


async def test_unreplicated_tail_is_never_applied_and_is_removed_on_rejoin(
    tmp_path: Path,
) -> None:
    async with trio(tmp_path) as nodes:
        await nodes.enthrone("a", 1, acks=2, others="bc")
        writer = await primacy.connect_async(nodes.url_of("a"), isolation_level=None)
        await writer.execute("CREATE TABLE t (n INTEGER PRIMARY KEY)")
        token, roles = writer.token, nodes.servers["a"].roles
        for name in "bc":
            await nodes.servers[name].roles.rest()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(tried(writer))
            await eventually(lambda: roles.log.durable.index == 3)
            await roles.abdicate("sealed")
        await writer.close()
        await nodes.enthrone("b", 2, acks=1, others="c")
        await nodes.follow("a", "b", 2)
        replica = roles.replica
        assert replica is not None
        await eventually(lambda: replica.receiver.status.state is ReceiverState.DIVERGED)
        assert await count(nodes.url_of("a"), token) == 0
        await rejoin(nodes, "a", "b", 2)
        again = await primacy.connect_async(nodes.url, isolation_level=None)
        await again.execute("INSERT INTO t VALUES (7)")
        for name in NAMES:
            assert await count(nodes.url_of(name), again.token) == 1
        await again.close()


async def test_roles_are_one_at_a_time_and_epochs_only_grow(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        await nodes.enthrone("a", 3, acks=1, others="bc")
        with pytest.raises(Conflict, match="is primary"):
            await nodes.servers["a"].roles.become_primary(Epoch(4))
        with pytest.raises(Conflict, match="is primary"):
            await nodes.follow("a", "b", 4)
        with pytest.raises(Conflict, match="is following"):
            await nodes.servers["b"].roles.become_primary(Epoch(4))
        await nodes.servers["a"].roles.abdicate("an end")
        with pytest.raises(Conflict, match="epoch 2 is over"):
            await nodes.servers["a"].roles.become_primary(Epoch(2))


def hold_replays(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Make each replay step wait for the returned event."""
    may_go_on, step = threading.Event(), Replay.step

    def held(replay: Replay) -> Point:
        assert may_go_on.wait(WAIT_S)
        return step(replay)

    monkeypatch.setattr(Replay, "step", held)
    return may_go_on


async def test_abandoned_promotion_leaves_no_second_writer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with trio(tmp_path) as nodes:
        await leave_a_tail(nodes)
        may_go_on, roles = hold_replays(monkeypatch), nodes.servers["b"].roles
        asking = asyncio.create_task(roles.become_primary(Epoch(2)))
        await eventually(lambda: roles.under_way == "promote")
        asking.cancel()
        await asyncio.wait([asking])
        with pytest.raises(Conflict, match="is busy: promote"):
            await nodes.follow("b", "a", 2)
        with pytest.raises(Conflict, match="is busy: promote"):
            await roles.become_primary(Epoch(2))
        may_go_on.set()
        await eventually(lambda: roles.now is RoleNow.PRIMARY and not roles.under_way)
        assert await roles.become_primary(Epoch(2)) == 4
        assert await count(nodes.url_of("b"), "") == 1


@pytest.mark.parametrize("to", ["promote", "drain", "follow"])
@pytest.mark.soak
async def test_file_emptied_while_open_is_reported_unusable_without_waiting(
    tmp_path: Path, to: str
) -> None:
    """SQLite would only keep reporting that the server's own readers have locked the file."""

    async with trio(tmp_path) as nodes:
        await leave_a_tail(nodes)
        server = nodes.servers["b"]
        os.truncate(server.spec.database_path, 0)
        asked: dict[str, Callable[[], Awaitable[object]]] = {
            "promote": lambda: server.roles.become_primary(Epoch(2)),
            "drain": lambda: server.roles.drain(within_s=WAIT_S),
            "follow": lambda: nodes.follow("b", "a", 2),
        }
        with pytest.raises(Rejected, match="emptied or overwritten"):
            await asked[to]()
        assert server.roles.must_clone
        assert "emptied or overwritten" in server.roles.trouble


async def test_apply_in_progress_when_replica_goes_idle_counts_as_applied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_applied, may_go_on = threading.Event(), threading.Event()

    def apply(self: Applier, records: Sequence[tuple[Header, bytes]]) -> None:
        as_it_is(self, records)
        is_applied.set()
        assert may_go_on.wait(WAIT_S)

    as_it_is = Applier.apply

    async with trio(tmp_path) as nodes:
        await nodes.enthrone("a", 1, acks=1, others="c")
        writer = await primacy.connect_async(nodes.url, isolation_level=None)
        await writer.execute("CREATE TABLE t (n INTEGER PRIMARY KEY)")
        await count(nodes.url_of("c"), writer.token)
        await writer.close()
        monkeypatch.setattr(Applier, "apply", apply)
        others = asyncio.all_tasks()
        await nodes.follow("b", "a", 1)
        (applying,) = (each for each in asyncio.all_tasks() - others if each.get_name() == "apply")
        await eventually(is_applied.is_set)
        roles = nodes.servers["b"].roles
        assert (await roles.rest()).index == 2
        async with asyncio.TaskGroup() as tasks:
            cutting = tasks.create_task(told(roles.cut(1)))
            await eventually(applying.done)
            may_go_on.set()
        assert "1/2 is applied" in str(cutting.result())


async def test_failed_primary_role_is_ended_once(tmp_path: Path) -> None:
    heard: list[Event] = []
    spec = Spec(cluster="shop", node="a", directory=str(tmp_path), port=free_ports(1)[0])
    async with SqliteServer(spec, clock=SystemClock(), events=heard.append) as server:
        roles = server.roles
        await roles.become_primary(Epoch(1))
        roles.require(Requirement(acks=0))
        roles.enable_writes()
        primary_role = roles.lead()
        outside = primary_role.pipeline.committer.outside
        primary_role.pipeline.committer.outside = replace(outside, permits=lambda _epoch: False)
        writer = await primacy.connect_async(
            f"primacy://{LOOPBACK}:{spec.port}/db", isolation_level=None
        )
        with pytest.raises(db.Error):
            await writer.execute("CREATE TABLE t (n)")
        await writer.close()
        await eventually(lambda: primary_role.why)
        assert (primary_role.writes, roles.now) == (Writes.IN_DOUBT, RoleNow.PRIMARY)
        for refused in (roles.enable_writes, primary_role.marker, primary_role.beat):
            with pytest.raises(Conflict, match="epoch 1 has ended: records up to"):
                await asyncio.ensure_future(as_awaitable(refused))
        with pytest.raises(Conflict, match="its writes are in doubt"):
            await roles.demote(2)
        reader = await primacy.connect_async(
            f"primacy://{LOOPBACK}:{spec.port}/db?target=any", isolation_level=None
        )
        await roles.abdicate("the agent says so")
        assert await (await reader.execute("SELECT 7")).fetchone() == (7,)
        await reader.close()
        closed = [each for each in heard if each.name == "sql-doors-closed"]
        assert len(closed) == 1
        with pytest.raises(Conflict, match="has stepped down from epoch 1"):
            await roles.become_primary(Epoch(1))


async def as_awaitable(call: Callable[[], object]) -> None:
    result = call()
    if isinstance(result, Awaitable):
        await result


async def test_a_start_that_fails_leaves_no_writer_behind(tmp_path: Path) -> None:
    with socket.create_server((LOOPBACK, 0)) as taken:
        port = taken.getsockname()[1]
        spec = Spec(cluster="shop", node="a", directory=str(tmp_path), port=port, epoch=1)
        with pytest.raises(Rejected, match="cannot listen"):
            async with SqliteServer(spec, clock=SystemClock(), events=ignore):
                pass
    assert "writer" not in {each.name for each in threading.enumerate()}


async def test_mismatched_replica_stops_applying_and_acknowledging(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        await nodes.enthrone("a", 1, acks=1, others="bc")
        writer = await primacy.connect_async(nodes.url, isolation_level=None)
        await writer.execute("CREATE TABLE t (n INTEGER PRIMARY KEY)")
        await count(nodes.url_of("b"), writer.token)
        await nodes.servers["b"].roles.rest()
        damage(nodes.servers["b"].spec.database_path)
        await nodes.follow("b", "a", 1)
        await writer.execute("INSERT INTO t VALUES (1)")
        replica = nodes.servers["b"].roles.replica
        assert replica is not None
        await eventually(lambda: replica.receiver.status.state is ReceiverState.STOPPED)
        assert "t" in replica.trouble
        assert not replica.receiver.status.acknowledges
        await writer.execute("INSERT INTO t VALUES (2)")  # c still acknowledges.
        await writer.close()


async def test_a_replica_whose_log_cannot_be_written_ends_its_process(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        # The requesting task ends, as it does for an agent's requests.
        await asyncio.create_task(nodes.enthrone("a", 1, acks=1, others="bc"))
        broken = nodes.servers["b"]
        make_read_only(broken.roles.log)
        writer = await primacy.connect_async(nodes.url_of("a"), isolation_level=None)
        await writer.execute("CREATE TABLE t (n INTEGER PRIMARY KEY)")
        await writer.close()
        async with asyncio.timeout(WAIT_S):
            await broken.ended.wait()
        assert "cannot be written" in broken.why
        await broken.roles.rest()
        assert broken.roles.now is RoleNow.RESTING


def make_read_only(log: Log) -> None:
    fd = os.open(os.devnull, os.O_RDONLY)
    os.dup2(fd, log._tail._fd)  # noqa: SLF001 - as of a disk that fails.
    os.close(fd)
