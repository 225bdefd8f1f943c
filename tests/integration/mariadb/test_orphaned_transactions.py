"""A backup of a replica starts although its applier had a transaction between two steps."""

import asyncio
import shutil

import pytest
from tests.integration.mariadb.comparing import contents, in_one_session
from tests.integration.mariadb.conftest import STEADY, A, B, C, folder_for_all, patient_with_guards

from primacy.engines.mariadb.backup.scratch import ScratchServer
from primacy.engines.mariadb.connection import rows
from primacy.model import Epoch

XA = ("XA START 'own'", "INSERT INTO t VALUES (9, 9)", "XA END 'own'", "XA PREPARE 'own'")
WAITING = (
    "SELECT COUNT(*) FROM information_schema.PROCESSLIST"
    " WHERE STATE = 'Waiting for prior transaction to commit'"
)


@pytest.fixture
def nodes(make_trio):
    with folder_for_all() as root, patient_with_guards():
        yield make_trio(root, further=STEADY)


def restored_state(node, data):
    """Open the copy as a restore does."""
    server = ScratchServer(programs=node.settings.installed, options=(), values={}, configured={})
    with server.running(data) as running:
        prepared = [each["data"] for each in rows(running.sql, "XA RECOVER")]
        return rows(running.sql, "SELECT * FROM shop.t"), prepared


async def test_half_committed_transaction_is_applied_again(nodes, tmp_path):
    async with nodes:
        await nodes.up()
        await nodes[A].app("INSERT INTO shop.t VALUES (1, 0)")
        await in_one_session(nodes[A], *XA)
        await nodes.caught_up(A, B)
        reader = nodes[B].session()
        for statement in ("BEGIN", "SELECT * FROM shop.t WHERE id = 1 FOR UPDATE"):
            await reader.run(lambda it, text=statement: rows(it, text), within_s=60)
        await nodes[A].app("UPDATE shop.t SET v = 1 WHERE id = 1")
        await nodes[A].app("INSERT INTO shop.t VALUES (2, 0)")
        async with asyncio.timeout(60):
            while not await nodes[B].number(WAITING):
                await asyncio.sleep(0.05)
        async with nodes[B].engine.serve():
            await nodes[C].engine.clone(B, lambda _: None)
        reader.reset()
        copy = shutil.copytree(nodes[C].settings.layout.data, tmp_path / "data")

        await nodes[C].engine.start(as_primary=True)
        assert "Found 1 prepared" in nodes[C].settings.layout.server_log.read_text()
        await nodes[C].engine.follow(A, Epoch(1), acknowledge=False)
        await nodes[A].sql("XA COMMIT 'own'")
        await nodes.caught_up(A, C)
        assert await nodes[C].number("SELECT COUNT(*) FROM shop.t") == 3
        assert await contents(nodes[C]) == await contents(nodes[A])

        table, prepared = await asyncio.to_thread(restored_state, nodes[C], copy)
        assert table == [{"id": 1, "v": 0}]
        assert prepared in (["own"], [b"own"])
