"""Whether this router can reach the primary, and for how long it has been unable to.

The router on the primary's host is probed with a connection that is half-closed at once. The kernel
accepts it, but only that router's event loop closes it. Routers of all releases do so.

There are two results. `problem` says that the probes keep failing, and is reported to `status`.
`outage` also covers the lack of any known primary, once it has lasted longer than a client would
wait. A router may consist of several processes, its *siblings*.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from primacy.clock import Clock
from primacy.coordination.api import Put, Store, Txn
from primacy.errors import PrimacyError
from primacy.model import NodeId
from primacy.replication.records import PrimaryRecord
from primacy.routing.link import Link
from primacy.routing.route import is_confirmed, why_no_primary
from primacy.routing.session import CONNECT_TIMEOUT_S, SessionContext

PROBE_EVERY_S = 2.0
PROBE_AGAIN_S = 0.5
"""The pause after a failed probe."""
ANSWER_WITHIN_S = 5.0
UNREACHABLE_AFTER_S = 8.0
"""Probes must fail for this long, so that a router that is restarting or busy does not count."""

REPORT_TTL_S = 6.0
"""A report disappears this long after the problem."""


class Reachability:
    """Tracks the probes, and for how long there has been no primary.

    Times are on the event loop's clock. An empty string means that there is no problem. `hold_s` is
    how long the router lets a client wait for a database.
    """

    def __init__(self, context: SessionContext) -> None:
        self._context = context
        self._unknown_since_s: float | None = None
        """Since when the router has known of no primary, except in a new or upgrading cluster."""
        self._probed: PrimaryRecord | None = None
        self._failure = ""
        self._failing_since_s = 0.0

    def note_view(self) -> None:
        """Call this whenever the view has changed or aged."""
        context, view = self._context, self._context.view()
        is_current = is_confirmed(view, context.policy, now_s=context.clock.boottime_s())
        # A cluster has no durability record until its first primary has opened.
        is_planned = view.is_upgrading or view.durability is None
        if is_current and (view.primary is not None or is_planned):
            self._unknown_since_s = None
        elif self._unknown_since_s is None:
            self._unknown_since_s = _now_s()

    def outage(self) -> str:
        """Return the reason if the primary has been out of reach for longer than `hold_s`."""
        context = self._context
        if self._unknown_since_s is not None and _now_s() - self._unknown_since_s > context.hold_s:
            return why_no_primary(context.view(), context.policy, now_s=context.clock.boottime_s())
        return self.problem(context.hold_s)

    def problem(self, at_least_s: float = 0.0) -> str:
        """Describe a lasting failure of the probes, unless the primary has answered a client."""
        primary = self._context.view().primary
        if not self._failure or primary is None or primary != self._probed:
            return ""
        # Count from the last time that the primary answered a client, if that is later.
        since_s = max(self._failing_since_s, self._context.pacers[primary.node].answered_at_s)
        return self._failure if _now_s() - since_s > max(at_least_s, UNREACHABLE_AFTER_S) else ""

    async def probe(self) -> None:
        """Probe until cancelled.

        In a router with several processes, the others probe only after a probe of the first has
        failed.
        """
        siblings = self._context.siblings
        while True:
            await self._context.clock.sleep(PROBE_AGAIN_S if self._failure else PROBE_EVERY_S)
            if not (siblings.is_first or siblings.slots[0].is_cut_off or self._failure):
                continue
            primary, began_s = self._context.view().primary, _now_s()
            failure = "" if primary is None else await _probe(self._context, primary.node)
            if not self._failure or primary != self._probed:
                self._failing_since_s = began_s
            self._probed, self._failure = primary, failure
            siblings.own.is_cut_off = bool(failure)


async def report_problem(store: Store, clock: Clock, key: str, describe: Callable[[], str]) -> None:
    """Keep a problem's description in the store for `status` while it lasts, until cancelled."""
    while True:
        await clock.sleep(PROBE_EVERY_S)
        if describe():
            with suppress(PrimacyError):
                lease = await store.grant(REPORT_TTL_S)
                if problem := describe():  # The store may have taken long.
                    await store.txn(Txn(then=(Put(key, problem.encode(), lease.lease),)))


def _now_s() -> float:
    return asyncio.get_running_loop().time()


async def _probe(context: SessionContext, primary: NodeId) -> str:
    """Return why the router on the primary's host cannot be reached, or an empty string."""
    if primary == context.here:
        return ""
    problem = f"{context.here}: its router cannot reach the primary {primary}"
    if (address := context.peer_addresses.get(primary)) is None:
        return f"{problem}, which is not in its configuration"
    link = Link(lambda: None, None)
    limit = asyncio.timeout(ANSWER_WITHIN_S)
    try:
        async with limit:
            await context.network.connect(address, link, tcp_s=CONNECT_TIMEOUT_S)
            link.end_writing()
            # Any data, or the other router's closing of the connection, shows that it is alive.
            if not link.is_gone:
                await link.wait()
    except OSError as error:
        if limit.expired():
            return f"{problem} at {address}: it accepts connections and does not answer"
        return f"{problem} at {address}: {str(error) or 'timed out'}"
    finally:
        link.close()
    return ""
