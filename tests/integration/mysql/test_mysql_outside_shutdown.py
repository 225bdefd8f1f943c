"""A MySQL primary would confirm waiting commits in a shutdown, so only its agent may begin one."""

import json
import signal

import pytest
from tests.integration.mariadb.conftest import A, C
from tests.integration.mariadb.outside_shutdown import guarded_primary, shut_down_while_commits_wait
from tests.integration.mariadb.reconfiguring import warns

from primacy.clock import SystemClock
from primacy.engines.api import ServerState
from primacy.local.processes import stop_node
from primacy.model import Epoch

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]


@pytest.fixture
def pair(trio):
    del trio.nodes[C]
    return trio


def ending(node):
    status = json.loads((node.settings.layout.guard / "guard.json").read_bytes())
    return status["exit_code"], status["why_killed"]


@pytest.mark.parametrize(
    ("how", "replica"), [("SIGTERM", "gone"), ("SHUTDOWN", "gone"), ("SIGTERM", "stalled")]
)
async def test_waiting_commits_get_an_error(pair, how, replica):
    async with pair:
        await shut_down_while_commits_wait(pair, how, replica)
    assert ending(pair[A]) == (-signal.SIGKILL, "it began to shut down as the primary")


async def test_the_agent_stops_a_primary_cleanly(pair):
    async with pair:
        await guarded_primary(pair)
        await pair[A].engine.stop()
    assert ending(pair[A]) == (0, "")


async def test_stopping_a_node_without_its_agent_is_clean(pair):
    root = pair[A].settings.state_dir
    async with pair:
        await guarded_primary(pair)
        await stop_node(root, A, root / "primacy.toml", SystemClock())
    assert ending(pair[A])[0] == 0


async def test_anyone_can_stop_a_demoted_primary_cleanly(pair):
    async with pair:
        guardian = await guarded_primary(pair)
        await pair[A].engine.disable_writes()
        await pair[A].engine.demote()
        await guardian.close(Epoch(1))
        pair[A].signal_server(signal.SIGTERM)
        await pair[A].until(lambda seen: seen.state is ServerState.STOPPED)
        await guardian.gone()
    assert ending(pair[A]) == (0, "")


async def test_status_says_if_the_guard_cannot_watch_for_a_shutdown(pair):
    async with pair:
        await pair.start(A)
        pair[A].settings.layout.socket.with_name("db.sock.lock").unlink()
        await pair[A].engine.guardian.arm(Epoch(1), SystemClock().now_s() + 600)
        await pair[A].until(warns("a shutdown could confirm commits that no replica has"))
