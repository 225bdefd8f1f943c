"""What was received is never lost: sealing, draining, salvaging, following, cloning."""

import asyncio
import os
import re
import signal
from dataclasses import replace

import pytest
from tests.integration.mariadb.blocking import blocked_applier
from tests.integration.mariadb.conftest import SECRET, TIMING, A, B, C, Node, Trio

from primacy.engines.api import COPIED, Branch, Progress, ServerState
from primacy.engines.clone_transport import Ends, donor_connection, new_nonce
from primacy.engines.mariadb.accounts import Login
from primacy.engines.mariadb.binlog.files import relay_logs
from primacy.engines.mariadb.clone import Hello
from primacy.engines.mariadb.connection import rows
from primacy.engines.mariadb.directory import Directory
from primacy.errors import Rejected, Unavailable
from primacy.model import Epoch, Position


async def write(node: Node, *ids: int) -> None:
    for number in ids:
        await node.app(f"INSERT INTO shop.t VALUES ({number}, {number})")


COUNT = "SELECT COUNT(*) FROM shop.t"


@pytest.mark.soak
async def test_a_seal_sees_the_epoch_of_a_row_that_is_not_applied(trio: Trio) -> None:
    async with trio:
        await trio.up()
        await trio.caught_up(A, B, C)
        async with blocked_applier(trio[C]):
            await write(trio[A], 1)
            last = (await trio[A].engine.observe()).received
            await trio[C].until(lambda seen: seen.received >= last)
            # The same log continues with the row of a later epoch.
            first = await trio[A].engine.begin_epoch(Epoch(2), A)
            await trio[C].until(lambda seen: seen.received.sequence >= first)
            sealed = await trio[C].engine.seal(Epoch(3))
            assert sealed.received == Position(Epoch(2), first)
            assert sealed.applied.epoch == 1


async def test_a_replica_that_crashed_salvages_its_relay_log(trio: Trio) -> None:
    async with trio:
        await trio.up()
        await write(trio[A], 1)
        await trio.caught_up(A, B)
        async with blocked_applier(trio[B]):
            await write(trio[A], 2, 3)
            end = (await trio[A].engine.observe()).received
            await trio[B].until(lambda seen: seen.received >= end)
            await trio[A].engine.kill()
            trio[B].signal_server(signal.SIGKILL)
            await trio[B].until(lambda seen: seen.state is ServerState.STOPPED)
        sealed = await trio[B].engine.seal(Epoch(2))
        assert sealed.received == sealed.applied == end
        assert await trio[B].number(COUNT) == 3
        assert await trio[B].engine.begin_epoch(Epoch(2), B) == end.sequence + 1


@pytest.mark.soak
async def test_a_started_replica_says_that_it_needs_a_salvage(trio: Trio) -> None:
    async with trio:
        await trio.up()
        async with blocked_applier(trio[B]):
            await write(trio[A], 1)
            end = (await trio[A].engine.observe()).received
            await trio[B].until(lambda seen: seen.received >= end)
            await trio[B].engine.kill()
        await trio[B].engine.start(as_primary=True)
        assert (await trio[B].engine.observe()).needs_salvage
        await trio[B].engine.salvage()
        seen = await trio[B].engine.observe()
        assert not seen.needs_salvage
        assert seen.applied == end
        await trio[B].engine.follow(A, Epoch(1), acknowledge=True)
        await write(trio[A], 2)
        await trio.caught_up(A, B)
        assert await trio[B].number(COUNT) == 2


