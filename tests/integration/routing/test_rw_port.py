"""The read-write port forwards only to the current primary."""

import asyncio
import time
from contextlib import asynccontextmanager
from functools import partial

import pytest
from tests.integration.routing.conftest import WITHIN_S, World
from tests.polling import eventually

from primacy.model import Epoch, NodeId
from primacy.net.proxy import Ends
from primacy.replication.records import (
    HANDOVER_KEY,
    PRIMARY_KEY,
    SWITCHOVER_KEY,
    Handover,
    SwitchoverRequest,
    encoded,
)
from primacy.routing.listeners import ListenerLimits, PortKind
from primacy.routing.proxyprotocol import Forwarded, encode
from primacy.routing.route import Intent, RoutePolicy
from primacy.routing.router import PAGE_POLL_S, Router

pytestmark = pytest.mark.integration

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")


async def test_every_router_forwards_to_primary_with_client_address(world: World) -> None:
    async with world:
        await world.lead(A, 1)
        await world.start(A, B)
        for entry_node in (A, B):
            client = await world.connect(entry_node)
            assert await client.line() == b"i am a\n"
            assert await client.ask("hello") == b"echo hello\n"
            assert world.databases[A].headers[-1].ends.client == ("127.0.0.1", client.port)
        assert world.databases[B].accepted == 0


async def test_half_closed_client_receives_remaining_data(world: World) -> None:
    async with world:
        await world.lead(A, 1)
        await world.start(A, B)
        client = await world.connect(B)
        assert await client.line() == b"i am a\n"
        client.writer.write(b"one\ntwo\n")
        client.writer.write_eof()
        assert await client.rest() == b"echo one\necho two\nbye\n"
        await eventually(
            lambda: not any(router.status().open_connections for router in world.routers.values()),
            "both sessions end",
        )


async def test_peer_that_arrives_while_the_router_stops_is_reset_quietly(world):
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    async with world:
        await world.lead(A, 1)
        await world.start(A)
        peer = await world.connect(A, PortKind.PEER)
        assert await (await world.connect(A)).line() == b"i am a\n"  # Both have been accepted.
        await world.stop_routers()
        ends = Ends(("127.0.0.1", 1), ("127.0.0.1", 2))
        peer.writer.write(encode(ends, Forwarded(Intent.RW, Epoch(1)), b"shared"))
        with pytest.raises(ConnectionResetError):
            await peer.rest()
    assert errors == []
    assert "router-peer-refused" not in world.names()


async def test_connection_is_queued_until_there_is_a_primary(world: World) -> None:
    async with world:
        await world.start(A, B)
        client = await world.connect(B)
        await eventually(lambda: "router-held" in world.names(), "the connection is held")
        await world.lead(A, 1)
        assert await client.line() == b"i am a\n"
        assert world.routers[B].status().held_connections == 0


async def test_connection_is_queued_until_writes_are_enabled(world: World) -> None:
    async with world:
        await world.lead(A, 1)
        await world.lead(B, 2)
        world.pages[B].open_epoch = None
        await world.start(A, B)
        client = await world.connect(B)
        await eventually(lambda: "router-held" in world.names(), "the connection is held")
        assert world.databases[B].accepted == 0
        world.pages[B].open_epoch = 2
        assert await client.line() == b"i am b\n"


async def test_page_is_polled_once_for_all_queued_clients(world: World) -> None:
    """Hundreds of clients may wait in a failover. Polling for each would load the router."""

    async with world:
        await world.lead(A, 1)
        world.pages[A].open_epoch = None
        await world.start(A, hold_s=WITHIN_S)
        clients = [await world.connect(A) for _ in range(50)]
        router, page = world.routers[A], world.pages[A]
        await eventually(lambda: router.status().held_connections == 50, "all are held")
        began_s, before = time.monotonic(), page.look_count
        await eventually(lambda: page.look_count >= before + 300, "it is looked at")
        assert time.monotonic() - began_s > 30 * PAGE_POLL_S
        page.open_epoch = 1
        assert {await client.line() for client in clients} == {b"i am a\n"}


