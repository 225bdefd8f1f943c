"""The primary's lease distinguishes a stalled guard from a stall of the agent itself."""

import asyncio
from collections.abc import Callable
from typing import cast

import pytest

from primacy.clock import SystemClock
from primacy.cluster.primary_lease import PrimaryLease
from primacy.coordination.memory import MemoryStore
from primacy.engines.api import Engine
from primacy.model import Epoch, NodeId
from primacy.telemetry import Event

E1 = Epoch(1)
TTL_S = 4.0
LEAP_S = 0.55 * TTL_S
"""More than half a ttl, and less than the lease has left."""
WITHIN_S = 20.0


class LeapingClock(SystemClock):
    """A clock that can jump forward, as it does for a stopped process."""

    def __init__(self) -> None:
        self.ahead_s = 0.0

    def now_s(self) -> float:
        return super().now_s() + self.ahead_s

    def boottime_s(self) -> float:
        return super().boottime_s() + self.ahead_s


class Guard:
    """A fake guard that confirms every request unless it is frozen."""

    def __init__(self) -> None:
        self.exited = asyncio.Event()
        self.thawed = asyncio.Event()
        self.thawed.set()
        self.told_count = 0

    async def arm(self, _epoch: Epoch, _deadline_s: float) -> None:
        return

    async def extend(self, _epoch: Epoch, _deadline_s: float) -> None:
        self.told_count += 1
        await self.thawed.wait()


class Server:
    """All that the lease needs of an engine."""

    def __init__(self, guardian: Guard) -> None:
        self.guardian = guardian


class Held:
    """A lease of epoch 1 whose guard is armed."""

    def __init__(self) -> None:
        self.clock = LeapingClock()
        self.guard = Guard()
        self.events: list[Event] = []
        self.holding = PrimaryLease(
            node=NodeId("a"),
            store=MemoryStore(self.clock),
            engine=cast(Engine, Server(self.guard)),  # It has the methods used here.
            clock=self.clock,
            events=self.events.append,
        )

    async def begin(self) -> asyncio.Task[None]:
        running = asyncio.get_running_loop().create_task(self.holding.run(lambda: None))
        await self.holding.take(TTL_S)
        self.holding.claimed_epoch = E1
        await self.holding.arm(E1)
        await self.until(lambda: self.guard.told_count > 0)
        return running

    async def until(self, holds: Callable[[], bool]) -> None:
        async with asyncio.timeout(WITHIN_S):
            while not holds():
                await asyncio.sleep(0.005)


@pytest.mark.parametrize("is_frozen", [False, True], ids=["the agent stood still", "the guard"])
async def test_lease_is_kept_when_guard_has_no_unconfirmed_request(*, is_frozen: bool) -> None:
    """Renewal stops after half a TTL only if the guard has an unconfirmed request.

    If the agent itself stalled and sent nothing, stopping would cause an unnecessary failover.
    """

    held = Held()
    running = await held.begin()
    if is_frozen:
        held.guard.thawed.clear()
        told = held.guard.told_count
        await held.until(lambda: held.guard.told_count > told)
    held.clock.ahead_s += LEAP_S
    deadline_s = held.holding.deadline_s
    await held.until(lambda: not held.holding.is_held or held.holding.deadline_s > deadline_s)
    assert held.holding.is_held is not is_frozen
    running.cancel()
    await asyncio.wait([running])


async def test_late_guard_reply_clears_unconfirmed_request() -> None:
    held = Held()
    running = await held.begin()
    held.guard.thawed.clear()
    told = held.guard.told_count
    await held.until(lambda: held.guard.told_count > told)
    held.clock.ahead_s += LEAP_S
    held.guard.thawed.set()
    deadline_s = held.holding.deadline_s
    await held.until(lambda: not held.holding.is_held or held.holding.deadline_s > deadline_s)
    assert held.holding.is_held
    running.cancel()
    await asyncio.wait([running])