@pytest.mark.soak
async def test_unappliable_relay_log_still_reports_its_position(trio: Trio) -> None:
    """Without this node's position, no other node could be elected while it is broken."""

    async with trio:
        await trio.up()
        await write(trio[A], 1)
        await trio.caught_up(A, B)
        applied = (await trio[B].engine.observe()).applied
        await trio[B].sql("SET STATEMENT sql_log_bin = 0 FOR INSERT INTO shop.t VALUES (2, 0)")
        async with blocked_applier(trio[B]):
            await write(trio[A], 2, 3)
            end = (await trio[A].engine.observe()).received
            await trio[B].until(lambda seen: seen.received >= end)
            await trio[B].engine.kill()
        sealed = await trio[B].engine.seal(Epoch(2))
        seen = await trio[B].engine.observe()
        for each in (sealed, seen):
            assert (each.received, each.applied) == (end, applied)
            assert each.needs_salvage
            error = each.replication.error or ""
            assert re.search("cannot be replayed: .*: ERROR 1062 .*Duplicate entry '2'", error)
        await trio[B].sql("SET STATEMENT sql_log_bin = 0 FOR DELETE FROM shop.t WHERE id = 2")
        await trio[B].engine.salvage()
        seen = await trio[B].engine.observe()
        assert seen.received == seen.applied == end
        assert seen.replication.error is None


@pytest.mark.soak
async def test_a_relay_log_with_a_torn_end_is_salvaged_up_to_it(trio: Trio) -> None:
    """A full disk leaves a partial event, which was never acknowledged."""

    async with trio:
        await trio.up()
        await write(trio[A], 1)
        await trio.caught_up(A, B)
        async with blocked_applier(trio[B]):
            await write(trio[A], 2, 3)
            end = (await trio[A].engine.observe()).received
            await trio[B].until(lambda seen: seen.received >= end)
            await trio[B].engine.kill()
        newest = relay_logs(trio[B].settings.layout.data)[-1]
        os.truncate(newest, newest.stat().st_size - 7)
        await trio[B].engine.start(as_primary=True)
        await trio[B].engine.salvage()
        assert await trio[B].number(COUNT) == 2
        assert (await trio[B].engine.observe()).applied.sequence == end.sequence - 1
        await trio[B].engine.follow(A, Epoch(1), acknowledge=True)
        await trio.caught_up(A, B)
        assert await trio[B].number(COUNT) == 3


@pytest.mark.soak
async def test_acknowledging_switches_without_losing_the_relay_log(trio: Trio) -> None:
    async with trio:
        await trio.up()
        async with blocked_applier(trio[B]):
            await write(trio[A], 1, 2)
            end = (await trio[A].engine.observe()).received
            await trio[B].until(lambda seen: seen.received >= end)
            await trio[B].engine.follow(A, Epoch(1), acknowledge=False)
            seen = await trio[B].until(lambda seen: seen.replication.is_receiving)
            assert not seen.replication.acknowledges
            assert seen.received == end
        await trio.caught_up(A, B)
        assert await trio[B].number(COUNT) == 2
        await trio[B].engine.follow(A, Epoch(1), acknowledge=True)
        await trio[A].until(lambda seen: seen.sending.acknowledging_count == 2)


async def end_of(node: Node) -> int:
    return (await node.engine.observe()).received.sequence


@pytest.mark.soak
async def test_clone_follows_from_donor_position(trio: Trio) -> None:
    async with trio:
        await trio.start(A, B)
        first = await trio.lead(A, 1, B)
        await trio[A].sql("CREATE USER app@'%' IDENTIFIED BY 'app'")
        await trio[A].sql("CREATE DATABASE shop")
        await trio[A].sql("GRANT ALL ON shop.* TO app@'%'")
        await trio[A].sql("CREATE TABLE shop.t (id BIGINT PRIMARY KEY, v INT) ENGINE=InnoDB")
        await write(trio[A], *range(20))
        aside = "SET STATEMENT gtid_domain_id = 7, gtid_seq_no = 900 FOR"
        await trio[A].sql(f"{aside} CREATE TABLE shop.aside (id INT)")
        shown: list[Progress] = []
        async with trio[A].engine.serve():
            await trio[C].engine.clone(A, shown.append)
        assert [each.label for each in shown[-2:]] == ["preparing", COPIED.label]
        assert max(each.done_bytes for each in shown) > 0
        seen = await trio[C].engine.observe()
        assert seen.state is ServerState.STOPPED
        assert seen.received.sequence > 0
        assert seen.incarnation not in (None, (await trio[A].engine.observe()).incarnation)
        await trio[C].engine.start(as_primary=True)
        base = Directory(trio[C].settings).base
        assert base == (await trio[A].engine.observe()).applied
        await trio[C].engine.follow(A, Epoch(1), acknowledge=True)
        await write(trio[A], 100)
        await trio.caught_up(A, C)
        assert await trio[C].number(COUNT) == 21
        # The clone's log starts after the epoch row but still belongs to the history.
        await trio[C].engine.stop()
        branch = Branch(epoch=Epoch(1), node=A, first_sequence=first)
        assert (await trio[C].engine.save_diverged([branch])).count == 0
        later = Branch(epoch=Epoch(2), node=B, first_sequence=await end_of(trio[A]))
        assert (await trio[C].engine.save_diverged([branch, later])).count == 1
        await trio[C].engine.start(as_primary=True)
        await trio[C].engine.follow(A, Epoch(1), acknowledge=True)
        await trio.caught_up(A, C)
        # The clone can be promoted.
        await trio[A].engine.kill()
        await trio.lead(C, 2, B)
        await write(trio[C], 200)
        await trio.caught_up(C, B)
        assert await trio[B].number(COUNT) == 22


