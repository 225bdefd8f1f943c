"""Writes that bypass `read_only` on a replica are detected, ignored in elections and undone."""

from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from tests.integration.mariadb.conftest import A, B, C, Trio

from primacy.engines.api import Branch
from primacy.engines.mariadb.lifecycle import Lifecycle
from primacy.errors import Conflict
from primacy.model import Epoch

TABLE = "SELECT id, v FROM shop.t ORDER BY id"
FIRST = [Branch(epoch=Epoch(1), node=A, first_sequence=1)]


async def strayed(trio: Trio) -> None:
    """Give b rows 1 to 3 and two errant rows."""
    await trio.up()
    for number in range(1, 4):
        await trio[A].app(f"INSERT INTO shop.t VALUES ({number}, {number})")
    await trio.caught_up(A, B, C)
    await trio[B].sql("INSERT INTO shop.t VALUES (50, 50)")
    await trio[B].sql("UPDATE shop.t SET v = 99 WHERE id = 2")


async def test_errant_write_is_detected_saved_and_rewound(trio: Trio) -> None:
    async with trio, AsyncExitStack() as servers:
        await servers.enter_async_context(trio[A].engine.serve())
        await strayed(trio)
        seen = await trio[B].engine.observe()
        assert seen.is_errant
        assert seen.replication.is_diverged
        assert "written on this replica" in str(seen.replication.error)
        assert seen.applied == (await trio[A].engine.observe()).received
        for number in range(4, 9):
            await trio[A].app(f"INSERT INTO shop.t VALUES ({number}, {number})")
        await trio.caught_up(A, C)
        assert (await trio[B].engine.observe()).is_errant, "also once its applier has stopped"

        await trio[B].engine.kill()
        found = await trio[B].engine.save_diverged(FIRST)
        assert (found.count, found.own_count, found.is_errant) == (2, 0, True)
        assert found.tables == ("`shop`.`t`",)
        assert found.is_reversible
        readable = (Path(found.path).parent / "readable.sql").read_text()
        assert "as sent: INSERT INTO shop.t VALUES (50, 50)" in readable
        assert await trio[B].engine.save_diverged(FIRST) == found

        await trio[B].engine.start(as_primary=True)
        seen = await trio[B].engine.observe()
        assert seen.is_errant, "no start cuts what was committed"
        with pytest.raises(Conflict, match="written on this replica"):
            await trio[B].engine.follow(A, Epoch(1), acknowledge=False)
        await trio[B].engine.rewind(found, A, Epoch(1))
        await trio[B].engine.follow(A, Epoch(1), acknowledge=True)
        await trio.caught_up(A, B, C)
        assert not (await trio[B].engine.observe()).is_errant
        assert await trio[B].sql(TABLE) == await trio[A].sql(TABLE)

        await trio[B].engine.kill()
        assert (await trio[B].engine.save_diverged(FIRST)).count == 0, "nothing is left of it"


async def test_flush_on_a_detached_replica_is_rewound_without_a_copy(trio: Trio) -> None:
    """FLUSH and ANALYZE TABLE change no data but are logged.

    A monitoring account can run them despite `read_only`.
    """

    async with trio:
        await trio.up()
        await trio[A].sql("GRANT RELOAD ON *.* TO app@'%'")
        await trio.caught_up(A, B)
        await trio[B].sql("STOP SLAVE")
        await trio[B].app("FLUSH TABLES")
        await trio[B].sql("ANALYZE TABLE shop.t")
        assert (await trio[B].engine.observe()).is_errant
        await trio[B].engine.kill()
        found = await trio[B].engine.save_diverged(FIRST)
        assert (found.count, found.own_count) == (2, 2)
        assert found.is_reversible
        await trio[B].engine.start(as_primary=True)
        await trio[B].engine.rewind(found, A, Epoch(1))
        assert not (await trio[B].engine.observe()).is_torn
        await trio[B].engine.follow(A, Epoch(1), acknowledge=True)
        await trio[A].app("INSERT INTO shop.t VALUES (1, 1)")
        await trio.caught_up(A, B)
        assert await trio[B].sql(TABLE) == await trio[A].sql(TABLE)


async def test_errant_writes_do_not_advance_replica_position(trio: Trio) -> None:
    """b has written more than a; c holds what was acknowledged meanwhile, and must win."""

    async with trio:
        await strayed(trio)
        for number in range(60, 80):
            await trio[B].sql(f"INSERT INTO shop.t VALUES ({number}, 0)")
        for number in range(4, 9):
            await trio[A].app(f"INSERT INTO shop.t VALUES ({number}, {number})")
        await trio.caught_up(A, C)  # b acknowledges, too.
        await trio[A].engine.kill()
        of_b, of_c = [await trio[node].engine.seal(Epoch(2)) for node in (B, C)]
        assert of_b.is_errant
        assert not of_c.is_errant
        assert of_b.received <= of_c.received
        assert of_b.applied < of_c.received


async def test_last_replica_is_promoted_with_its_errant_writes(trio: Trio) -> None:
    async with trio:
        await strayed(trio)
        await trio[A].engine.kill()
        await trio[C].engine.kill()
        await trio.lead(B, 2, acks=0)
        seen = await trio[B].engine.observe()
        assert not seen.is_errant, "it is history now"
        await trio[C].engine.start(as_primary=True)
        await trio[C].engine.follow(B, Epoch(2), acknowledge=False)
        await trio.caught_up(B, C)
        assert await trio[C].sql(TABLE) == await trio[B].sql(TABLE)
        assert await trio[C].number("SELECT v FROM shop.t WHERE id = 2") == 99


async def test_replica_with_errant_writes_refuses_to_be_donor(trio: Trio) -> None:
    async with trio, AsyncExitStack() as servers:
        await servers.enter_async_context(trio[B].engine.serve())
        await strayed(trio)
        with pytest.raises(Exception, match="written on this replica"):
            await trio[C].engine.clone(B, lambda _: None)


@pytest.mark.soak
@pytest.mark.release
async def test_a_write_on_a_new_clone_that_has_only_just_opened_its_port_is_errant(
    pair, monkeypatch
):
    undisturbed = Lifecycle._take_clone_position  # noqa: SLF001 - the write is injected here.

    async def after_a_write(lifecycle):
        await pair[B].sql("INSERT INTO shop.t VALUES (50, 50)")
        await undisturbed(lifecycle)

    async with pair, pair[A].engine.serve():
        await pair.up()
        await pair[B].engine.clone(A, lambda _: None)
        monkeypatch.setattr(Lifecycle, "_take_clone_position", after_a_write)
        await pair[B].engine.start(as_primary=True)
        assert (await pair[B].engine.observe()).is_errant
        await pair[B].engine.stop()
        assert (await pair[B].engine.save_diverged(FIRST)).count == 1
