"""The keys and MessagePack records in which the store holds a cluster's state.

    key under cluster/     value              written by
    epoch                  Epoch              the elected node, together with `primary`
    primary                PrimaryRecord      the elected node; bound to its lease
    durability             DurabilityRecord   the primary
    branches/EPOCH         BranchRecord       the primary, after its epoch row
    history/EPOCH          HistoryRecord      the primary, when it enables writes
    causes/EPOCH/NODE      EndReport          the primary of that epoch, and its successor
    forgotten              Forgotten          any node that removes records of old epochs
    handover               Handover           the primary, during a switchover
    outcomes/ID            RequestOutcome     the node that completed a request
    seals/NODE             SealNote           that node, once the seal is durable
    nodes/NODE             NodeStatus         that node
    configs/NODE           ConfigSeen         that node
    decisions/NODE/SLOT    Decision           that node, in a ring of DECISIONS_KEPT slots
    diverged/ID            DivergedRecord     the node that saved the transactions
    drained/NODE           Revision           that node's router: the request it has drained for
    sessions/NODE          SessionCounts      that node's router, by epoch
    switchover             SwitchoverRequest  an operator
    failover               FailoverRequest    an operator who accepts a loss
    survey                 NodeId, then list  an operator, then that node (`cluster.surveyor`)
    tasks/NODE             NodeTask           an operator
    app-routers/NAME       AppRouterRecord    an operator
    pause                  Pause              an operator
    stopped                Epoch              `primacy down`: the epoch that it is about to end
    policy                 DurabilityPolicy   an operator; overrides the configuration file
    config                 ConfigRecord       an operator; the file that every node installs

`replication.suspicion` has the records about damaged data.

Switchover, failover and task requests are bound to a lease, so they expire after their timeout.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Literal

import msgspec

from primacy.codes import FindingCode
from primacy.model import ORIGIN, Epoch, Finding, Incarnation, Member, NodeId, Position
from primacy.replication.pull.acks import AckOn
from primacy.replication.topology import Hop

PREFIX = "cluster/"
EPOCH_KEY = "cluster/epoch"
PRIMARY_KEY = "cluster/primary"
DURABILITY_KEY = "cluster/durability"
BRANCHES_PREFIX = "cluster/branches/"
SEALS_PREFIX = "cluster/seals/"
NODES_PREFIX = "cluster/nodes/"
SWITCHOVER_KEY = "cluster/switchover"
HANDOVER_KEY = "cluster/handover"
FAILOVER_KEY = "cluster/failover"
OUTCOMES_PREFIX = "cluster/outcomes/"
PAUSE_KEY = "cluster/pause"
STOPPED_KEY = "cluster/stopped"
SURVEY_KEY = "cluster/survey"
TASKS_PREFIX = "cluster/tasks/"
CONFIG_KEY = "cluster/config"
CONFIG_SEEN_PREFIX = "cluster/configs/"
HISTORY_PREFIX = "cluster/history/"
CAUSES_PREFIX = "cluster/causes/"
FORGOTTEN_KEY = "cluster/forgotten"
POLICY_KEY = "cluster/policy"
SITE_KEY = "cluster/links/site"
DIVERGED_PREFIX = "cluster/diverged/"
ROUTERS_PREFIX = "cluster/routers/"
DECISIONS_PREFIX = "cluster/decisions/"
DRAINED_PREFIX = "cluster/drained/"
APP_ROUTERS_PREFIX = "cluster/app-routers/"
SESSIONS_PREFIX = "cluster/sessions/"

DECISIONS_KEPT = 200
"""The number of decisions stored per node. The oldest is overwritten."""


class PrimaryRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Names the elected node. It enables writes only once its epoch has a `DurabilityRecord`."""

    node: NodeId
    incarnation: Incarnation
    epoch: Epoch


class DurabilityRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The sync set, and how many of its members must acknowledge each commit."""

    epoch: Epoch
    primary: Member
    acks: int
    members: tuple[Member, ...]
    """Sorted by node. The primary is not among them."""
    is_lossy: bool = False
    """The policy sets acks = 0. A failover may lose writes, and counts them."""
    is_degraded: bool = False
    """The policy requires acknowledgements, but acks = 0 because no member responded."""
    heirs: tuple[Member, ...] = ()
    """Nodes that were elected under this record without loss, but did not record their own.

    Each had every acknowledged write when elected, and none has been acknowledged since.
    """

    def names(self, node: NodeId, incarnation: Incarnation | None) -> bool:
        """Whether this incarnation of the node is in the sync set."""
        return any(each.node == node and each.incarnation == incarnation for each in self.members)


class BranchRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Where an epoch begins in the log."""

    epoch: Epoch
    node: NodeId
    first_sequence: int
    """The sequence number of the epoch row."""


