"""The primary role: epoch rows, acknowledgements, enabling writes, the sync set and rejoining."""

import asyncio
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from tests.integration.mariadb.conftest import TIMING, WITHIN_S, A, B, C, Trio
from tests.integration.waiting import until_it_waits

from primacy.engines.api import Branch, ServerState
from primacy.engines.mariadb.accounts import Login
from primacy.engines.mariadb.connection import rows
from primacy.engines.node_state import NodeStateFile
from primacy.errors import Conflict, PrimacyError, Unavailable
from primacy.model import Epoch, Position

pytestmark = pytest.mark.soak

COUNT = "SELECT COUNT(*) FROM shop.t"


def insert(number: int) -> str:
    return f"INSERT INTO shop.t VALUES ({number}, {number})"


async def test_an_acknowledgement_lets_a_commit_return_and_its_absence_blocks_it(
    trio: Trio,
) -> None:
    async with trio:
        await trio.up()
        await trio[A].app(insert(1))
        for node in (B, C):
            await trio[A].engine.exclude(node)
        assert (await trio[A].engine.observe()).sending.acknowledging_count == 0
        async with asyncio.TaskGroup() as tasks:
            waiting = tasks.create_task(trio[A].app(insert(2)))
            seen = await trio[A].until(lambda seen: seen.sending.waiting_commits == 1)
            assert seen.state is ServerState.RUNNING
            assert not waiting.done()
            assert await trio[A].number(COUNT) == 1, "nobody sees it before it is held"
            with pytest.raises(Conflict):
                await trio[A].engine.set_acks(0)
            with pytest.raises(Unavailable):
                await trio[A].engine.disable_writes()
            assert not (await trio[A].engine.observe()).is_read_only
            marker = await trio[A].engine.write_marker()
            assert marker >= seen.received.sequence
            await trio[A].engine.admit(B)
            await waiting
        assert await trio[A].number(COUNT) == 2


async def test_writes_stay_disabled_without_acknowledging_replica(trio: Trio) -> None:
    async with trio:
        await trio.start(A, B)
        await trio[A].engine.begin_epoch(Epoch(1), A)
        await trio[B].engine.follow(A, Epoch(1), acknowledge=False)
        await trio[A].engine.set_acks(1)
        with pytest.raises(Unavailable, match="no replica acknowledges"):
            await trio[A].engine.enable_writes()
        assert (await trio[A].engine.observe()).is_read_only
        await trio[B].engine.follow(A, Epoch(1), acknowledge=True)
        await trio[A].until(lambda seen: seen.sending.acknowledging_count == 1)
        await trio[A].engine.enable_writes()
        assert not (await trio[A].engine.observe()).is_read_only


async def test_epoch_counts_as_begun_when_reply_to_its_row_was_lost(trio: Trio) -> None:
    """Otherwise a once-truncated node could never be re-elected under its own durability record."""

    def forget() -> None:
        notes = NodeStateFile(trio[A].settings.layout.notes)
        notes.save(msgspec.structs.replace(notes.notes, is_cut=True, led_from=0))
        trio[A].restart_agent()

    async with trio:
        await trio.start(A)
        first = await trio[A].engine.begin_epoch(Epoch(3), A)
        await asyncio.to_thread(forget)
        await trio[A].engine.attach()
        assert (await trio[A].engine.observe()).is_cut
        assert await trio[A].engine.begin_epoch(Epoch(3), A) == first
        assert not (await trio[A].engine.observe()).is_cut
        await trio[A].engine.kill()
        sealed = await trio[A].engine.seal(Epoch(4))
        assert sealed.state is ServerState.STOPPED, "its files are read: no start commits the rest"
        assert sealed.received == Position(Epoch(3), first)


async def test_an_old_primary_that_is_killed_comes_back_clean(trio: Trio) -> None:
    """Its unacknowledged commit is saved, counted and truncated. The rest of its log is kept."""

    async with trio:
        await trio.up()
        await trio[A].app(insert(1))
        await trio.caught_up(A, B, C)
        for node in (B, C):
            await trio[node].engine.seal(Epoch(2))
        writing = await until_it_waits(trio[A], trio[A].app(insert(2)))
        await trio[A].engine.kill()
        with pytest.raises(PrimacyError):
            await writing
        first = await trio.lead(B, 2, C)
        await trio[B].app(insert(3))
        branch = Branch(epoch=Epoch(2), node=B, first_sequence=first)
        found = await trio[A].engine.save_diverged([branch])
        assert found.count == 1
        assert found.is_certain
        assert "INSERT INTO `shop`.`t`" in Path(found.path).read_text()
        await trio[A].engine.start(as_primary=False)
        assert (await trio[A].engine.observe()).is_cut
        await trio[A].engine.follow(B, Epoch(2), acknowledge=True)
        await trio.caught_up(B, A, C)
        for node in (A, B, C):
            rows_ = await trio[node].sql("SELECT id FROM shop.t ORDER BY id")
            assert [row["id"] for row in rows_] == [1, 3], node
        assert (await trio[A].engine.observe()).replication.error is None


