"""The status that a router publishes to other processes on its host."""

from pathlib import Path

import msgspec
import pytest
from tests.integration.routing.conftest import WITHIN_S, World

from primacy.model import NodeId
from primacy.routing import status_socket as status_module
from primacy.routing.status_socket import read_router_status, serving_status, socket_of_process
from primacy.runtime.unixsockets import listener

pytestmark = pytest.mark.integration

A = NodeId("a")


async def test_router_reports_traffic_of_open_connections(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(status_module, "ANSWER_WITHIN_S", WITHIN_S)
    path = tmp_path / "router.sock"

    async with world:
        await world.lead(A, 1)
        await world.start(A)
        async with serving_status(path, world.routers[A].status):
            client = await world.connect(A)
            assert await client.line() == b"i am a\n"
            assert await client.ask("hello") == b"echo hello\n"
            status = await read_router_status(path)
        assert status is not None
        assert (status.is_rw_open, status.open_connections, status.opened) == (True, 1, 1)
        assert status.from_clients_bytes == len(b"hello\n")
        assert status.to_clients_bytes == len(b"i am a\necho hello\n")


async def test_router_is_listening_only_if_all_its_processes_are(world, tmp_path, monkeypatch):
    monkeypatch.setattr(status_module, "ANSWER_WITHIN_S", WITHIN_S)
    path = tmp_path / "router.sock"
    async with world:
        await world.start(A)
        first = msgspec.structs.replace(world.routers[A].status(), processes=2, is_listening=True)
    second = msgspec.structs.replace(first, is_listening=False)
    async with (
        serving_status(path, lambda: first),
        serving_status(socket_of_process(path, 1), lambda: second),
    ):
        assert (await read_router_status(path)).is_listening is False


@pytest.mark.usefixtures("each_loop")
async def test_status_query_does_not_wait_for_dead_or_stalled_router(tmp_path: Path) -> None:
    assert await read_router_status(tmp_path / "none.sock") is None
    with listener(tmp_path / "still.sock") as still:
        still.listen(0)
        assert [await read_router_status(tmp_path / "still.sock") for _ in range(3)] == [None] * 3
