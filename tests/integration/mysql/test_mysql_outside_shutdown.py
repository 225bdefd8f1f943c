"""A MySQL primary would confirm waiting commits in a shutdown, so only its agent may begin one."""

import signal

import pytest
from tests.integration.mariadb.conftest import A, C
from tests.integration.mariadb.outside_shutdown import (
    CLEAN_STOPS,
    ending,
    shut_down_while_commits_wait,
)
from tests.integration.mariadb.reconfiguring import warns

from primacy.clock import SystemClock
from primacy.model import Epoch

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]


@pytest.fixture
def pair(trio):
    del trio.nodes[C]
    return trio


@pytest.mark.parametrize(
    ("how", "replica"), [("SIGTERM", "gone"), ("SHUTDOWN", "gone"), ("SIGTERM", "stalled")]
)
async def test_waiting_commits_get_an_error(pair, how, replica):
    async with pair:
        await shut_down_while_commits_wait(pair, how, replica)
    assert ending(pair[A]) == (-signal.SIGKILL, "it began to shut down as the primary")


@pytest.mark.parametrize("check", CLEAN_STOPS)
async def test_a_planned_stop_is_clean(pair, check):
    await check(pair)


async def test_status_says_if_the_guard_cannot_watch_for_a_shutdown(pair):
    async with pair:
        await pair.start(A)
        pair[A].settings.layout.socket.with_name("db.sock.lock").unlink()
        await pair[A].engine.guardian.arm(Epoch(1), SystemClock().now_s() + 600)
        await pair[A].until(warns("a shutdown could confirm commits that no replica has"))
