"""Keep the part of the log that receivers, and the nodes behind them, still need.

A receiver's position is retained until `kept_s` after it disconnects or this process starts. A node
that stays away longer, or lags until the disk fills, needs a new copy.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from concurrent.futures import Executor
from contextlib import suppress
from functools import partial
from typing import Protocol

from primacy.clock import Clock
from primacy.errors import PrimacyError
from primacy.model import NodeId
from primacy.replication.log.reader import Purged
from primacy.replication.log.record import Point
from primacy.replication.pull.messages import Hello, Report
from primacy.runtime.files import DiskFull
from primacy.telemetry import Event, Sink


class HeldLog(Protocol):
    """Blocking: either may write a file."""

    @property
    def holds(self) -> dict[str, int]: ...
    def hold(self, name: str, index: int) -> None: ...
    def release(self, name: str) -> None: ...


_PREFIX = "receiver "


class Retention:
    """Works in the threads that it is given."""

    def __init__(
        self, log: HeldLog, threads: Executor, *, kept_s: float, now_s: float, events: Sink
    ) -> None:
        self._log = log
        self._threads = threads
        self._kept_s = kept_s
        self._events = events
        self._left: deque[tuple[float, NodeId]] = deque()
        """Until when, for whom; the soonest first."""
        for name in log.holds:
            if name.startswith(_PREFIX):
                self.left(NodeId(name.removeprefix(_PREFIX)), now_s)

    async def keep(self, node: NodeId, index: int) -> None:
        """From now on: everything behind `index`."""
        await self._run(partial(self._log.hold, _name(node), index))

    def behind(self, node: NodeId) -> int | None:
        """What is kept for it, if anything is."""
        return self._log.holds.get(_name(node))

    async def release(self, node: NodeId) -> None:
        if await self._run(partial(self._log.release, _name(node))):
            self._events(Event("pull-hold-released", {"node": node, "after_s": self._kept_s}))

    async def release_overdue(self, here: Callable[[], AbstractSet[NodeId]], clock: Clock) -> None:
        """Until it is cancelled. Whoever leaves while it sleeps is due later than it wakes."""
        while True:
            now_s = clock.now_s()
            due_s = self._left[0][0] if self._left else now_s + self._kept_s
            await clock.sleep(max(0.0, due_s - now_s))
            for node in self.overdue(here(), clock.now_s()):
                await self.release(node)

    def left(self, node: NodeId, now_s: float) -> None:
        """It is gone, perhaps not for long."""
        self._left.append((now_s + self._kept_s, node))

    def overdue(self, here: AbstractSet[NodeId], now_s: float) -> list[NodeId]:
        """Those who left too long ago, are not here, and have not been here since."""
        found: list[NodeId] = []
        while self._left and self._left[0][0] <= now_s:
            node = self._left.popleft()[1]
            has_left_again = any(each == node for _, each in self._left)
            if node not in here and not has_left_again:
                found.append(node)
        return found

    async def _run(self, work: Callable[[], None]) -> bool:
        try:
            await asyncio.get_running_loop().run_in_executor(self._threads, work)
        except Purged:
            return False  # The log had to go on without it: its session finds that out.
        except (PrimacyError, OSError) as error:
            self._events(Event("pull-hold-failed", {"why": str(error)[:300]}))
            return False
        return True


def needed_behind(hello: Hello, report: Report | None, first: Point, held: int | None) -> int:
    """The index behind which a receiver needs the log that begins at `first`: by itself, or for a
    node that was cloned from it and will follow the primary. `held`: what is kept for it now."""
    if report is None:  # It comes back, and has not said yet whether the others are still there.
        return hello.point.index if held is None else min(hello.point.index, held)
    received = report.received.index
    if report.needed_behind is None:
        return received
    return min(received, max(report.needed_behind, first.index))


def let_go_of_receivers(log: HeldLog) -> None:
    """Before a purge without which the disk would be full. Those that are attached hold again what
    it leaves. Copies keep theirs: their receivers would ask for another copy at once."""
    for name in log.holds:
        if name.startswith(_PREFIX):
            with suppress(DiskFull):  # It is released, and a restart finds it again.
                log.release(name)


def _name(node: NodeId) -> str:
    return f"{_PREFIX}{node}"
