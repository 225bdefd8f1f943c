"""A primary could confirm waiting commits in a shutdown, so only its agent may begin one."""

import signal

import pytest
from tests.integration.mariadb.conftest import A
from tests.integration.mariadb.outside_shutdown import (
    CLEAN_STOPS,
    ending,
    shut_down_while_commits_wait,
)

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
