"""A snapshot of one node's local state, used by health checks and metrics.

The values come from the agent's latest view and the deadline page. They need no store read, so a
partitioned node can still report its state.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from primacy.backup.state import BackupState
from primacy.cluster.control.objectives import Objectives
from primacy.cluster.control.roster import Placement
from primacy.cluster.diagnostics import Finding
from primacy.cluster.snapshot import AgentSnapshot
from primacy.coordination.api import StoreStatus
from primacy.engines.api import BYTES_PER_TRANSACTION, PositionUnit, ServerState
from primacy.model import NodeId, Role
from primacy.multiprimary.status import SiteStatus
from primacy.replication.records import NodeStatus
from primacy.routing.router import RouterStatus


@dataclass(frozen=True, slots=True, kw_only=True)
class PageFacts:
    """The deadline page, read just now."""

    state: str = "absent"
    """absent, closed, armed or open."""
    epoch: int = 0
    left_s: float = 0.0
    """Until the deadline, where one is set; 0 at and after it."""

    @property
    def lets_pass(self) -> bool:
        """Open, and before its deadline: what the router asks before each answer."""
        return self.state == "open" and self.left_s > 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessFacts:
    """What the agent's process counts of itself since its start."""

    loop_stalls: int = 0
    loop_stall_longest_s: float = 0.0
    log_writes: int = 0
    """Writes of the store's member that became durable."""
    log_write_total_s: float = 0.0
    """From asking for them until they were."""
    log_write_longest_s: float = 0.0
    certificates: Mapping[str, float] = field(default_factory=dict)
    """When each certificate expires, in seconds since 1970."""
    events: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Facts:
    cluster: str
    node: NodeId
    is_witness: bool
    lease_ttl_s: float
    status_stale_after_s: float
    """A node whose status has not changed for this long is taken for silent."""
    shown: AgentSnapshot | None = None
    """The agent's newest view; None before the first, and always on a witness."""
    position_unit: PositionUnit = "transactions"
    shown_age_s: float = 0.0
    placement: Placement = field(default_factory=Placement)
    objectives: Objectives = field(default_factory=Objectives)
    findings: Sequence[Finding] = ()
    data_node_count: int | None = None
    backup: BackupState | None = None
    page: PageFacts = field(default_factory=PageFacts)
    store: StoreStatus | None = None
    """Of this node's member; None where it was not asked, or did not answer."""
    process: ProcessFacts = field(default_factory=ProcessFacts)
    router: RouterStatus | None = None
    """Of this host; None where it was not asked, or did not answer."""
    site: SiteStatus | None = None
    """The links to other sites. Only the primary has it."""

    @property
    def is_primary(self) -> bool:
        return self.page.lets_pass

    @property
    def role(self) -> Role:
        """By the page first: it is what answers are let through by."""
        if self.is_witness:
            return Role.WITNESS
        if self.page.state == "open" or self.holds_record:
            return Role.PRIMARY
        return Role.REPLICA

    @property
    def holds_record(self) -> bool:
        """This node is the primary that the store names, as far as its agent knows."""
        record = None if self.shown is None else self.shown.view.store.primary
        return record is not None and record.node == self.node

    @property
    def is_fresh(self) -> bool:
        """The agent's loop goes round: its view can be relied upon. A primary's must be newer."""
        timeout_s = self.lease_ttl_s if self.role is Role.PRIMARY else 2 * self.lease_ttl_s
        return self.shown is not None and self.shown_age_s <= timeout_s

    @property
    def is_running(self) -> bool:
        """The database answers."""
        if self.shown is None or not self.is_fresh:
            return False
        return self.shown.view.engine.state is ServerState.RUNNING

    @property
    def heartbeat_age_s(self) -> float | None:
        """Since a heartbeat was applied here, the time since that was seen included."""
        if self.shown is None or self.shown.view.engine.heartbeat == 0:
            return None
        return self.shown.view.engine.heartbeat_age_s + self.shown_age_s

    @property
    def is_in_sync_set(self) -> bool:
        if self.shown is None or self.shown.view.store.durability is None:
            return False
        view = self.shown.view
        return view.store.durability is not None and view.store.durability.names(
            self.node, view.incarnation
        )

    @property
    def has_newest_heartbeat(self) -> bool:
        """The primary is heard, and has written none since."""
        status = None if self.shown is None else self.shown.view.status
        primary = self._heard_primary
        return (
            status is not None and primary is not None and status.has_newest_heartbeat_of(primary)
        )

    def behind_transactions(self, *, is_received: bool = False) -> int | None:
        """The lag in transactions, which is an estimate if the engine's positions count bytes."""
        distance = self.behind(is_received=is_received)
        if distance is None or self.position_unit == "transactions":
            return distance
        return -(-distance // BYTES_PER_TRANSACTION)

    def behind(self, *, is_received: bool = False) -> int | None:
        """What the primary has and this node has not applied (or received). None: not known, since
        there is no primary, or it is silent."""
        primary = self._heard_primary
        if self.shown is None or primary is None:
            return None
        engine = self.shown.view.engine
        if engine.replication.is_diverged:
            return None
        own = engine.received if is_received else engine.applied
        return max(0, primary.received.sequence - own.sequence)

    @property
    def _heard_primary(self) -> NodeStatus | None:
        """Its newest status; None where there is no primary, or it is silent."""
        if self.shown is None:
            return None
        store = self.shown.view.store
        if store.primary is None:
            return None
        silent_s = store.silent_for_s.get(store.primary.node, 0.0) + self.shown_age_s
        is_heard = silent_s <= self.status_stale_after_s
        return store.nodes.get(store.primary.node) if is_heard else None
