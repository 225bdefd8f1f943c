"""The router's guarantees in session mode, against a fake PostgreSQL server that can be paused."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from tests.integration.routing.conftest import TTL_S, A, B
from tests.integration.routing.fake_postgresql import CHUNK, GREETING, NO_ROOM, QUERY, FakePostgres
from tests.polling import eventually

from primacy.clock import SystemClock
from primacy.coordination.records import read
from primacy.net.network import PLAIN
from primacy.replication.records import DRAINED_PREFIX, SWITCHOVER_KEY, SwitchoverRequest, encoded
from primacy.routing import departures
from primacy.routing.moving.postgresql.session import PostgresMode, PostgresMovableSession
from primacy.routing.moving.reasons import Ended, Unmovable
from primacy.routing.pgwire import messages
from primacy.routing.pgwire.messages import READY, message
from primacy.routing.postgresql import PostgresSession, error_response
from primacy.routing.route import RoutePolicy
from primacy.runtime.wait import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def database(world):
    world.databases[A] = FakePostgres(A)
    return world.databases[A]


async def start(world, drain_s=5.0, **settings):
    await world.lead(A, 1)
    modes = {node: PostgresMode.for_node(b"", PLAIN, None, Path()) for node in (A, B)}
    for node, mode in modes.items():
        await world.start(
            node,
            mode=mode,
            policy=RoutePolicy(ttl_s=TTL_S, drain_s=drain_s),
            session_type=PostgresSession,
            encode_refusal=error_response,
            send_proxy_header=False,
            **settings,
        )
    return modes


async def querying(world, node):
    client = await world.connect(node)
    client.writer.write(messages.startup({b"user": b"app"}).packet + QUERY)
    assert await client.reader.readexactly(len(GREETING)) == GREETING
    return client


@pytest.mark.parametrize("node", [A, B], ids=["beside-the-primary", "forwarded"])
async def test_no_answer_passes_after_the_deadline_and_nothing_is_sent_again(world, database, node):
    async with world:
        await start(world)
        database.is_reading.clear()
        client = await querying(world, node)
        await eventually(lambda: database.received_bytes)
        world.pages[A].open_epoch = None
        database.is_reading.set()
        with pytest.raises(ConnectionResetError):
            await client.reader.read(1)
        assert (database.accepted, database.received_bytes) == (1, len(QUERY))
        assert world.routers[node].status().sessions.ended == {"open-transaction": 1}


async def test_a_large_row_is_read_only_as_fast_as_the_client_takes_it(world, database):
    async with world:
        await start(world)
        database.chunk_count = 1600
        client = await querying(world, A)
        sent_count = -1
        while sent_count != database.sent_count:
            sent_count = database.sent_count
            await asyncio.sleep(0.05)
        assert sent_count < database.chunk_count / 2
        for _ in range(database.chunk_count):
            await client.reader.readexactly(len(CHUNK))
        assert (await client.reader.readexactly(5 + len(READY))).endswith(READY)


async def test_idle_sessions_leave_before_a_switchover_pauses_writes(world, database, monkeypatch):
    async def save(session, _idle_since_s):
        if session in locking:
            raise Unmovable(Ended.LOCK, "it holds a lock")
        return True

    async def is_reported():
        return ((await read(world.store, DRAINED_PREFIX + A, int))[0] or 0) > 0

    monkeypatch.setattr(departures, "FEW_SESSIONS", 1)
    monkeypatch.setattr(departures, "SETTLED_S", 600.0)
    monkeypatch.setattr(PostgresMovableSession, "_restore", AsyncMock())
    monkeypatch.setattr(PostgresMovableSession, "_save", save)
    answer = message(b"D") + READY
    async with world:
        modes = await start(world)
        clients = [await querying(world, A)]
        locking = set(modes[A].sessions)
        clients += [await querying(world, node) for node in (A, B, B)]
        for client in clients:
            assert await client.reader.readexactly(len(answer)) == answer
        await world.put(SWITCHOVER_KEY, encoded(SwitchoverRequest(request_id="x")))
        assert await wait_until(is_reported, SystemClock(), within_s=60, every_s=0.01)
        await eventually(lambda: database.left_count == 3)
        for client in clients:
            client.writer.write(QUERY)
            assert await client.reader.readexactly(len(answer)) == answer
        assert (database.accepted, database.left_count) == (7, 3)


@pytest.mark.parametrize("node", [A, B], ids=["beside-the-primary", "forwarded"])
async def test_a_request_that_a_drain_lets_through_passes_after_a_slow_login(
    world, database, monkeypatch, node
):
    async def restore(session, _found):
        await eventually(lambda: session._is_leaving)  # noqa: SLF001 - the pause has ended.

    monkeypatch.setattr(PostgresMovableSession, "_restore", restore)
    monkeypatch.setattr(PostgresMovableSession, "_save", AsyncMock(return_value=True))
    answer = message(b"D") + READY
    async with world:
        sessions = (await start(world, drain_s=60.0))[A].sessions
        busy, client = await querying(world, A), await querying(world, node)
        for each in (busy, client):
            assert await each.reader.readexactly(len(answer)) == answer
        received_bytes = sum(each.byte_counts[0] for each in sessions)
        busy.writer.write(QUERY[:-1])
        await eventually(lambda: sum(each.byte_counts[0] for each in sessions) > received_bytes)
        request = SwitchoverRequest(request_id="x", target=B, is_begun=True)
        await world.put(SWITCHOVER_KEY, encoded(request))
        await eventually(lambda: database.left_count == 1)
        client.writer.write(QUERY)
        assert await asyncio.wait_for(client.reader.readexactly(len(answer)), 25) == answer


async def test_a_held_session_gets_its_whole_wait_after_the_pause(world, database, monkeypatch):
    monkeypatch.setattr("primacy.routing.moving.session.AFTER_PAUSE_S", 4.0)
    monkeypatch.setattr(PostgresMovableSession, "_restore", AsyncMock())
    monkeypatch.setattr(PostgresMovableSession, "_save", AsyncMock(return_value=True))
    answer = message(b"D") + READY
    async with world:
        await start(world, drain_s=60.0, hold_s=3.0)
        client = await querying(world, A)
        assert await client.reader.readexactly(len(answer)) == answer
        await world.put(SWITCHOVER_KEY, encoded(SwitchoverRequest(request_id="x", is_begun=True)))
        await eventually(lambda: world.routers[A].view.drained_mod)
        client.writer.write(QUERY)
        await asyncio.sleep(3.5)
        world.pages[A].open_epoch = None
        await world.delete(SWITCHOVER_KEY)
        await asyncio.sleep(1.0)
        world.pages[A].open_epoch = 1
        assert await client.reader.readexactly(len(answer)) == answer


async def test_a_client_gets_the_servers_last_word_although_its_state_was_being_read(
    world, database, monkeypatch
):
    farewell = messages.fatal("57P05", "terminating connection due to idle-session timeout")

    async def save(session, _idle_since_s):
        database.transports[0].write(farewell)
        database.transports[0].close()
        await eventually(lambda: not session._server.is_open)  # noqa: SLF001 - no event shows it.
        return False

    monkeypatch.setattr(PostgresMovableSession, "_save", save)
    async with world:
        await start(world)
        client = await querying(world, A)
        assert (await client.rest()).endswith(READY + farewell)


@pytest.mark.parametrize(
    ("refusal_count", "answer"), [(1, GREETING), (2, NO_ROOM)], ids=["once", "twice"]
)
async def test_a_login_for_which_there_is_no_room_is_tried_once_more(
    world, database, refusal_count, answer
):
    database.refusal_count = refusal_count
    async with world:
        await start(world)
        client = await world.connect(A)
        client.writer.write(messages.startup({b"user": b"app"}).packet)
        assert await client.reader.readexactly(len(answer)) == answer


@pytest.mark.parametrize("packet", [b"GET / HTTP/1.1\r\n", messages.first_packet(b"\0\3\0\0user")])
async def test_an_invalid_first_packet_gets_an_error_and_reaches_no_server(world, database, packet):
    async with world:
        await start(world)
        client = await world.connect(A)
        client.writer.write(packet)
        assert b"C08P01" in await client.rest()
        assert database.accepted == 0
