"""The interface between the agent and a database engine.

Every method is idempotent: after an agent crash or a cancellation, calling it again completes the
remaining work. Long operations (`clone`, `rewind`, `start`, `drain`) can be cancelled and leave a
state that `observe` describes. They fail if their source stops serving them. A method that needs a
running server or a known node fails without changing anything if there is none.

`initialise` and `clone` take a node from ABSENT to STOPPED, and `start` to RUNNING. A running
server that does not answer in time is HUNG.

Methods raise `Unavailable` if a retry may succeed, `Conflict` if the server is in the wrong state,
and `Rejected` if an operator must act. `tests/conformance/engine` checks every engine against this
interface.

The *epoch row* is the first record that a new primary writes to its log, and marks where its epoch
begins. A *marker* is a record without data, by which the agent can tell when a replica has
everything before it. *Errant* transactions were written directly on a replica.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Literal, Protocol

import msgspec

from primacy.engines.occupancy import Occupancy
from primacy.model import ORIGIN, Epoch, Finding, Incarnation, NodeId, Position
from primacy.replication.pull.acks import AckOn
from primacy.replication.records import Collation, LocalObject, Replacement
from primacy.replication.topology import Hop

PositionUnit = Literal["transactions", "bytes"]

BYTES_PER_TRANSACTION = 16 << 10
"""The log volume that counts as one transaction in a lag limit: two full-page images."""


class ServerState(Enum):
    """The state of a node's data directory and server process."""

    ABSENT = "no data directory yet"
    FOREIGN = "a data directory that primacy did not make: it is never touched"
    STOPPED = "data, and no server process"
    RUNNING = "the server answers"
    HUNG = "a server process that does not answer within the deadline"


