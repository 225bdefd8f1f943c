"""A real HAProxy configured as in docs/manual/clients.md, and operation over HTTP alone."""

import asyncio
import json
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pymysql
import pytest
from tests.integration.cluster.conftest import SETTINGS, Live, live_cluster
from tests.integration.cluster.http_client import asked
from tests.integration.web.generated_requests import surprises
from tests.ports import free_ports

from primacy.demo.mariadb_client import TABLE
from primacy.model import NodeId

pytestmark = pytest.mark.soak

GUIDE = Path(__file__).parents[3] / "docs/manual/clients.md"
HAPROXY = shutil.which("haproxy", path="/usr/sbin:/usr/bin:/sbin:/bin")
TOKEN = "a-token-of-the-test-0123456789"
HAPPENS_WITHIN_S = 60


@dataclass(frozen=True, slots=True)
class Balancer:
    """HAProxy's read-write and read-only ports."""

    live: Live
    primary: int
    replicas: int

    def ask(self, port: int, *statements: str) -> list[int]:
        """Run the statements on one new connection and return their numeric results."""
        with (
            pymysql.connect(
                host="127.0.0.1",
                port=port,
                user="demo",
                password=self.live.password,
                autocommit=True,
                connect_timeout=5,
                read_timeout=10,
                ssl_disabled=True,
            ) as connection,
            connection.cursor() as cursor,
        ):
            for statement in statements:
                cursor.execute(statement)
            return [int(row[0]) for row in cursor.fetchall()]

    def node(self, port: int) -> NodeId | None:
        """Return the node behind the port, or None if HAProxy has no backend for it."""
        try:
            (database_port,) = self.ask(port, "SELECT @@port")
        except pymysql.err.Error:
            return None
        nodes = self.live.cluster.nodes.values()
        return next(each.name for each in nodes if each.ports["database_port"] == database_port)

    def writes(self, row: int) -> bool:
        """Insert the row. Return whether it was acknowledged or already exists."""
        try:
            self.ask(self.primary, f"INSERT IGNORE INTO {TABLE} VALUES ({row}, 'haproxy', 0)")
        except pymysql.err.Error:
            return False
        return True


