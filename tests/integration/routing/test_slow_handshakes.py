"""The router on the primary's host is slow to accept TLS connections from other routers."""

import asyncio
import contextlib
import socket
from pathlib import Path

import pytest
from tests.integration.routing.conftest import WITHIN_S, A, B
from tests.integration.routing.fake_postgresql import GREETING, FakePostgres
from tests.polling import eventually

from primacy.model import Address
from primacy.net.network import PLAIN, Network
from primacy.net.tls import Identity, Kind, Tls
from primacy.routing import session
from primacy.routing.link import Link
from primacy.routing.listeners import PortKind
from primacy.routing.moving.postgresql.session import PostgresMode
from primacy.routing.pgwire import messages
from primacy.routing.postgresql import PostgresSession, error_response
from primacy.security.authority import Authority, chain_pem

pytestmark = pytest.mark.integration


async def copy(reader, writer):
    with contextlib.suppress(ConnectionError), contextlib.closing(writer):
        while data := await reader.read(65536):
            writer.write(data)


@contextlib.asynccontextmanager
async def listen_queue(target, delay_s):
    """Yield an address that reaches `target` after a delay, and the tasks of its connections."""
    tasks = []

    async def relay(reader, writer):
        with contextlib.closing(writer):
            await asyncio.sleep(delay_s)
            answers, requests = await asyncio.open_connection(target.host, target.port)
            await asyncio.gather(copy(reader, requests), copy(answers, writer))

    def accept(reader, writer):
        tasks.append(asyncio.create_task(relay(reader, writer)))

    with contextlib.closing(await asyncio.start_server(accept, "127.0.0.1", 0)) as server:
        try:
            yield Address(*server.sockets[0].getsockname()), tasks
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


@pytest.fixture(params=["tcp", "session"])
def connect_through_b(request, world, tmp_path):
    """Return a context in which a client of b logs in, while a is the primary and is slow."""
    authority, ca, pem = Authority.create("shop"), tmp_path / "ca.crt", tmp_path / "node.pem"
    ca.write_bytes(chain_pem([authority.certificate]))
    pem.write_bytes(authority.issue(Identity(Kind.NODE, "a"), ["127.0.0.1"]))
    world.databases.update({node: FakePostgres(node) for node in (A, B)})
    settings = {
        "network": Network(mode="prefer", tls=Tls(str(ca), str(pem), cluster="shop")),
        "session_type": PostgresSession,
        "encode_refusal": error_response,
        "send_proxy_header": False,
        "hold_s": 3 * WITHIN_S,
    }

    @contextlib.asynccontextmanager
    async def connected(delay_s):
        async with world:
            await world.lead(A, 1)
            await world.start(A, **settings)
            peer_port = world.routers[A].addresses[PortKind.PEER]
            async with listen_queue(peer_port, delay_s) as (address, attempts):
                mode = PostgresMode.for_node(b"", PLAIN, None, Path())
                mode = mode if request.param == "session" else None
                await world.start(B, peer_addresses={A: address}, mode=mode, **settings)
                client = await world.connect(B)
                client.writer.write(messages.startup({b"user": b"app"}).packet)
                await eventually(lambda: attempts)
                async with asyncio.timeout(WITHIN_S):
                    yield client

    return connected


async def test_handshake_may_take_longer_than_the_connection(connect_through_b, monkeypatch):
    monkeypatch.setattr(session, "CONNECT_TIMEOUT_S", 0.2)
    async with connect_through_b(delay_s=0.5) as client:
        assert await client.reader.readexactly(len(GREETING)) == GREETING


async def test_new_primary_ends_the_wait_for_a_handshake(connect_through_b, world):
    async with connect_through_b(delay_s=3 * WITHIN_S) as client:
        await world.lead(B, 2)
        assert await client.reader.readexactly(len(GREETING)) == GREETING
        assert (world.databases[A].accepted, world.databases[B].accepted) == (0, 1)


async def test_client_is_parted_from_a_socket_before_its_attempt_is_cancelled(world, monkeypatch):
    """A write to a socket whose `create_connection` uvloop has cancelled raises an error."""
    was_joined = []
    connect = session.Session._connect_in_turn  # noqa: SLF001 - no caller sees this moment.

    async def watched(self, server, *arguments):
        try:
            await connect(self, server, *arguments)
        except asyncio.CancelledError:
            was_joined.append(server.other is not None)
            raise

    monkeypatch.setattr(session.Session, "_connect_in_turn", watched)
    world.databases.update({node: FakePostgres(node) for node in (A, B)})
    settings = {"session_type": PostgresSession, "send_proxy_header": False}
    async with world, listen_queue(None, 3 * WITHIN_S) as (address, attempts):
        await world.lead(A, 1)
        await world.start(B, peer_addresses={A: address}, **settings)
        client = await world.connect(B)
        client.writer.write(messages.startup({b"user": b"app"}).packet)
        await eventually(lambda: attempts)
        await world.lead(B, 2)
        async with asyncio.timeout(WITHIN_S):
            assert await client.reader.readexactly(len(GREETING)) == GREETING
    assert was_joined == [False]


def test_an_attempt_that_is_cancelled_as_it_succeeds_ends_as_a_lost_connection(each_loop):
    async def attempt(address):
        link = Link(lambda: link.is_gone or connecting.cancel(), None)
        connecting = asyncio.create_task(PLAIN.connect(address, link))
        await asyncio.wait([connecting])
        await asyncio.sleep(0)
        assert connecting.cancelled()
        assert link.is_gone
        link.write(b"too late")
        link.abort()

    with socket.create_server(("127.0.0.1", 0)) as server:
        each_loop.run(attempt(Address(*server.getsockname())))
