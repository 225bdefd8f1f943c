"""The driver through real routers to real SQLite servers under their guards. The store is in memory
and the test plays the agents."""

import asyncio
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest
from tests.integration.sqlite.trio import NODES, A, B, C, Trio
from tests.ports import LOOPBACK

import primacy
import primacy.driver as db
from primacy.clock import SystemClock
from primacy.coordination.api import Delete, Put, Txn
from primacy.coordination.memory import MemoryStore
from primacy.driver.aio import AsyncConnection
from primacy.model import Address, Epoch, Incarnation, Member, NodeId
from primacy.replication.records import (
    DURABILITY_KEY,
    NODES_PREFIX,
    PRIMARY_KEY,
    SWITCHOVER_KEY,
    DurabilityRecord,
    NodeStatus,
    PrimaryRecord,
    SwitchoverRequest,
    encoded,
    node_key,
)
from primacy.routing import route, sqlprotocol
from primacy.routing.lazy_page import LazyPage
from primacy.routing.listeners import ListenerLimits, PortKind
from primacy.routing.pipe import PauseReason
from primacy.routing.route import RoutePolicy
from primacy.routing.router import Router, RouterSettings
from primacy.routing.sqlprotocol import failure_frame
from primacy.sqlwire.protocol import Greeting, from_server
from primacy.telemetry import Event
from primacy.wire import FrameDecoder

pytestmark = pytest.mark.integration

ANY = Address(LOOPBACK, 0)
PATIENT = RoutePolicy(ttl_s=60.0, status_age_max_s=600.0, lag_max_transactions=10)
"""Long limits, because each node reports only once and sessions must survive stalls."""
LIFE = Incarnation("1")
PATIENCE = "connect_timeout_s=60&timeout_s=60"
"""Timeouts for a client that waits through a failover or a switchover."""


@dataclass
class Front:
    """A router in front of each server."""

    trio: Trio
    store: MemoryStore
    tasks: asyncio.TaskGroup
    routers: dict[NodeId, Router] = field(default_factory=dict)
    events: list[Event] = field(default_factory=list)
    peer_addresses: dict[NodeId, Address] = field(default_factory=dict)
    running: list[asyncio.Task[None]] = field(default_factory=list)

    async def start(self, **changes: object) -> None:
        self.peer_addresses.update(dict.fromkeys(NODES, ANY))
        for node in NODES:
            settings = RouterSettings(
                secret=b"shared",
                node=node,
                databases=dict(self.trio[node].settings.addresses),
                peer_addresses=self.peer_addresses,
                rw=ANY,
                ro=ANY,
                peer=ANY,
                policy=PATIENT,
                encode_refusal=failure_frame,
            )
            router = Router(
                replace(settings, **changes),  # type: ignore[arg-type]  # Named by each test.
                store=self.store,
                clock=SystemClock(),
                permits=LazyPage(self.trio[node].settings.page),
                events=self.events.append,
            )
            self.running.append(self.tasks.create_task(router.run()))
            await asyncio.wait_for(router.listening.wait(), 10)
            self.peer_addresses[node] = router.addresses[PortKind.PEER]
            self.routers[node] = router

    async def connect(self, kind: PortKind, *nodes: NodeId, options: str = "") -> AsyncConnection:
        hosts = ",".join(str(self.routers[node].addresses[kind]) for node in nodes or NODES)
        return await primacy.connect_async(f"primacy://{hosts}/db?{options}", isolation_level=None)

    async def record(self, node: NodeId, epoch: int) -> None:
        """Write the primary and durability records, as an agent does at promotion."""
        primary = PrimaryRecord(node=node, incarnation=LIFE, epoch=Epoch(epoch))
        durability = DurabilityRecord(
            epoch=Epoch(epoch), primary=Member(node, LIFE), acks=1, members=()
        )
        await self.put(PRIMARY_KEY, encoded(primary))
        await self.put(DURABILITY_KEY, encoded(durability))

    async def report(self, *nodes: NodeId) -> None:
        """Publish each node's status, waiting for replicas to follow first."""
        for node in nodes:
            seen = await self.trio[node].until(
                lambda seen: not seen.is_read_only or seen.replication.is_receiving
            )
            status = NodeStatus(
                node=node,
                state="running",
                is_receiving=seen.replication.is_receiving,
                is_applying=seen.replication.is_applying,
                applied=seen.applied,
            )
            await self.put(node_key(NODES_PREFIX, node), encoded(status))

    async def put(self, key: str, value: bytes) -> None:
        await self.store.txn(Txn(then=(Put(key, value),)))

    async def delete(self, key: str) -> None:
        await self.store.txn(Txn(then=(Delete(key),)))

    def named(self, name: str) -> list[Event]:
        return [event for event in self.events if event.name == name]


