"""A dump of all databases that is loaded into the cluster it came from, or into another one."""

import pytest
from tests.integration.mariadb.client_programs import program
from tests.integration.mariadb.conftest import A, B, C, Trio

from primacy.engines.api import ServerState
from primacy.engines.mariadb import heartbeat
from primacy.errors import Conflict
from primacy.model import NodeId

pytestmark = pytest.mark.soak


async def hand_over(trio: Trio, old: NodeId, new: NodeId, epoch: int) -> None:
    end = await trio[old].engine.disable_writes()
    await trio[new].until(lambda seen: seen.applied.sequence >= end)
    await trio[old].engine.demote()
    await trio.lead(new, epoch, old, C)


async def test_epoch_history_survives_loading_older_dump(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeat, "RESTORED_AFTER_S", 0.0)

    async with trio:
        await trio.up()
        dump = program(trio[A], "mariadb-dump", "--all-databases", "--single-transaction")
        await hand_over(trio, A, B, 2)
        await trio[B].app("INSERT INTO shop.t VALUES (1, 1)")
        await hand_over(trio, B, A, 3)
        await trio.caught_up(A, B, C)
        program(trio[A], "mariadb", text=dump)
        await trio.caught_up(A, B, C)
        for node in trio.nodes.values():
            seen = await node.engine.observe()
            assert seen.received.epoch == 3
            assert not seen.is_errant
        with pytest.raises(Conflict, match="epochs is overwritten"):
            await trio[A].engine.beat()
        await trio[A].engine.beat()
        await trio.caught_up(A, B, C)
        for node in trio.nodes.values():
            assert await node.number("SELECT SUM(epoch) FROM primacy.epochs") == 1 + 2 + 3


async def test_epoch_history_from_foreign_dump_is_discarded(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A foreign epoch in the tables or the node state would corrupt the node's rank for good."""
    monkeypatch.setattr(heartbeat, "RESTORED_AFTER_S", 0.0)

    async with trio:
        await trio.up()
        await trio[A].engine.beat()
        await trio[A].sql("REPLACE INTO primacy.epochs VALUES (1, 'x', 7), (40, 'y', 1)")
        seen = await trio[A].engine.observe()
        assert (seen.received.epoch, seen.is_errant) == (1, False)
        with pytest.raises(Conflict, match="epochs is overwritten"):
            await trio[A].engine.beat()
        await trio[A].engine.beat()
        await trio.caught_up(A, B, C)
        for node in trio.nodes.values():
            epochs = await node.sql("SELECT epoch, node FROM primacy.epochs")
            assert epochs == [{"epoch": 1, "node": "a"}]
            await node.until(lambda seen: seen.received.epoch == 1 and not seen.is_errant)


async def test_agent_accounts_are_restored_after_foreign_dump(trio: Trio) -> None:
    """A restart recreates the accounts, and excluded replicas stay excluded."""

    async with trio:
        await trio.up()
        await trio[B].engine.exclude(C)
        for table in ("global_priv", "db", "tables_priv"):
            who = "User LIKE 'primacy%' AND User <> 'primacy_repl_c'"
            await trio[A].sql(f"DELETE FROM mysql.{table} WHERE {who}")
        await trio.caught_up(A, B, C)
        for node in (A, B):
            await trio[node].engine.kill()
            await trio[node].engine.start(as_primary=True)
            assert (await trio[node].engine.observe()).state is ServerState.RUNNING
            assert await trio[node].number("SELECT COUNT(*) FROM mysql.global_priv") > 0
        assert (await trio[B].engine.observe()).sending.excluded == {C}
        assert not (await trio[B].engine.observe()).is_errant
        await trio.lead(B, 2, A, C)
        await trio.caught_up(B, A, C)
