"""A fixture that runs the tests in this directory against every store."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

import pytest
from tests.coordination_services import LEAKY_CLIENTS, services  # noqa: F401 - a fixture.
from tests.ports import free_addresses

from primacy.clock import SystemClock
from primacy.consensus.interface import Algorithm
from primacy.consensus.raft.timing import Timing
from primacy.coordination.connect import open_store
from primacy.coordination.embedded.client import StoreClient
from primacy.coordination.embedded.server import StoreServer, StoreSettings
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.memory import MemoryStore
from primacy.model import NodeId
from primacy.telemetry import ignore

TTL_MIN_S = 0.2
TIMING = Timing(heartbeat_s=0.05, election_timeout_min_s=0.3, election_timeout_max_s=0.6)

MakeStore = Callable[[Path], AbstractAsyncContextManager[DeclaredStore]]


@asynccontextmanager
async def in_memory(_directory: Path) -> AsyncIterator[DeclaredStore]:
    yield MemoryStore(SystemClock(), ttl_min_s=TTL_MIN_S)


@asynccontextmanager
async def embedded(
    directory: Path, names: str, consensus: Algorithm = "raft"
) -> AsyncIterator[DeclaredStore]:
    clock, nodes = SystemClock(), [NodeId(name) for name in names]
    peers = dict(zip(nodes, free_addresses(len(nodes)), strict=True))
    client_addresses = dict(zip(nodes, free_addresses(len(nodes)), strict=True))
    async with asyncio.TaskGroup() as tasks:
        running = []
        for node in nodes:
            settings = StoreSettings(
                cluster="conformance",
                node=node,
                members=peers,
                client_address=client_addresses[node],
                directory=directory / node,
                timing=TIMING,
                consensus=consensus,
                ttl_min_s=TTL_MIN_S,
            )
            server = StoreServer(settings, clock=clock, rng=random.Random(node), events=ignore)
            running.append(tasks.create_task(server.run()))
        async with StoreClient(client_addresses, clock, random.Random(1), within_s=20.0) as client:
            yield client
        for task in running:
            task.cancel()


def one_member(directory: Path) -> AbstractAsyncContextManager[DeclaredStore]:
    return embedded(directory, "a")


def three_members(directory: Path) -> AbstractAsyncContextManager[DeclaredStore]:
    return embedded(directory, "abc")


MAKERS: dict[str, MakeStore] = {
    "memory": in_memory,
    "one-member": one_member,
    "three-members": three_members,
    "paxos": lambda directory: embedded(directory, "abc", "paxos"),
}


@pytest.fixture(
    params=[
        "memory",
        pytest.param("one-member", marks=[pytest.mark.integration, pytest.mark.soak]),
        pytest.param("three-members", marks=pytest.mark.integration),
        pytest.param("paxos", marks=pytest.mark.integration),
        *(
            pytest.param(name, marks=[pytest.mark.servers, pytest.mark.soak, LEAKY_CLIENTS])
            for name in ("etcd", "etcd-newest", "zookeeper", "consul", "kubernetes")
        ),
    ]
)
def store(
    request: pytest.FixtureRequest, tmp_path: Path, own_loop: asyncio.Runner
) -> Iterator[DeclaredStore]:
    """A fresh store. One task opens and closes it, because it may hold a task group."""
    make = MAKERS.get(request.param)
    if make is None:
        url = request.getfixturevalue("services")(request.param).fresh_url()
        make = lambda _: open_store(url)  # noqa: E731 - it stands in for an entry of MAKERS.

    async def keep_open() -> None:
        async with make(tmp_path) as made:
            opened.set_result(made)
            await is_done.wait()

    opened, is_done = own_loop.get_loop().create_future(), asyncio.Event()
    keeper = own_loop.get_loop().create_task(keep_open())
    own_loop.run(asyncio.wait([opened, keeper], return_when=asyncio.FIRST_COMPLETED))
    yield opened.result() if opened.done() else keeper.result()
    is_done.set()
    own_loop.get_loop().run_until_complete(keeper)