@contextmanager
def balancer(live: Live) -> Iterator[Balancer]:
    text = re.search(r"```haproxy\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    assert text is not None
    config = text.group(1)
    for node in live.cluster.nodes.values():
        letter = node.name.upper()
        config = config.replace(f"{letter}_HOST", node.address("api_port").host)
        for name in ("RW_PORT", "RO_PORT", "API_PORT"):
            config = config.replace(f"{letter}_{name}", str(node.ports[name.lower()]))
    primary, replicas = free_ports(2)
    config = config.replace("*:5000", f"127.0.0.1:{primary}")
    config = config.replace("*:5001", f"127.0.0.1:{replicas}")
    file = live.cluster.root / "haproxy.cfg"
    file.write_text(config)
    assert HAPROXY is not None
    with (live.cluster.root / "haproxy.log").open("wb") as log:
        process = subprocess.Popen([HAPROXY, "-db", "-f", str(file)], stdout=log, stderr=log)
    try:
        yield Balancer(live, primary, replicas)
    finally:
        process.kill()
        process.wait()


@pytest.fixture
def token_file(tmp_path: Path) -> Path:
    path = tmp_path / "token"
    path.touch(0o600)
    path.write_text(TOKEN)
    return path


@pytest.fixture
def settings(token_file: Path) -> str:
    return f'{SETTINGS}\n[api]\ntoken_file = "{token_file}"\n'


@pytest.mark.skipif(
    HAPROXY is None, reason="unavailable: haproxy is not installed; `make servers` installs it"
)
async def test_haproxy_follows_a_switchover_and_a_failover(settings: str, token_file: Path) -> None:
    async with live_cluster(settings) as live:
        with balancer(live) as haproxy:
            await _leads_to(haproxy, haproxy.primary, lambda: live.primary)
            await _is_a_replica(haproxy)
            await _a_switchover_over_http(live, haproxy)
            await _a_failover(live, haproxy)
        await live.healed()
        await _the_command_line_over_http(live, token_file)
        await live.nothing_lost()


async def test_generated_requests_harm_no_cluster(settings: str) -> None:
    """The requests restart the databases several times, which can take minutes."""
    async with live_cluster(settings) as live:
        await live.healed()
        await _no_surprises(live)
        await live.healed()
        await live.nothing_lost()


async def _until(holds: Callable[[], bool], what: str) -> None:
    try:
        async with asyncio.timeout(HAPPENS_WITHIN_S):
            while not await asyncio.to_thread(holds):
                await asyncio.sleep(0.1)
    except TimeoutError:
        raise AssertionError(f"not within {HAPPENS_WITHIN_S} s: {what}") from None


async def _leads_to(haproxy: Balancer, port: int, node: Callable[[], NodeId]) -> None:
    await _until(lambda: haproxy.node(port) == node(), "HAProxy leads there")


async def _is_a_replica(haproxy: Balancer) -> None:
    await _until(
        lambda: haproxy.node(haproxy.replicas) in haproxy.live.replicas,
        "HAProxy leads to a replica",
    )


async def _a_switchover_over_http(live: Live, haproxy: Balancer) -> None:
    await live.healed()
    target, agent, epoch = live.replicas[0], live.replicas[1], live.epoch
    refused = await asyncio.to_thread(asked, live, agent, "/switchover", body={"to": target})
    assert refused[0] == 401
    done = await asyncio.to_thread(
        asked, live, agent, "/switchover", body={"to": target}, token=TOKEN
    )
    assert done == (200, done[1] | {"is_done": True})
    await live.until(
        lambda: (live.epoch, live.observer.primary) == (epoch + 1, target), "it has moved"
    )
    await _leads_to(haproxy, haproxy.primary, lambda: target)
    await _until(lambda: haproxy.writes(1 << 61), "a write passes")
    await _is_a_replica(haproxy)


async def _a_failover(live: Live, haproxy: Balancer) -> None:
    await live.healed()
    old, epoch = live.primary, live.epoch
    live.cluster.kill_host(old)
    await live.until(
        lambda: live.epoch > epoch and live.observer.primary is not None, "another leads"
    )
    await _leads_to(haproxy, haproxy.primary, lambda: live.primary)
    await _until(lambda: haproxy.writes(1 << 62), "a write passes")
    live.cluster.start(old)


async def _the_command_line_over_http(live: Live, token_file: Path) -> None:
    api = f"http://{live.cluster.nodes[live.primary].address('api_port')}"
    status = await asyncio.to_thread(live.command, "status", "--json", "--api", api)
    shown = json.loads(status.stdout)
    assert (shown["primary"], shown["epoch"]) == (live.primary, live.epoch), status.stderr
    past = await asyncio.to_thread(live.command, "history", "--json", "--api", api)
    kinds = [each["kind"] for each in json.loads(past.stdout)]
    assert kinds[0] == "bootstrap"
    assert kinds[-2:] == ["switchover", "failover"]
    refused = await asyncio.to_thread(live.command, "pause", "--api", api)
    assert (refused.returncode, "token" in refused.stderr) == (2, True)
    token = ("--token-file", str(token_file))
    for command in ("pause", "resume"):
        done = await asyncio.to_thread(live.command, command, "--api", api, *token)
        assert done.returncode == 0, done.stderr


def _is_answered(live: Live, node: NodeId, path: str, wanted: int) -> bool:
    """Check the status once. Callers poll, because a brief stall makes a server unhealthy."""
    return asked(live, node, path)[0] == wanted


async def _no_surprises(live: Live) -> None:
    """Check that each agent's health routes match its role and that no request makes it fail."""
    for node in live.cluster.nodes:
        for path, is_wanted in (("/primary", node == live.primary), ("/read-only", True)):
            wanted = 200 if is_wanted else 503
            await _until(partial(_is_answered, live, node, path, wanted), f"{node}{path}: {wanted}")
    url = f"http://{live.cluster.nodes[live.replicas[0]].address('api_port')}"
    said = await asyncio.to_thread(
        surprises, url, token=TOKEN, phases="fuzzing", examples=3, folder=live.cluster.root
    )
    assert not said, said
