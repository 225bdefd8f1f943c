"""A primary that someone else shuts down confirms no commit that waits for a replica."""

import pytest
from tests.integration.mariadb.outside_shutdown import shut_down_while_commits_wait

pytestmark = [pytest.mark.soak, pytest.mark.release]


@pytest.mark.parametrize(
    ("how", "replica"),
    [("SIGTERM", "gone"), ("SHUTDOWN", "stalled"), ("SHUTDOWN WAIT FOR ALL SLAVES", "stalled")],
)
async def test_waiting_commits_get_an_error(pair, how, replica):
    async with pair:
        await shut_down_while_commits_wait(pair, how, replica)
