"""Neither a busy connection nor a slow store costs other clients their sessions."""

import asyncio
import os
import socket
import time
from collections import Counter

import pytest
from tests.integration.routing.conftest import A, World
from tests.polling import eventually

from primacy.net.backlog import PIECE_BYTES, TURN_S
from primacy.routing.link import Link
from primacy.routing.route import RoutePolicy

pytestmark = pytest.mark.integration


async def test_costly_input_is_handled_one_piece_in_a_turn(each_loop: asyncio.Runner) -> None:
    sent, received = os.urandom(2 << 20), bytearray()
    bytes_by_turn: Counter[int] = Counter()
    turn = 0

    def parse(data: bytes) -> None:
        time.sleep(TURN_S)
        received.extend(data)
        bytes_by_turn[turn] += len(data)

    def send(listener: socket.socket) -> None:
        with listener, listener.accept()[0] as peer:
            peer.sendall(sent)

    link = Link(lambda: None, None)
    link.receiver = parse
    listener = socket.create_server(("127.0.0.1", 0))
    loop = asyncio.get_running_loop()
    await loop.create_connection(lambda: link, *listener.getsockname())
    sending = loop.run_in_executor(None, send, listener)
    while not link.is_gone:
        turn += 1
        await asyncio.sleep(0)
    await sending

    assert received == sent
    assert max(bytes_by_turn.values()) <= 2 * PIECE_BYTES  # The count of turns can lag by one.


async def test_late_answer_confirms_the_view_as_of_its_request(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    ttl_s, delay_s = 4.0, 1.2
    read = world.lines[A].range

    async def read_slowly(key: str, **options: bool) -> object:
        await asyncio.sleep(delay_s)
        return await read(key, **options)

    async with world:
        await world.lead(A, 1)
        await world.start(A, policy=RoutePolicy(ttl_s=ttl_s))
        router = world.routers[A]
        await eventually(lambda: router.status().is_rw_open)
        monkeypatch.setattr(world.lines[A], "range", read_slowly)
        before_s = router.view.confirmed_at_s

        await eventually(lambda: router.view.confirmed_at_s > before_s)

        assert router.status().confirmed_age_s > ttl_s / 4