@dataclass(frozen=True, slots=True, kw_only=True)
class Replication:
    """The state of this node as a replica."""

    upstream: NodeId | None = None
    """The node that it replicates from or is connecting to. None if receiving is stopped."""
    is_receiving: bool = False
    """Whether the receiver is connected and reading (on MariaDB, `Slave_IO_Running: Yes`)."""
    is_applying: bool = False
    """Whether the applier (on MariaDB, the SQL thread) is running."""
    acknowledges: bool = False
    """Whether the replica acknowledges, or will once connected.

    False guarantees that it does not.
    """
    lag_bytes: int | None = None
    """The amount of the upstream's log not yet received. None if the engine does not report it."""
    error: str | None = None
    """The error message with which the applier or the receiver stopped."""
    is_diverged: bool = False
    """Whether `error` means that the log has diverged (MariaDB: 1236, 1950, 1062, 1032)."""
    mismatch: str = ""
    """If `error` means that a record does not match this node's rows, a description of the record
    that is the same on every node. Either this node or the record's author may be wrong."""
    is_purged: bool = False
    """Whether the upstream has purged log that this node needs. Another node may still have it."""
    delay_s: int = 0
    """The delay with which the server applies the log, as it reports that itself."""
    path: tuple[Hop, ...] = ()
    """The cascade from the primary to this node, with each hop's lag behind the previous one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sending:
    """The state of this node as a replication source."""

    acks: int = 0
    """The number of acknowledgements that a commit currently waits for."""
    ack_on: AckOn = "received"
    """The stage at which an acknowledgement currently counts."""
    repeats_acks: bool = False
    """Whether replicas keep reporting their position, so that no acknowledgement can be lost.

    A MariaDB replica acknowledges a commit once or never.
    """
    receivers: frozenset[NodeId] = frozenset()
    """The connected nodes, including any whose connection is being closed."""
    connections: Mapping[NodeId, int] = field(default_factory=dict)
    """The number of connections of each receiver. A receiver that is not listed has one."""
    unknown_replicas: frozenset[str] = frozenset()
    """The connected replication accounts that belong to no node of the cluster."""
    acknowledging_count: int = 0
    """The number of connections that acknowledge, including those of unknown clients."""
    excluded: frozenset[NodeId] = frozenset()
    """The nodes that `exclude` has blocked from connecting."""
    waiting_commits: int = 0
    """The number of commits that are blocked waiting for an acknowledgement."""
    waits_at: int = 0
    """The sequence of the oldest waiting commit, or 0 if the server does not report it."""
    acknowledged_commits: int | None = None
    """The number of commits acknowledged so far.

    MariaDB and MySQL report it in place of `waits_at`, because their logs can grow behind a waiting
    commit.
    """

    def has_released(self, earlier: Sending) -> bool | None:
        """Whether a commit has stopped waiting since `earlier`. None if only the log can tell."""
        if self.acknowledged_commits is not None:
            return self.acknowledged_commits != earlier.acknowledged_commits
        return self.waits_at != earlier.waits_at if self.waits_at else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Checks:
    """What is known of the results of statements that each copy runs by itself."""

    is_author: bool = False
    """Whether the node has been primary since it last followed one, so that its results count."""
    unchecked: str = ""
    """Why the copy may differ from the primary's. It must then not be promoted or copied."""
    is_lasting: bool = False
    """Whether it does differ, and only a clone can repair it."""
    may_be_intact: bool = False
    """Whether no statement has named what differs, so that the primary could be at fault."""
    needs_primary: bool = False
    """Whether it needs a check that cannot come through another replica."""
    examined: Position = ORIGIN
    """The position at the last `drain`. Later statements may not show in `unchecked` yet."""
    problem: str = ""
    """Why the primary cannot log a check."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """A snapshot of the database's state. Unknown positions are `ORIGIN`."""

    state: ServerState
    incarnation: Incarnation | None = None
    is_read_only: bool = True
    received: Position = ORIGIN
    """The last durable position, whether or not it is applied. On a primary, the end of its log."""
    applied: Position = ORIGIN
    position_text: str = ""
    """The position in the engine's notation, such as `0-1-42`, for display."""
    sealed_epoch: Epoch = Epoch(0)
    """The durably recorded epoch below which this node refuses every primary."""
    following_epoch: Epoch = Epoch(0)
    """The epoch that this node was last told to follow, or 0 if none since the server started."""
    led_epoch: Epoch = Epoch(0)
    """Of a server that does not answer: the epoch that it last began, which `received` may lack."""
    replication: Replication = field(default_factory=Replication)
    sending: Sending = field(default_factory=Sending)
    is_cut: bool = False
    """Whether the log was truncated or rewound since the node was last primary.

    If so, promotion rule 5(a) no longer applies.
    """
    is_torn: bool = False
    """Whether a rewind began and did not finish. Only a clone can repair the data."""
    has_old_data: bool = False
    """Whether a clone has set a data directory aside. `forget_old_data` removes it."""
    is_disk_full: bool = False
    """Whether the disk is full or nearly full, in which case the node cannot be primary."""
    is_errant: bool = False
    """Whether the replica has errant transactions, which `received` and `applied` leave out."""
    needs_salvage: bool = False
    """Whether some received data is only in a relay log. If so, call `salvage` first."""
    lost_table: str = ""
    """A table that an incomplete transaction has dropped here. The node is then promoted only if an
    operator accepts the loss."""
    checks: Checks | None = None
    """None if the engine has no such statements, or the feature level is too low."""
    heartbeat: int = 0
    """The number of the newest heartbeat row applied here."""
    heartbeat_age_s: float = 0.0
    """The time since `heartbeat` last advanced, on this host's monotonic clock."""
    starts: int = 0
    """The number of times that this node has started its server."""
    warnings: tuple[str, ...] = ()
    """Notes for `status` that need no action."""
    findings: tuple[Finding, ...] = ()
    """What the engine has repaired or cannot repair (the check `database`), and the writers that
    the durability guarantee does not cover (`writers`). A server that is not running may have some.
    """
    occupancy: Occupancy | None = None
    """None on SQLite, and while it has not been measured."""
    local_objects: tuple[LocalObject, ...] = ()
    """What the log does not carry to other nodes. A stopped server reports what it last had."""
    settings_error: str = ""
    """Why the server runs with its previous settings instead of the configured ones."""
    has_handed_over: bool = False
    """Whether the server is STOPPED because `stop_for_handover` has shut it down."""
    is_overloaded: bool = False
    """Whether a HUNG server is busy with more work than the processors can do."""
    is_guard_silent: bool = False
    """Whether the guard of a HUNG server does not answer, which alone can end its writes."""
    is_copy_useless: bool = False
    """Whether the last failure to start or to replicate had a cause outside the data, such as a
    setting. The node is then not copied, and a finding names the cause."""
    version: str = ""
    installed_version: str = ""
    bin_dir: str = ""
    replacement: Replacement | None = None
    collations: tuple[Collation, ...] = ()
    """The five fields above describe the running and the installed programs.

    They are published in `NodeStatus`, which documents them.
    """
    detail: str = ""
    """A human-readable reason for `state`."""

    @property
    def unchecked(self) -> str:
        return self.checks.unchecked if self.checks else ""

    @property
    def is_examined(self) -> bool:
        """Whether `unchecked` covers everything that was received."""
        checks = self.checks
        return checks is None or checks.is_author or checks.examined == self.received