class SealNote(msgspec.Struct, frozen=True, kw_only=True):
    """A node's *seal*: its position after it stopped receiving and durably refused old epochs."""

    node: NodeId
    incarnation: Incarnation
    epoch: Epoch
    """The node refuses all earlier epochs. The seal counts only in the election for this one."""
    received: Position
    applied: Position
    is_cut: bool = False
    """The node's log was truncated or rewound since it was last primary."""
    is_broken: bool = False
    """The applier failed before reaching `received`, so the node could not finish a promotion."""
    is_errant: bool = False
    """The node has errant transactions, so it ranks below equally advanced nodes."""
    is_restarted: bool = False
    """The server has not replicated since it started, so its files may be an older copy."""
    has_followed: bool = False
    """The node was following the primary when that failed."""


OPEN_TRANSACTION = Finding(
    "database",
    "warning",
    "a long transaction is open, but no other client is waiting to write",
    "Heartbeats resume when it ends. Shorten it if it is not meant to take this long.",
    code=FindingCode.OPEN_TRANSACTION,
)
"""A primary with this finding accepts writes although it writes no heartbeats."""


FAILOVER_SLOT, LOGICAL_SLOT, PHYSICAL_SLOT = "failover slot", "logical slot", "physical slot"
UNLOGGED_CONTENTS = "the contents of unlogged"
ARCHIVE_QUEUE = "the WAL that waits for"
UNARCHIVED_WAL = "the unarchived WAL in"
"""These files lie outside the data, so only the removal of their node loses them."""
EXTENSION, SERVER_OBJECT = "plugin or component", "the definition of"
GLOBAL_VARIABLE, SYSTEM_SETTING = "the effect of SET GLOBAL", "the effect of ALTER SYSTEM SET"
DISPOSABLE = "primacy:disposable"
"""In the comment on an unlogged relation or its schema, this says that it may be emptied."""


class LocalObject(msgspec.Struct, frozen=True):
    """Something in one server that its log does not carry. See `cluster.left_behind`."""

    kind: str
    name: str
    is_copy: bool = False
    """Whether it can replace the primary's object of that name, if their checksums are equal."""
    checksum: int = 0
    """The checksum of its definition, which may contain a secret."""

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


class Replacement(msgspec.Struct, frozen=True):
    """Programs that have taken the place of those from which a running server was started."""

    bin_dir: str
    is_settled: bool
    """Whether the files have stopped changing, so that the package manager has finished."""


class Collation(msgspec.Struct, frozen=True):
    """A collation that a PostgreSQL database uses."""

    database: str
    name: str
    recorded: str
    """The version with which the indexes were built."""
    actual: str
    """The version in this server's library."""


