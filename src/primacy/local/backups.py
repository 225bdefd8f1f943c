"""Waits for the archive of a local cluster, when the cluster starts and before it stops."""

import asyncio
from contextlib import suppress

from primacy.backup.state import read_state, request_log
from primacy.clock import SystemClock
from primacy.config import Config
from primacy.engines.seed import Report
from primacy.errors import PrimacyError
from primacy.node.store.access import store_of

POLL_S = 0.1
ERROR_TIMEOUT_S = 15.0
"""The wait ends early once the archiver has been failing for this long."""


async def wait_for_archive(config: Config, timeout_s: float, progress: Report) -> str:
    """Wait until everything acknowledged so far can be restored, or return why it cannot."""
    if not config.backup.url:
        return ""
    clock = SystemClock()
    reason = "the archive has not caught up"
    began_s = last_healthy_s = clock.wall_s()
    last_round_s = None
    with suppress(TimeoutError):
        async with store_of(config) as store, asyncio.timeout(timeout_s):
            while clock.wall_s() - last_healthy_s < ERROR_TIMEOUT_S:
                state = None
                with suppress(PrimacyError):
                    state = await read_state(store)
                # The archive must have had everything acknowledged, and a restore must reach it.
                reached_s = min(state.current_at_s, state.recoverable_to_s or 0) if state else 0
                if reached_s >= began_s:
                    return ""
                # After each round of the archiver, ask again for the log that it holds back when
                # idle.
                if state and state.current_at_s != last_round_s:
                    last_round_s = state.current_at_s
                    with suppress(PrimacyError):
                        await request_log(store)
                if state and state.error:
                    reason = state.error
                else:
                    last_healthy_s = clock.wall_s()
                progress(reason)
                await clock.sleep(POLL_S)
    return reason
