"""Cases for the acknowledgement relay, which run on MariaDB and on MySQL."""

import asyncio
import errno
import json
import os
import signal
from contextlib import closing, suppress
from dataclasses import replace

import pytest
from tests.freezing import freeze
from tests.integration.mariadb.conftest import ANSWERED_WITHIN_S, TIMING, A, B, C, Trio
from tests.integration.mariadb.reconfiguring import warns
from tests.integration.mariadb.relays import relay_of
from tests.ports import free_addresses

from primacy.engines.api import ServerState
from primacy.engines.mariadb.relay_control import RelayControl
from primacy.errors import Unavailable
from primacy.model import Epoch


async def syncs_every(node):
    return await node.number("SELECT @@sync_relay_log")


def is_mysql(node):
    return node.settings.dialect.engine == "mysql"


async def replicas_use_their_relays(trio):
    trio[B].restart_agent()
    assert await trio[B].engine.attach()
    for acknowledge in (False, True):
        await trio[B].engine.follow(A, Epoch(1), acknowledge=acknowledge)
        seen = await trio[B].until(lambda seen: seen.replication.is_receiving)
        assert (seen.replication.upstream, seen.findings) == (A, ())
        assert await syncs_every(trio[B]) == 0


async def a_dead_relay_takes_its_server_along(trio):
    os.kill(relay_of(trio[C].settings.state_dir).pid, signal.SIGKILL)
    await trio[C].until(lambda seen: seen.state is ServerState.STOPPED)
    await trio[C].engine.kill()
    status = json.loads((trio[C].settings.layout.guard / "guard.json").read_bytes())
    assert status["why_killed"] == "its acknowledgement relay exited"


async def a_frozen_relay_acknowledges_nothing(trio):
    relay = relay_of(trio[B].settings.state_dir).pid
    await freeze(relay)
    commit = asyncio.create_task(trio[A].app("INSERT INTO shop.t VALUES (1, 1)"))
    await trio[A].until(lambda seen: seen.sending.waiting_commits > 0)
    assert not (await asyncio.wait([commit], timeout=0.3))[0]
    seen = await trio[B].until(lambda seen: seen.state is ServerState.HUNG)
    assert seen.detail == "its acknowledgement relay is stopped"
    os.kill(relay, signal.SIGCONT)
    await commit
    await trio[B].until(lambda seen: seen.state is ServerState.RUNNING)


async def a_relay_that_does_not_answer_is_bypassed(trio):
    node = trio[B]
    await node.engine.seal(Epoch(2))
    await trio[A].until(lambda seen: not seen.sending.acknowledging_count)
    await freeze(relay_of(node.settings.state_dir).pid)
    node.settings = replace(node.settings, timing=replace(TIMING, peer_s=3.0))
    node.restart_agent()
    assert await node.engine.attach()
    await node.engine.follow(A, Epoch(2), acknowledge=True)
    await node.until(warns("cannot reach a through its acknowledgement relay"))
    seen = await node.until(lambda seen: seen.replication.is_receiving)
    assert seen.replication.acknowledges == is_mysql(node)
    if is_mysql(node):
        assert await syncs_every(node) == 1
        await trio[A].app("INSERT INTO shop.t VALUES (2, 1)")
        await without_its_relay_a_replica_must_sync_every_event(trio)
    else:  # It would ignore a failed sync.
        with pytest.raises(Unavailable, match="bypasses"):
            await node.engine.follow(A, Epoch(2), acknowledge=True)
        assert not (await trio[A].engine.observe()).sending.acknowledging_count


async def without_its_relay_a_replica_must_sync_every_event(trio):
    await trio[B].sql("SET GLOBAL sync_relay_log = 0")
    await trio[B].until(warns("sync_relay_log was changed"))
    assert await syncs_every(trio[B]) == 1
    await trio[B].engine.follow(A, Epoch(2), acknowledge=False)
    assert await syncs_every(trio[B]) == 1000


async def test_acknowledged_events_are_synced_by_the_relay_or_the_server(trio: Trio):
    async with trio:
        await trio.up()
        await replicas_use_their_relays(trio)
        await a_dead_relay_takes_its_server_along(trio)
        await a_frozen_relay_acknowledges_nothing(trio)
        await a_relay_that_does_not_answer_is_bypassed(trio)


async def impatient_pair(trio):
    """b is the only replica, and gives up on a login or a silent upstream after two seconds."""
    node = trio[B]
    further = {name: it for name, it in node.settings.further.items() if "net_timeout" not in name}
    node.settings = replace(node.settings, timing=replace(TIMING, peer_s=2.0), further=further)
    node.restart_agent()
    del trio.nodes[C]
    await trio.up()
    return node, relay_of(node.settings.state_dir).pid


async def test_a_silent_relay_counts_as_hung_and_a_silent_upstream_does_not(trio, monkeypatch):
    monkeypatch.setattr(RelayControl, "is_stopped", False)  # Other hangs do not show in /proc.
    async with trio:
        node, relay = await impatient_pair(trio)
        await freeze(trio[A].pid)
        with pytest.raises(TimeoutError):
            await node.until(lambda seen: seen.state is ServerState.HUNG, within_s=18)
        trio[A].signal_server(signal.SIGCONT)
        await node.until(lambda seen: seen.replication.is_receiving)

        await freeze(relay)
        seen = await node.until(lambda seen: seen.state is ServerState.HUNG)
        assert seen.detail == "its acknowledgement relay does not answer"
        await node.engine.kill()
        await node.engine.start(as_primary=True)
        await node.engine.follow(A, Epoch(1), acknowledge=True)
        await trio[A].app("INSERT INTO shop.t VALUES (1, 1)")
        assert (await node.engine.observe()).state is ServerState.RUNNING


