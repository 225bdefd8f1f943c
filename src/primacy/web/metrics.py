"""Convert a node's `Facts` to Prometheus metrics, as listed in docs/reference/metrics.md.

Every sample has the labels `cluster` and `node`. Unknown values have no sample, so that alert rules
do not mistake them for zero.

`facts.snapshot` is the agent's newest view, which a witness never has. `facts.page` is the deadline
page, `facts.store` the status of the node's own member of the store, and `view.store` the cluster's
records.
"""

from collections.abc import Iterable, Iterator, Sequence

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, SummaryMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from primacy.backup.state import BackupState
from primacy.cluster.control.objectives import measure
from primacy.cluster.view import View
from primacy.engines.api import ServerState
from primacy.model import Role
from primacy.multiprimary.records import STATES
from primacy.multiprimary.status import SiteStatus
from primacy.replication.records import HistoryRecord, HistoryTotals
from primacy.routing.moving.reasons import Ended, Moved
from primacy.routing.status_socket import RouterStatus
from primacy.web.facts import Facts

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

CHANGE_KINDS = ("bootstrap", "failover", "switchover", "restart")
PAGE_STATES = ("absent", "closed", "armed", "open")

Sample = tuple[Sequence[str], float]
"""The values of a metric's own labels, and the measurement."""


def exposition(facts: Facts) -> bytes:
    """Render the metrics in the Prometheus text format."""
    registry = CollectorRegistry()
    registry.register(_Families(families(facts)))
    return generate_latest(registry)


class _Families(Collector):
    """Presents finished metrics as the collector that the Prometheus client expects."""

    def __init__(self, made: Iterable[Metric]) -> None:
        self._made = list(made)

    def collect(self) -> Iterable[Metric]:
        return self._made


def families(facts: Facts) -> Iterator[Metric]:
    """All metrics of one node, in the order of `docs/reference/metrics.md`."""
    make = _MetricFactory(facts)
    yield from _of_node(make, facts)
    yield from _of_process(make, facts)
    yield from _of_usage(make, facts)
    yield from _of_router(make, facts.router)
    yield from _of_links(make, facts.site or SiteStatus())
    if facts.snapshot is None:
        return
    view = facts.snapshot.view
    yield make.gauge(
        "store_is_current",
        "1 while the store has confirmed this node's view within the last lease period.",
        float(view.is_store_current),
    )
    yield from _of_database(make, facts, view)
    # Before the first read of the store, zeros would look like a counter reset.
    if view.is_store_current or view.store.epoch:
        yield from _of_view(make, view)
        yield from _of_history(make, facts.snapshot.history, view.store.forgotten.totals)
        yield from _of_backup(make, facts.backup)
        yield from _of_comparison(make, facts, view)
        yield from _of_objectives(make, facts, view, facts.snapshot.history)


class _MetricFactory:
    """Puts the labels `cluster` and `node` on every sample."""

    def __init__(self, facts: Facts) -> None:
        self._common = (facts.cluster, facts.node)

    def gauge(self, name: str, text: str, value: float | None) -> Metric:
        samples: list[Sample] = [] if value is None else [((), value)]
        return self.gauges(name, text, (), samples)

    def gauges(
        self, name: str, text: str, labels: Sequence[str], samples: Iterable[Sample]
    ) -> Metric:
        family = GaugeMetricFamily(f"primacy_{name}", text, labels=("cluster", "node", *labels))
        for values, value in samples:
            family.add_metric((*self._common, *values), value)
        return family

    def counter(self, name: str, text: str, value: float) -> Metric:
        return self.counters(name, text, (), [((), value)])

    def counters(
        self, name: str, text: str, labels: Sequence[str], samples: Iterable[Sample]
    ) -> Metric:
        family = CounterMetricFamily(f"primacy_{name}", text, labels=("cluster", "node", *labels))
        for values, value in samples:
            family.add_metric((*self._common, *values), value)
        return family

    def summaries(
        self,
        name: str,
        text: str,
        labels: Sequence[str],
        samples: Iterable[tuple[Sequence[str], int, float]],
    ) -> Metric:
        """Each sample is the labels' values, a count and a sum. There are no quantiles."""
        family = SummaryMetricFamily(f"primacy_{name}", text, labels=("cluster", "node", *labels))
        for values, count, total in samples:
            family.add_metric((*self._common, *values), count_value=count, sum_value=total)
        return family


