"""Waits for the archive of a local cluster, when the cluster starts and before it stops."""

import asyncio
from contextlib import closing, suppress

from primacy.backup.state import read_state, request_log
from primacy.clock import SystemClock
from primacy.config import Config
from primacy.coordination.api import Store
from primacy.coordination.records import read
from primacy.engines.mariadb.settings import Layout
from primacy.engines.seed import Report
from primacy.errors import PrimacyError
from primacy.node.store.access import store_of
from primacy.replication.records import PRIMARY_KEY, PrimaryRecord

POLL_S = 0.1
ERROR_TIMEOUT_S = 15.0
"""The wait ends early once the archiver has been failing for this long."""


async def wait_for_archive(config: Config, timeout_s: float, progress: Report) -> str:
    """Wait until everything acknowledged so far can be restored, or return why it cannot."""
    if not config.backup.url:
        return ""
    clock = SystemClock()
    reason = "the result of a schema change has not been checked"
    last_round_s = None
    with suppress(TimeoutError):
        async with store_of(config) as store, asyncio.timeout(timeout_s):
            await _wait_for_checks(config, store)
            reason = "the archive has not caught up"
            began_s = last_healthy_s = clock.wall_s()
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


async def _wait_for_checks(config: Config, store: Store) -> None:
    """A restore needs the check of each statement, which may follow a direct client's reply.

    Only MariaDB and MySQL have this socket.
    """
    with suppress(PrimacyError, OSError):
        primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
        if primary is not None:
            socket = Layout(config.state_dir(primary.node)).checks_socket
            reader, writer = await asyncio.open_unix_connection(socket)
            with closing(writer):
                writer.write(bytes(4))
                await reader.read(1)