class Unapplied(msgspec.Struct, frozen=True):
    """A stretch of the log that contains a record which a replica could not apply."""

    after: Position
    until: Position


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """An agent's report on its database, published on each change and every few seconds."""

    node: NodeId
    incarnation: Incarnation | None = None
    state: str = "absent"
    """The name of `engines.api.ServerState`, in lower case."""
    is_read_only: bool = True
    received: Position = ORIGIN
    applied: Position = ORIGIN
    position_text: str = ""
    sealed_epoch: Epoch = Epoch(0)
    following_epoch: Epoch = Epoch(0)
    upstream: NodeId | None = None
    path: tuple[Hop, ...] = ()
    """In a cascade, the nodes from the primary to this one, each with its lag."""
    is_receiving: bool = False
    is_applying: bool = False
    acknowledges: bool = False
    lag_bytes: int | None = None
    """The bytes of the upstream's log not yet received, or None if the engine cannot tell."""
    lag_s: float | None = None
    """The age of the oldest position of the primary that this node has not applied."""
    is_lag_growing: bool = False
    delay_s: int = 0
    """The delay that is in force on a delayed replica, or 0 if that is not known."""
    durability_revision: int = 0
    """The revision of the durability record on which this node last acted.

    Once it has read a record without its name, it cannot acknowledge under an older one.
    """
    error: str | None = None
    is_diverged: bool = False
    is_disk_full: bool = False
    is_cut: bool = False
    waiting_commits: int = 0
    ack_on: AckOn = "received"
    """Whether a write counts as acknowledged once received or once applied."""
    heartbeat: int = 0
    heartbeat_age_s: float = 0.0
    heartbeat_error: str = ""
    """Why the last heartbeat failed, on a primary."""
    lease_left_s: float | None = None
    """Set only while the node holds the primary record."""
    diverged_count: int = 0
    """The number of saved diverged transactions that no operator has dismissed."""
    diverged_path: str = ""
    doing: str = ""
    """A description of the agent's current activity."""
    doing_code: str = ""
    """The `ReasonCode` of that activity, if it has one."""
    blocked_on: tuple[NodeId, ...] = ()
    """The nodes that a blocked commit is waiting for."""
    server_start: int = 0
    """Changes each time the server starts."""
    agent: str = ""
    """Identifies this instance of the agent process."""
    suspicion: dict[NodeId, float] = {}
    """This node's phi estimate for each peer. A higher value means that failure is more likely."""
    policy_revision: int = 0
    """The revision of the durability policy that the planner last used, or 0 for the file's."""
    donor: NodeId | None = None
    """The node from which this one is cloning or wants to clone.

    The donor stays out of the sync set meanwhile.
    """
    warnings: tuple[str, ...] = ()
    """The engine's warnings, shown by `status`."""
    findings: tuple[Finding, ...] = ()
    local_objects: tuple[LocalObject, ...] = ()
    unexpected_clients: tuple[str, ...] = ()
    """Nodes and accounts that were disconnected for acknowledging without being recorded."""
    version: str = ""
    """The version of the running server, if the engine has one."""
    installed_version: str = ""
    """The version that the next start would run."""
    bin_dir: str = ""
    """The directory that an upgrade chose for the programs. Empty for the configured ones."""
    replacement: Replacement | None = None
    collations: tuple[Collation, ...] = ()
    """A few of those that have versions, beginning with those whose version has changed."""
    is_wrong: bool = False
    """The node's data is marked as damaged, older or outvoted, so it should serve no reads."""
    unchecked: str = ""
    """Why a statement may have had another result here than on the primary. From level 10."""
    mismatch: str = ""
    """The record that does not match this node's rows, in words that are the same on every node."""
    mismatch_by: Position = ORIGIN
    """A position at or after that record."""
    unapplied: Unapplied | None = None
    """The last such stretch since the agent started, even after a clone."""
    bad_donors: tuple[NodeId, ...] = ()
    """The nodes whose copies have failed this node's check. They then check their own data."""
    wall_s: float = 0.0
    """The time of publication, for display."""

    def has_newest_heartbeat_of(self, primary: NodeStatus) -> bool:
        """Whether this node has the primary's latest heartbeat, regardless of its age.

        A primary writes none while a client holds its writer or commits wait, and that is not lag.
        """
        return self.heartbeat >= primary.heartbeat > 0

    @property
    def is_healthy_replica(self) -> bool:
        return (
            self.state == "running"
            and self.is_receiving
            and self.is_applying
            and self.error is None
            and not self.is_disk_full
        )

    @property
    def is_whole_replica(self) -> bool:
        """Whether the replica is healthy, apart from possibly having no upstream.

        It must have followed a primary since its server started, so that it has no diverged rows.
        """
        return (
            self.state == "running"
            and self.following_epoch > 0
            and self.error is None
            and not self.is_diverged
            and not self.is_disk_full
        )


class SwitchoverRequest(msgspec.Struct, frozen=True, kw_only=True):
    """An operator's request to change the primary. Without `target` the best replica is chosen."""

    request_id: str
    target: NodeId | None = None
    wall_s: float = 0.0
    is_begun: bool = False
    """The primary has accepted the request and will disable writes, so routers queue clients."""
    is_forced: bool = False
    """The switchover goes ahead whatever it leaves behind."""
    is_unattended: bool = False
    """No operator has asked for the switchover, so it may leave nothing at all behind."""
    departures_s: float = 20.0
    """How long routers that see idle sessions leave may delay its beginning. Writes go on."""


class Handover(msgspec.Struct, frozen=True, kw_only=True):
    """The primary has disabled writes at `last_sequence` and offers its role to `target`.

    The target accepts in the transaction that creates the next primary record. The old primary
    enables writes again only after it has withdrawn the offer.
    """

    request_id: str
    epoch: Epoch
    target: NodeId
    last_sequence: int