class Progress(msgspec.Struct, frozen=True):
    """The progress of the clone step that `label` names."""

    label: str
    done_bytes: int
    total_bytes: int
    """0 if unknown."""


ProgressSink = Callable[[Progress], None]

COPIED = Progress("replacing its data with the copy", 0, 0)
"""The step of a clone that no longer needs the donor."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Diverged:
    """The transactions that a node has and the cluster's current history does not."""

    ident: str = ""
    """An identifier for display, which is the same whenever the same transactions are found."""
    epoch: Epoch = Epoch(0)
    """The epoch at whose start the histories diverge, or in which an errant write was made."""
    count: int = 0
    """The number of diverged transactions."""
    own_count: int = 0
    """How many of them changed only primacy's own rows, such as heartbeats and markers."""
    first: str = ""
    last: str = ""
    """`first` and `last` are in the engine's notation."""
    tables: tuple[str, ...] = ()
    """The quoted names of the affected application tables."""
    path: str = ""
    """The file in which the transactions were saved as SQL. Empty if there are none."""
    is_certain: bool = True
    """False if the logs could not be read to the end. The file at `path` then says how far."""
    parts_at: int = 0
    """The first sequence that the two histories do not share."""
    obstacle: str = ""
    """Why the transactions cannot be undone row by row. Empty if they can."""
    is_errant: bool = False
    """Whether they were written on a replica despite `read_only`.

    Such transactions are committed, so starting the server does not truncate them.
    """

    @property
    def is_reversible(self) -> bool:
        """Whether `rewind` can undo the transactions: all are known, and follow a shared record."""
        return self.count > 0 and self.is_certain and self.parts_at > 1 and not self.obstacle


@dataclass(frozen=True, slots=True, kw_only=True)
class Branch:
    """Where an epoch begins: its primary and the sequence of its epoch row."""

    epoch: Epoch
    node: NodeId
    first_sequence: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Capabilities:
    """The features that an engine supports. A configuration that needs others is rejected."""

    name: str
    acks_max: int | None
    """The most acknowledgements that a commit can wait for. None means no limit."""
    ack_on: frozenset[str]
    alternative: str
    """The engine to suggest when a setting is not supported. Empty if there is none."""
    cascades: bool = False
    """Whether a replica can replicate from another replica."""
    position_unit: PositionUnit = "transactions"
    """What the difference between two `Position.sequence` values counts."""
    replicates_across_versions: bool = True
    """Whether a replica can follow a primary of an older major version."""
    accepts_proxy_header: bool = True
    """Whether the router may pass the client's address to the server in a PROXY header."""
    replicas_share_mistakes: bool = False
    """Whether replicas can apply the log wrongly in the same way, without an error."""

    def distance(self, transactions: int) -> int:
        """Convert a lag limit in transactions to the engine's position unit."""
        return transactions * (BYTES_PER_TRANSACTION if self.position_unit == "bytes" else 1)

    def acks_problem(
        self, acks: int | str, *, replica_count: int, uncounted: Sequence[NodeId] = ()
    ) -> str:
        """Return why `acks` is not a valid `durability.acks`, or an empty string if it is.

        `uncounted` names the replicas that never acknowledge, which `replica_count` leaves out.
        """
        uncounted_note = ""
        if uncounted:
            uncounted_note = (
                f", not counting {', '.join(uncounted)} (a replica cannot acknowledge if it has a"
                " purpose, does not vote or is in the disaster-recovery site)"
            )
        if self.acks_max is not None and (isinstance(acks, str) or acks > self.acks_max):
            allowed = " or ".join(str(each) for each in range(self.acks_max + 1))
            suggestion = f"; for any number: {self.alternative}" if self.alternative else ""
            return f"{self.name} supports {allowed}{suggestion}"
        if replica_count == 0 and acks != 0:
            return f"one data node has no replica that could acknowledge{uncounted_note}"
        if isinstance(acks, int) and acks > replica_count:
            replicas = "replica" if replica_count == 1 else "replicas"
            return f"{replica_count + 1} data nodes have {replica_count} {replicas}{uncounted_note}"
        return ""


