"""Choose the destination of a connection from the router's view. No I/O.

Read-write connections go to the primary, through the router on its host. Read-only connections go
to a replica within the lag limit, preferably on the local node, then in its location. If no node
is suitable, the connection waits.

A forwarded connection is never forwarded again, and nothing goes to the primary while the view is
older than one lease. A node whose data is known to be wrong is *barred*: it gets no connections and
loses those that it has, even if no other node can take them.

In session mode, a planned stop begins with a *drain*: open transactions finish, new ones are held,
and the sessions leave the server. The functions here also say which nodes are being drained, and
when an established connection has to be closed.

A field of the view that ends in `_mod` is the store revision of a request, and identifies it. A
*heartbeat* is a small write that the primary makes regularly, so its age on a replica shows the
lag. An epoch is *open* once its primary can accept writes.

A `Seen` is a node's last status with the time at which this router received it. The view is
*confirmed* while the store has answered within one lease. A node's *location* is its `site`.
"""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from enum import Enum
from typing import assert_never

from primacy.codes import FindingCode
from primacy.model import Epoch, NodeId, Revision
from primacy.replication.suspicion import refusal_by
from primacy.routing.view import RouterView, Seen

SWITCHOVER_HOLD_S = 5.0
"""How long a switchover pauses clients, beyond the time for draining.

The pause is renewed whenever the primary reports that it has disabled writes for the switchover.
"""

DRAIN_HOLD_S, DRAIN_RESUME_S = 0.75, 0.5
"""In the first half of a drain that does not finish, holding and resuming alternate.

An open transaction may be waiting for one that is held, in the application or through a lock.
"""

STALLED_AFTER_S = 60.0
"""A broken replica's readers are disconnected after this long without a heartbeat.

A replica that merely lags keeps them, since a long query may be the cause.
"""

FAILOVER_TTLS = 2.0
"""After this many leases without a heartbeat, readers are admitted without a primary.

Until then they wait for the failover, because the elected node disconnects its readers.
"""

NO_NODES: frozenset[NodeId] = frozenset()


class Intent(Enum):
    """The access that a client requested by its choice of port."""

    RW = "rw"
    RO = "ro"


@dataclass(frozen=True, slots=True, kw_only=True)
class RoutePolicy:
    """The configured routing rules."""

    ttl_s: float
    """The primary's lease TTL. Read-write routing stops if the view is unconfirmed this long."""
    lag_max_transactions: int = 1000
    lag_max_s: float = 5.0
    ro_to_primary: bool = True
    """Whether reads may go to the primary if no replica is within the lag limits."""
    status_age_max_s: float = 15.0
    """A node whose status is older than this gets no new read-only connections."""
    sites: Mapping[NodeId, str] = field(default_factory=dict)
    purposes: Mapping[NodeId, str] = field(default_factory=dict)
    """The nodes that are set aside for a purpose, and get no connections from a router."""
    are_sites_distant: bool = False
    """Whether a primary in this location is a better place to read than a replica elsewhere."""
    drain_s: float = 0.0
    """How long a planned stop waits for sessions to leave a server. 0 outside session mode."""
    refuses_unreplicated: bool = False
    """Whether session mode refuses the statements whose harm to replicas cannot be repaired."""
    refuses_replacement: bool = False
    """Whether it refuses MariaDB's `CREATE OR REPLACE TABLE ... SELECT`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Question:
    """The routing request for one connection."""

    here: NodeId
    intent: Intent
    is_forwarded: bool = False
    """Whether another router sent it. If so, it can go only to the local database."""
    asked_epoch: Epoch = Epoch(0)
    """The epoch that the sending router knew."""
    turn: int = 0
    """A counter for choosing replicas in round-robin order."""
    avoid: Set[NodeId] = NO_NODES
    """Nodes that failed to answer this connection. They are retried only as a last resort."""
    is_auxiliary: bool = False
    """It is a router's own brief request, which may go to a server that is being drained."""


@dataclass(frozen=True, slots=True)
class ToDatabase:
    """Route to the local database. With an epoch, the deadline page must permit each response."""

    node: NodeId
    epoch: Epoch | None