@asynccontextmanager
async def front(
    folder: Path, *, is_up: bool = True, replicas: Sequence[NodeId] = (B, C), **changes: object
) -> AsyncIterator[Front]:
    """Start the routers. With `is_up`, a is the recorded primary of epoch 1 and has a table."""
    async with Trio(folder) as trio, asyncio.TaskGroup() as tasks:
        made = Front(trio, MemoryStore(SystemClock()), tasks)
        try:
            if is_up:
                await trio.up(replicas=replicas, acks=min(1, len(replicas)))
                await made.record(A, 1)
                await made.report(*replicas)
            await made.start(**changes)
            yield made
        finally:
            for task in made.running:
                task.cancel()


async def count(connection: AsyncConnection) -> int:
    row = await (await connection.execute("SELECT count(*) FROM t")).fetchone()
    assert row is not None
    return int(row[0])


async def test_writes_reach_the_primary_and_reads_a_replica_that_has_them(tmp_path: Path) -> None:
    async with front(tmp_path) as given:
        for node in NODES:
            writer = await given.connect(PortKind.RW, node)
            assert writer.server == A
            await writer.execute("INSERT INTO t DEFAULT VALUES")
            reader = await given.connect(PortKind.RO, node, options="target=replica")
            assert reader.server in (B, C)
            assert node is A or reader.server == node
            reader.token = writer.token
            assert await count(reader) == NODES.index(node) + 1
            with pytest.raises(db.Error, match="not the primary"):
                await reader.execute("INSERT INTO t DEFAULT VALUES")
            await writer.close()
            await reader.close()


async def test_client_without_primary_is_queued_and_then_gets_reason(tmp_path: Path) -> None:
    async with front(tmp_path, is_up=False, hold_s=0.3) as given:
        with pytest.raises(db.Unavailable, match=r"no database for 0\.3 s: there is no primary"):
            await given.connect(PortKind.RW, A, options="connect_timeout_s=3.5")
        assert given.named("router-refused")


async def test_router_reports_connection_limit(tmp_path: Path) -> None:
    async with front(tmp_path, replicas=(), limits=ListenerLimits(connections_max=1)) as given:
        kept = await given.connect(PortKind.RW, A)
        with pytest.raises(db.Unavailable, match="1 connections are open at this router"):
            await given.connect(PortKind.RW, A, options="connect_timeout_s=3")
        assert await count(kept) == 0
        await kept.close()


async def test_server_sees_client_address(tmp_path: Path) -> None:
    async with front(tmp_path, replicas=()) as given:
        kind = given.routers[C].addresses[PortKind.RW]
        reader, writer = await asyncio.open_connection(kind.host, kind.port)
        decoder = FrameDecoder()
        found: list[bytes] = []
        while not found:
            found += decoder.feed(await reader.read(65536))
        assert isinstance(from_server(found[0]), Greeting)
        own = writer.get_extra_info("sockname")
        writer.write(b"no frame of any protocol at all")
        async with asyncio.timeout(10):
            await reader.read()
        writer.close()
        log = given.trio[A].settings.layout.guard / "server.out"
        assert f"client={own[0]}:{own[1]}" in log.read_text()
        assert re.search(r"^[\d-]{10}T[\d:.]{12}Z sql-serving ", log.read_text(), re.MULTILINE)


async def test_a_counter_ends_at_the_number_of_calls_across_a_failover(tmp_path: Path) -> None:
    calls = 60

    async with front(tmp_path) as given:
        setup = await given.connect(PortKind.RW, options=PATIENCE)
        await setup.execute("INSERT INTO t VALUES (1000)")
        await setup.execute("CREATE TABLE c (n INTEGER)")
        await setup.execute("INSERT INTO c VALUES (0)")
        fallen = asyncio.Event()

        async def call() -> None:
            connection = await given.connect(PortKind.RW, options=PATIENCE)
            for number in range(calls):
                if number == calls // 3:
                    fallen.set()
                key = db.idempotency_key()
                await connection.execute("UPDATE c SET n = n + 1", idempotency_key=key)
            await connection.close()

        async with asyncio.TaskGroup() as tasks:
            callers = [tasks.create_task(call()) for _ in range(4)]
            await fallen.wait()
            await given.trio[A].engine.kill()
            await given.delete(PRIMARY_KEY)
            sealed = {node: await given.trio[node].engine.seal(Epoch(2)) for node in (B, C)}
            behind, heir = sorted(sealed, key=lambda node: sealed[node].received)
            await given.trio.lead(heir, 2, behind)
            await given.record(heir, 2)
            await given.report(behind)
        assert all(caller.done() for caller in callers)
        row = await (await setup.execute("SELECT n FROM c")).fetchone()
        assert row == (4 * calls,)
        assert setup.server == heir
        await setup.close()


