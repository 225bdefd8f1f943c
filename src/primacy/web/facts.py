"""A snapshot of one node's local state, used by health checks and metrics.

The values come from the agent's latest view and the deadline page. They need no store read, so a
partitioned node can still report its state.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from primacy.backup.state import BackupState
from primacy.cluster.control.objectives import Objectives
from primacy.cluster.control.roster import Placement
from primacy.cluster.diagnostics import Vitals
from primacy.cluster.snapshot import AgentSnapshot
from primacy.coordination.api import StoreStatus
from primacy.engines.api import BYTES_PER_TRANSACTION, PositionUnit, ServerState
from primacy.model import Finding, NodeId, Role
from primacy.multiprimary.status import SiteStatus
from primacy.replication.records import NodeStatus
from primacy.routing.status_socket import RouterStatus
from primacy.verification.records import Summary


@dataclass(frozen=True, slots=True, kw_only=True)
class PageFacts:
    """The deadline page, read just now."""

    state: str = "absent"
    """absent (no page exists), closed, armed (writes are not enabled yet) or open."""
    epoch: int = 0
    left_s: float = 0.0
    """The time until the deadline, or 0 if it has passed or none is set."""

    @property
    def allows_writes(self) -> bool:
        """Whether the page is open and unexpired, which routers check before each response."""
        return self.state == "open" and self.left_s > 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessFacts:
    """Counters of the agent's process since it started."""

    loop_stalls: int = 0
    loop_stall_longest_s: float = 0.0
    log_writes: int = 0
    """The number of durable writes to the store member's log."""
    log_write_total_s: float = 0.0
    """The total time from submitting those writes until they were durable."""
    log_write_longest_s: float = 0.0
    certificates: Mapping[str, float] = field(default_factory=dict)
    """When each certificate expires, in seconds since 1970."""
    events: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Facts:
    """What this node knows about itself at one moment."""

    cluster: str
    node: NodeId
    is_witness: bool
    lease_ttl_s: float
    status_stale_after_s: float
    """A node whose status has not changed for this long counts as unresponsive."""
    snapshot: AgentSnapshot | None = None
    """The agent's newest view; None before the first, and always on a witness."""
    position_unit: PositionUnit = "transactions"
    snapshot_age_s: float = 0.0
    placement: Placement = field(default_factory=Placement)
    """The node's configured place in the cluster, such as its purpose and its delay."""
    objectives: Objectives = field(default_factory=Objectives)
    findings: Sequence[Finding] = ()
    """The doctor's latest findings, which only the primary computes."""
    vitals: Vitals | None = None
    """The agent's latest measurements of its host and database."""
    data_node_count: int | None = None
    backup: BackupState | None = None
    comparison: Summary | None = None
    """The latest comparison of the nodes' data."""
    page: PageFacts = field(default_factory=PageFacts)
    store: StoreStatus | None = None
    """The local member's status, or None if it was not requested or not received."""
    process: ProcessFacts = field(default_factory=ProcessFacts)
    router: RouterStatus | None = None
    """The local router's status, or None if it was not requested or not received."""
    site: SiteStatus | None = None
    """The links to other sites. Only the primary has it."""

    @property
    def is_primary(self) -> bool:
        """Whether it may accept writes now. `role` also counts a primary that may not."""
        return self.page.allows_writes

    @property
    def role(self) -> Role:
        """The node's role. An open page means primary, because the page gates responses."""
        if self.is_witness:
            return Role.WITNESS
        if self.page.state == "open" or self.holds_record:
            return Role.PRIMARY
        return Role.REPLICA

    @property
    def holds_record(self) -> bool:
        """Whether the primary record names this node, as far as its agent knows."""
        record = None if self.snapshot is None else self.snapshot.view.store.primary
        return record is not None and record.node == self.node

    @property
    def is_fresh(self) -> bool:
        """Whether the agent's view is recent enough to trust. The primary's limit is stricter."""
        timeout_s = self.lease_ttl_s if self.role is Role.PRIMARY else 2 * self.lease_ttl_s
        return self.snapshot is not None and self.snapshot_age_s <= timeout_s

    @property
    def is_running(self) -> bool:
        """Whether a fresh view shows the database as running."""
        if self.snapshot is None or not self.is_fresh:
            return False
        return self.snapshot.view.engine.state is ServerState.RUNNING

    @property
    def heartbeat_age_s(self) -> float | None:
        """The time since a heartbeat was applied here, including the age of the view."""
        if self.snapshot is None or self.snapshot.view.engine.heartbeat == 0:
            return None
        return self.snapshot.view.engine.heartbeat_age_s + self.snapshot_age_s

    @property
    def is_in_sync_set(self) -> bool:
        """Whether the sync set names this node with its present copy of the data."""
        if self.snapshot is None or self.snapshot.view.store.durability is None:
            return False
        view = self.snapshot.view
        return view.store.durability is not None and view.store.durability.names(
            self.node, view.incarnation
        )

    @property
    def has_newest_heartbeat(self) -> bool:
        """Whether the primary is reporting and this node has applied its latest heartbeat."""
        status = None if self.snapshot is None else self.snapshot.view.status
        primary = self._reporting_primary
        return (
            status is not None and primary is not None and status.has_newest_heartbeat_of(primary)
        )

    def behind_transactions(self, *, is_received: bool = False) -> int | None:
        """The lag in transactions, which is an estimate if the engine's positions count bytes."""
        distance = self.behind(is_received=is_received)
        if distance is None or self.position_unit == "transactions":
            return distance
        return -(-distance // BYTES_PER_TRANSACTION)  # Rounded up.

    def behind(self, *, is_received: bool = False) -> int | None:
        """Return the lag in applying (or receiving) the primary's log, in position units.

        Returns None if no primary is reporting or this node has diverged.
        """
        primary = self._reporting_primary
        if self.snapshot is None or primary is None:
            return None
        engine = self.snapshot.view.engine
        if engine.replication.is_diverged:
            return None
        position = engine.received if is_received else engine.applied
        return max(0, primary.received.sequence - position.sequence)

    @property
    def _reporting_primary(self) -> NodeStatus | None:
        """The primary's latest status, or None if there is no primary or its status is stale."""
        if self.snapshot is None:
            return None
        store = self.snapshot.view.store
        if store.primary is None:
            return None
        silent_s = store.silent_for_s.get(store.primary.node, 0.0) + self.snapshot_age_s
        is_seen_alive = silent_s <= self.status_stale_after_s
        return store.nodes.get(store.primary.node) if is_seen_alive else None
