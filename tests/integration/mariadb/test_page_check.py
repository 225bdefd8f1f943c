"""The check of a node's tablespaces, on files that a real server has written."""

import asyncio

import pytest
from tests.integration.mariadb.conftest import A, B

from primacy.engines.damage import DamagedCopy

PAGE_BYTES = 16384


async def damage_found(node, path):
    """Put a complaint into the server's log, and return the result of the check that follows."""
    node.events.clear()
    tasks = [asyncio.create_task(node.engine.damage.watch_log())]
    tasks.append(asyncio.create_task(node.engine.damage.run()))
    try:
        await asyncio.sleep(0)
        with node.settings.layout.server_log.open("a") as log:
            log.write(f"Failed to read page 0 from file '{path}'\n")
        async with asyncio.timeout(60):
            while len(node.events) < 2:
                await asyncio.sleep(0.01)
    finally:
        for task in tasks:
            task.cancel()
    return node.events[-1].fields["damage"]


async def test_a_tablespace_whose_first_page_is_not_written_yet_is_not_damaged(trio):
    async with trio:
        await trio.start(A)
        await trio[A].engine.stop()
        node, data = trio[A], trio[A].settings.layout.data
        content = bytearray((data / "mysql/innodb_table_stats.ibd").read_bytes())
        new = data / "mysql/new.ibd"

        new.write_bytes(bytes(PAGE_BYTES) + content[PAGE_BYTES:])
        assert await damage_found(node, "./mysql/other.ibd") == ""
        assert "page 1 of mysql/new.ibd" in await damage_found(node, "./mysql/new.ibd")

        content[3 * PAGE_BYTES + 200] ^= 1
        new.write_bytes(content)
        assert "page 3 of mysql/new.ibd" in await damage_found(node, "./mysql/other.ibd")


@pytest.mark.soak
@pytest.mark.release
async def test_a_clone_that_meets_a_damaged_page_names_its_file_and_none_of_its_rows(pair):
    async with pair, pair[A].engine.serve():
        await pair.up()
        await pair[A].sql("CREATE TABLE shop.full AS SELECT REPEAT('secret', 1000) AS v")
        await pair[A].sql("INSERT INTO shop.full SELECT * FROM shop.full")
        await pair[A].engine.stop()
        with (pair[A].settings.layout.data / "shop/full.ibd").open("r+b") as pages:
            pages.seek(3 * PAGE_BYTES + 200)
            pages.write(b"damage")
        await pair[A].engine.start(as_primary=True)
        with pytest.raises(DamagedCopy, match=r"shop/full\.ibd seems to be corrupted") as raised:
            await pair[B].engine.clone(A, lambda _: None)
        assert "secret" not in raised.value.what