class FailoverRequest(msgspec.Struct, frozen=True, kw_only=True):
    """An operator accepts losing writes that only the nodes in `accept_loss` have (rule 7)."""

    request_id: str
    accept_loss: tuple[NodeId, ...]
    wall_s: float = 0.0


class RequestOutcome(msgspec.Struct, frozen=True, kw_only=True):
    request_id: str
    is_done: bool
    detail: str


class Pause(msgspec.Struct, frozen=True, kw_only=True):
    """Suspends elections and rejoins until it is removed. Fencing continues."""

    reason: str = ""
    wall_s: float = 0.0


class NodeTask(msgspec.Struct, frozen=True, kw_only=True):
    """An operator's request to one node. A node has at most one at a time."""

    request_id: str
    node: NodeId
    kind: Literal["reinit", "restart-database", "restart-agent"]
    of: str
    """The incarnation, server start or agent instance to replace, as named in the node's status.

    The task is done once the node has a different one.
    """
    wall_s: float = 0.0

    def stops(self, status: NodeStatus) -> bool:
        """Whether the task is going to stop the server that `status` describes."""
        if self.kind == "reinit":
            return self.of == status.incarnation
        return self.kind == "restart-database" and self.of == str(status.server_start)


class DurabilityPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Durability settings made at run time. Each overrides the configuration key of its name."""

    request_id: str
    acks: int
    on_timeout: Literal["block", "degrade"]
    timeout_s: float
    degrade_failover: Literal["refuse", "lossy"]
    ack_on: AckOn | Literal[""] = ""
    """If empty, the configured value applies."""
    wall_s: float = 0.0


class DivergedRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Describes diverged transactions that a node has saved."""

    ident: str
    node: NodeId
    epoch: Epoch
    """The epoch at whose start the logs diverge, or in which the errant writes were made."""
    count: int
    """The number of application transactions."""
    own_count: int = 0
    """The number of internal ones, such as heartbeats and markers, whose loss is harmless."""
    first: str = ""
    last: str = ""
    tables: tuple[str, ...] = ()
    path: str = ""
    """Where the transactions are saved on the node's host."""
    is_certain: bool = True
    """False if the log could not be read to its end, so that there may be more."""
    ended: str = ""
    """How the node's data was repaired: `cut`, `rewound` or `cloned`. Empty until then."""
    obstacle: str = ""
    """Why the transactions could not be rewound."""
    is_errant: bool = False
    """The transactions were written directly on a replica, bypassing `read_only`."""
    why_replaced: str = ""
    """If not empty, the entry describes damaged or disputed files that were replaced, and `path` is
    the directory in which they are kept. Without `ended`, nothing was replaced, and it describes
    values that clients may have seen before the primary changed."""
    wall_s: float = 0.0
    dismissed_wall_s: float = 0.0
    """When an operator dismissed the record, or 0."""


class ConfigRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A configuration file that an operator applied. It has paths to secrets, but no secrets."""

    version: int
    text: str
    base: str
    """The digest of the file on which it is based. A node replaces only that file."""
    digest: str
    wall_s: float = 0.0
    earlier: tuple[str, ...] = ()
    """The digests of older applied files that absent nodes still have, which are replaced too."""


class ConfigSeen(msgspec.Struct, frozen=True, kw_only=True):
    """Which configuration file a node has."""

    node: NodeId
    file: str
    """The digest of the file on disk."""
    running: str
    """The digest of the file with which the agent started."""
    agent: str = ""
    """The agent instance. It is repeated here because a witness publishes no status."""
    problem: str = ""
    """Why the newest `ConfigRecord` was not installed."""
    version: int = 0
    """The version of that record, or 0 if there is none or the agent does not report it."""
    is_router_pending: bool = False
    """Whether the node's router has yet to listen with the settings of `running`."""


