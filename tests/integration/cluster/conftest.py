"""Whole clusters on this machine: real agents, guards, routers, servers, signals and writers."""

import asyncio
import shutil
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest

from primacy.clock import SystemClock
from primacy.demo.database import DemoDatabase
from primacy.demo.ledger import read_ledger
from primacy.demo.mariadb import MariaDbDemo
from primacy.demo.writers import LedgerLine
from primacy.local.nodes import LocalCluster
from primacy.local.observer import ClusterObserver
from primacy.model import NodeId

READY_WITHIN_S = 120.0
HAPPENS_WITHIN_S = 90.0
WRITES_EVERY_S = 0.2
"""The interval between a client's writes: enough to detect loss without adding much load."""
LOG_LINES_TOLD = 80
LOG_COLUMNS_TOLD = 300


def settings(*, lease_ttl_s: float) -> str:
    return f"""
[cluster]
name = "test"
engine = "mariadb"
lease_ttl_s = {lease_ttl_s}
failovers_before_back_off = 1000
[mariadb]
innodb_buffer_pool_mb = 32
"""


SETTINGS = settings(lease_ttl_s=5.0)
"""With the default lease, a 3 s stall of an agent would cause an unexpected failover."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    here = Path(__file__).parent
    for item in items:
        if here in item.path.parents:
            item.add_marker(pytest.mark.integration)
            item.add_marker(pytest.mark.mariadb)
            if shutil.which("mariadbd", path="/usr/sbin:/usr/bin:/sbin:/bin") is None:
                item.add_marker(
                    pytest.mark.skip(reason="unavailable: mariadb-server is not installed")
                )


@dataclass(slots=True)
class Live:
    """One running cluster with clients that never stop trying."""

    cluster: LocalCluster
    observer: ClusterObserver
    database: DemoDatabase
    ledger: Path
    clock: SystemClock

    @property
    def primary(self) -> NodeId:
        found = self.observer.primary
        assert found is not None, self.observer.problems()
        return found

    @property
    def replicas(self) -> list[NodeId]:
        return [node for node in self.observer.nodes if node != self.primary]

    @property
    def epoch(self) -> int:
        return self.observer.view().epoch

    @property
    def password(self) -> str:
        """The password of the MariaDB clients."""
        assert isinstance(self.database, MariaDbDemo)
        return self.database.password

    def acknowledged(self) -> list[LedgerLine]:
        return read_ledger(self.ledger)

    async def until(self, holds: Callable[[], bool], what: str) -> None:
        await self.observer.wait_until(holds, what, HAPPENS_WITHIN_S)

    async def healed(self) -> None:
        await self.until(lambda: not self.observer.problems(), "everything is healthy")

    async def written_after(self, wall_s: float) -> None:
        """Wait until a write sent through a router after `wall_s` is acknowledged."""
        await self.until(
            lambda: any(
                line.sent_s > wall_s and line.endpoint == "rw" for line in self.acknowledged()
            ),
            "a later write is acknowledged",
        )

    async def nothing_lost(self) -> None:
        await self.written_after(self.clock.wall_s())
        lines = self.acknowledged()
        held = await asyncio.to_thread(self.database.rows, self.primary)
        assert [line for line in lines if line.row not in held] == []

    def sql(self, node: NodeId, statement: str) -> str:
        """Run a statement as the database's root user over the Unix socket."""
        socket = self.cluster.nodes[node].state_dir / "run" / "db.sock"
        done = subprocess.run(
            ["mariadb", "-uroot", f"--socket={socket}", "--batch", "--execute", statement],
            capture_output=True,
            text=True,
            timeout=30,
            check=False,
        )
        return done.stdout + done.stderr

    def command(self, *arguments: str, within_s: float = 120.0) -> subprocess.CompletedProcess[str]:
        """`primacy ...` against this cluster."""
        return subprocess.run(
            [
                sys.executable,
                "-m",
                "primacy.cli.main",
                *arguments,
                "--config",
                str(self.cluster.config_path),
            ],
            capture_output=True,
            text=True,
            timeout=within_s,
            check=False,
        )


@asynccontextmanager
async def live_cluster(
    given: str = SETTINGS,
    *,
    has_writers: bool = True,
    witnesses: tuple[str, ...] = (),
    cluster_of: type[LocalCluster] = LocalCluster,
    database_of: type[MariaDbDemo] = MariaDbDemo,
) -> AsyncIterator[Live]:
    """Start a cluster with writers, and stop all its processes on exit."""
    root = Path(tempfile.mkdtemp(prefix="primacy-test-"))
    root.chmod(0o755)  # The server runs as another user.
    clock = SystemClock()
    cluster = cluster_of(
        root, clock=clock, names=("a", "b", "c"), settings=given, witnesses=witnesses
    )
    observer = ClusterObserver(cluster, clock=clock, narrate=lambda _who, _what: None)
    database = database_of(cluster)
    writers: subprocess.Popen[bytes] | None = None
    watching = asyncio.get_running_loop().create_task(observer.run())
    try:
        cluster.start_all()
        await observer.wait_until(
            lambda: not observer.problems(), "a primary and two replicas", READY_WITHIN_S
        )
        live = Live(cluster, observer, database, root / "ledger", clock)
        await asyncio.to_thread(database.prepare, live.primary)
        if has_writers:
            spec = root / "writers.json"
            asked = msgspec.structs.replace(database.writers(), pause_s=WRITES_EVERY_S)
            spec.write_bytes(msgspec.json.encode(asked))
            writers = subprocess.Popen(
                [sys.executable, "-m", "primacy.demo.writers", str(spec)],
                stdin=subprocess.PIPE,
                start_new_session=True,
            )
            await live.written_after(0.0)
        yield live
    except BaseException:
        tell_logs(cluster)
        raise
    finally:
        watching.cancel()
        if writers is not None:
            writers.kill()
            writers.communicate()
        await cluster.stop_all()
        shutil.rmtree(root, ignore_errors=True)


def tell_logs(cluster: LocalCluster) -> None:
    """Print the end of each agent's log, which pytest shows if the test fails."""
    for node in cluster.nodes.values():
        sys.stderr.write(f"---- {node.name}: {node.log}\n")
        for line in node.log.read_text(errors="replace").splitlines()[-LOG_LINES_TOLD:]:
            sys.stderr.write(f"{line[:LOG_COLUMNS_TOLD]}\n")


Story = Callable[[Live], Awaitable[None]]


class Shared:
    """One cluster shared by the tests of a file, because starting it is slower than most tests.

    Each test finds it healthy, with the history left by earlier tests. It is replaced after a
    failed test or when the settings differ.
    """

    def __init__(self) -> None:
        self._runner = asyncio.Runner()  # The observer keeps running between tests.
        self._clusters = AsyncExitStack()
        self._live: Live | None = None
        self._settings = ""

    def run(self, scenario: Story, given: str = SETTINGS) -> None:
        self._runner.run(self._told(scenario, given))

    async def _told(self, scenario: Story, given: str) -> None:
        async with asyncio.timeout(300):
            if self._live is None or self._settings != given:
                await self._end()
                self._live = await self._clusters.enter_async_context(live_cluster(given))
                self._settings = given
            try:
                await self._live.healed()
                await scenario(self._live)
            except BaseException:
                tell_logs(self._live.cluster)
                await self._end()
                raise

    async def _end(self) -> None:
        self._live = None
        await self._clusters.aclose()

    def close(self) -> None:
        with self._runner as runner:
            runner.run(self._end())


@pytest.fixture(scope="module")
def shared() -> Iterator[Shared]:
    clusters = Shared()
    yield clusters
    clusters.close()
