"""A replica stops replicating without first applying its whole log."""

import asyncio
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from tests.integration.sqlite.in_process import WAIT_S, leave_a_tail, told, trio
from tests.polling import eventually
from tests.ports import LOOPBACK, free_ports
from tests.unit.engines.sqlite.storage.primary import Primary

import primacy
from primacy.clock import SystemClock
from primacy.engines.sqlite.control import RoleNow
from primacy.engines.sqlite.server import recovery
from primacy.engines.sqlite.server.process import SqliteServer
from primacy.engines.sqlite.server.recovery import Replay
from primacy.engines.sqlite.server.spec import Spec
from primacy.engines.sqlite.storage.applier import Applier
from primacy.engines.sqlite.storage.connection import StorageSettings
from primacy.errors import Conflict
from primacy.replication.log.record import Header, Point
from primacy.telemetry import ignore

pytestmark = pytest.mark.integration


def test_replay_can_be_cancelled_as_it_starts(
    tmp_path: Path,
) -> None:
    primary = Primary(tmp_path)
    applied = primary.log.end
    primary.append(3)
    end = primary.log.end
    primary.close()
    (port,) = free_ports(1)
    spec = Spec(cluster="shop", node="a", directory=str(tmp_path), host=LOOPBACK, port=port)

    async def work() -> None:
        async with SqliteServer(spec, clock=SystemClock(), events=ignore) as server:
            draining = asyncio.create_task(server.roles.drain(within_s=10))
            assert await asyncio.create_task(server.roles.rest()) == end
            with pytest.raises(Conflict, match=f"cancelled at {applied.position}"):
                await draining

    asyncio.run(work())


async def test_going_idle_cancels_replay_and_notifies_its_caller(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_begun, may_go_on, step = threading.Event(), threading.Event(), Replay.step

    def held(replay: Replay) -> Point:
        has_begun.set()
        assert may_go_on.wait(WAIT_S)
        return step(replay)

    async with trio(tmp_path) as nodes:
        await leave_a_tail(nodes)
        roles = nodes.servers["b"].roles
        monkeypatch.setattr(Replay, "step", held)
        monkeypatch.setattr(recovery, "READ_BYTES", 1)
        async with asyncio.TaskGroup() as tasks:
            draining = tasks.create_task(told(roles.drain(within_s=WAIT_S)))
            await eventually(has_begun.is_set)
            resting = tasks.create_task(roles.rest())
            await asyncio.sleep(0)
            may_go_on.set()
        assert "was cancelled at 1/2" in str(draining.result())
        assert resting.result().index == 3
        assert roles.now is RoleNow.RESTING
        assert "has reached 1/2" in str(await told(roles.drain(within_s=0)))
        assert (await roles.drain(within_s=WAIT_S)).index == 3


def test_election_does_not_wait_for_running_apply(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The replica reports its position at once and can acknowledge to the next primary.

    Only operations that need an idle database wait.
    """
    may_go_on, apply = threading.Event(), Applier.apply
    slow: Applier | None = None

    def slowly(self: Applier, records: Sequence[tuple[Header, bytes]]) -> None:
        if self is slow:
            assert may_go_on.wait(WAIT_S)
        apply(self, records)

    async def work() -> None:
        nonlocal slow
        async with trio(tmp_path) as nodes:
            await nodes.enthrone("a", 1, acks=1, others="c")
            made, opened = list[Applier](), Applier.__init__
            with monkeypatch.context() as patched:
                patched.setattr(Applier, "__init__", noting(made, opened))
                await nodes.follow("b", "a", 1)
            (slow,) = made
            monkeypatch.setattr(Applier, "apply", slowly)
            writer = await primacy.connect_async(nodes.url, isolation_level=None)
            await writer.execute("CREATE TABLE t (a)")
            await writer.close()
            b, c = (nodes.servers[name].roles for name in "bc")
            await eventually(
                lambda: b.replica and b.replica.is_applying and b.log.durable.index == 2
            )
            await nodes.servers["a"].roles.abdicate("a failover")
            async with asyncio.timeout(WAIT_S / 2):
                assert (await b.rest()).index == (await c.rest()).index == 2
                await nodes.enthrone("c", 2, acks=1, others="b")
                assert (await b.rest()).index == 3
            assert b.replica is not None
            assert b.replica.is_applying
            draining = [asyncio.create_task(b.drain(within_s=WAIT_S)) for _ in range(2)]
            await asyncio.wait(draining, timeout=0.1)
            assert not any(each.done() for each in draining)
            may_go_on.set()
            assert [(await each).index for each in draining] == [3, 3]

    asyncio.run(work())


def noting(made: list[Applier], opened: Callable[..., None]) -> Callable[..., None]:
    def init(self: Applier, path: Path, settings: StorageSettings) -> None:
        opened(self, path, settings)
        made.append(self)

    return init
