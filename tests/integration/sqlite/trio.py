"""Three engines with real guarded servers, and test helpers."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import TracebackType
from typing import Self
from unittest.mock import patch

from tests.ports import LOOPBACK, free_addresses

import primacy
import primacy.driver as db
from primacy.clock import SystemClock
from primacy.driver.aio import AsyncConnection
from primacy.engines.api import Branch, Observation
from primacy.engines.guard import client as guardclient
from primacy.engines.sqlite.engine import SqliteEngine
from primacy.engines.sqlite.settings import SqliteSettings, Timing
from primacy.model import Epoch, NodeId
from primacy.telemetry import Event

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")
NODES = (A, B, C)
SECRET = b"a secret for tests only, 32 bytes"
WITHIN_S = 60.0
LEASE_S = 3600.0
"""The deadline on the page, which is longer than any test."""
STORY_S = 120.0
PATIENT = Timing(
    health_s=20.0, command_s=30.0, drain_s=30.0, disable_writes_s=20.0, stop_s=30.0, peer_s=20.0
)
"""Long timeouts, so that a stall of a few seconds is not mistaken for a hung server."""


@dataclass
class Node:
    """One engine with test helpers."""

    settings: SqliteSettings
    events: list[Event] = field(default_factory=list)
    engine: SqliteEngine = field(init=False)

    def __post_init__(self) -> None:
        self.restart_agent()

    def restart_agent(self) -> None:
        """A new engine object over the same files, as after a crash of the agent."""
        self.engine = SqliteEngine(self.settings, SystemClock(), self.events.append)

    async def next_agent(self, **limits_s: float) -> None:
        """Attach a new agent that has long timeouts except for `limits_s`."""
        self.settings = replace(self.settings, timing=replace(PATIENT, **limits_s))
        self.restart_agent()
        await self.engine.attach()

    @property
    def url(self) -> str:
        address = self.settings.addresses[self.settings.node]
        return f"primacy://{LOOPBACK}:{address.port}/db"

    @property
    def pid(self) -> int:
        return int(self.settings.layout.pid_file.read_text())

    def signal_server(self, number: int) -> None:
        os.kill(self.pid, number)

    async def until(
        self, is_so: Callable[[Observation], bool], *, within_s: float = WITHIN_S
    ) -> Observation:
        """Observe the node until the condition holds."""
        seen = await self.engine.observe()
        try:
            async with asyncio.timeout(within_s):
                while not is_so(seen):
                    await asyncio.sleep(0.01)
                    seen = await self.engine.observe()
        except TimeoutError:
            raise AssertionError(f"not so after {within_s} s: {seen}") from None
        return seen

    async def connect(self, options: str = "") -> AsyncConnection:
        return await primacy.connect_async(f"{self.url}?{options}", isolation_level=None)

    async def write(self, sql: str, *parameters: object, within_s: float = 30.0) -> str:
        """Commit a write through the driver and return its token."""
        connection = await self.connect(f"timeout_s={within_s}&connect_timeout_s={within_s}")
        try:
            await connection.execute(sql, parameters)
            return connection.token
        finally:
            await connection.close()

    async def tried(self, sql: str, *, within_s: float = WITHIN_S) -> db.Error | None:
        try:
            await self.write(sql, within_s=within_s)
        except db.Error as error:
            return error
        return None

    async def count(self, *, token: str = "") -> int:
        """Count the rows of `t` that this node shows to a client with the token."""
        connection = await self.connect("target=any")
        try:
            connection.token = token
            (found,) = await (await connection.execute("SELECT count(*) FROM t")).fetchone()
            return int(found)
        finally:
            await connection.close()


class Trio:
    """The nodes a, b and c. Leaving the context stops all their processes."""

    def __init__(
        self, root: Path, names: Sequence[NodeId] = NODES, *, timing: Timing = PATIENT
    ) -> None:
        addresses, pull, clone = (
            dict(zip(names, free_addresses(len(names)), strict=True)) for _ in range(3)
        )
        self.branches: list[Branch] = []
        """The start of each epoch, as the store would record it."""
        self._patience = patch.object(guardclient, "ANSWER_WITHIN_S", WITHIN_S)
        self.nodes = {
            node: Node(
                SqliteSettings(
                    cluster="test",
                    node=node,
                    addresses=addresses,
                    pull_addresses=pull,
                    clone_addresses=clone,
                    state_dir=root / node,
                    cluster_secret=SECRET,
                    timing=timing,
                )
            )
            for node in names
        }

    def __getitem__(self, node: NodeId) -> Node:
        return self.nodes[node]

    async def __aenter__(self) -> Self:
        self._patience.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            for node in self.nodes.values():
                await node.engine.kill()
                node.settings.page.unlink(missing_ok=True)
        finally:
            self._patience.stop()

    async def start(self, *nodes: NodeId) -> None:
        async with asyncio.TaskGroup() as tasks:
            for node in nodes or NODES:
                tasks.create_task(self._start(self[node].engine))

    async def _start(self, engine: SqliteEngine) -> None:
        await engine.initialise()
        await engine.start(as_primary=True)

    async def lead(self, primary: NodeId, epoch: int, *replicas: NodeId, acks: int = 1) -> int:
        """Seal the nodes, begin the epoch, attach the replicas and enable writes."""
        for node in (primary, *replicas):
            await self[node].engine.seal(Epoch(epoch))
        return await self.open(primary, epoch, *replicas, acks=acks)

    async def open(self, primary: NodeId, epoch: int, *replicas: NodeId, acks: int = 1) -> int:
        """Perform the steps of a promotion that follow the election."""
        leader = self[primary].engine
        guardian = leader.guardian
        assert guardian is not None
        await guardian.arm(Epoch(epoch), SystemClock().boottime_s() + LEASE_S)
        await leader.drain()
        first = await leader.begin_epoch(Epoch(epoch), primary)
        await leader.set_acks(acks, may_release=True)
        for node in replicas:
            await self[node].engine.follow(primary, Epoch(epoch), acknowledge=acks > 0)
            await self[node].until(lambda seen: seen.received.sequence >= first)
        await leader.enable_writes()
        await guardian.open(Epoch(epoch))
        self.branches.append(Branch(epoch=Epoch(epoch), node=primary, first_sequence=first))
        return first

    async def up(self, *, replicas: Sequence[NodeId] = (B, C), acks: int = 1) -> None:
        """Make a the primary of epoch 1 with these replicas, and create a table."""
        await self.start(A, *replicas)
        await self.lead(A, 1, *replicas, acks=acks)
        await self[A].write("CREATE TABLE t (id INTEGER PRIMARY KEY)")

    async def caught_up(self, source: NodeId, *replicas: NodeId) -> None:
        end = (await self[source].engine.observe()).received
        for node in replicas:
            await self[node].until(lambda seen: seen.applied >= end)


def run(scenario: Awaitable[None]) -> None:
    """Run a test in one event loop with a timeout."""

    async def bounded() -> None:
        async with asyncio.timeout(STORY_S):
            await scenario

    asyncio.run(bounded())
