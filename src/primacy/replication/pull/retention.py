"""Keep the part of the log that receivers, and the nodes that depend on them, still need.

A receiver's position is retained until `kept_s` after it disconnects or this process starts. A node
that stays away longer, or lags until the disk fills, needs a new copy.

Each receiver has a named *hold* on the log (see `log/holds.py`), which keeps the records after an
index from being purged. The pull server moves it forward as the receiver reports progress.

A *receiver* is a replica that pulls this node's log. In the names here, *behind* an index means
after it.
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
    """The log's retention holds. `hold` and `release` may block on disk I/O."""

    @property
    def holds(self) -> dict[str, int]: ...
    def hold(self, name: str, index: int) -> None: ...
    def release(self, name: str) -> None: ...


_PREFIX = "receiver "


class Retention:
    """Manages the receivers' holds, using `threads` for disk I/O."""

    def __init__(
        self, log: HeldLog, threads: Executor, *, kept_s: float, now_s: float, events: Sink
    ) -> None:
        self._log = log
        self._threads = threads
        self._kept_s = kept_s
        self._events = events
        self._departures: deque[tuple[float, NodeId]] = deque()
        """The expiry time and name of each disconnected receiver, soonest first."""
        # After a restart, every receiver that has a hold counts as having just disconnected.
        for name in log.holds:
            if name.startswith(_PREFIX):
                self.left(NodeId(name.removeprefix(_PREFIX)), now_s)

    async def keep(self, node: NodeId, index: int) -> None:
        """Retain the records after `index` for `node`."""
        await self._run(partial(self._log.hold, _hold_name(node), index))

    def behind(self, node: NodeId) -> int | None:
        """The index after which records are retained for `node`, if it has a hold."""
        return self._log.holds.get(_hold_name(node))

    async def release(self, node: NodeId) -> None:
        if await self._run(partial(self._log.release, _hold_name(node))):
            self._events(Event("pull-hold-released", {"node": node, "after_s": self._kept_s}))

    async def release_overdue(self, here: Callable[[], AbstractSet[NodeId]], clock: Clock) -> None:
        """Release expired holds until cancelled. `here` returns the receivers that are connected.

        A receiver that leaves during a sleep expires after that sleep, so no wake-up is needed.
        """
        while True:
            now_s = clock.now_s()
            due_s = self._departures[0][0] if self._departures else now_s + self._kept_s
            await clock.sleep(max(0.0, due_s - now_s))
            for node in self.overdue(here(), clock.now_s()):
                await self.release(node)

    def left(self, node: NodeId, now_s: float) -> None:
        """Start the retention period of a receiver that has disconnected."""
        self._departures.append((now_s + self._kept_s, node))

    def overdue(self, here: AbstractSet[NodeId], now_s: float) -> list[NodeId]:
        """Remove and return the receivers whose retention period ended without a reconnection."""
        expired: list[NodeId] = []
        while self._departures and self._departures[0][0] <= now_s:
            _, node = self._departures.popleft()
            has_left_again = any(each == node for _, each in self._departures)
            if node not in here and not has_left_again:
                expired.append(node)
        return expired

    async def _run(self, work: Callable[[], None]) -> bool:
        """Change a hold in a thread, and return whether that succeeded."""
        try:
            await asyncio.get_running_loop().run_in_executor(self._threads, work)
        except Purged:
            return False  # The receiver's session will discover the purge.
        except (PrimacyError, OSError) as error:
            self._events(Event("pull-hold-failed", {"why": str(error)[:300]}))
            return False
        return True


def needed_behind(hello: Hello, report: Report | None, first: Point, held: int | None) -> int:
    """The index after which a receiver, or a node cloned from it, needs the log.

    `first` is the start of the log, and `held` is the receiver's current hold.

    `hello` has the end of the receiver's log when it connected, and `report` is its latest.
    """
    if report is None:  # It has not yet reported whether other nodes still depend on it.
        return hello.point.index if held is None else min(hello.point.index, held)
    received = report.received.index
    if report.needed_behind is None:
        return received
    # Nodes that depend on the receiver need older records, as far as this log still has them.
    return min(received, max(report.needed_behind, first.index))


def release_receivers(log: HeldLog) -> None:
    """Release the receivers' holds before a purge that must free disk space.

    Connected receivers then hold what remains. Clones keep their holds, since they would otherwise
    request another copy immediately.
    """
    for name in log.holds:
        if name.startswith(_PREFIX):
            with suppress(DiskFull):  # It is released in memory, until the next restart.
                log.release(name)


def _hold_name(node: NodeId) -> str:
    return f"{_PREFIX}{node}"