class HistoryRecord(msgspec.Struct, frozen=True, kw_only=True):
    """How an epoch began, with the duration of each step as measured by the new primary."""

    epoch: Epoch
    node: NodeId
    kind: str
    """bootstrap, failover, switchover, restart, restore, upgrade, or start after `primacy down`."""
    reason: str
    steps_s: dict[str, float]
    """Step -> seconds, in order: detection, sealing, catch-up, promotion, epoch-row, opening."""
    wall_s: float
    lost_count: int = 0
    """The number of the old primary's transactions that this epoch lacks, once it is known."""
    lost_path: str = ""
    accepted_loss: tuple[NodeId, ...] = ()
    may_have_lost: str = ""
    """Why acknowledged writes may be missing although no operator accepted a loss, or ""."""
    left_behind: tuple[str, ...] = ()
    """The objects of the former primary of which this node had no ready copy."""
    own_slots: tuple[str, ...] = ()
    """The replication slots that this node had kept, other than copies of the former primary's."""
    unopened_epochs: int = 0
    """How many epochs directly before it never enabled writes. `is_lossless` covers them too."""

    @property
    def is_lossless(self) -> bool:
        """Whether the epoch is known to have every write that was acknowledged before it.

        An agent that did not make the claim itself may not know whether it allowed a loss.
        """
        # Only the agent that made the claim has measured the step "claiming".
        is_known = self.kind in ("failover", "restart", "start") and "claiming" in self.steps_s
        is_safe = is_known and not self.accepted_loss and not self.may_have_lost
        return is_safe or self.kind in ("switchover", "upgrade")


class HistoryTotals(msgspec.Struct, frozen=True, kw_only=True):
    """Sums over history records."""

    changes: dict[str, int] = {}
    """The number of changes of primary of each kind."""
    steps: dict[str, tuple[int, float]] = {}
    """By "KIND/STEP", how often the step was measured and how many seconds it took in all."""
    lost_count: int = 0

    def including(self, history: Iterable[HistoryRecord]) -> HistoryTotals:
        changes, steps, lost_count = dict(self.changes), dict(self.steps), self.lost_count
        for record in history:
            changes[record.kind] = changes.get(record.kind, 0) + 1
            lost_count += record.lost_count
            for step, taken_s in record.steps_s.items():
                key = f"{record.kind}/{step}"
                count, total_s = steps.get(key, (0, 0.0))
                steps[key] = (count + 1, total_s + taken_s)
        return HistoryTotals(changes=changes, steps=steps, lost_count=lost_count)


class Forgotten(msgspec.Struct, frozen=True, kw_only=True):
    """What remains of the records that `cluster.retention` has removed."""

    horizon: Epoch = Epoch(0)
    """The branches of earlier epochs may be missing."""
    totals: HistoryTotals = HistoryTotals()
    """The totals of the removed history records, so that no counter among the metrics decreases."""


class SessionCounts(msgspec.Struct, frozen=True, kw_only=True):
    """The sessions that routers moved to another server or had to end, by reason."""

    moved: dict[str, int] = {}
    ended: dict[str, int] = {}

    def __add__(self, other: SessionCounts) -> SessionCounts:
        return SessionCounts(
            moved=dict(Counter(self.moved) + Counter(other.moved)),
            ended=dict(Counter(self.ended) + Counter(other.ended)),
        )


class AppRouterRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A router on an application's host. Its key is derived from this record and the secret."""

    name: str
    roles: tuple[str, ...]
    """The roles whose verifiers it may read."""
    nonce: bytes


class Decision(msgspec.Struct, frozen=True, kw_only=True):
    """A planner decision and its reason. It is recorded only when the decision changes."""

    node: NodeId
    number: int
    action: str
    reason: str
    epoch: Epoch
    wall_s: float
    steps_s: dict[str, float] = {}
    code: str = ""
    """A `ReasonCode`, if the decision has one."""


class EndReport(msgspec.Struct, frozen=True, kw_only=True):
    """What one node observed when an epoch ended."""

    epoch: Epoch
    node: NodeId
    reason: str = ""
    """Set by the epoch's primary, and empty in its successor's report."""
    delays: tuple[str, ...] = ()
    code: str = ""
    """The `ReasonCode` of the reason."""


def encoded(record: msgspec.Struct | Epoch) -> bytes:
    return msgspec.msgpack.encode(record)


def decoded[R](kind: type[R], value: bytes) -> R:
    """Raises `msgspec.ValidationError` for bytes that are not this record."""
    return msgspec.msgpack.decode(value, type=kind)


def node_key(prefix: str, node: NodeId) -> str:
    return f"{prefix}{node}"


def epoch_key(prefix: str, epoch: Epoch) -> str:
    """The key for an epoch, zero-padded so that keys sort in epoch order."""
    return f"{prefix}{epoch:012d}"
