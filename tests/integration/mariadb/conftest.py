"""Three real servers under their guards, each in a directory of its own."""

import asyncio
import os
import shutil
import subprocess
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Self
from unittest.mock import patch

import pytest
from tests import servers
from tests.ports import free_addresses

from primacy.clock import SystemClock
from primacy.engines.api import Observation
from primacy.engines.guard import client as guardclient
from primacy.engines.mariadb.accounts import MAINTENANCE, Login, login
from primacy.engines.mariadb.connection import Row, Session, Target, rows
from primacy.engines.mariadb.engine import MariaDbEngine
from primacy.engines.mariadb.settings import MariaDbSettings, Timing
from primacy.engines.mysql.engine import MySqlEngine
from primacy.engines.mysql.settings import MySqlSettings
from primacy.model import Address, Epoch, NodeId
from primacy.telemetry import Event

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")
NODES = (A, B, C)
TIMING = Timing(
    health_s=20.0,
    connect_s=20.0,
    command_s=30.0,
    drain_s=30.0,
    disable_writes_s=20.0,
    stop_s=60.0,
    lock_wait_s=600.0,
    peer_s=20.0,
)
"""Long timeouts, so that a stalled server is not considered hung.

Otherwise its state would be read from its files, or a seal would kill it. Tests of hung servers set
their own timeouts.
"""
SMALL_LOG = {"innodb_log_file_size": "8M"}
"""Every test writes, copies and removes the redo log, so keep it small."""
STEADY = {**SMALL_LOG, "slave_net_timeout": "60"}
"""By default a replica disconnects from a primary that stalls for 2 s.

That would disturb tests that check which replicas are receiving and acknowledging.
"""
SECRET = b"a secret for tests only, 32 bytes"
ANSWERED_WITHIN_S = 60.0
WITHIN_S = 120.0
"""The timeout for a whole test."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    here = Path(__file__).parent
    for item in items:
        if item.path.is_relative_to(here):
            item.add_marker(pytest.mark.integration)
            item.add_marker(pytest.mark.mariadb)
            if shutil.which("mariadbd", path="/usr/sbin:/usr/bin:/usr/local/bin") is None:
                item.add_marker(pytest.mark.skip(reason="unavailable: mariadbd is not installed"))


@dataclass
class Node:
    """One server with test helpers."""

    settings: MariaDbSettings
    events: list[Event] = field(default_factory=list)
    engine: MariaDbEngine = field(init=False)

    def __post_init__(self) -> None:
        self.restart_agent()

    def restart_agent(self) -> None:
        """A new engine object over the same files, as after a crash of the agent."""
        kind = MySqlEngine if isinstance(self.settings, MySqlSettings) else MariaDbEngine
        self.engine = kind(self.settings, SystemClock(), self.events.append)

    def session(self, who: Login | None = None) -> Session:
        """Return a new session: over TCP for `who`, or else as the maintenance account."""
        where: Path | Address = self.settings.layout.socket
        if who is not None:
            where = self.settings.peers[self.settings.node]
        target = Target(
            login=who or login(SECRET, MAINTENANCE), where=where, connect_s=5.0, read_s=WITHIN_S
        )
        return Session("test", target)

    async def sql(self, statement: str, *, within_s: float = ANSWERED_WITHIN_S) -> list[Row]:
        return await _ask(self.session(), statement, within_s)

    async def app(self, statement: str, *, within_s: float = ANSWERED_WITHIN_S) -> list[Row]:
        return await _ask(self.session(Login("app", "app")), statement, within_s)

    async def number(self, statement: str) -> int:
        return int(str(next(iter((await self.sql(statement))[0].values()))))

    async def until(
        self, is_so: Callable[[Observation], bool], *, within_s: float = ANSWERED_WITHIN_S
    ) -> Observation:
        """Observe the node until the condition holds."""
        seen = await self.engine.observe()
        async with asyncio.timeout(within_s):
            while not is_so(seen):
                await asyncio.sleep(0.01)
                seen = await self.engine.observe()
        return seen

    def signal_server(self, number: int) -> None:
        os.kill(self.pid, number)

    @property
    def pid(self) -> int:
        return int(self.settings.layout.pid_file.read_text())


async def _ask(session: Session, statement: str, within_s: float) -> list[Row]:
    try:
        return await session.run(lambda c: rows(c, statement), within_s=within_s)
    finally:
        session.reset()


class Trio:
    """The nodes a, b and c. Leaving the context stops all their processes."""

    def __init__(
        self,
        root: Path,
        template: Path,
        names: Sequence[NodeId] = NODES,
        timing: Timing = TIMING,
        further: Mapping[str, str] = SMALL_LOG,
        *,
        make_settings=MariaDbSettings,
    ) -> None:
        self._template = template
        peers = dict(zip(names, free_addresses(len(names)), strict=True))
        clone_addresses = dict(zip(names, free_addresses(len(names)), strict=True))
        self.nodes = {
            node: Node(
                make_settings(
                    cluster="test",
                    node=node,
                    server_id=names.index(node) + 1,
                    peers=peers,
                    clone_addresses=clone_addresses,
                    state_dir=root / node,
                    bind_host="127.0.0.1",
                    port=peers[node].port,
                    cluster_secret=SECRET,
                    buffer_pool_bytes=24 << 20,
                    further=further,
                    timing=timing,
                )
            )
            for node in names
        }

    def __getitem__(self, node: NodeId) -> Node:
        return self.nodes[node]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for node in self.nodes.values():
            await node.engine.kill()
            node.settings.page.unlink(missing_ok=True)

    def make(self, node: NodeId) -> None:
        """Initialise the node by copying the shared template."""
        directory = self[node].engine.components.directory(self[node].settings)
        directory.prepare()
        directory.clear_incoming().rmdir()
        incoming = self.nodes[node].settings.layout.incoming
        subprocess.run(["cp", "-a", "--sparse=always", self._template, incoming], check=True)
        directory.adopt_incoming()

    async def start(self, *nodes: NodeId) -> None:
        for node in nodes or NODES:
            self.make(node)
            await self[node].engine.start(as_primary=False)

    async def lead(self, primary: NodeId, epoch: int, *replicas: NodeId, acks: int = 1) -> int:
        """Seal the nodes, begin the epoch, attach the replicas and enable writes."""
        for node in (primary, *replicas):
            await self[node].engine.seal(Epoch(epoch))
        await self[primary].engine.drain()
        first = await self[primary].engine.begin_epoch(Epoch(epoch), primary)
        for node in replicas:
            await self[node].engine.follow(primary, Epoch(epoch), acknowledge=acks > 0)
        await self[primary].engine.set_acks(acks)
        if acks:  # The engine waits for this only briefly, and relies on the agent to retry.
            await self[primary].until(lambda seen: seen.sending.acknowledging_count > 0)
        await self[primary].engine.enable_writes()
        return first

    async def up(self, *, acks: int = 1) -> None:
        """Make a the primary of epoch 1 with replicas b and c, and create a table."""
        replicas = [node for node in (B, C) if node in self.nodes]
        await self.start(A, *replicas)
        await self.lead(A, 1, *replicas, acks=acks)
        await self[A].sql("CREATE USER app@'%' IDENTIFIED BY 'app'")
        await self[A].sql("CREATE DATABASE shop")
        await self[A].sql("GRANT SELECT, INSERT, UPDATE, DELETE, LOCK TABLES ON shop.* TO app@'%'")
        await self[A].sql("CREATE TABLE shop.t (id BIGINT PRIMARY KEY, v INT) ENGINE=InnoDB")
        await self.caught_up(A, *replicas)

    async def caught_up(self, source: NodeId, *replicas: NodeId) -> None:
        end = (await self[source].engine.observe()).received
        for node in replicas:
            await self[node].until(lambda seen: seen.applied >= end)


def run(scenario: Awaitable[None], within_s: float = WITHIN_S) -> None:
    """Run a test in one event loop with a timeout."""

    async def bounded() -> None:
        async with asyncio.timeout(within_s):
            await scenario

    asyncio.run(bounded())


async def make_template(node: Node) -> None:
    """Initialise a data directory and start its server once."""
    await node.engine.initialise()
    await node.engine.start(as_primary=False)
    await node.engine.stop()


@contextmanager
def folder_for_all() -> Iterator[Path]:
    """Yield a directory that the server's user can enter.

    `tmp_path` is unsuitable, because each pytest run makes its parent private again.
    """
    with tempfile.TemporaryDirectory(prefix="primacy-mariadb-") as found:
        Path(found).chmod(0o755)
        yield Path(found)


def patient_with_guards() -> AbstractContextManager[object]:
    """Lengthen the 2 s timeout for the guard, which could otherwise make a start fail."""
    return patch.object(guardclient, "ANSWER_WITHIN_S", ANSWERED_WITHIN_S)


@pytest.fixture(scope="session")
def template() -> Iterator[Path]:
    """A data directory as `initialise` makes it. Its accounts do not depend on the node."""
    with folder_for_all() as root:
        with patient_with_guards():
            run(make_template(Trio(root, root)[A]))
        yield root / A / "data"


@pytest.fixture
def trio(template: Path) -> Iterator[Trio]:
    with folder_for_all() as root, patient_with_guards():
        yield Trio(root, template, further=STEADY)


@pytest.fixture(
    scope="session", params=["mariadb", pytest.param("mariadb-newest", marks=pytest.mark.soak)]
)
def make_trio(request, template):
    """Like `Trio` without its template, for each tested version of the server."""
    if request.param == "mariadb":
        yield partial(Trio, template=template)
        return

    def make_settings(**fields):
        settings = MariaDbSettings(**fields)
        programs = settings.programs_in(str(servers.directory(request.param) / "usr/bin"))
        return replace(settings, programs=programs)

    with folder_for_all() as root:
        with patient_with_guards():
            run(make_template(Trio(root, root, make_settings=make_settings)[A]))
        yield partial(Trio, template=root / A / "data", make_settings=make_settings)


@pytest.fixture
def pair(make_trio) -> Iterator[Trio]:
    """The nodes a and b, whose relay logs rotate as often as the server allows."""
    with folder_for_all() as root, patient_with_guards():
        yield make_trio(root, names=(A, B), further={**STEADY, "max_relay_log_size": "4096"})