@dataclass(frozen=True, slots=True)
class ToPeer:
    """Route to the peer port of `node`'s router. `epoch` is set if `node` is the primary."""

    node: NodeId
    epoch: Epoch | None


@dataclass(frozen=True, slots=True)
class Hold:
    """No node is suitable now, so wait for the view to change."""

    reason: str


@dataclass(frozen=True, slots=True)
class Refuse:
    """Refuse the connection, because waiting would not help."""

    reason: str


Destination = ToDatabase | ToPeer
Route = Destination | Hold | Refuse


def route(question: Question, view: RouterView, policy: RoutePolicy, *, now_s: float) -> Route:
    match question.intent:
        case Intent.RW:
            found = _to_primary(question, view, policy, now_s=now_s)
            # A forwarded connection may be a reader's, and its own router has already decided.
            is_exempt = question.is_forwarded or question.is_auxiliary or isinstance(found, Hold)
            if not is_exempt and _holds_writers(view):
                return Hold("commits wait for a replica, and the last connections are for readers")
            return found
        case Intent.RO:
            return _to_replica(question, view, policy, now_s=now_s)
        case _:
            assert_never(question.intent)


def reason_to_close(
    destination: Destination, view: RouterView, policy: RoutePolicy, *, now_s: float
) -> str | None:
    """Return why an open connection to `destination` must be closed, or None."""
    primary = view.primary
    if view.is_barred(destination.node):
        return refusal_by(destination.node)
    # Without an epoch, the connection was made to a replica.
    if destination.epoch is None:
        if destination.node == waiting_primary(view, policy, now_s=now_s):
            return None
        if primary is not None and primary.node == destination.node:
            return f"{destination.node} has become the primary"
        if destination.node in stalled_replicas(view, policy, now_s=now_s):
            return f"{destination.node} does not follow the primary any more, and others do"
        return None
    if not is_confirmed(view, policy, now_s=now_s):
        return _stale(view, now_s=now_s)
    if primary is None:
        return f"{destination.node} is no longer primary of epoch {destination.epoch}"
    if primary.epoch != destination.epoch or primary.node != destination.node:
        return f"{primary.node} is the primary now, in epoch {primary.epoch}"
    return None


def state_of_rw(view: RouterView, policy: RoutePolicy, *, now_s: float) -> tuple[object, ...]:
    """Return the state that established sessions depend on, to tell when they need a review."""
    return (
        view.primary,
        is_confirmed(view, policy, now_s=now_s),
        is_switching(view, now_s=now_s, drain_s=policy.drain_s),
        stalled_replicas(view, policy, now_s=now_s),
        frozenset(filter(view.is_barred, {*view.nodes, *view.suspects})),
        waiting_primary(view, policy, now_s=now_s),
        frozenset(draining_nodes(view, policy, now_s=now_s).items()),
        frozenset(view.app_routers.values()),
        (view.first_epoch, view.recorded_epoch in view.lossless) if policy.drain_s else None,
    )


def draining_nodes(
    view: RouterView, policy: RoutePolicy, *, now_s: float
) -> Mapping[NodeId, Revision]:
    """Return the nodes that are about to end their sessions, each with the request's revision.

    These are the replicas with a task that stops their server, all nodes during an upgrade, and the
    target of a switchover. The primary is included only while `is_primary_held`.
    """
    if not policy.drain_s:
        return {}
    primary = view.primary and view.primary.node
    requests = {
        node: mod
        for node, (task, mod) in view.tasks.items()
        if node != primary and node in view.nodes and task.stops(view.nodes[node].status)
    }
    if view.is_upgrading:
        spared = None if is_primary_held(view, policy, now_s=now_s) else primary
        requests |= {node: view.upgrade_mod for node in view.nodes if node != spared}
    elif view.is_switching and is_switching(view, now_s=now_s, drain_s=policy.drain_s):
        # The property says that the store shows a switchover, and the function that clients are
        # paused. A pause can outlast a failed switchover's request, but nothing is drained then.
        is_held = is_primary_held(view, policy, now_s=now_s)
        nodes = (primary if is_held else None, view.switchover_target)
        requests |= {node: view.switchover_mod for node in nodes if node}
    return requests