def _of_node(make: _MetricFactory, facts: Facts) -> Iterator[Metric]:
    role = facts.role
    page = facts.page
    yield make.gauges(
        "node_role",
        "1 for the role of this node, 0 for the others.",
        ("role",),
        [((each.value,), float(each is role)) for each in Role],
    )
    yield make.gauge(
        "node_accepts_writes",
        "1 while this node accepts writes.",
        float(facts.is_primary),
    )
    yield make.gauges(
        "guard_state",
        "1 for the state of the deadline page, 0 for the others.",
        ("state",),
        [((each,), float(each == page.state)) for each in PAGE_STATES],
    )
    yield make.gauge(
        "lease_left_seconds",
        "Time until the guard kills the database. Absent when no deadline is set.",
        page.left_s if page.state in ("armed", "open") else None,
    )
    yield make.gauge(
        "view_age_seconds",
        "Age of the agent's newest view of its node.",
        None if facts.snapshot is None else facts.snapshot_age_s,
    )
    yield make.gauge("data_nodes", "Configured nodes that hold data.", facts.data_node_count)
    yield from _of_member(make, facts)


def _of_usage(make: _MetricFactory, facts: Facts) -> Iterator[Metric]:
    vitals = facts.vitals
    occupancy = facts.snapshot.view.engine.occupancy if facts.snapshot else None
    usage = None if vitals is None else vitals.usage
    activity = None if usage is None else usage.activity
    ages_s = [] if activity is None else [each.age_s for each in activity.long_transactions]
    yield make.gauges(
        "version_info",
        "1, with the versions of primacy and of the database.",
        ("version", "database"),
        [] if usage is None else [((usage.version, activity.version if activity else ""), 1)],
    )
    for name, text, value in (
        (
            "disk_free_bytes",
            "Free space for the state directory.",
            vitals.free_bytes if vitals else None,
        ),
        ("disk_size_bytes", "Size of that file system.", vitals.total_bytes if vitals else None),
        ("database_size_bytes", "Size of the data directory.", usage.data_bytes if usage else None),
        (
            "database_connections",
            "Connections of applications.",
            occupancy.used if occupancy else activity.connections if activity else None,
        ),
        (
            "database_connections_max",
            "The number of connections at which logins are refused.",
            occupancy.limit if occupancy else None,
        ),
        (
            "database_longest_transaction_seconds",
            "Age of the oldest open transaction, or 0 if it is below 5 s.",
            max(ages_s, default=0.0) if activity else None,
        ),
    ):
        yield make.gauge(name, text, value)
    yield make.gauges(
        "database_most_connections",
        "Connections of the user that has the most, while they are running out.",
        ("holder",),
        [((occupancy.holder,), occupancy.held)] if occupancy and occupancy.is_low else [],
    )
    yield make.gauges(
        "database_unfrozen_ids",
        "Age of PostgreSQL's oldest unfrozen transaction or multixact ID.",
        ("kind",),
        [((kind,), age) for kind, age in activity.id_ages.items()] if activity else [],
    )


def _of_member(make: _MetricFactory, facts: Facts) -> Iterator[Metric]:
    store = facts.store
    yield make.gauge(
        "store_member_up",
        "1 if this node's member of the store answers.",
        float(store is not None),
    )
    if store is None:
        return
    yield make.gauge(
        "store_is_leader", "1 if this member leads the store.", float(store.leader == facts.node)
    )
    yield make.gauge(
        "store_has_leader",
        "1 if this member knows a leader of the store.",
        float(store.leader is not None),
    )
    yield make.gauges(
        "store_quota_used_ratio",
        "The used share of each of the store's quotas.",
        ("resource",),
        [((resource,), quota.share) for resource, quota in store.quotas.items()],
    )
    yield make.gauge("store_term", "Raft's term: grows with each election.", store.term)
    yield make.gauge(
        "store_is_excluded",
        "1 if the peers refuse this member as a voter.",
        float(store.excluded_reason is not None),
    )
    yield make.gauge(
        "store_unapplied_entries",
        "Entries that this member knows to be committed and has not applied.",
        max(0, store.commit_index - store.applied_index),
    )


