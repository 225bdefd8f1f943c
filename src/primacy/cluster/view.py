"""The planner's only input: an immutable view of the store, the database, the guard and the lease.

Ages are measured on this node's monotonic clock, never as differences between wall clocks.

A field whose name ends in `_mod` is the revision at which a record last changed, or 0 if there is
no such record. One that ends in `_for_s` says for how long something has been so.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from primacy.cluster.actions import Salvage
from primacy.cluster.policy import Policy
from primacy.engines.api import Diverged, Observation
from primacy.model import ORIGIN, Epoch, Incarnation, NodeId, Position, Revision
from primacy.replication.records import (
    BranchRecord,
    DivergedRecord,
    DurabilityPolicy,
    DurabilityRecord,
    FailoverRequest,
    Forgotten,
    Handover,
    NodeStatus,
    NodeTask,
    Pause,
    PrimaryRecord,
    SealNote,
    SwitchoverRequest,
    Unapplied,
)
from primacy.replication.restore import RestoreRecord
from primacy.replication.suspicion import CopyRecord, Reached, SuspectRecord
from primacy.replication.upgrade import UpgradeRecord

DISK_FULL = "the disk of this node is full"
"""The common prefix of reasons that concern a full disk."""
HOPELESS_SALVAGES = 3
"""After this many failed attempts to apply a relay log, it is given up."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreView:
    """The cluster's records at one revision of the store."""

    revision: Revision = Revision(0)
    epoch: Epoch = Epoch(0)
    epoch_mod: Revision = Revision(0)
    epoch_version: int = 0
    """How often the epoch key was written. It equals `epoch` unless epochs were skipped."""
    primary: PrimaryRecord | None = None
    primary_mod: Revision = Revision(0)
    primary_lease: int = 0
    """The lease that the primary record is bound to."""
    vacant_for_s: float = 0.0
    """How long this node has seen no primary record; 0 while there is one."""
    durability: DurabilityRecord | None = None
    durability_mod: Revision = Revision(0)
    durability_for_s: float = 0.0
    """The time since this node saw the durability record change."""
    seals: Mapping[NodeId, SealNote] = field(default_factory=dict)
    """Each node's latest seal: its promise to refuse older epochs, with the end of its log."""
    seal_mods: Mapping[NodeId, Revision] = field(default_factory=dict)
    nodes: Mapping[NodeId, NodeStatus] = field(default_factory=dict)
    silent_for_s: Mapping[NodeId, float] = field(default_factory=dict)
    """The time since each node last reported, excluding outages of the store."""
    suspicion: Mapping[NodeId, float] = field(default_factory=dict)
    """Each node's phi from the failure detector."""
    unfit_for_s: Mapping[NodeId, float] = field(default_factory=dict)
    """The time since each node was last a healthy receiver. Healthy ones have no entry."""
    forgotten: Forgotten = field(default_factory=Forgotten)
    """What remains of the records of old epochs that have been removed."""
    forgotten_mod: Revision = Revision(0)
    branches: Mapping[Epoch, BranchRecord] = field(default_factory=dict)
    """Where each epoch begins in the log."""
    switchover: SwitchoverRequest | None = None
    switchover_mod: Revision = Revision(0)
    switchover_lease: int = 0
    """The requester's lease, to which the switchover request is bound, or 0 if it has none."""
    switchover_for_s: float = 0.0
    """The time since a switchover was last requested, begun or ended, or since a router reported
    on idle sessions before it began."""
    handover: Handover | None = None
    """The primary's offer to the target of a switchover, after it has disabled writes."""
    handover_mod: Revision = Revision(0)
    handover_for_s: float = 0.0
    failover: FailoverRequest | None = None
    failover_mod: Revision = Revision(0)
    pause: Pause | None = None
    policy: DurabilityPolicy | None = None
    policy_mod: Revision = Revision(0)
    tasks: Mapping[NodeId, NodeTask] = field(default_factory=dict)
    task_mods: Mapping[NodeId, Revision] = field(default_factory=dict)
    task_for_s: float = 0.0
    """The time since this node's own task was last requested or ended."""
    drained: Mapping[NodeId, int] = field(default_factory=dict)
    """For each node, the revision of the last request for which its sessions have left.

    It is negated while the node's router wants more time for idle sessions to leave.
    """
    diverged: Mapping[str, DivergedRecord] = field(default_factory=dict)
    """The records of diverged transactions by id, including dismissed ones."""
    restore: RestoreRecord | None = None
    restore_mod: Revision = Revision(0)
    first_epoch: Epoch = Epoch(0)
    """The epoch at which the history begins since the last restore in place, or 0."""
    upgrade: UpgradeRecord | None = None
    upgrade_mod: Revision = Revision(0)
    upgrade_for_s: float = 0.0
    """The time since this node saw the upgrade record change."""
    stopped_epoch: int = 0
    """The last epoch in which an operator stopped all nodes."""
    recent_failover_count: int = 0
    """Automatic failovers of the last five minutes."""
    claimed_for_s: float = math.inf
    """The time since this agent saw the epoch being claimed."""
    suspects: Mapping[NodeId, SuspectRecord] = field(default_factory=dict)
    """The marks on the nodes' present data."""
    suspects_for_s: float = 0.0
    """The time since this node saw a mark change."""
    copies: Mapping[NodeId, CopyRecord] = field(default_factory=dict)
    """The origin of each node's last clone."""
    reached: Mapping[NodeId, Reached] = field(default_factory=dict)
    """The furthest position that each node is known to have applied."""

    def is_doubted(self, node: NodeId) -> bool:
        """Whether the node's data is marked as suspected.

        A node does not count if it merely has a change that was not replicated to the others.
        """
        return node in self.suspects and not self.suspects[node].is_origin

    def is_wrong(self, node: NodeId) -> bool:
        """Whether the node's data is known to be damaged, older or outvoted."""
        return node in self.suspects and self.suspects[node].is_wrong

    def is_unchecked(self, node: NodeId) -> bool:
        """Whether the node has reported that a statement may have had another result on it."""
        return node in self.nodes and bool(self.nodes[node].unchecked)

    def is_barred(self, node: NodeId) -> bool:
        """Whether the node must serve no client, because its data is known to be wrong."""
        is_primary = self.primary is not None and self.primary.node == node
        return node in self.suspects and self.suspects[node].bars_clients(
            is_primary=is_primary, has_intact_copy=not all(map(self.is_wrong, self.nodes))
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class DamageView:
    """What this agent knows about the soundness of its own data."""

    finding: str = ""
    """What the node's own check has found and the agent has not reported yet."""
    kept: frozenset[str] = frozenset()
    """The replaced data directories that this node keeps."""
    is_restarted: bool = False
    """Whether the server has neither replicated nor accepted writes since it started."""
    mismatch_by: Position = ORIGIN
    """The end of the log when a record was first found not to match this node's rows."""
    unapplied: Unapplied | None = None
    """The last stretch of the log with a record that this node could not apply."""
    bad_donors: frozenset[NodeId] = frozenset()
    """The nodes whose copies have failed their check since the last successful clone."""

    def with_unapplied(self, after: Position, until: Position) -> DamageView:
        """Return this view with a stretch of the log that could not be applied.

        A replica goes on receiving while it is stuck, which does not widen a stretch that is known.
        """
        is_known = self.unapplied is not None and self.unapplied.after == after
        if is_known or not ORIGIN < after < until:
            return self
        return replace(self, unapplied=Unapplied(after, until))


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseView:
    """The lease that this process believes it holds. `left_s` follows its local deadline."""

    lease: int
    left_s: float
    epoch: Epoch
    """The epoch claimed with this lease, or 0 before the claim."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PageView:
    """The deadline page, as the guard last wrote it."""

    epoch: Epoch = Epoch(0)
    state: str = "closed"
    """closed, armed or open."""
    closed_epoch: Epoch = Epoch(0)
    """The highest epoch that is permanently closed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskView:
    """What test writes to this node's disk have shown."""

    error: str = ""
    is_full: bool = False
    """Whether `error` is a lack of blocks, inodes or quota."""
    stalled_s: float = 0.0
    """How long the current test write has been waiting."""
    slowness: str = ""
    """A description of the delay, if the disk has been slow for a while."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkView:
    """What the kernel knows about the primary's connections to one replica."""

    is_busy: bool = False
    """The link is delivering a substantial amount of data."""
    is_stalled: bool = False
    """Packets are being sent again and again without an answer."""
    is_lossy: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class HostView:
    disk: DiskView = field(default_factory=DiskView)
    links: Mapping[NodeId, LinkView] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgressView:
    """How long ago this node's server and its replicas last completed their work."""

    heartbeat_age_s: float = 0.0
    """Unlike the observation's figure, it also grows while the server cannot be observed."""
    heartbeat_error: str = ""
    """The error of the last heartbeat, whatever its cause."""
    write_error: str = ""
    """The error of this host with which heartbeats fail."""
    write_error_for_s: float = 0.0
    unmoved_for_s: Mapping[NodeId, float] = field(default_factory=dict)
    """The time since each node last received something, or began to lack something."""
    early_exits: int = 0
    """How many times in a row the server has exited soon after its start."""
    exit_error: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Transition:
    """A change of the sync set whose marker has been written to the log."""

    record: DurabilityRecord
    """The new durability record."""
    base_mod: Revision
    """The revision of the record that it replaces."""
    marker_sequence: int
    is_sent: bool = False
    """Whether the swap was sent.

    Both records then apply, and no other change may begin, until the store shows the result.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """Everything that `plan` looks at."""

    node: NodeId
    store: StoreView
    engine: Observation
    is_store_current: bool = True
    """Whether a linearizable read or a write reached the store within the last TTL."""
    lease: LeaseView | None = None
    page: PageView = field(default_factory=PageView)
    transition: Transition | None = None
    diverged: Mapping[Epoch, Diverged] = field(default_factory=dict)
    """The results of `save_diverged`, by the epoch that the log was compared with."""
    data_epoch: Epoch = Epoch(0)
    """The epoch that this agent last saw in the present data, or 0."""
    copied_epoch: Epoch = Epoch(0)
    """After a restore in place, the epoch from which this agent cloned the present data, or 0."""
    state_for_s: float = 0.0
    """How long the engine has been in its present state."""
    failures: Mapping[str, int] = field(default_factory=dict)
    """The number of consecutive failures, by action name."""
    why_failed: Mapping[str, str] = field(default_factory=dict)
    """The last error message, by action name."""
    futile_copies: int = 0
    """How often this node has been cloned since it last stayed a healthy replica for a while."""
    copied_for_s: float = 0.0
    """The time since the last of them."""
    futile_span_s: float = 0.0
    """The time from the first of them to the last."""
    error_for_s: float = 0.0
    """How long replication has shown an error."""
    blocked_for_s: float = 0.0
    """How long a commit has waited for acknowledgements, or a promotion for enabling writes."""
    waited_for_row_s: float = 0.0
    """How long ago a new primary recorded its epoch row, or 0 once its promotion is complete."""
    missed_s: float = math.inf
    """How long the recorded primary went on without this node. See `cluster.following`."""
    unexpected_for_s: float = 0.0
    """How long more clients have been acknowledging than the sync set accounts for."""
    unexpected_clients: tuple[str, ...] = ()
    """The nodes and accounts disconnected for that within the last `ALARM_SHOWN_S`."""
    passed_over: frozenset[NodeId] = frozenset()
    """Upstreams to avoid because they recently failed to serve this node."""
    lacking_log: frozenset[NodeId] = frozenset()
    """Upstreams, including the primary, that have recently lacked the log that this node needs."""
    locked_out: frozenset[str] = frozenset()
    """Unknown clients that the primary reported and that this server has locked out."""
    damage: DamageView = field(default_factory=DamageView)
    host: HostView = field(default_factory=HostView)
    progress: ProgressView = field(default_factory=ProgressView)
    wall_s: float = 0.0
    agent: str = ""
    """Identifies this agent process."""

    @property
    def incarnation(self) -> Incarnation | None:
        return self.engine.incarnation

    @property
    def is_primary(self) -> bool:
        """Whether the primary record names this node."""
        return self.store.primary is not None and self.store.primary.node == self.node

    @property
    def is_applier_broken(self) -> bool:
        """Whether a replication error keeps received transactions from being applied."""
        engine = self.engine
        return engine.replication.error is not None and engine.applied < engine.received

    @property
    def is_salvage_hopeless(self) -> bool:
        """Whether to give up on a relay log that repeatedly conflicts with the existing rows."""
        return self.failures.get(Salvage.__name__, 0) >= HOPELESS_SALVAGES

    @property
    def status(self) -> NodeStatus | None:
        return self.store.nodes.get(self.node)

    def starved_for_s(self, node: NodeId) -> float:
        """How long `node` has lacked part of this node's log without receiving any of it."""
        status = self.store.nodes.get(node)
        if status is None or status.received >= self.engine.received:
            return 0.0
        return self.progress.unmoved_for_s.get(node, 0.0)

    def is_fit_receiver(self, node: NodeId, epoch: Epoch) -> bool:
        """Whether `node` is a healthy, direct replica of this node in `epoch`."""
        status = self.store.nodes.get(node)
        return (
            status is not None
            and status.is_healthy_replica
            and status.following_epoch == epoch
            and status.upstream == self.node
            and node not in self.store.unfit_for_s
        )


def has_pending_reinit(view: View, node: NodeId) -> bool:
    """Whether a `reinit` is pending for the node's current incarnation and is not paused."""
    task = view.store.tasks.get(node)
    status = view.store.nodes.get(node)
    if task is None or status is None or task.kind != "reinit":
        return False
    return task.of == status.incarnation and view.store.pause is None


def has_earlier_task(view: View, node: NodeId, other: NodeId) -> bool:
    """Whether `node` has a task that stops its server and predates any task of `other`.

    If the sync set cannot spare both, the earlier task runs first.
    """
    task = view.store.tasks.get(node)
    task_revisions = view.store.task_mods
    if task is None or task.kind == "restart-agent":
        return False
    return other not in task_revisions or task_revisions[node] < task_revisions[other]


def is_silent(view: View, policy: Policy, node: NodeId, *, unheard_s: float = 0.0) -> bool:
    """Whether `node` is considered down. If it never reported, its silence is `unheard_s`."""
    silent_s = view.store.silent_for_s.get(node, unheard_s)
    return policy.is_silent(silent_s, view.store.suspicion.get(node, 0.0))