def is_primary_held(view: RouterView, policy: RoutePolicy, *, now_s: float) -> bool:
    """Whether a switchover keeps new connections and transactions from the primary.

    It does so throughout, with one exception. In the first half of the time for draining, clients
    may resume at intervals if the drain is unfinished and the primary has not disabled writes (see
    `DRAIN_HOLD_S`). An upgrade is treated in the same way.
    """
    if not is_switching(view, now_s=now_s, drain_s=policy.drain_s):
        return False
    if _is_closed(view, now_s=now_s):
        return True
    waited_s = now_s - view.switchover_seen_at_s
    # The drain is unfinished: the primary has not handed over, and this router has not found its
    # own node drained for this request.
    is_drain_unfinished = view.handover is None and view.drained_mod != view.switchover_mod
    if view.upgrade is not None and view.is_upgrading:
        waited_s = now_s - view.upgrade_seen_at_s
        is_drain_unfinished = (
            view.upgrade.phase == "draining" and view.drained_mod != view.upgrade_mod
        )
    # Each cycle first holds the clients, and then gives them a turn to resume.
    is_turn_to_resume = waited_s % (DRAIN_HOLD_S + DRAIN_RESUME_S) >= DRAIN_HOLD_S
    may_resume = is_drain_unfinished and is_turn_to_resume and waited_s < policy.drain_s / 2
    return not may_resume


def waiting_primary(view: RouterView, policy: RoutePolicy, *, now_s: float) -> NodeId | None:
    """The node that was elected a while ago and still has no replica to acknowledge its writes.

    It is read-only and has the newest data. With two data nodes it is the only one left to read.
    """
    if view.primary is None or view.durability is None or view.open_epoch is not None:
        return None
    is_overdue = now_s - view.elected_at_s > FAILOVER_TTLS * policy.ttl_s
    return view.primary.node if is_overdue and is_confirmed(view, policy, now_s=now_s) else None


def stalled_replicas(view: RouterView, policy: RoutePolicy, *, now_s: float) -> Set[NodeId]:
    """Return the replicas that have stopped replicating, if their readers can go elsewhere."""
    if view.open_epoch is None:
        return NO_NODES
    stalled = frozenset(
        node
        for node, seen in view.nodes.items()
        if not seen.status.is_healthy_replica
        and seen.status.heartbeat_age_s > STALLED_AFTER_S
        and not _has_newest_heartbeat(seen, view, policy, now_s=now_s)
    )
    if not stalled:
        return NO_NODES
    # Ask where a reader of one of them would be sent. If nowhere, the readers stay.
    question = Question(here=min(stalled), intent=Intent.RO)
    is_held = isinstance(_to_replica(question, view, policy, now_s=now_s), Hold)
    return NO_NODES if is_held else stalled


def is_confirmed(view: RouterView, policy: RoutePolicy, *, now_s: float) -> bool:
    return now_s - view.confirmed_at_s < policy.ttl_s


def is_switching(view: RouterView, *, now_s: float, drain_s: float = 0.0) -> bool:
    """Whether a switchover or an upgrade keeps anything new from being sent to the primary.

    `view.is_switching` only says that the store shows a switchover. The pause that this function
    reports has a time limit, so it can end earlier. It can also last longer, if the primary has not
    enabled writes again. `is_primary_held` adds the intervals in which clients may resume.
    """
    if view.is_upgrading or _is_closed(view, now_s=now_s):
        return True
    return view.is_switching and now_s - view.switchover_seen_at_s < SWITCHOVER_HOLD_S + drain_s


def _is_closed(view: RouterView, *, now_s: float) -> bool:
    """Whether the primary has recently reported that it has disabled writes for a switchover."""
    return now_s - view.closed_at_s < SWITCHOVER_HOLD_S