@pytest.mark.soak
async def test_clone_request_does_not_disturb_running_command_on_donor(trio: Trio) -> None:
    """A clone is requested while a switchover is waiting to disable writes."""

    async with trio:
        await trio.up()
        holder = trio[A].session(Login("app", "app"))
        await holder.run(lambda c: rows(c, "LOCK TABLES shop.t WRITE"), within_s=10)
        async with trio[A].engine.serve(), asyncio.TaskGroup() as tasks:
            closing = tasks.create_task(trio[A].engine.disable_writes())
            await trio[C].engine.clone(A, lambda _: None)
            await closing
        holder.reset()
        assert (await trio[A].engine.observe()).is_read_only


@pytest.mark.soak
async def test_frozen_or_dead_clone_receiver_frees_the_donor(trio: Trio) -> None:
    async with trio:
        donor = trio[A]
        # The first receiver must stay silent for this long, and the others must not.
        donor.settings = replace(donor.settings, timing=replace(TIMING, clone_silence_s=4.0))
        donor.restart_agent()
        await trio.up()
        ends = Ends(cluster="test", node=C, secret=SECRET, peer_s=5.0, silence_s=5.0)
        address = donor.settings.clone_addresses[A]

        def is_told(name: str) -> bool:
            return any(event.name == name for event in donor.events)

        async with donor.engine.serve():
            hello = Hello(cluster="test", node=C, nonce=new_nonce())
            async with donor_connection(address, ends, hello), asyncio.timeout(20):
                while not is_told("clone-refused"):
                    await asyncio.sleep(0.05)
            async with donor_connection(address, ends, hello) as (_, writer, _):
                writer.transport.abort()
            async with asyncio.timeout(20):
                while not is_told("clone-broken"):
                    await asyncio.sleep(0.05)
            await trio[C].engine.clone(A, lambda _: None)


@pytest.mark.soak
async def test_a_clone_of_a_donor_that_is_down_fails_and_changes_nothing(trio: Trio) -> None:
    async with trio:
        await trio.up()
        await trio[A].engine.kill()
        before = await trio[C].engine.observe()
        async with trio[A].engine.serve():
            with pytest.raises(Unavailable, match="backup on a failed"):
                await trio[C].engine.clone(A, lambda _: None)
        with pytest.raises(Unavailable, match="does not answer"):
            await trio[C].engine.clone(B, lambda _: None)
        seen = await trio[C].engine.observe()
        assert seen.incarnation == before.incarnation


@pytest.mark.soak
async def test_clone_port_rejects_unauthenticated_peer(trio: Trio) -> None:
    async with trio:
        trio.make(A)
        await trio[A].engine.start(as_primary=True)
        stranger = Trio(trio[B].settings.state_dir / "x", trio[B].settings.state_dir)[B]
        settings = trio[B].settings
        object.__setattr__(stranger.settings, "clone_addresses", settings.clone_addresses)
        object.__setattr__(stranger.settings, "cluster_secret", b"another")
        async with trio[A].engine.serve():
            with pytest.raises((Unavailable, Rejected)):
                await stranger.engine.clone(A, lambda _: None)
        assert not stranger.settings.layout.data.exists()