async def test_truncated_old_primary_seals_at_remaining_position(trio: Trio) -> None:
    """The node published its position and was truncated. Then its successor failed too."""

    async with trio:
        await trio.up()
        await trio[A].app(insert(1))
        await trio.caught_up(A, B, C)
        for node in (B, C):
            await trio[node].engine.seal(Epoch(2))
        writing = await until_it_waits(trio[A], trio[A].app(insert(2)))
        await trio[A].engine.kill()
        with pytest.raises(PrimacyError):
            await writing
        before = (await trio[A].engine.seal(Epoch(2))).received
        await trio[A].engine.start(as_primary=False)
        after = (await trio[A].engine.seal(Epoch(3))).received
        assert after == Position(Epoch(1), before.sequence - 1)


async def test_old_primary_receives_its_own_truncated_events_again(trio: Trio) -> None:
    """Truncation removes every uncommitted transaction, even one that a replica has.

    The new primary sends it back with this server's own id.
    """

    async with trio:
        await trio.up()
        await trio[A].app(insert(1))
        await trio.caught_up(A, B, C)
        for node in (B, C):
            await trio[node].engine.follow(A, Epoch(1), acknowledge=False)
        writing = await until_it_waits(trio[A], trio[A].app(insert(2)))
        await trio.caught_up(A, B, C)  # Both receive it, but neither acknowledges.
        await trio[A].engine.kill()
        with pytest.raises(PrimacyError):
            await writing
        for node in (B, C):
            await trio[node].engine.seal(Epoch(2))
        await trio.lead(B, 2, C)
        await trio[A].engine.start(as_primary=False)
        await trio[A].engine.follow(B, Epoch(2), acknowledge=False)
        await trio.caught_up(B, A, C)
        for node in (A, B, C):
            rows_ = await trio[node].sql("SELECT id FROM shop.t ORDER BY id")
            assert [row["id"] for row in rows_] == [1, 2], node


async def test_old_primary_seals_at_earlier_epoch_when_its_own_was_truncated(trio: Trio) -> None:
    """A power loss can remove even the epoch row, which leaves the log of a replica."""

    async with trio:
        await trio.up()
        await trio[A].app(insert(1))
        end = (await trio[A].engine.observe()).received
        await trio[A].engine.kill()
        notes = NodeStateFile(trio[A].settings.layout.notes)
        row = Position(Epoch(2), end.sequence + 1)
        led = msgspec.structs.replace(
            notes.notes, led_epoch=row.epoch, led_from=row.sequence, published=row
        )
        notes.save(led)
        trio[A].restart_agent()
        assert not await trio[A].engine.attach()
        with pytest.raises(Unavailable, match="Binary logs are missing"):
            await trio[A].engine.seal(Epoch(3))
        notes.save(msgspec.structs.replace(led, is_cut=True))
        trio[A].restart_agent()
        assert not await trio[A].engine.attach()
        assert (await trio[A].engine.seal(Epoch(3))).received == end


async def test_a_stopped_old_primary_seals_from_its_files(trio: Trio) -> None:
    async with trio:
        await trio.up()
        await trio[A].app(insert(1))
        end = (await trio[A].engine.observe()).received
        await trio[A].engine.kill()
        sealed = await trio[A].engine.seal(Epoch(2))
        assert sealed.state is ServerState.STOPPED
        assert sealed.received == end
        assert (await trio[A].engine.observe()).state is ServerState.STOPPED


async def test_an_old_primary_without_extra_commits_has_nothing_diverged(trio: Trio) -> None:
    async with trio:
        await trio.up()
        await trio[A].app(insert(1))
        await trio.caught_up(A, B, C)
        await trio[A].engine.kill()
        first = await trio.lead(B, 2, C)
        branch = Branch(epoch=Epoch(2), node=B, first_sequence=first)
        assert (await trio[A].engine.save_diverged([branch])).count == 0
        await trio[B].engine.kill()
        assert (await trio[B].engine.save_diverged([branch])).count == 0, "its own epoch"


