"""A primary and two replicas in one event loop."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
from tests.polling import eventually
from tests.ports import LOOPBACK, free_ports

import primacy
import primacy.driver as db
from primacy.clock import SystemClock
from primacy.driver.aio import AsyncConnection
from primacy.engines.sqlite.server.process import SqliteServer
from primacy.engines.sqlite.server.spec import PullSpec, Spec
from primacy.errors import PrimacyError
from primacy.model import Address, Epoch, Incarnation, Member, NodeId
from primacy.replication.log.record import VERSION
from primacy.replication.pull import follower
from primacy.replication.pull import server as pull_server
from primacy.replication.pull.acks import Requirement
from primacy.replication.pull.limits import PullLimits
from primacy.replication.pull.receiver import Following
from primacy.telemetry import ignore

WAIT_S = 60.0
SECRET = b"0123456789abcdef0123456789abcdef"
NAMES = ("a", "b", "c")


def member(name: str) -> Member:
    return Member(NodeId(name), Incarnation(f"life-{name}"))


class Trio:
    def __init__(self, servers: dict[str, SqliteServer]) -> None:
        self.servers = servers

    @property
    def url(self) -> str:
        hosts = ",".join(f"{LOOPBACK}:{each.spec.port}" for each in self.servers.values())
        return f"primacy://{hosts}/db"

    def url_of(self, name: str) -> str:
        return f"primacy://{LOOPBACK}:{self.servers[name].spec.port}/db"

    async def follow(self, name: str, upstream: str, epoch: int, *, apply_until: int = 0) -> None:
        source = self.servers[upstream].spec
        assert source.pull is not None
        following = Following(
            cluster="shop",
            secret=SECRET,
            node=NodeId(name),
            incarnation=member(name).incarnation,
            epoch=Epoch(epoch),
            upstream=NodeId(upstream),
            log_version=VERSION,
        )
        await self.servers[name].roles.follow(
            following,
            Address(LOOPBACK, source.pull.port),
            leader=f"{LOOPBACK}:{source.port}",
            acknowledge=True,
            apply_until=apply_until,
        )

    async def enthrone(self, name: str, epoch: int, *, acks: int, others: str) -> None:
        """Promote as the agent does: write the epoch row, attach replicas, enable writes."""
        roles = self.servers[name].roles
        row = await roles.become_primary(Epoch(epoch))
        asked = Requirement(acks=acks)
        roles.require(asked)
        for each in others:
            await self.follow(each, name, epoch)
        leading = roles.log_sender
        assert leading is not None
        await eventually(lambda: leading.held(asked) >= row)
        roles.enable_writes()


@asynccontextmanager
async def trio(folder: Path) -> AsyncIterator[Trio]:
    """Run three servers with timeouts that tolerate stalls of their shared event loop."""
    secret = folder / "secret"
    secret.write_bytes(SECRET + b"\n")
    async with AsyncExitStack() as stack:
        patched = stack.enter_context(pytest.MonkeyPatch.context())
        for module in (pull_server, follower):
            patched.setattr(module, "PullLimits", partial(PullLimits, silence_s=WAIT_S))
        servers: dict[str, SqliteServer] = {}
        for name in NAMES:
            port, pull_port = free_ports(2)
            pull = PullSpec(host=LOOPBACK, port=pull_port, secret_path=str(secret))
            spec = Spec(
                cluster="shop", node=name, directory=str(folder / name), port=port, pull=pull
            )
            server = SqliteServer(spec, clock=SystemClock(), events=ignore)
            servers[name] = await stack.enter_async_context(server)
        yield Trio(servers)


async def count(url: str, token: str) -> int:
    """Count the rows that a node shows to a client with this token."""
    connection = await primacy.connect_async(
        f"{url}?target=any", isolation_level=None, timeout_s=WAIT_S
    )
    connection.token = token
    (found,) = await (await connection.execute("SELECT count(*) FROM t")).fetchone()
    await connection.close()
    return int(found)


async def tried(writer: AsyncConnection, sql: str = "INSERT INTO t VALUES (1)") -> Exception | None:
    try:
        await writer.execute(sql)
    except db.Error as error:
        return error
    return None


async def given_up(
    nodes: Trio, writer: AsyncConnection, sql: str = "INSERT INTO t VALUES (1)", *, at: int
) -> Exception | None:
    """Disconnect a client while its write waits at index `at`, and return its error.

    A client timeout would be unreliable, because it could expire before the statement arrives.
    """
    writing = asyncio.create_task(tried(writer, sql))
    await eventually(lambda: nodes.servers["a"].roles.log.durable.index == at)
    assert not writing.done()
    writer._runner.close()  # noqa: SLF001 - the socket, without a word.
    return await writing


async def leave_a_tail(nodes: Trio) -> None:
    """Leave b with records that are durable in its log but not applied."""
    await nodes.enthrone("a", 1, acks=1, others="b")
    await nodes.follow("b", "a", 1, apply_until=1)
    writer = await primacy.connect_async(nodes.url_of("a"), isolation_level=None)
    await writer.execute("CREATE TABLE t (n INTEGER PRIMARY KEY)")
    await writer.execute("INSERT INTO t VALUES (1)")
    await writer.close()
    await nodes.servers["a"].roles.abdicate("a failover")
    end = await nodes.servers["b"].roles.rest()
    assert end.index == 3


async def told(work: Awaitable[object]) -> PrimacyError | None:
    try:
        await work
    except PrimacyError as error:
        return error
    return None


def damage(path: Path) -> None:
    """Write directly into the replica's file the row that the primary will insert next."""
    import apsw

    connection = apsw.Connection(str(path))
    connection.execute("INSERT INTO t VALUES (1)")
    connection.close()
