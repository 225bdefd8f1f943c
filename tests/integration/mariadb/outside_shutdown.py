"""Shuts a MariaDB or MySQL primary down, behind its agent's back or in a planned way."""

import asyncio
import json
import signal
import subprocess
from contextlib import suppress

from tests import servers
from tests.freezing import freeze
from tests.integration.mariadb.conftest import ANSWERED_WITHIN_S, A, B

from primacy.clock import SystemClock
from primacy.engines.api import ServerState
from primacy.engines.mariadb.accounts import Login
from primacy.engines.mariadb.connection import rows
from primacy.errors import PrimacyError
from primacy.local.processes import stop_node
from primacy.model import Epoch

CLIENTS = 4
LEASE_S = 600.0
RUNNING_INSERTS = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE INFO LIKE 'INSERT%'"


async def guarded_primary(nodes):
    await nodes.up()
    guardian = nodes[A].engine.guardian
    await guardian.arm(Epoch(1), SystemClock().now_s() + LEASE_S)
    await guardian.open(Epoch(1))
    return guardian


def ending(node):
    status = json.loads((node.settings.layout.guard / "guard.json").read_bytes())
    if why := status["why_killed"]:
        log = (node.settings.layout.guard / "guard.log").read_text()
        assert f"Z guard: killed the database: {why}\n" in log
    return status["exit_code"], why


async def run_in(session, statement):
    return await session.run(lambda it: rows(it, statement), within_s=ANSWERED_WITHIN_S)


async def slow_down_disconnections(pid):
    """Pause the server's main thread before each session that it ends, as a busy machine can."""
    argv = [servers.program("strace", "strace"), f"-p{pid}", "-o/dev/null"]
    argv += ["--trace=shutdown", "--inject=shutdown:delay_enter=100ms"]
    tracer = await asyncio.create_subprocess_exec(*argv, stderr=subprocess.PIPE)
    assert b"attached" in await tracer.stderr.readline()
    return tracer


async def shut_down_while_commits_wait(pair, how, replica):
    """No agent is connected to the guard by then."""
    primary = pair[A]
    guardian = await guarded_primary(pair)
    if replica == "gone":
        await pair[B].engine.kill()
        await primary.engine.exclude(B)
    else:
        await freeze(pair[B].pid)
    if primary.settings.dialect.engine == "mariadb":
        # The newest session, which a shutdown ends first, then waits on behalf of all the others.
        await primary.sql(f"SET GLOBAL binlog_commit_wait_count = {CLIENTS}")
        await primary.sql("SET GLOBAL binlog_commit_wait_usec = 10000000")
    sessions, inserts = [primary.session(Login("app", "app")) for _ in range(CLIENTS)], []
    for each in sessions:
        await run_in(each, "DO 0")
    async with asyncio.timeout(ANSWERED_WITHIN_S):
        for key, each in enumerate(reversed(sessions)):
            inserts += [asyncio.create_task(run_in(each, f"INSERT INTO shop.t VALUES ({key}, 1)"))]
            while await primary.number(RUNNING_INSERTS) <= key:
                await asyncio.sleep(0.01)
    commits = asyncio.gather(*inserts, return_exceptions=True)
    await primary.until(lambda seen: seen.sending.waiting_commits > 0)
    guardian.detach()
    tracer = await slow_down_disconnections(primary.pid)
    primary.restart_agent()
    try:
        if how == "SIGTERM":
            primary.signal_server(signal.SIGTERM)
        else:
            with suppress(PrimacyError):
                await primary.sql(how)
        outcomes = await asyncio.wait_for(commits, ANSWERED_WITHIN_S)
    finally:
        with suppress(ProcessLookupError):
            tracer.kill()
        await tracer.wait()
        with suppress(PrimacyError):
            await primary.engine.attach()  # The fixture kills whatever is left.
    assert all(isinstance(each, PrimacyError) for each in outcomes), outcomes


async def stop_through_the_agent(pair):
    async with pair:
        await guarded_primary(pair)
        await pair[A].engine.stop()
    assert ending(pair[A]) == (0, "")


async def stop_without_the_agent(pair):
    root = pair[A].settings.state_dir
    async with pair:
        await guarded_primary(pair)
        await stop_node(root, A, root / "primacy.toml", SystemClock())
    # The guard may be ended before it has recorded the server's exit code.
    last_lines = pair[A].settings.layout.server_log.read_text().splitlines()[-3:]
    assert "Shutdown complete" in "".join(last_lines), last_lines


async def stop_after_a_demotion(pair):
    async with pair:
        guardian = await guarded_primary(pair)
        await pair[A].engine.disable_writes()
        await pair[A].engine.demote()
        await guardian.close(Epoch(1))
        pair[A].signal_server(signal.SIGTERM)
        await pair[A].until(lambda seen: seen.state is ServerState.STOPPED)
        await guardian.gone()
    assert ending(pair[A]) == (0, "")


CLEAN_STOPS = (stop_through_the_agent, stop_without_the_agent, stop_after_a_demotion)
"""Each of these stops a primary, and asserts that its server was not killed."""