class Guardian(Protocol):
    """The running server's guard and deadline page, implemented by `GuardSupervisor`.

    Deadlines are seconds on CLOCK_BOOTTIME. A refused call raises `Conflict` with the reason.
    """

    exited: asyncio.Event
    """Set as soon as the guard or the database exits."""

    async def arm(self, epoch: Epoch, deadline_s: float) -> object: ...

    async def extend(self, epoch: Epoch, deadline_s: float) -> object: ...

    async def open(self, epoch: Epoch) -> object: ...

    async def close(self, epoch: Epoch, *, keep_deadline: bool = False) -> object:
        """Close the epoch permanently.

        With `keep_deadline`, the guard still kills the database at the deadline, until `close` is
        called again without it.
        """
        ...


class Engine(Protocol):
    """One database server on this host."""

    capabilities: Capabilities

    @property
    def guardian(self) -> Guardian | None:
        """The guard of the running server, or None if no server is running."""
        ...

    async def attach(self) -> bool:
        """Take control of a server that is running under this node's guard.

        Returns whether there is one. The agent calls this once at startup, before any other method.
        """
        ...

    async def observe(self) -> Observation:
        """Return the current state within a fixed time. An unresponsive server is HUNG."""
        ...

    # -- server lifecycle

    async def initialise(self) -> None:
        """Create an empty database with a new incarnation and primacy's accounts and tables.

        Does nothing if data exists. Raises `Rejected` if the directory is FOREIGN.
        """
        ...

    async def reseed(self, seed: Path, epoch: Epoch) -> None:
        """Kill the server and replace its data with `seed`, under a new incarnation.

        `seed` is the output of a restore, and is moved rather than copied. The new data has an
        empty history, like that of `initialise`, and the old directory is kept as after `clone`.
        Last, the node is sealed for `epoch`. Raises `NotFound` if the seed is gone.
        """
        ...

    async def clone(self, donor: NodeId, progress: ProgressSink) -> None:
        """Replace the data with a copy of the donor's, under a new incarnation.

        The server keeps running until the copy is complete, and ends up STOPPED. The old directory
        is kept until `forget_old_data`, and the sealed epoch is preserved. After cancellation or
        `Unavailable`, the old data is still in place. Raises `Rejected` if the donor is not another
        data node or the directory is FOREIGN.
        """
        ...

    async def start(self, *, as_primary: bool) -> None:
        """Start the server under a guard, read-only and not replicating, and wait until it answers.

        `as_primary` keeps unacknowledged commits. Otherwise they are truncated, so call
        `save_diverged` first. If the server is running, this only completes an earlier call.
        """
        ...

    async def stop(self) -> None:
        """Shut the server down cleanly, or kill it if commits are waiting for replicas."""
        ...

    async def kill(self) -> None:
        """Send SIGKILL and wait until every process has exited."""
        ...

    async def forget_old_data(self) -> None:
        """Delete the data set aside by a clone or rejoin, once the node is a healthy replica."""
        ...

    # -- as a replica

    async def salvage(self) -> None:
        """Apply what only the relay log holds, before any replication thread starts."""
        ...

    async def seal(self, epoch: Epoch) -> Observation:
        """Durably refuse epochs below `epoch`, then stop receiving, then report the position.

        The position covers everything received, applied or not, including under an earlier agent.
        This also works on a STOPPED or HUNG server; a hung one is killed and its relay log is read.

        Raises `Unavailable`, with the refusal recorded, if the log is behind the last published
        position and no truncation has invalidated that position. Raises `Conflict` if `epoch` is
        below the sealed epoch, or not above the epoch that the node follows or leads, because a
        seal counts only for its own epoch.
        """
        ...

    async def follow(
        self,
        primary: NodeId,
        epoch: Epoch,
        *,
        acknowledge: bool,
        upstream: NodeId | None = None,
    ) -> None:
        """Refuse epochs below `epoch`, apply what was received, and replicate from `primary`.

        A cascading replica connects to `upstream` instead and cannot acknowledge (`Rejected`). If
        the node is already connected, only `acknowledge` changes, and nothing is lost or received
        twice. If the primary is unreachable or excludes this node, the call either raises
        `Unavailable` or leaves the replica to connect when it can.

        Raises `Conflict` if `epoch` is below the sealed epoch, if the engine requires a former
        primary to be demoted or killed first, or if the log is not a prefix of the primary's.
        Divergence may instead show later as `is_diverged`.
        """
        ...

    async def drain(self) -> None:
        """Wait until everything received is applied, and bring `checks` up to that position.

        Receiving must already be stopped, or the primary must have disabled writes.
        """
        ...

    async def save_diverged(self, branches: Sequence[Branch]) -> Diverged:
        """Save and count the transactions that are not in the history given by `branches`.

        Reads the log files of a STOPPED node without changing them, so a repeated call has the same
        result. Raises `Conflict` if the server is running.
        """
        ...

    async def rewind(self, found: Diverged, primary: NodeId, epoch: Epoch) -> None:
        """Undo the transactions that `save_diverged` found, row by row.

        The node must be RUNNING and not replicating. The affected tables are then compared with
        those of `primary` at the same position. Raises `Conflict` on failure; if the rewind had
        begun, `observe` then reports `is_torn`.
        """
        ...

    # -- as a primary

    async def begin_epoch(self, epoch: Epoch, primary: NodeId) -> int:
        """Stop replicating, durably write the epoch row and return its sequence.

        Writes stay disabled, and no acknowledgement is awaited. Clears `is_cut` and the exclusions
        of earlier epochs, which would block replicas that need the row. A repeated call, even by
        another agent, returns the same row. Raises `Conflict` if `epoch` is below the sealed epoch
        or `primary` is another node.
        """
        ...

    async def set_acks(self, acks: int, *, may_release: bool = False) -> None:
        """Set the number of acknowledgements that a commit waits for.

        Lowering it would release waiting commits, so that raises `Conflict` unless `may_release`
        confirms that the durability record allows it. Raises `Rejected` if the engine or the
        cluster's size cannot support the number.
        """
        ...

    async def set_ack_on(self, ack_on: AckOn) -> None:
        """Set when an acknowledgement counts, including for commits that are already waiting.

        `received` means that the write is durable on the replica, and `applied` that it is visible
        there. Raises `Rejected` for a value that is not in `capabilities`.
        """
        ...

    async def enable_writes(self) -> None:
        """Enable writes.

        Raises `Unavailable` if the engine can tell that the first write would block because no
        replica acknowledges yet.
        """
        ...

    async def disable_writes(self) -> int:
        """Disable writes, wait for commits in flight and return the last sequence in the log.

        On a timeout, raises `Unavailable` and restores the previous state. Writes may be enabled
        again in the same epoch.
        """
        ...

    async def write_marker(self) -> int:
        """Append a marker row and return its sequence, without waiting for acknowledgements.

        If a waiting commit or a slow write blocks the log, returns the end of the log instead. That
        serves equally well, because every write acknowledged so far is at or below it.
        """
        ...

    async def exclude(self, node: NodeId) -> None:
        """Disconnect and block `node` so that it cannot acknowledge. Writes nothing to the log."""
        ...

    async def admit(self, node: NodeId) -> None:
        """Undo `exclude`. The node reconnects by itself with its last `follow` settings."""
        ...

    async def disconnect_unknown_replicas(self, accounts: Collection[str]) -> frozenset[str]:
        """Lock these accounts and end their sessions, so that none of them can acknowledge.

        An account whose removal did not lower the number of acknowledging connections was only
        reading the log and is unlocked again, unless that is true of all of them. Returns the
        accounts that remain locked.
        """
        ...

    async def demote(self) -> None:
        """Stop waiting for acknowledgements and prepare to `follow`.

        Call `disable_writes` first. Raises `Conflict` if commits are still waiting or the log has
        grown since, even by a marker. In that case, kill the server or disable writes again.
        """
        ...

    async def beat(self) -> None:
        """Write the next replicated heartbeat row.

        Blocks while commits are blocked. Raises `Conflict` once `disable_writes` has begun, because
        the log must not grow after that.
        """
        ...
