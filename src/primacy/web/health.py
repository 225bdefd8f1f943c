"""Health checks for load balancers, as pure functions of a node's `Facts`.

Paths and status codes (200 or 503) follow Patroni's REST API; `/router` is an addition. The primary
check passes only while the deadline page allows writes, which is the test that routers apply. No
check reads the store's data.

Each private function returns why its condition fails, or an empty string, so `or` gives the first
reason.

`facts.snapshot` is the agent's latest view, or None before its first. `facts.page` is the deadline
page: "armed" while a new primary has a lease but no writes yet, and "open" once it accepts them.
"""

from enum import Enum
from typing import Literal, assert_never

from primacy.cluster.control.answers import Answer
from primacy.model import Role
from primacy.replication.suspicion import describe
from primacy.web.facts import Facts
from primacy.web.lag import LagMax

READY_LAG_MAX = LagMax(transactions=1000)
"""The default lag limit of the readiness check, which equals the router's default."""

Mode = Literal["apply", "write"]
"""Whether lag is measured by applied or by received transactions."""


class Check(Enum):
    """The health checks, each with the condition under which it passes."""

    PRIMARY = "this node accepts writes"
    REPLICA = "this node is a running replica"
    READ_ONLY = "primary or replica"
    SYNC = "a replica of the sync set"
    READ_ONLY_SYNC = "the primary, or a replica of the sync set"
    ASYNC = "a replica that is not in the sync set"
    HEALTH = "the database answers"
    LIVENESS = "the agent is responsive"
    READINESS = (
        "primary, or a replica that receives, applies and is not far behind; and it can vote"
    )
    ROUTER = "the router is running, and is cut off from neither the store nor the primary"


PATHS = {
    "/": Check.PRIMARY,
    "/primary": Check.PRIMARY,
    "/read-write": Check.PRIMARY,
    "/leader": Check.PRIMARY,
    "/master": Check.PRIMARY,
    "/replica": Check.REPLICA,
    "/read-only": Check.READ_ONLY,
    "/synchronous": Check.SYNC,
    "/sync": Check.SYNC,
    "/quorum": Check.SYNC,
    "/read-only-sync": Check.READ_ONLY_SYNC,
    "/read-only-quorum": Check.READ_ONLY_SYNC,
    "/asynchronous": Check.ASYNC,
    "/async": Check.ASYNC,
    "/health": Check.HEALTH,
    "/liveness": Check.LIVENESS,
    "/readiness": Check.READINESS,
    "/router": Check.ROUTER,
}

REPLICA_CHECKS = (
    Check.REPLICA,
    Check.READ_ONLY,
    Check.READ_ONLY_SYNC,
    Check.SYNC,
    Check.ASYNC,
    Check.READINESS,
)
"""The checks that accept `FILTERS`."""

FILTERS = ("lag", "mode", "replication_state", "tag")


class HealthAnswer(Answer, frozen=True, kw_only=True):
    """The node as its own agent sees it, with the verdict."""

    is_ok: bool
    reason: str
    """Why the check failed, or empty if it passed."""
    node: str
    cluster: str
    role: str
    state: str | None
    """The database's state, or null on a witness and before the first observation."""
    epoch: int
    is_in_sync_set: bool
    behind_transactions: int | None
    heartbeat_age_s: float | None
    lease_left_s: float | None
    """The time left on the deadline page, or null if there is none."""
    is_paused: bool
    is_store_current: bool
    """False if the store has not confirmed this view within one lease period."""
    view_age_s: float | None


def evaluate(
    check: Check,
    facts: Facts,
    *,
    lag: LagMax | None = None,
    mode: Mode = "apply",
    streaming: bool = False,
    tag: str = "",
) -> HealthAnswer:
    """Run a check with the request's filters, and describe the node.

    `streaming` also requires a replica to receive and apply the log. `tag` selects the replicas
    that are reserved for that purpose. Readiness ignores such a reservation unless a tag is given.
    """
    reason = why_not(check, facts, lag=lag, mode=mode)
    if check in REPLICA_CHECKS and (tag or check is not Check.READINESS):
        reason = _wrong_tag(facts, tag) or reason
    if streaming and not reason and not facts.is_primary:
        reason = _not_following(facts)
    view = None if facts.snapshot is None else facts.snapshot.view
    age_s = facts.heartbeat_age_s
    return HealthAnswer(
        is_ok=not reason,
        reason=reason,
        node=facts.node,
        cluster=facts.cluster,
        role=facts.role.value,
        state=None if view is None else view.engine.state.name.lower(),
        epoch=facts.page.epoch if view is None else view.store.epoch,
        is_in_sync_set=facts.is_in_sync_set,
        behind_transactions=(facts.behind_transactions() if facts.role is Role.REPLICA else None),
        heartbeat_age_s=None if age_s is None else round(age_s, 3),
        lease_left_s=round(facts.page.left_s, 3) if facts.page.left_s else None,
        is_paused=view is not None and view.store.pause is not None,
        is_store_current=view is not None and view.is_store_current,
        view_age_s=None if view is None else round(facts.snapshot_age_s, 3),
    )