async def test_a_diverged_node_is_refused_and_says_so(trio: Trio) -> None:
    """With asynchronous replication, an unreplicated commit can no longer be truncated."""

    async with trio:
        await trio.up(acks=0)
        for node in (B, C):
            await trio[node].engine.seal(Epoch(2))
        await trio[A].app(insert(1))
        await trio[A].app(insert(2))
        await trio[A].engine.kill()
        first = await trio.lead(B, 2, C, acks=0)
        found = await trio[A].engine.save_diverged(
            [Branch(epoch=Epoch(2), node=B, first_sequence=first)]
        )
        assert found.count == 2
        await trio[A].engine.start(as_primary=False)
        with pytest.raises(Conflict, match="has diverged"):
            await trio[A].engine.follow(B, Epoch(2), acknowledge=False)
        seen = await trio[A].engine.observe()
        assert seen.replication.is_diverged
        assert seen.replication.upstream == B
        assert not seen.replication.is_receiving


async def test_a_log_of_equal_length_from_another_branch_is_refused(trio: Trio) -> None:
    """Two primaries that wrote equally much have equal sequences but different epochs."""

    async with trio:
        await trio.up(acks=0)
        for node in (B, C):
            await trio[node].engine.seal(Epoch(2))
        await trio[A].app(insert(1))
        await trio[A].engine.stop()
        await trio.lead(B, 2, acks=0)
        seen = await trio[B].engine.observe()
        await trio[A].engine.start(as_primary=False)
        assert (await trio[A].engine.observe()).received.sequence == seen.received.sequence
        with pytest.raises(Conflict, match="has diverged"):
            await trio[A].engine.follow(B, Epoch(2), acknowledge=False)


async def test_switchover_loses_nothing(trio: Trio) -> None:
    async with trio:
        await trio.up()
        await trio[A].app(insert(1))
        last = await trio[A].engine.disable_writes()
        with pytest.raises(Conflict):
            await trio[A].app(insert(2))
        with pytest.raises(Conflict):
            await trio[A].engine.beat()
        await trio[B].until(lambda seen: seen.received.sequence >= last)
        await trio[A].engine.demote()
        first = await trio.lead(B, 2, C)
        assert first == last + 1
        await trio[A].engine.follow(B, Epoch(2), acknowledge=True)
        await trio[B].app(insert(2))
        await trio.caught_up(B, A, C)
        for node in (A, C):
            assert await trio[node].number(COUNT) == 2
        # Switch back to the former primary.
        await trio[B].engine.disable_writes()
        await trio.caught_up(B, A, C)
        await trio[B].engine.demote()
        await trio.lead(A, 3, C)
        await trio[B].engine.follow(A, Epoch(3), acknowledge=True)
        await trio[A].app(insert(3))
        await trio.caught_up(A, B, C)
        assert await trio[B].number(COUNT) == 3


async def test_disabling_writes_kills_blocking_statement(trio: Trio) -> None:
    async with trio:
        await trio.up()
        app = trio[A].session(Login("app", "app"))
        await app.run(lambda c: rows(c, "LOCK TABLES shop.t WRITE"), within_s=WITHIN_S)
        await trio[A].engine.disable_writes()
        assert (await trio[A].engine.observe()).is_read_only
        app.reset()


async def test_disabling_writes_ends_global_lock_that_blocks_heartbeat(
    trio: Trio,
) -> None:
    async with trio:
        impatient = replace(TIMING, health_s=4.0)  # The heartbeat's timeout.
        trio[A].settings = replace(trio[A].settings, timing=impatient)
        trio[A].restart_agent()
        await trio.up()
        await trio[A].sql("GRANT RELOAD ON *.* TO app@'%'")
        app = trio[A].session(Login("app", "app"))
        await app.run(lambda c: rows(c, "FLUSH TABLES WITH READ LOCK"), within_s=WITHIN_S)
        with pytest.raises(Unavailable):
            await trio[A].engine.beat()
        await trio[A].engine.disable_writes()
        assert (await trio[A].engine.observe()).is_read_only
        app.reset()


async def test_excluded_node_is_disconnected_and_cannot_reconnect(trio: Trio) -> None:
    async with trio:
        await trio.up()
        before = (await trio[A].engine.observe()).received
        await trio[A].engine.exclude(C)
        seen = await trio[A].engine.observe()
        assert seen.sending.receivers == {B}
        assert seen.sending.excluded == {C}
        assert seen.received == before, "the lock is local, not in the log"
        away = await trio[C].until(lambda seen: not seen.replication.is_receiving)
        assert away.replication.acknowledges, "it would, as soon as it is let in"
        await trio[C].engine.follow(A, Epoch(1), acknowledge=False)
        assert not (await trio[C].engine.observe()).replication.acknowledges
        await trio[A].engine.admit(C)
        seen = await trio[A].until(lambda seen: seen.sending.receivers == {B, C})
        assert seen.sending.acknowledging_count == 1, "c is back, and silent"
        assert seen.sending.excluded == frozenset()