async def test_a_replica_returns_to_its_relay_while_clients_commit(trio):
    async def write():
        count = 0
        while not is_done.is_set():
            await trio[A].app(f"INSERT INTO shop.t VALUES ({(count := count + 1)}, 1)")
        return count

    is_done = asyncio.Event()
    async with trio:
        node, relay = await impatient_pair(trio)
        await node.sql("STOP REPLICA IO_THREAD")
        await trio[A].until(lambda seen: not seen.sending.acknowledging_count)
        await freeze(relay)
        await node.engine.follow(A, Epoch(1), acknowledge=True)
        writing = asyncio.create_task(write())
        while (seen := await node.engine.observe()).state is not ServerState.HUNG:
            if seen.replication.is_receiving and not seen.replication.acknowledges:
                with pytest.raises(Unavailable):  # The planner keeps asking.
                    await node.engine.follow(A, Epoch(1), acknowledge=True)
            await asyncio.sleep(0.1)

        os.kill(relay, signal.SIGCONT)
        await node.until(
            lambda seen: seen.state is ServerState.RUNNING and seen.replication.upstream is None
        )
        await node.engine.follow(A, Epoch(1), acknowledge=True)  # As the planner then does.
        seen = await node.until(lambda seen: seen.replication.is_receiving and not seen.findings)
        assert (seen.replication.upstream, await syncs_every(node)) == (A, 0)
        is_done.set()
        count = await writing
        await trio.caught_up(A, B)
        assert await node.number("SELECT COUNT(*) FROM shop.t") == count


async def test_a_failed_sync_by_the_agent_stops_the_server(trio, monkeypatch):
    def fail(_fd):
        raise OSError(errno.EIO, "Input/output error")

    async with trio:
        await trio.up()
        await trio[B].sql("STOP REPLICA SQL_THREAD")
        await trio[A].app("INSERT INTO shop.t VALUES (1, 1)")
        monkeypatch.setattr(os, "fdatasync", fail)
        seen = await trio[B].until(lambda seen: seen.state is ServerState.STOPPED)
        assert "cannot be synced: Input/output error" in seen.detail
        assert trio[B].engine.guardian is None


class HandshakeCutter:
    """A proxy that closes a receiver's connection once, after an answer in its handshake."""

    def __init__(self, upstream, node):
        self._upstream, self._node = upstream, node
        self.cut_at = None
        """The number of the request, counted from the one that sets the heartbeat's period."""
        self.requests = []
        """The requests after which it has cut."""

    async def serve(self, reader, writer):
        with suppress(ConnectionError), closing(writer):
            their_reader, their_writer = await asyncio.open_connection(*self._upstream)
            answering = asyncio.create_task(self._pass(their_reader, writer))
            count = 0
            with closing(their_writer):
                while request := await reader.read(1 << 16):
                    if count or b"heartbeat_period" in request:
                        count += 1
                    if count == self.cut_at:
                        await self._cut(request, writer, their_writer)
                        break
                    their_writer.write(request)
            await answering

    async def _cut(self, request, writer, their_writer):
        """Stop the server meanwhile, so that it finds the answer and the end at the same time."""
        self.cut_at = None
        await freeze(self._node.pid)
        their_writer.write(request)
        await asyncio.sleep(0.2)
        writer.close()
        await asyncio.sleep(0.2)
        self.requests.append(request[4:])
        self._node.signal_server(signal.SIGCONT)

    async def _pass(self, reader, writer):
        with suppress(ConnectionError), closing(writer):
            while answer := await reader.read(1 << 16):
                writer.write(answer)


async def test_a_connection_that_is_lost_in_the_handshake_only_needs_attaching(trio):
    """MariaDB's receiver reconnects silently, and goes on without the session's variables."""
    node, (address,) = trio[B], free_addresses(1)
    upstream = trio[A].settings.peers[A]
    cutter = HandshakeCutter((upstream.host, upstream.port), node)
    node.settings = replace(node.settings, peers={**node.settings.peers, A: address})
    node.restart_agent()

    async def replicate_row(key):
        """Do what the planner would, as long as no restart and no new copy is needed."""
        await trio[A].app(f"INSERT INTO shop.t VALUES ({key}, 1)")
        while len(cutter.requests) < key or await node.number("SELECT COUNT(*) FROM shop.t") < key:
            seen = await node.engine.observe()
            assert seen.state is ServerState.RUNNING, (seen.detail, cutter.requests)
            assert seen.replication.error is None, cutter.requests
            if seen.replication.upstream is None:
                await node.engine.follow(A, Epoch(1), acknowledge=False)
            await asyncio.sleep(0.05)

    async with await asyncio.start_server(cutter.serve, address.host, address.port), trio:
        await trio.up()
        await node.engine.follow(A, Epoch(1), acknowledge=False)
        pid = node.pid
        # The last request of a handshake is COM_BINLOG_DUMP, or MySQL's variant with GTIDs.
        while not any(each[:1] in (b"\x12", b"\x1e") for each in cutter.requests):
            await node.sql("STOP REPLICA IO_THREAD")
            cutter.cut_at = len(cutter.requests) + 1
            await asyncio.wait_for(replicate_row(cutter.cut_at), ANSWERED_WITHIN_S)
        assert len(cutter.requests) > 3
        assert node.pid == pid
