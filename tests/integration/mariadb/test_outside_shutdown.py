"""A primary could confirm waiting commits in a shutdown, so only its agent may begin one."""

import asyncio
import signal

import pytest
from tests.integration.mariadb.conftest import A, B
from tests.integration.mariadb.outside_shutdown import (
    CLEAN_STOPS,
    ending,
    guarded_primary,
    shut_down_while_commits_wait,
)

from primacy.errors import PrimacyError

pytestmark = [pytest.mark.soak, pytest.mark.release]


@pytest.mark.parametrize(
    ("how", "replica"),
    [("SIGTERM", "gone"), ("SHUTDOWN", "stalled"), ("SHUTDOWN WAIT FOR ALL SLAVES", "stalled")],
)
async def test_waiting_commits_get_an_error(pair, how, replica):
    async with pair:
        await shut_down_while_commits_wait(pair, how, replica)
    assert ending(pair[A]) == (-signal.SIGKILL, "it began to shut down as the primary")


@pytest.mark.parametrize("check", CLEAN_STOPS)
async def test_a_planned_stop_is_clean(pair, check):
    await check(pair)


async def test_a_planned_stop_kills_a_primary_on_which_a_privileged_commit_waits(pair):
    async with pair:
        await guarded_primary(pair)
        await pair[A].engine.exclude(B)
        await pair[A].sql("SET GLOBAL read_only = ON")
        commit = asyncio.create_task(pair[A].sql("INSERT INTO shop.t VALUES (1, 1)"))
        await pair[A].until(lambda seen: seen.sending.waiting_commits > 0)
        await pair[A].engine.stop()
        with pytest.raises(PrimacyError):
            await commit
    assert ending(pair[A])[0] == -signal.SIGKILL
