"""Which replicas acknowledge: enabling, excluding, and unknown replication clients."""

import asyncio
import signal
from contextlib import AsyncExitStack
from dataclasses import replace

import msgspec
import pytest
from tests.integration.mariadb.acknowledgement_cases import (
    insert,
    late_acknowledgement_covers_what_was_received,
)
from tests.integration.mariadb.conftest import A, B, C, Trio

from primacy.engines.mariadb.accounts import Login
from primacy.engines.mariadb.connection import rows
from primacy.engines.node_state import NodeStateFile
from primacy.errors import PrimacyError, Unavailable
from primacy.model import Epoch, NodeId, Position


@pytest.mark.soak
async def test_excluded_member_counts_as_acknowledging_until_semisync_is_off(trio: Trio) -> None:
    async with trio:
        await trio.up()
        await trio[A].engine.exclude(C)
        seen = await trio[C].until(lambda seen: not seen.replication.is_receiving)
        assert seen.replication.acknowledges, "it would, as soon as it is let in"
        await trio[C].engine.follow(A, Epoch(1), acknowledge=False)
        assert not (await trio[C].engine.observe()).replication.acknowledges
        await trio[A].engine.admit(C)
        seen = await trio[A].until(lambda seen: seen.sending.receivers == {B, C})
        assert seen.sending.acknowledging_count == 1


@pytest.mark.soak
async def test_application_cannot_use_up_connections_needed_by_replicas(trio: Trio) -> None:
    """An application opens more connections while its commits wait.

    If it took them all, no replica could reconnect and the commits would wait forever.
    """

    async with trio, AsyncExitStack() as sessions:

        async def take_all() -> None:
            while True:
                session = trio[A].session(Login("app", "app"))
                sessions.callback(session.reset)
                await session.run(lambda c: rows(c, "SELECT 1"), within_s=10)

        trio[A].settings = replace(trio[A].settings, connections_max=30)
        trio[A].restart_agent()
        await trio.up()
        for node in (B, C):
            await trio[node].sql("STOP SLAVE IO_THREAD")
        await trio[A].until(lambda seen: not seen.sending.receivers)
        with pytest.raises(PrimacyError, match="connections"):
            await take_all()
        for node in (B, C):
            await trio[node].sql("START SLAVE IO_THREAD")
        await trio[A].until(lambda seen: seen.sending.acknowledging_count == 2)
        trio[A].restart_agent()
        assert await trio[A].engine.attach()
        await trio[A].engine.disable_writes()


@pytest.mark.soak
async def test_external_change_of_semisync_setting_is_reverted(
    trio: Trio,
) -> None:
    async with trio:
        await trio.up()
        await trio[C].engine.follow(A, Epoch(1), acknowledge=False)
        await trio[C].sql("SET GLOBAL rpl_semi_sync_slave_enabled = 1")
        assert (await trio[C].engine.observe()).replication.acknowledges
        await trio[C].engine.follow(A, Epoch(1), acknowledge=False)
        assert not (await trio[C].engine.observe()).replication.acknowledges
        seen = await trio[A].until(lambda seen: seen.sending.acknowledging_count == 1)
        assert seen.sending.unknown_replicas == frozenset()


@pytest.mark.soak
async def test_commits_continue_when_acks_are_enabled_after_members_join(
    trio: Trio,
) -> None:
    """Under constant writes, enable the members first and then require acknowledgements."""

    async with trio:
        await trio.up(acks=0)
        written, is_over = 0, asyncio.Event()

        async def write() -> None:
            nonlocal written
            while not is_over.is_set():
                written += 1
                await trio[A].app(insert(written))

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(write())
            for _ in range(3):
                for node in (B, C):
                    await trio[node].engine.follow(A, Epoch(1), acknowledge=True)
                await trio[A].until(lambda seen: seen.sending.acknowledging_count == 2)
                await trio[A].engine.set_acks(1)
                before = written
                async with asyncio.timeout(60):
                    while written < before + 5:
                        await asyncio.sleep(0.01)
                for node in (B, C):
                    await trio[node].engine.follow(A, Epoch(1), acknowledge=False)
                await trio[A].engine.set_acks(0, may_release=True)
            is_over.set()
        await trio.caught_up(A, B, C)
        assert await trio[B].number("SELECT COUNT(*) FROM shop.t") == written


async def grant(trio: Trio, stray: NodeId) -> None:
    await trio[A].sql(f"CREATE USER stray_{stray}@'%' IDENTIFIED BY 'stray'")
    await trio[A].sql(f"GRANT REPLICATION SLAVE ON *.* TO stray_{stray}@'%'")