async def test_queued_client_that_disconnects_is_removed(world: World) -> None:
    async with world:
        await world.start(A)
        client = await world.connect(A)
        await eventually(lambda: "router-held" in world.names(), "the connection is held")
        client.writer.close()
        await eventually(
            lambda: world.routers[A].status().open_connections == 0, "the session ends"
        )


async def test_client_leaving_silent_database_frees_its_slot(world: World) -> None:
    async with world:
        await world.lead(A, 1)
        world.databases[A].is_greeting.clear()  # It accepts connections but hangs.
        await world.start(A, B, hold_s=4 * WITHIN_S)
        client = await world.connect(B)
        await eventually(lambda: world.databases[A].accepted == 1, "it has come through")
        client.writer.close()
        routers = (world.routers[A], world.routers[B])
        await eventually(
            lambda: not any(each.status().open_connections for each in routers), "forgotten"
        )


async def test_queue_timeout_sends_error_packet_with_reason(world: World) -> None:
    async with world:
        await world.start(A, hold_s=0.2)
        client = await world.connect(A)
        packet = await client.rest()
        assert packet[4:13] == b"\xff" + (1053).to_bytes(2, "little") + b"#08S01"
        assert b"no database for 0.2 s: there is no primary yet" in packet
        assert world.routers[A].status().refused == 1


async def test_clients_reach_primary_with_queueing_disabled(world: World) -> None:
    async with world:
        await world.start(A, B, hold_s=0.0)
        assert b"there is no primary yet" in await (await world.connect(A)).rest()
        await world.lead(A, 1)
        routers = world.routers.values()
        await eventually(lambda: all(each.status().is_rw_open for each in routers), "open")
        for entry_node in (A, B):
            assert await (await world.connect(entry_node)).line() == b"i am a\n"


async def test_connections_past_the_limit_are_refused_at_once(world: World) -> None:
    async with world:
        await world.start(A, limits=ListenerLimits(held_max=2))
        clients = [await world.connect(A) for _ in range(3)]
        assert b"#08004primacy: 2 connections wait" in await clients[2].rest()


async def test_response_is_fully_withheld_unless_page_permits_it(world: World) -> None:
    async with world:
        await world.lead(A, 1)
        await world.start(A, B)
        clients = [await world.connect(node) for node in (A, B)]
        for client in clients:
            assert await client.line() == b"i am a\n"
        world.pages[A].open_epoch = None
        for client in clients:
            client.writer.write(b"late\n")
            with pytest.raises(ConnectionResetError):
                await client.rest()
        assert "router-cut" in world.names()


async def test_sessions_close_when_primary_record_disappears(world: World) -> None:
    async with world:
        await world.lead(A, 1)
        await world.start(A, B)
        clients = [await world.connect(node) for node in (A, B)]
        for client in clients:
            assert await client.line() == b"i am a\n"
        await world.delete(PRIMARY_KEY)
        for client in clients:
            with pytest.raises(ConnectionResetError):
                await client.rest()
        assert world.pages[A].open_epoch == 1  # The record alone was enough.


async def test_unconfirmed_view_stops_writes_until_store_returns(world: World) -> None:
    async with world:
        await world.lead(A, 1)
        await world.start(A)
        await world.start(B, policy=RoutePolicy(ttl_s=3.0))
        client = await world.connect(B)
        assert await client.line() == b"i am a\n"
        world.lines[B].is_cut = True
        with pytest.raises(ConnectionResetError):
            await client.rest()
        assert not world.routers[B].status().is_rw_open
        waiting = await world.connect(B)
        await eventually(lambda: world.routers[B].status().held_connections == 1, "it is held")
        world.lines[B].is_cut = False
        assert await waiting.line() == b"i am a\n"


