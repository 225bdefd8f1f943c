"""A copy of a replica that applies transactions in parallel has the position of its data."""

import pytest
from tests.integration.mariadb.conftest import A, B, C

SLOW_GROUPS = "SET GLOBAL binlog_commit_wait_count = 99, GLOBAL binlog_commit_wait_usec = 200000"
INSERTS = "FOR id IN 1..1500 DO INSERT INTO shop.t VALUES (id, 0); END FOR"


@pytest.mark.soak
async def test_a_group_that_commits_as_the_backup_ends_is_counted(trio):
    async with trio, trio[B].engine.serve():
        await trio.up()
        await trio.caught_up(A, B, C)
        before = (await trio[A].engine.observe()).applied.sequence
        await trio[B].sql(SLOW_GROUPS)
        await trio[A].sql(INSERTS, within_s=60)
        await trio[C].engine.clone(B, lambda _: None)
        await trio[C].engine.start(as_primary=True)
        count = await trio[C].number("SELECT count(*) FROM shop.t")
        assert 0 < count < 1500
        assert (await trio[C].engine.observe()).applied.sequence == before + count