async def attach(trio: Trio, stray: NodeId, *, acknowledges: bool) -> None:
    """Make `stray` replicate from a as the user `stray_NODE`, reconnecting every second."""
    account, where = f"stray_{stray}", trio[A].settings.peers[A]
    await trio[stray].sql(f"SET GLOBAL rpl_semi_sync_slave_enabled = {int(acknowledges)}")
    await trio[stray].sql(
        f"CHANGE MASTER TO MASTER_HOST = '{where.host}', MASTER_PORT = {where.port},"
        f" MASTER_USER = '{account}', MASTER_PASSWORD = 'stray', MASTER_CONNECT_RETRY = 1"
    )
    await trio[stray].sql("START SLAVE")
    await trio[A].until(lambda seen: account in seen.sending.unknown_replicas)


async def test_locked_out_unknown_client_cannot_acknowledge_after_reconnecting(
    trio: Trio,
) -> None:
    async with trio:
        await trio.start()
        await trio.lead(A, 1, B)
        await trio[A].sql("CREATE TABLE primacy.t (id INT PRIMARY KEY)")
        await grant(trio, C)
        await attach(trio, C, acknowledges=True)
        seen = await trio[A].until(lambda seen: seen.sending.acknowledging_count == 2)
        assert seen.sending.unknown_replicas == {"stray_c"}
        assert seen.sending.receivers == {B}
        assert dict(seen.sending.connections) == {B: 1}
        assert await trio[A].engine.disconnect_unknown_replicas({"stray_c"}) == {"stray_c"}

        trio[B].signal_server(signal.SIGSTOP)
        async with asyncio.TaskGroup() as tasks:
            write = "INSERT INTO primacy.t VALUES (1)"
            writing = tasks.create_task(trio[A].sql(write))
            await trio[A].until(lambda seen: seen.sending.waiting_commits == 1)
            refused = await refused_count(trio)
            async with asyncio.timeout(60):
                while await refused_count(trio) < refused + 20:
                    for order in ("STOP", "START"):  # A tight loop of attempts.
                        await trio[C].sql(f"{order} SLAVE IO_THREAD")
            assert not writing.done(), "nobody else may release it"
            seen = await trio[A].engine.observe()
            assert (seen.sending.waiting_commits, seen.sending.unknown_replicas) == (
                1,
                frozenset(),
            )
            trio[B].signal_server(signal.SIGCONT)


async def refused_count(trio: Trio) -> int:
    """How many connections a's server has refused."""
    found = await trio[A].sql("SHOW GLOBAL STATUS LIKE 'Aborted_connects'")
    return int(str(found[0]["Value"]))


@pytest.mark.soak
async def test_unknown_client_that_only_reads_is_readmitted(trio: Trio) -> None:
    async with trio:
        await trio.start()
        await trio.lead(A, 1, acks=0)
        await grant(trio, B)
        await grant(trio, C)
        await trio[A].engine.set_acks(1)
        await attach(trio, B, acknowledges=False)
        await attach(trio, C, acknowledges=True)
        await trio[A].until(lambda seen: seen.sending.acknowledging_count == 1)
        assert await trio[A].engine.disconnect_unknown_replicas({"stray_b", "stray_c"}) == {
            "stray_c"
        }
        seen = await trio[A].until(lambda seen: seen.sending.unknown_replicas == {"stray_b"})
        assert seen.sending.acknowledging_count == 0


@pytest.mark.soak
async def test_published_position_binds_until_regained_or_superseded(
    trio: Trio,
) -> None:
    """A member that lost acknowledged relay log records must not seal at a lower position."""

    def publish(position: Position) -> None:
        notes = NodeStateFile(trio[C].settings.layout.notes)
        notes.save(msgspec.structs.replace(notes.notes, published=position))
        trio[C].restart_agent()

    async with trio:
        await trio.up()
        await trio[A].engine.exclude(C)
        for number in range(1, 6):
            await trio[A].app(insert(number))
        end = (await trio[A].engine.observe()).received
        await trio[C].engine.kill()
        publish(end)
        assert not await trio[C].engine.attach()
        await trio[C].engine.start(as_primary=True)
        with pytest.raises(Unavailable, match="published up to"):
            await trio[C].engine.seal(Epoch(1))
        await trio[A].engine.admit(C)
        await trio[C].engine.follow(A, Epoch(1), acknowledge=False)
        await trio.caught_up(A, C)
        assert (await trio[C].engine.seal(Epoch(2))).received >= end

        await trio[C].engine.kill()
        publish(Position(Epoch(1), end.sequence + 50))
        assert not await trio[C].engine.attach()
        await trio[C].engine.start(as_primary=True)
        await trio[A].engine.disable_writes()
        await trio[A].engine.demote()
        await trio.lead(A, 2, acks=0)
        await trio[C].engine.follow(A, Epoch(2), acknowledge=False)
        await trio.caught_up(A, C)
        assert (await trio[C].engine.seal(Epoch(3))).received >= end


@pytest.mark.soak
async def test_joining_replica_acknowledges_only_what_it_has_received(pair: Trio) -> None:
    await late_acknowledgement_covers_what_was_received(pair)