def _of_process(make: _MetricFactory, facts: Facts) -> Iterator[Metric]:
    process = facts.process
    yield make.gauges(
        "certificate_expiry_timestamp_seconds",
        "When the node's certificate or its CA expires.",
        ("certificate",),
        [((name,), at_s) for name, at_s in process.certificates.items()],
    )
    yield make.counter("loop_stalls", "Stalls of the agent's event loop.", process.loop_stalls)
    yield make.gauge(
        "loop_stall_longest_seconds",
        "The longest stall since the agent started.",
        process.loop_stall_longest_s,
    )
    yield make.summaries(
        "store_log_write_seconds",
        "Time taken to make writes to the store's log durable.",
        (),
        [((), process.log_writes, process.log_write_total_s)],
    )
    yield make.gauge(
        "store_log_write_longest_seconds",
        "The longest write of the store's log since the agent started.",
        process.log_write_longest_s,
    )
    yield make.counters(
        "events",
        "Events logged by the agent, by name.",
        ("event",),
        [((name,), float(count)) for name, count in sorted(process.events.items())],
    )


def _of_router(make: _MetricFactory, router: RouterStatus | None) -> Iterator[Metric]:
    yield make.gauge("router_up", "1 if this host's router answers.", float(router is not None))
    if router is None:
        return
    yield make.gauge(
        "router_rw_open",
        "1 while the router forwards clients to a primary.",
        float(router.is_rw_open),
    )
    yield make.gauge("router_processes", "The processes of this host's router.", router.processes)
    yield make.gauge(
        "router_busiest_process_ratio",
        "The share of one core that the router's busiest process has used in the last 5 s.",
        router.busy,
    )
    yield make.gauge(
        "router_held_replies",
        "Connections whose replies wait until the replicas have an interrupted commit.",
        router.held_replies,
    )
    passing = router.open_connections - router.held_connections
    yield make.gauges(
        "router_connections",
        "Clients' connections by state: passing, or held until there is a database.",
        ("state",),
        [(("passing",), passing), (("held",), router.held_connections)],
    )
    yield make.counters(
        "router_clients",
        "Connections since the router started, by outcome.",
        ("fate",),
        [
            (("opened",), router.opened),
            (("held",), router.held),
            (("refused",), router.refused),
            (("cut",), router.cut),
        ],
    )
    yield make.counters(
        "router_bytes",
        "Bytes passed on, by direction.",
        ("direction",),
        [
            (("from-clients",), router.from_clients_bytes),
            (("to-clients",), router.to_clients_bytes),
        ],
    )
    yield make.counters(
        "router_sessions",
        "Sessions that the router moved to another server or had to end, by reason.",
        ("outcome", "reason"),
        [
            *((("moved", each.value), router.sessions.moved.get(each.value, 0)) for each in Moved),
            *((("ended", each.value), router.sessions.ended.get(each.value, 0)) for each in Ended),
        ],
    )


def _of_view(make: _MetricFactory, view: View) -> Iterator[Metric]:
    """The cluster's state in the store, as this node last read it."""
    store = view.store
    record = store.durability
    yield make.gauge("epoch", "The newest epoch that was claimed.", store.epoch)
    yield make.gauge(
        "has_primary", "1 while there is a primary record.", float(store.primary is not None)
    )
    yield make.gauge("paused", "1 while failovers are paused.", float(store.pause is not None))
    yield make.gauge(
        "sync_set_size",
        "Replicas whose acknowledgement counts.",
        None if record is None else len(record.members),
    )
    yield make.gauges(
        "sync_set_member",
        "1 for each member of the sync set.",
        ("member",),
        [] if record is None else [((each.node,), 1.0) for each in record.members],
    )
    yield make.gauge(
        "acks_required",
        "Replicas that must acknowledge each write.",
        None if record is None else record.acks,
    )
    yield make.gauge(
        "degraded",
        "1 while writes are acknowledged although no replica holds them.",
        None if record is None else float(record.is_degraded),
    )
    yield from _of_peers(make, view)


