"""Shuts a primary down behind its agent's back."""

import asyncio
import signal
from contextlib import suppress

from tests.freezing import freeze
from tests.integration.mariadb.conftest import ANSWERED_WITHIN_S, A, B

from primacy.clock import SystemClock
from primacy.errors import PrimacyError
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


async def shut_down_while_commits_wait(pair, how, replica):
    """No agent is connected to the guard by then."""
    primary = pair[A]
    guardian = await guarded_primary(pair)
    if replica == "gone":
        await pair[B].engine.kill()
        await primary.engine.exclude(B)
    else:
        await freeze(pair[B].pid)
    inserts = [f"INSERT INTO shop.t VALUES ({key}, 1)" for key in range(CLIENTS)]
    commits = asyncio.gather(*map(primary.app, inserts), return_exceptions=True)
    await primary.until(lambda seen: seen.sending.waiting_commits > 0)
    async with asyncio.timeout(ANSWERED_WITHIN_S):
        while await primary.number(RUNNING_INSERTS) < CLIENTS:
            await asyncio.sleep(0.01)
    guardian.detach()
    primary.restart_agent()
    try:
        if how == "SIGTERM":
            primary.signal_server(signal.SIGTERM)
        else:
            with suppress(PrimacyError):
                await primary.sql(how)
        outcomes = await asyncio.wait_for(commits, ANSWERED_WITHIN_S)
    finally:
        with suppress(PrimacyError):
            await primary.engine.attach()  # The fixture kills whatever is left.
    assert [each for each in outcomes if not isinstance(each, PrimacyError)] == []