def why_not(check: Check, facts: Facts, *, lag: LagMax | None, mode: Mode) -> str:
    """Return why the check fails, or an empty string if it passes."""
    match check:
        case Check.PRIMARY:
            return _not_primary(facts)
        case Check.REPLICA:
            return _not_replica(facts) or _too_far_behind(facts, lag, mode)
        case Check.READ_ONLY | Check.READ_ONLY_SYNC:
            as_replica = Check.REPLICA if check is Check.READ_ONLY else Check.SYNC
            by_role = Check.PRIMARY if facts.is_primary else as_replica
            return why_not(by_role, facts, lag=lag, mode=mode)
        case Check.SYNC | Check.ASYNC:
            return _wrong_membership(facts, is_wanted=check is Check.SYNC) or _too_far_behind(
                facts, lag, mode
            )
        case Check.HEALTH:
            return "" if facts.is_running else _not_running(facts)
        case Check.LIVENESS:
            return _not_alive(facts)
        case Check.READINESS:
            if facts.is_primary:
                return _barred(facts) or _not_voting(facts)
            # A delayed replica lags on purpose, so it has no default limit.
            usual = None if facts.placement.delay_s else READY_LAG_MAX
            reason = _not_following(facts) or _too_far_behind(facts, lag or usual, mode)
            return reason or _not_voting(facts)
        case Check.ROUTER:
            return _not_routing(facts)
        case _:
            assert_never(check)


def _wrong_tag(facts: Facts, tag: str) -> str:
    """A replica that is reserved for a purpose, such as backups, passes only with that tag."""
    own = facts.placement.purpose
    if own == tag:
        return ""
    return f"this replica is reserved: ask with tag={own}" if own else "this node has no tag"


def _barred(facts: Facts) -> str:
    """A node whose data is known to be wrong must get no clients, whatever its role."""
    if facts.snapshot is None or not facts.snapshot.view.store.is_barred(facts.node):
        return ""
    return describe(facts.snapshot.view.store.suspects[facts.node])


def _not_primary(facts: Facts) -> str:
    if facts.is_primary:
        return _barred(facts)
    if facts.page.state == "open":
        return "the lease's deadline has passed"
    if facts.page.state == "armed":
        return f"writes are not enabled yet in epoch {facts.page.epoch}"
    # `holds_record` means that the store names this node as the primary.
    return f"this node is a {facts.role.value}" if not facts.holds_record else "writes are disabled"


def _not_replica(facts: Facts) -> str:
    if facts.role is not Role.REPLICA:
        return f"this node is the {facts.role.value}"
    if not facts.is_running or facts.snapshot is None:
        return _not_running(facts)
    if reason := _barred(facts):
        return reason
    replication = facts.snapshot.view.engine.replication
    if replication.is_diverged:
        return f"diverged: {replication.error or 'it has transactions that the primary lacks'}"
    return replication.error or ""


def _wrong_membership(facts: Facts, *, is_wanted: bool) -> str:
    reason = _not_replica(facts)
    if reason or facts.is_in_sync_set == is_wanted:
        return reason
    return "not in the sync set" if is_wanted else "in the sync set"


def _not_following(facts: Facts) -> str:
    reason = _not_replica(facts)
    if reason or facts.snapshot is None:
        return reason
    replication = facts.snapshot.view.engine.replication
    if not replication.is_receiving:
        return "not receiving the log"
    return "" if replication.is_applying else "not applying the log"


def _not_running(facts: Facts) -> str:
    if facts.is_witness:
        return "a witness has no database"
    if facts.snapshot is None:
        return "the agent has not checked its database yet"
    if not facts.is_fresh:
        return f"the agent's view is {facts.snapshot_age_s:.1f} s old"
    return f"the database is {facts.snapshot.view.engine.state.name.lower()}"


def _not_alive(facts: Facts) -> str:
    if facts.is_witness:
        return "" if facts.store is not None else "the store's member does not answer"
    return "" if facts.is_fresh else _not_running(facts)


def _not_voting(facts: Facts) -> str:
    """Return why the node cannot vote in the store, or an empty string.

    Readiness includes this because a rolling update stops the next node once this one is ready, and
    then needs its vote.
    """
    if facts.store is None:
        return "the store's member does not answer"
    if facts.store.excluded_reason is not None:
        return f"the store's member may not vote: {facts.store.excluded_reason}"
    return "" if facts.store.leader else "the store's member does not hear from a leader"


def _not_routing(facts: Facts) -> str:
    """Check the router's own status. Without contact with the store it cannot route."""
    if facts.router is None:
        return "the router of this host does not answer"
    age_s = facts.router.confirmed_age_s
    is_confirmed = age_s is not None and age_s < facts.lease_ttl_s
    if not is_confirmed:
        return "the store has not answered the router for a full lease period"
    return facts.router.unreachable


def _too_far_behind(facts: Facts, lag: LagMax | None, mode: Mode) -> str:
    if lag is None:
        return ""
    if lag.seconds is not None:
        age_s = facts.heartbeat_age_s
        if age_s is None:
            return "no heartbeat was applied here yet"
        # An old heartbeat is no sign of lag if the primary has written no newer one.
        is_near = age_s <= lag.seconds or facts.has_newest_heartbeat
        return "" if is_near else f"the newest heartbeat is {age_s:.1f} s old"
    unit = "transactions"
    allowed = lag.transactions or 0
    measure = facts.behind_transactions
    if facts.position_unit == "bytes" and lag.size_bytes is not None:
        unit = "bytes"
        allowed = lag.size_bytes
        measure = facts.behind
    behind = measure(is_received=mode == "write")
    if behind is None:
        return "the lag is not known because no primary is reporting"
    return "" if behind <= allowed else f"{behind} {unit} behind, {allowed} are allowed"