def _to_primary(
    question: Question, view: RouterView, policy: RoutePolicy, *, now_s: float
) -> Route:
    """Route to the primary, or hold the connection until there is one that accepts writes.

    A forwarded connection is refused if this node is not the primary, unless the sender knows a
    newer epoch than this router.
    """
    if not is_confirmed(view, policy, now_s=now_s):
        return Hold(_stale(view, now_s=now_s))
    is_primary_absent_or_held = view.primary is None or is_primary_held(view, policy, now_s=now_s)
    if view.is_upgrading and is_primary_absent_or_held and not question.is_auxiliary:
        return Hold("the database is being upgraded")
    if view.primary is None:
        return Hold(_no_primary(view))
    primary, epoch = view.primary, view.open_epoch
    if question.is_forwarded and primary.node != question.here:
        if primary.epoch < question.asked_epoch:
            return Hold(f"this router has not heard of epoch {question.asked_epoch} yet")
        return Refuse(f"{primary.node} is the primary, in epoch {primary.epoch}")
    if view.is_barred(primary.node):
        return Hold(refusal_by(primary.node))
    if epoch is None:
        return Hold(f"{primary.node} is opening epoch {primary.epoch}")
    if is_primary_held(view, policy, now_s=now_s) and not question.is_auxiliary:
        return Hold(f"a switchover from {primary.node} is under way")
    if primary.node == question.here:
        return ToDatabase(primary.node, epoch)
    return ToPeer(primary.node, epoch)


def _to_replica(
    question: Question, view: RouterView, policy: RoutePolicy, *, now_s: float
) -> Route:
    """Route a read-only connection.

    A forwarded one goes to the local database or is refused. Any other prefers a suitable replica
    that has not failed it yet, then the primary if the policy allows that, and then a replica that
    has failed it.
    """
    here = question.here
    draining = {} if question.is_auxiliary else draining_nodes(view, policy, now_s=now_s)
    fits = [
        node
        for node in sorted(view.nodes)
        if (view.primary is None or node != view.primary.node)
        and not policy.purposes.get(node)
        and node not in draining
        and _is_fit(view.nodes[node], view, policy, now_s=now_s)
    ]
    waiting = waiting_primary(view, policy, now_s=now_s)
    if waiting is not None and not fits and not view.is_barred(waiting):
        fits = [waiting]
    if question.is_forwarded:
        if view.is_barred(here):
            return Refuse(refusal_by(here))
        if here in draining:
            return Refuse(f"{here} is about to restart or to become the primary")
        if here == waiting:
            return ToDatabase(here, None)
        if here in view.nodes and not policy.purposes.get(here):
            return _here(question, view)
        return Refuse(f"{here} has no database that this router knows")
    untried = [node for node in fits if node not in question.avoid]
    choice: Route | None = _nearest(untried, question, view, policy, now_s=now_s)
    if choice is None and policy.ro_to_primary:
        choice = _to_primary(question, view, policy, now_s=now_s)
    if choice is None or isinstance(choice, Hold):
        choice = _one_of(fits, question) or choice
    return choice or Hold("no replica is within the lag bound")


def _nearest(
    fits: Sequence[NodeId],
    question: Question,
    view: RouterView,
    policy: RoutePolicy,
    *,
    now_s: float,
) -> Destination | None:
    """Prefer a replica in this location, then, if locations are distant, a primary in it."""
    site = policy.sites.get(question.here)
    near = [node for node in fits if site and policy.sites.get(node) == site]
    if site and not near and policy.are_sites_distant and policy.ro_to_primary:
        primary = _to_primary(question, view, policy, now_s=now_s)
        if isinstance(primary, ToDatabase | ToPeer) and policy.sites.get(primary.node) == site:
            return primary
    return _one_of(near or fits, question)


def _one_of(fits: Sequence[NodeId], question: Question) -> Destination | None:
    """Choose the local replica if it is among `fits`, and otherwise the next in turn."""
    if question.here in fits:
        return ToDatabase(question.here, None)
    return ToPeer(fits[question.turn % len(fits)], None) if fits else None


def _here(question: Question, view: RouterView) -> Route:
    """Route to the local replica, unless it has become the primary."""
    if view.primary is not None and view.primary.node == question.here:
        return Refuse(f"{question.here} is the primary by now")
    return ToDatabase(question.here, None)