def _of_peers(make: _MetricFactory, view: View) -> Iterator[Metric]:
    store = view.store
    yield make.gauges(
        "peer_silent_seconds",
        "Time since each node last published its status.",
        ("peer",),
        [((peer,), silent_s) for peer, silent_s in sorted(store.silent_for_s.items())],
    )
    yield make.gauges(
        "peer_suspicion",
        "Failure detector score (phi) of each node.",
        ("peer",),
        [((peer,), phi) for peer, phi in sorted(store.suspicion.items())],
    )
    yield make.gauges(
        "diverged_transactions",
        "Unreplicated transactions that were saved and not yet dismissed.",
        ("peer",),
        [((peer,), each.diverged_count) for peer, each in sorted(store.nodes.items())],
    )


def _of_database(make: _MetricFactory, facts: Facts, view: View) -> Iterator[Metric]:
    engine = view.engine
    yield make.gauges(
        "database_state",
        "1 for the state of the database, 0 for the others.",
        ("state",),
        [((each.name.lower(),), float(each is engine.state)) for each in ServerState],
    )
    yield make.gauge(
        "database_read_only", "1 while the database refuses writes.", float(engine.is_read_only)
    )
    yield make.gauge(
        "waiting_commits",
        "Commits that wait for an acknowledgement at this moment.",
        engine.sending.waiting_commits,
    )
    yield make.gauge(
        "blocked_seconds",
        "How long some commit has been waiting while nothing was acknowledged.",
        view.blocked_for_s,
    )
    if facts.role is not Role.REPLICA:
        return
    replication = engine.replication
    yield make.gauge(
        "replica_receiving", "1 while the receiver runs.", float(replication.is_receiving)
    )
    yield make.gauge(
        "replica_applying", "1 while the applier runs.", float(replication.is_applying)
    )
    yield make.gauge(
        "replica_broken",
        "1 while replication shows an error.",
        float(replication.error is not None),
    )
    yield make.gauge(
        "replica_lag_transactions",
        "Transactions of the primary not yet applied here. Absent when unknown.",
        facts.behind_transactions(),
    )
    yield make.gauge(
        "replica_lag_bytes",
        "Bytes of the primary's log not yet received. Absent if the engine does not report it.",
        replication.lag_bytes,
    )
    yield make.gauge(
        "replica_heartbeat_age_seconds",
        "Time since a heartbeat from the primary was applied here.",
        facts.heartbeat_age_s,
    )


def _of_links(make: _MetricFactory, site: SiteStatus) -> Iterator[Metric]:
    yield make.gauges(
        "link_state",
        "1 for the state of the link from another site.",
        ("link", "state"),
        [((each.name, state), each.state == state) for each in site.links for state in STATES],
    )
    yield make.gauges(
        "link_lag_seconds",
        "For how long the other site's changes may be missing here.",
        ("link",),
        [((each.name,), each.lag_s) for each in site.links if each.lag_s is not None],
    )
    yield make.counters(
        "link_applied_changes",
        "Changes applied through the link.",
        ("link",),
        [((each.name,), each.applied) for each in site.links],
    )
    yield make.gauge("site_conflicts", "Conflicts recorded at this site.", site.conflicts)
    yield make.gauge("site_withheld_rows", "Rows withheld after a conflict.", site.withheld)


def _of_history(
    make: _MetricFactory, history: Sequence[HistoryRecord], forgotten: HistoryTotals
) -> Iterator[Metric]:
    """Count the changes of primary. `forgotten` sums up the records that were pruned."""
    totals = forgotten.including(history)
    counts = dict.fromkeys(CHANGE_KINDS, 0) | totals.changes
    yield make.counters(
        "changes_of_primary",
        "Changes of primary, by kind: bootstrap, failover, switchover, restart.",
        ("kind",),
        [((kind,), float(count)) for kind, count in sorted(counts.items())],
    )
    yield make.summaries(
        "change_step_seconds",
        "Seconds of each step of the changes of primary.",
        ("kind", "step"),
        [(tuple(key.split("/")), *sums) for key, sums in sorted(totals.steps.items())],
    )
    yield make.counter(
        "lost_transactions",
        "Transactions of a former primary that its successor lacks.",
        totals.lost_count,
    )
    if not history:
        return
    last = max(history, key=lambda record: record.epoch)
    yield make.gauge(
        "last_change_timestamp_seconds", "Time of the last change of primary.", last.wall_s
    )
    yield make.gauges(
        "last_change_step_seconds",
        "Seconds of each step of the newest change of primary.",
        ("kind", "step"),
        [((last.kind, step), taken_s) for step, taken_s in last.steps_s.items()],
    )