async def test_routers_with_stale_views_never_send_a_connection_round_in_a_loop(
    world: World,
) -> None:
    async with world:
        await world.lead(B, 1)
        await world.start(A, hold_s=0.5)
        await eventually(lambda: world.routers[A].view.open_epoch == 1, "A knows of B")
        world.lines[A].is_cut = True
        await world.lead(A, 2)
        await world.start(B, hold_s=0.5)
        client = await world.connect(A)  # A and B each route to the other.
        assert b"no database for 0.5 s" in await client.rest()
        assert world.databases[A].accepted == world.databases[B].accepted == 0


async def test_a_watch_that_lags_does_not_keep_a_new_primary_closed(world, monkeypatch) -> None:
    @asynccontextmanager
    async def silent(*_, **__):
        async def batches():
            yield await asyncio.Event().wait()

        yield batches()

    async with world:
        monkeypatch.setattr(world.lines[A], "watch", silent)
        await world.start(A)
        await eventually(lambda: world.routers[A].status().confirmed_age_s is not None)
        await world.lead(A, 1)
        await eventually(lambda: world.routers[A].view.open_epoch == 1, "A is open")


async def test_connection_returned_by_non_primary_peer_is_rerouted(
    world: World,
) -> None:
    async with world:
        await world.lead(A, 1)
        await world.start(A, B, C)
        await eventually(lambda: world.routers[C].view.open_epoch == 1, "C knows of A")
        world.lines[C].is_cut = True
        await world.lead(B, 2)
        await eventually(lambda: world.routers[A].view.open_epoch == 2, "A knows of B")
        client = await world.connect(C)
        world.lines[C].is_cut = False
        assert await client.line() == b"i am b\n"


async def test_switchover_queues_new_connections_and_closes_open_ones_once(world: World) -> None:
    async with world:
        await world.lead(A, 1)
        await world.start(A, B)
        opened = await world.connect(B)
        assert await opened.line() == b"i am a\n"
        await world.put(SWITCHOVER_KEY, encoded(SwitchoverRequest(request_id="1", is_begun=True)))
        for router in world.routers.values():
            await eventually(partial(_is_switching, router), "it is seen")
        before = world.databases[A].received_bytes
        opened.writer.write(b"too late\n")
        fresh = await world.connect(B)
        await eventually(lambda: "router-held" in world.names(), "the new one is held")
        assert world.databases[A].received_bytes == before
        await world.lead(B, 2)
        assert await fresh.line() == b"i am b\n"
        with pytest.raises(ConnectionResetError):
            await opened.rest()
        assert world.databases[A].received_bytes == before


async def test_withdrawn_switchover_keeps_open_session(world: World) -> None:
    async with world:
        await world.lead(A, 1)
        await world.start(A)
        opened = await world.connect(A)
        assert await opened.line() == b"i am a\n"
        offer = Handover(request_id="1", epoch=Epoch(1), target=B, last_sequence=1)
        await world.put(SWITCHOVER_KEY, encoded(SwitchoverRequest(request_id="1")))
        await world.put(HANDOVER_KEY, encoded(offer))
        await eventually(lambda: world.routers[A].view.is_switching, "it is seen")
        opened.writer.write(b"patience\n")
        fresh = await world.connect(A)
        await world.delete(HANDOVER_KEY)
        await world.delete(SWITCHOVER_KEY)
        assert await opened.line() == b"echo patience\n"
        assert await fresh.line() == b"i am a\n"


async def test_timeout_error_names_database_that_never_greets(world: World) -> None:
    async with world:
        world.databases[A].is_greeting.clear()
        await world.lead(A, 1)
        await world.start(A, hold_s=0.3)
        client = await world.connect(A)
        assert b"a accepts connections and does not answer" in await client.rest()
        world.databases[A].is_greeting.set()


async def test_peer_port_rejects_connection_without_proxy_header(world: World) -> None:
    async with world:
        await world.lead(A, 1)
        await world.start(A)
        client = await world.connect(A, PortKind.PEER)
        client.writer.write(b"GET / HTTP/1.1\r\n\r\n")
        with pytest.raises(ConnectionResetError):
            await client.rest()
        assert "router-peer-refused" in world.names()


def _is_switching(router: Router) -> bool:
    return router.view.is_switching
