"""Three hosts that follow the configuration in one store."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from primacy.clock import SystemClock
from primacy.coordination.memory import MemoryStore
from primacy.model import NodeId
from primacy.operations.config_sync import ConfigSync
from primacy.replication.records import (
    CONFIG_SEEN_PREFIX,
    ConfigSeen,
    decoded,
)
from primacy.telemetry import Event

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")
NODES = (A, B, C)
WITHIN_S = 20.0
FILE = """
[cluster]
name = "shop"
engine = "mariadb"
[nodes.a]
host = "127.0.0.1"
[nodes.b]
host = "127.0.0.2"
[nodes.c]
host = "127.0.0.3"
"""


class Hosts:
    """Three hosts, each with its own configuration file."""

    def __init__(self, root: Path) -> None:
        self.clock = SystemClock()
        self.store = MemoryStore(self.clock)
        self.events: list[Event] = []
        self.syncs: list[ConfigSync] = []
        self.paths = {node: root / node / "primacy.toml" for node in NODES}
        for path in self.paths.values():
            path.parent.mkdir()
            path.write_text(FILE)
            path.chmod(0o640)

    def texts(self) -> set[str]:
        return {path.read_text() for path in self.paths.values()}


def run_syncing(hosts: Hosts, report: Callable[[], Awaitable[None]], *nodes: NodeId) -> None:
    """Run the scenario with `ConfigSync` running on `nodes`, or on all nodes by default."""

    async def told() -> None:
        loop = asyncio.get_running_loop()
        hosts.syncs = [
            ConfigSync(
                hosts.paths[node],
                node,
                f"life-{node}",
                store=hosts.store,
                clock=hosts.clock,
                events=hosts.events.append,
            )
            for node in nodes or NODES
        ]
        running = [loop.create_task(each.run()) for each in hosts.syncs]
        try:
            async with asyncio.timeout(WITHIN_S):
                while len(await seen(hosts)) < len(running):
                    await asyncio.sleep(0.005)
                await report()
        finally:
            for task in running:
                task.cancel()
            await asyncio.wait(running)

    asyncio.run(told())


async def seen(hosts: Hosts) -> dict[NodeId, ConfigSeen]:
    found = await hosts.store.range(CONFIG_SEEN_PREFIX, is_prefix=True)
    return {each.node: each for each in (decoded(ConfigSeen, i.value) for i in found.items)}
