"""Report in the store when this router cannot connect to the router on the primary's host."""

import asyncio
import contextlib

from primacy.coordination.api import Put, Store, Txn
from primacy.errors import PrimacyError
from primacy.replication.records import ROUTERS_PREFIX
from primacy.routing.session import CONNECT_TIMEOUT_S, SessionContext

PROBE_EVERY_S = 2.0
FAILURES_REPORTED = 4
"""Consecutive failures, so that a router that is restarting is not reported."""

REPORT_TTL_S = 6.0
"""A report disappears this long after the last failed probe."""


class _Probe(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


async def watch_primary(context: SessionContext, store: Store) -> None:
    """Probe until cancelled."""
    failures = 0
    while True:
        await context.clock.sleep(PROBE_EVERY_S)
        primary = context.view().primary
        problem = await _probe(context)
        failures = failures + 1 if problem and context.view().primary == primary else 0
        if failures >= FAILURES_REPORTED:
            with contextlib.suppress(PrimacyError):
                lease = await store.grant(REPORT_TTL_S)
                put = Put(ROUTERS_PREFIX + context.here, problem.encode(), lease.lease)
                await store.txn(Txn(then=(put,)))


async def _probe(context: SessionContext) -> str:
    primary = context.view().primary
    if primary is None or primary.node == context.here:
        return ""
    problem = f"{context.here}: its router cannot reach the primary {primary.node}"
    if (address := context.peer_addresses.get(primary.node)) is None:
        return f"{problem}, which is not in its configuration"
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            await context.network.connect(address, _Probe())
    except OSError as error:
        return f"{problem} at {address}: {str(error) or 'timed out'}"
    return ""