async def test_router_blocks_response_after_deadline(tmp_path: Path) -> None:
    async with front(tmp_path, replicas=()) as given:
        near, far = await given.connect(PortKind.RW, A), await given.connect(PortKind.RW, B)
        guardian = given.trio[A].engine.guardian
        assert guardian is not None
        await guardian.close(Epoch(1), keep_deadline=True)
        for connection in (near, far):
            with pytest.raises(db.OutcomeUnknown):
                await connection.execute("INSERT INTO t DEFAULT VALUES")
            await connection.close()


async def test_switchover_queues_new_clients_and_existing_clients_resume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(route, "SWITCHOVER_HOLD_S", 60.0)  # Allow a slow switchover.

    async with front(tmp_path, hold_s=60.0) as given:
        old = await given.connect(PortKind.RW)
        await old.execute("INSERT INTO t VALUES (1)")
        request = SwitchoverRequest(request_id="1", target=B, is_begun=True)
        await given.put(SWITCHOVER_KEY, encoded(request))
        while not given.routers[A].view.is_switching:
            await asyncio.sleep(0.005)
        async with asyncio.TaskGroup() as tasks:
            held = tasks.create_task(given.connect(PortKind.RW, options=PATIENCE))
            while not any("switchover" in str(each) for each in given.named("router-held")):
                await asyncio.sleep(0.005)
            end = await given.trio[A].engine.disable_writes()
            await given.trio[B].until(lambda seen: seen.received.sequence >= end)
            await given.trio[A].engine.demote()
            await given.trio.lead(B, 2, A, C)
            await given.delete(SWITCHOVER_KEY)
            await given.record(B, 2)
        assert held.result().server == B
        await old.execute("INSERT INTO t VALUES (2)", idempotency_key=db.idempotency_key())
        assert old.server == B
        assert await count(held.result()) == 2
        await held.result().close()
        await old.close()


async def test_write_that_crosses_the_end_of_a_switchover_is_sent_to_the_new_primary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlprotocol, "SWITCHOVER_HOLD_S", 60.0)  # Allow a slow switchover.
    monkeypatch.setattr(sqlprotocol, "LAST_MESSAGE_S", 60.0)
    sides = []

    class Watched(sqlprotocol.SqliteSession):
        def on_connected(self, server):
            super().on_connected(server)
            sides.append((server.other, server))

    async with front(tmp_path, hold_s=60.0, session_type=Watched) as given:
        client = await given.connect(PortKind.RW, A, options=PATIENCE)
        ((from_client, from_server),) = sides
        for side in (from_client, from_server):  # The router is too busy to read.
            side.hold(PauseReason.OTHER_IS_FULL)
        writing = asyncio.create_task(client.execute("INSERT INTO t VALUES (1)"))
        request = SwitchoverRequest(request_id="1", target=B, is_begun=True)
        await given.put(SWITCHOVER_KEY, encoded(request))
        end = await given.trio[A].engine.disable_writes()
        await given.trio[B].until(lambda seen: seen.received.sequence >= end)
        await given.trio[A].engine.demote()
        await given.trio.lead(B, 2, A, C)
        await given.delete(SWITCHOVER_KEY)
        await given.record(B, 2)
        while given.routers[A].view.open_epoch != 2:
            await asyncio.sleep(0.005)
        from_server.release(PauseReason.OTHER_IS_FULL)
        await writing
        assert (client.server, await count(client)) == (B, 1)
        from_client.release(PauseReason.OTHER_IS_FULL)
        await client.close()


async def test_replica_beyond_lag_limit_gets_no_readers(tmp_path: Path) -> None:
    async with front(tmp_path) as given:
        await given.report(A, B, C)
        behind = await given.trio[C].engine.observe()
        writer = await given.connect(PortKind.RW)
        for _ in range(12):
            await writer.execute("INSERT INTO t DEFAULT VALUES")
        await given.trio.caught_up(A, B)
        await given.report(A, B)
        status = NodeStatus(
            node=C, state="running", is_receiving=True, is_applying=True, applied=behind.applied
        )
        await given.put(node_key(NODES_PREFIX, C), encoded(status))
        async with asyncio.timeout(60):
            while given.routers[C].view.nodes[B].status.applied <= behind.applied:
                await asyncio.sleep(0.005)
        reader = await given.connect(PortKind.RO, C, options="target=replica")
        assert reader.server == B
        await reader.close()
        await writer.close()