def _of_comparison(make: _MetricFactory, facts: Facts, view: View) -> Iterator[Metric]:
    summary = facts.comparison
    own = summary.nodes.get(facts.node) if summary else None
    if own is not None and view.engine.incarnation not in (None, own.incarnation):
        # The result concerns an earlier copy of the data, which has been replaced since.
        own = None
    member = summary.members.get(facts.node) if summary else None
    yield make.gauge(
        "verify_compared_timestamp_seconds",
        "When all of this node's data was last compared; 0 if it has not been.",
        (own and own.compared_at_s) or 0,
    )
    yield make.gauges(
        "verify_differs",
        "1 if this node's copy was wrong or disputed in the latest comparison.",
        ("copy",),
        [
            ((name,), float(result is not None and result.result in ("wrong", "disputed")))
            for name, result in (("data", own), ("store", member))
        ],
    )
    yield make.gauge(
        "verify_unchecked_tables",
        "Tables that the latest comparison left out, wholly or in part.",
        summary.unchecked_count if summary else None,
    )


def _of_backup(make: _MetricFactory, state: BackupState | None) -> Iterator[Metric]:
    yield make.gauge(
        "backup_archived_timestamp_seconds",
        "When the archive last had every acknowledged write.",
        state.current_at_s if state else None,
    )
    yield make.gauge(
        "backup_last_timestamp_seconds",
        "Time of the newest base backup; 0 if there is none.",
        (state.last_backup_s or 0) if state else None,
    )
    yield make.gauge(
        "backup_interval_seconds",
        "Configured time between base backups.",
        state.every_s if state else None,
    )
    yield make.gauge(
        "backup_verified_timestamp_seconds",
        "Time of the last successful verification.",
        state.last_verified_s if state else None,
    )
    yield make.gauge(
        "backup_oldest_timestamp_seconds",
        "Start of the newest recoverable range.",
        state.recoverable_from_s if state else None,
    )
    yield make.gauge(
        "backup_gap_timestamp_seconds",
        "When log was last lost before it was archived.",
        state.last_gap_s if state else None,
    )
    yield make.gauge(
        "backup_stored_bytes", "Size of the archive.", state.stored_bytes if state else None
    )
    yield make.gauge(
        "backup_failing",
        "1 while a backup task fails or objects are missing.",
        float(bool(state.error)) if state else None,
    )


def _of_objectives(
    make: _MetricFactory, facts: Facts, view: View, history: Sequence[HistoryRecord]
) -> Iterator[Metric]:
    """The recovery objectives, the doctor's findings and a delayed replica's delay."""
    measured = measure(facts.objectives, view.store, history)
    for name, text, values in (
        ("target_seconds", "The configured objective.", [o.target_s for o in measured]),
        ("measured_seconds", "Its latest measurement.", [o.measured_s for o in measured]),
        ("met", "0 while the objective is missed.", [float(o.is_met) for o in measured]),
    ):
        samples = [((o.name,), v) for o, v in zip(measured, values, strict=True) if v is not None]
        yield make.gauges(f"objective_{name}", text, ("objective",), samples)
    yield make.gauges(
        "doctor_finding",
        "1 for the current status of each check. Only the primary reports it.",
        ("check", "status"),
        [((each.name, each.status), 1) for each in facts.findings if facts.is_primary],
    )
    configured_s = facts.placement.delay_s
    delay_s = (view.engine.replication.delay_s or configured_s) if configured_s else None
    yield make.gauge("replica_delay_seconds", "The delay in force on a delayed replica.", delay_s)
