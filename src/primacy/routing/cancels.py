"""Decides when a PostgreSQL cancel request may go to its server.

A request that reaches a commit while it waits for replicas makes the commit visible without them.
It is therefore held back while commits are blocked, and dropped if they stay blocked.
"""

import asyncio

from primacy.routing.route import Destination, ToDatabase
from primacy.routing.session import ANSWER_TIMEOUT_S, SessionContext
from primacy.runtime.wait import wait_until

POLL_S = 0.02


async def may_cancel(context: SessionContext, found: Destination) -> bool:
    """Wait until the server's commits complete. Return False if the request should be dropped.

    `found` is the server that is to get the request. The router beside the primary finds out with a
    small commit of its own, the *barrier* of the reply gate. Any other router has only the
    primary's report in the store, which comes late, and never comes from a primary that is cut off.
    `context.hold_s` is how long the router lets a client wait for a database.
    """
    # Only a destination on the primary has an epoch. A replica has no commits that could wait.
    if found.epoch is None:
        return True
    if context.gate is None or not isinstance(found, ToDatabase):
        return await wait_until(
            lambda: not context.view().has_waiting_commits,
            context.clock,
            within_s=context.hold_s,
            every_s=POLL_S,
        )
    try:
        async with asyncio.timeout(max(context.hold_s, ANSWER_TIMEOUT_S)):
            await context.gate.after_barrier()
    except TimeoutError:
        return False
    return True
