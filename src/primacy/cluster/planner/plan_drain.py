"""Delays a planned stop until routers have moved their sessions away.

Every routed connection passes the router on its database's host, so only that router reports. The
wait has a deadline and safety does not depend on it: a session that is still there is ended.

A request is identified by its revision in the store. A router writes that number to `store.drained`
once its sessions have left. Before a switchover begins, it writes the negated number while idle
sessions are still leaving and it wants more time.
"""

from collections.abc import Iterable

from primacy.cluster.actions import Plan, wait
from primacy.cluster.policy import Policy
from primacy.cluster.view import StoreView, View
from primacy.model import NodeId, Revision


def plan_drain(
    view: View, policy: Policy, nodes: Iterable[NodeId], request: Revision, waited_s: float
) -> Plan | None:
    """Wait for the routers of `nodes`, or return None if the request can go ahead.

    `waited_s` is the age of the request, which waits for at most `policy.drain_s`.
    """
    busy = _unreported(view, nodes, request)
    reason = f"open transactions on {busy} may finish first"
    return _wait(reason, policy.drain_s - waited_s) if busy and policy.drain_s else None


def plan_departures(view: View, policy: Policy, target: NodeId) -> Plan | None:
    """Let idle sessions leave before a switchover begins, so that they do not prolong its pause.

    A router has at most `drain_s` to report. One that asks for more time has `departures_s`.
    """
    store, nodes = view.store, (view.node, target)
    busy = _unreported(view, nodes, store.switchover_mod)
    if not busy or not policy.drain_s:
        return None
    report_s = min(policy.drain_s, store.switchover.departures_s) if store.switchover else 0.0
    left_s = max(report_s - store.switchover_for_s, departures_left_s(store))
    return _wait(f"idle sessions leave {busy} first", left_s)


def departures_left_s(store: StoreView) -> float:
    """Return for how much longer a router that sees idle sessions leave may delay a switchover."""
    if store.switchover is None or -store.switchover_mod not in store.drained.values():
        return 0.0
    return max(0.0, store.switchover.departures_s - store.switchover_for_s)


def _unreported(view: View, nodes: Iterable[NodeId], request: Revision) -> str:
    """Name the nodes whose routers are not ready for the request, or return an empty string."""
    return " and ".join(node for node in nodes if view.store.drained.get(node) != request)


def _wait(reason: str, left_s: float) -> Plan | None:
    return wait(reason, look_again_s=left_s) if left_s > 0 else None
