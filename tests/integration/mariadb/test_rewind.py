"""Saving and rewinding an old primary's diverged transactions, and what prevents a rewind."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from tests.integration.mariadb.conftest import A, B, C, Trio

from primacy.engines.api import Branch, Diverged
from primacy.engines.mariadb.diverged import make_folder
from primacy.engines.mariadb.rewinder import Rewinder
from primacy.errors import Conflict
from primacy.model import Epoch

TABLE = "SELECT id, v FROM shop.t ORDER BY id"


async def parted(trio: Trio, *lost: str, shared: str = "SELECT 1") -> Diverged:
    """Let a commit writes that b and c miss, then fail over.

    The last write may be uncommitted in the tables when a is killed, in which case startup
    truncates it.
    """
    await trio.up(acks=0)
    for number in range(1, 6):
        await trio[A].app(f"INSERT INTO shop.t VALUES ({number}, {number})")
    await trio[A].sql(shared)
    await trio.caught_up(A, B, C)
    for node in (B, C):
        await trio[node].engine.seal(Epoch(2))
    for statement in lost:
        await trio[A].sql(statement)
    await trio[A].engine.kill()
    first = await trio.lead(B, 2, C, acks=0)
    await trio[B].app("INSERT INTO shop.t VALUES (100, 100)")
    branches = [
        Branch(epoch=Epoch(1), node=A, first_sequence=1),
        Branch(epoch=Epoch(2), node=B, first_sequence=first),
    ]
    found = await trio[A].engine.save_diverged(branches)
    await trio[A].engine.start(as_primary=False)
    with pytest.raises(Conflict, match="has diverged"):
        await trio[A].engine.follow(B, Epoch(2), acknowledge=False)
    return found


LOST = (
    "INSERT INTO shop.t VALUES (7, 7)",
    "UPDATE shop.t SET v = v + 100 WHERE id <= 3",
    "DELETE FROM shop.t WHERE id = 5",
    "UPDATE primacy.heartbeat SET n = n + 1",
)


async def test_few_row_changes_are_rewound_and_node_follows_again(trio: Trio) -> None:
    async with trio, AsyncExitStack() as servers:
        await servers.enter_async_context(trio[B].engine.serve())
        found = await parted(trio, *LOST)
        assert (found.count, found.own_count, found.obstacle) == (4, 1, "")
        assert found.is_reversible
        assert found.tables == ("`shop`.`t`",)
        saved = Path(found.path)
        assert "BINLOG '" in saved.read_text()
        readable = (saved.parent / "readable.sql").read_text()
        assert "as sent: DELETE FROM shop.t WHERE id = 5" in readable
        assert "UPDATE `shop`.`t`" in readable
        assert saved.parent.stat().st_mode & 0o077 == 0
        writing = asyncio.Event()

        async def write() -> None:
            number = 200
            while not writing.is_set():
                number += 1
                await trio[B].app(f"INSERT INTO shop.t VALUES ({number}, 1)")

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(write())  # The primary takes writes during the comparison.
            await trio[A].engine.rewind(found, B, Epoch(2))
            writing.set()
        seen = await trio[A].engine.observe()
        assert seen.is_cut
        assert not seen.is_torn
        await trio[A].engine.follow(B, Epoch(2), acknowledge=True)
        await trio.caught_up(B, A, C)
        rows_ = await trio[B].sql(TABLE)
        assert await trio[A].sql(TABLE) == rows_
        assert [row["id"] for row in rows_[:5]] == [1, 2, 3, 4, 5]


@pytest.mark.soak
async def test_statements_of_many_events_in_several_files_are_rewound_exactly(trio: Trio) -> None:
    async with trio, trio[B].engine.serve():
        found = await parted(
            trio,
            "UPDATE shop.t SET id = id + 1 WHERE id >= 1000 ORDER BY id DESC",
            "FLUSH LOCAL BINARY LOGS",
            "REPLACE INTO shop.t SELECT seq, -1 FROM shop.seq_3000_to_6000",
            "FLUSH LOCAL BINARY LOGS",
            "DELETE FROM shop.t WHERE id % 3",
            LOST[-1],
            shared="INSERT INTO shop.t SELECT seq, seq FROM shop.seq_1000_to_5000",
        )
        await trio[A].engine.rewind(found, B, Epoch(2))
        assert await trio[A].sql(TABLE) == await trio[B].sql(TABLE)


@pytest.mark.soak
async def test_rewind_ends_with_the_servers_error_if_the_primary_lacks_the_log(trio: Trio) -> None:
    async with trio, trio[B].engine.serve():
        found = await parted(trio, *LOST)
        await trio[B].sql("FLUSH LOCAL BINARY LOGS")
        while len(logs := await trio[B].sql("SHOW BINARY LOGS")) > 1:
            await trio[B].sql(f"PURGE BINARY LOGS TO '{logs[-1]['Log_name']}'")
        with pytest.raises(Conflict, match=r"1236: .*purged"):
            await trio[A].engine.rewind(found, B, Epoch(2))
        assert (await trio[A].engine.observe()).is_torn


@pytest.mark.soak
async def test_compressed_rows_prevent_rewind(trio: Trio) -> None:
    async with trio:
        insert = "INSERT INTO shop.t SELECT seq, seq FROM shop.seq_1000_to_2000"
        compress = "SET GLOBAL log_bin_compress = 1, GLOBAL log_bin_compress_min_len = 10"
        found = await parted(trio, compress, insert, LOST[-1])
        assert "compressed" in found.obstacle


@pytest.mark.soak
async def test_ddl_prevents_rewind(trio: Trio) -> None:
    async with trio:
        found = await parted(trio, "ALTER TABLE shop.t ADD COLUMN w INT", LOST[-1])
        assert found.count == 2
        assert not found.is_reversible
        assert "DDL" in found.obstacle
        assert "ALTER TABLE shop.t" in (Path(found.path).parent / "readable.sql").read_text()
        with pytest.raises(Conflict, match="DDL"):
            await trio[A].engine.rewind(found, B, Epoch(2))
        assert not (await trio[A].engine.observe()).is_torn, "nothing was begun"


@pytest.mark.soak
async def test_compressed_ddl_prevents_rewind(trio: Trio) -> None:
    """`log_bin_compress` logs long DDL as a different event type.

    Rewinding past it would leave a table that no other node has.
    """

    async with trio:
        columns = ", ".join(f"a_name_that_takes_space_{number} INT" for number in range(10))
        compress = "SET GLOBAL log_bin_compress = 1"
        found = await parted(trio, compress, f"CREATE TABLE shop.new ({columns})", *LOST)
        assert found.count == 1 + len(LOST)
        assert "DDL" in found.obstacle
        readable = (Path(found.path).parent / "readable.sql").read_text()
        assert "CREATE TABLE shop.new" in readable


@pytest.mark.soak
async def test_transactions_in_other_gtid_domain_prevent_rewind(trio: Trio) -> None:
    """A rewind would undo only the logged part of the domain, and then request all of it again."""

    async with trio:
        aside = "SET STATEMENT gtid_domain_id = 7 FOR CREATE TABLE shop.aside (id INT)"
        found = await parted(trio, *LOST, shared=aside)
        with pytest.raises(Conflict, match="another gtid_domain_id"):
            await trio[A].engine.rewind(found, B, Epoch(2))
        assert not (await trio[A].engine.observe()).is_torn, "nothing was begun"


@pytest.mark.soak
async def test_cascading_foreign_keys_prevent_rewind(trio: Trio) -> None:
    """Cascaded changes are not logged, so reversing the log would not restore them."""

    async with trio:
        found = await parted(trio, "DELETE FROM shop.t WHERE id = 1", LOST[-1])
        child = (
            "SET STATEMENT sql_log_bin = 0 FOR CREATE TABLE shop.u (id BIGINT, FOREIGN KEY (id)"
            " REFERENCES shop.t (id) ON DELETE CASCADE) ENGINE=InnoDB"
        )
        await trio[A].sql(child)
        with pytest.raises(Conflict, match="foreign keys"):
            await trio[A].engine.rewind(found, B, Epoch(2))


@pytest.mark.soak
async def test_a_rewind_that_does_not_match_the_primary_leaves_a_node_that_must_be_cloned(
    trio: Trio,
) -> None:
    async with trio, AsyncExitStack() as servers:
        await servers.enter_async_context(trio[B].engine.serve())
        found = await parted(trio, *LOST)
        await trio[A].sql("SET STATEMENT sql_log_bin = 0 FOR UPDATE shop.t SET v = 9 WHERE id = 4")
        with pytest.raises(Conflict, match="differ"):
            await trio[A].engine.rewind(found, B, Epoch(2))
        assert (await trio[A].engine.observe()).is_torn
        with pytest.raises(Conflict, match="rewind"):
            await trio[A].engine.follow(B, Epoch(2), acknowledge=False)
        with pytest.raises(Conflict, match="rewind"):
            await trio[A].engine.seal(Epoch(3))
        await trio[A].engine.clone(B, lambda _: None)
        await trio[A].engine.start(as_primary=False)
        assert not (await trio[A].engine.observe()).is_torn
        await trio[A].engine.follow(B, Epoch(2), acknowledge=False)
        await trio.caught_up(B, A)
        assert await trio[A].sql(TABLE) == await trio[B].sql(TABLE)


@pytest.mark.soak
async def test_old_primary_that_missed_two_epochs_diverges_at_the_first(trio: Trio) -> None:
    """Its log ends before the newest epoch begins but has still diverged."""

    async with trio:
        await trio.up(acks=0)
        await trio.caught_up(A, B, C)
        for node in (B, C):
            await trio[node].engine.seal(Epoch(2))
        await trio[A].app("INSERT INTO shop.t VALUES (1, 1)")
        await trio[A].engine.kill()
        second = await trio.lead(B, 2, C, acks=0)
        for number in range(10, 20):
            await trio[B].app(f"INSERT INTO shop.t VALUES ({number}, 1)")
        await trio.caught_up(B, C)
        await trio[B].engine.disable_writes()
        await trio[B].engine.demote()
        third = await trio.lead(C, 3, B, acks=0)
        found = await trio[A].engine.save_diverged(
            [
                Branch(epoch=Epoch(1), node=A, first_sequence=1),
                Branch(epoch=Epoch(2), node=B, first_sequence=second),
                Branch(epoch=Epoch(3), node=C, first_sequence=third),
            ]
        )
        assert (found.count, found.epoch, found.parts_at) == (1, Epoch(2), second)


def spoil(data: Path, *, but_the_last: int) -> None:
    """Corrupt the older binary logs, so that reading them fails."""
    for path in sorted(data.glob("binlog.0*"))[:-but_the_last]:
        path.write_bytes(b"no binary log" * 1000)


@pytest.mark.soak
async def test_binlogs_before_known_common_position_are_not_read(trio: Trio) -> None:
    """This holds for both a diverged old primary and a replica that merely stopped."""

    async with trio:
        await trio.up(acks=0)
        for number in range(1, 4):
            await trio[A].app(f"INSERT INTO shop.t VALUES ({number}, {number})")
            for node in (A, B):
                await trio.caught_up(A, node)
                await trio[node].sql("FLUSH BINARY LOGS")
        await trio.caught_up(A, B, C)
        await trio[A].app("INSERT INTO shop.t VALUES (4, 4)")
        await trio.caught_up(A, B, C)
        for node in (B, C):
            await trio[node].engine.seal(Epoch(2))
        await trio[A].app("INSERT INTO shop.t VALUES (7, 7)")
        await trio[A].sql("FLUSH BINARY LOGS")
        await trio[A].app("INSERT INTO shop.t VALUES (8, 8)")
        await trio[A].engine.kill()
        second = await trio.lead(B, 2, C, acks=0)
        branches = [
            Branch(epoch=Epoch(1), node=A, first_sequence=1),
            Branch(epoch=Epoch(2), node=B, first_sequence=second),
        ]
        spoil(trio[A].settings.layout.data, but_the_last=2)
        found = await trio[A].engine.save_diverged(branches)
        assert (found.count, found.parts_at, found.is_certain) == (2, second, True)
        assert "VALUES (7, 7)" in (Path(found.path).parent / "readable.sql").read_text()

        await trio[B].app("INSERT INTO shop.t VALUES (5, 5)")
        await trio[B].engine.observe()
        await trio[B].engine.kill()
        spoil(trio[B].settings.layout.data, but_the_last=1)
        assert await trio[B].engine.save_diverged(branches) == Diverged()


@pytest.mark.soak
async def test_clone_from_replica_starts_at_its_position(trio: Trio) -> None:
    async with trio, AsyncExitStack() as servers:
        await servers.enter_async_context(trio[C].engine.serve())
        await trio.up()
        await trio[A].app("INSERT INTO shop.t VALUES (1, 1)")
        await trio.caught_up(A, B, C)
        before = (await trio[B].engine.observe()).incarnation
        await trio[B].engine.clone(C, lambda _: None)
        await trio[B].engine.start(as_primary=False)
        await trio[A].app("INSERT INTO shop.t VALUES (2, 2)")
        await trio[B].engine.follow(A, Epoch(1), acknowledge=True)
        await trio.caught_up(A, B)
        assert (await trio[B].engine.observe()).incarnation != before
        assert await trio[B].sql(TABLE) == await trio[A].sql(TABLE)


@pytest.mark.soak
async def test_a_replica_whose_log_has_expired_has_not_diverged(pair: Trio) -> None:
    async with pair:
        await pair.up()
        await pair[B].engine.seal(Epoch(2))
        await pair.lead(A, 2, acks=0)
        await pair[A].sql("INSERT INTO shop.t VALUES (1, 1)")
        await pair[A].sql("FLUSH LOCAL BINARY LOGS")
        while len(logs := await pair[A].sql("SHOW BINARY LOGS")) > 1:
            await pair[A].sql(f"PURGE BINARY LOGS TO '{logs[-1]['Log_name']}'")
        await pair[B].engine.follow(A, Epoch(2), acknowledge=False)
        replication = (await pair[B].until(lambda seen: seen.replication.error)).replication
        assert (replication.is_purged, replication.is_diverged) == (True, False)


@pytest.mark.soak
@pytest.mark.release
@pytest.mark.parametrize("step", ["prepare", "reverse"])
async def test_a_rewind_erases_no_write_that_has_not_been_saved(trio, step, monkeypatch):
    undisturbed = getattr(Rewinder, step)

    async def after_a_write(*arguments):
        await trio[A].sql("INSERT INTO shop.t VALUES (4711, 1)")
        return await undisturbed(*arguments)

    monkeypatch.setattr(Rewinder, step, after_a_write)
    async with trio, trio[B].engine.serve():
        found = await parted(trio, *LOST)
        with pytest.raises(Conflict, match="a client has written on this replica"):
            await trio[A].engine.rewind(found, B, Epoch(2))
        await trio[A].engine.stop()
        first = Branch(epoch=Epoch(1), node=A, first_sequence=1)
        second = Branch(epoch=Epoch(2), node=B, first_sequence=found.parts_at)
        later = await trio[A].engine.save_diverged([first, second])
        assert "(4711, 1)" in Path(later.path).with_name("readable.sql").read_text()


def test_another_tail_that_ends_at_the_same_sequence_gets_a_folder_of_its_own(tmp_path):
    lasts = ["0-11-70", "0-12-70", "0-13-70", "0-11-70", "0-12-70"]
    names = [make_folder(tmp_path / "a-2-70", last).name for last in lasts]
    assert names == ["a-2-70", "a-2-70-2", "a-2-70-3", "a-2-70", "a-2-70-2"]