def _is_fit(seen: Seen, view: RouterView, policy: RoutePolicy, *, now_s: float) -> bool:
    """Whether a replica is healthy and recent enough to get new readers.

    After a long time without a primary, it is compared with the most advanced node instead.
    """
    status = seen.status
    if now_s - seen.at_s > policy.status_age_max_s or view.is_barred(status.node):
        return False
    if view.open_epoch is None and is_confirmed(view, policy, now_s=now_s):
        running = [
            each
            for each in view.nodes.values()
            if each.status.state == "running" and now_s - each.at_s <= policy.status_age_max_s
        ]
        most_advanced = max(running, key=lambda each: each.status.heartbeat, default=seen)
        if now_s - _last_heartbeat_at_s(most_advanced) > FAILOVER_TTLS * policy.ttl_s:
            # Without a primary, no replica can be receiving, as `is_healthy_replica` demands. A
            # *whole* replica need not be, but it must have followed a primary since its server
            # started, and have no diverged rows.
            return status.is_whole_replica and _is_caught_up(seen, running, most_advanced, policy)
    if not status.is_healthy_replica:
        return False
    is_caught_up = _has_newest_heartbeat(seen, view, policy, now_s=now_s)
    if status.heartbeat_age_s > policy.lag_max_s and not is_caught_up:
        return False
    leader = _primary_of(view)
    if leader is None:
        return True
    lag = leader.status.applied.sequence - status.applied.sequence
    return lag <= policy.lag_max_transactions


def _is_caught_up(
    seen: Seen, running: Sequence[Seen], most_advanced: Seen, policy: RoutePolicy
) -> bool:
    """Whether a replica is close enough to the most advanced node while there is no primary."""
    received = max(each.status.received.sequence for each in running)
    if received - seen.status.applied.sequence > policy.lag_max_transactions:
        return False
    late_s = _last_heartbeat_at_s(most_advanced) - _last_heartbeat_at_s(seen)
    return late_s <= policy.lag_max_s or seen.status.heartbeat >= most_advanced.status.heartbeat


def _last_heartbeat_at_s(seen: Seen) -> float:
    """Return when the node received its last heartbeat, on this router's clock."""
    return seen.at_s - seen.status.heartbeat_age_s


def _primary_of(view: RouterView) -> Seen | None:
    return view.nodes.get(view.primary.node) if view.primary is not None else None


def _holds_writers(view: RouterView) -> bool:
    leader = _primary_of(view)
    findings = leader.status.findings if leader else ()
    return any(each.code == FindingCode.WRITERS_HELD for each in findings)


def _has_newest_heartbeat(
    seen: Seen, view: RouterView, policy: RoutePolicy, *, now_s: float
) -> bool:
    """Whether the node has the latest heartbeat of a primary that is still reporting."""
    leader = _primary_of(view)
    return (
        leader is not None
        and now_s - leader.at_s <= policy.status_age_max_s
        and seen.status.has_newest_heartbeat_of(leader.status)
    )


def why_no_primary(view: RouterView, policy: RoutePolicy, *, now_s: float) -> str:
    """Explain a view that is too old or has no primary."""
    if not is_confirmed(view, policy, now_s=now_s):
        return _stale(view, now_s=now_s)
    return _no_primary(view)


def _stale(view: RouterView, *, now_s: float) -> str:
    if view.confirmed_at_s < 0:
        return "this router has not reached the store yet"
    return f"the store has not answered this router for {now_s - view.confirmed_at_s:.1f} s"


def _no_primary(view: RouterView) -> str:
    """Explain what the election is waiting for, as far as the records show.

    A replica *seals* when it stops following the old primary, and publishes how far it has got.
    """
    record = view.durability
    if record is None:
        return "there is no primary yet"
    awaited = view.epoch + 1
    missing = [
        member.node
        for member in record.members
        if (note := view.seals.get(member.node)) is None or note.epoch < awaited
    ]
    if missing:
        return f"there is no primary: waiting for seals of {', '.join(missing)}"
    return "there is no primary: the sealed replicas are choosing one"
