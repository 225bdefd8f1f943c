"""The events that a consensus state machine receives and the effects that it returns.

`step(now_s, event)` reads no clock and does no I/O, so the same code runs on a real host and in the
simulator. `now_s` is the member's monotonic time. Disk writes are asynchronous: the machine returns
`Persist`, keeps running, and later receives `Persisted`.

The host carries out effects in order. After each step it reads `wake_at_s` and delivers a `Tick` at
that time. Early, late and repeated ticks are harmless.
"""

from typing import Protocol

import msgspec

from primacy.consensus.membership import Membership
from primacy.model import LogIndex, NodeId, Term


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """A log entry. An empty `data` is the no-op that begins a leader's term."""

    term: Term
    index: LogIndex
    data: bytes


class HardState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What must survive a crash besides the log."""

    term: Term = Term(0)
    voted_for: NodeId | None = None
    incarnations: dict[NodeId, str] = {}
    """The known incarnation of each peer.

    Any other is refused, because a voter that lost its disk could vote twice.
    """
    logs_owed: dict[NodeId, tuple[Term, LogIndex]] = {}
    """Where each peer's log ended when it admitted this member. Kept until this one catches up."""
    is_joined: bool = False
    """This member joined a running group, so it takes its configuration only from the log."""


class SnapshotMeta(msgspec.Struct, frozen=True, kw_only=True):
    """The index and term of the last entry in a snapshot."""

    index: LogIndex = LogIndex(0)
    term: Term = Term(0)


# ---- events ---------------------------------------------------------------------------------


class Received[M](msgspec.Struct, frozen=True):
    """A peer's message arrived. It may be late, repeated, or out of order."""

    sender: NodeId
    message: M


class Tick(msgspec.Struct, frozen=True):
    """A timer event. The time may or may not have reached `wake_at_s`."""


class Persisted(msgspec.Struct, frozen=True):
    """The write numbered `write_id`, and all before it, are durable."""

    write_id: int


class Propose(msgspec.Struct, frozen=True):
    """Append these commands, in this order, in one batch. Only a leader can."""

    commands: tuple[bytes, ...]
    proposal_id: int
    """An id chosen by the host and returned in `Accepted` or `Refused`."""


class ReadIndex(msgspec.Struct, frozen=True):
    """Request the index that a linearizable read must wait for (Ongaro's thesis, section 6.4).

    The reply is `ReadReady` or `Refused`.
    """

    read_id: int


class TransferLeadership(msgspec.Struct, frozen=True):
    """Transfer leadership to `to`, giving up after one election timeout."""

    to: NodeId


class LinksLossy(msgspec.Struct, frozen=True):
    """The links to these peers lose many packets. If they form a quorum, a leader steps down."""

    peers: frozenset[NodeId]


class SnapshotSaved(msgspec.Struct, frozen=True):
    """The host has durably saved a snapshot up to `meta`, so the log can be compacted."""

    meta: SnapshotMeta


class SnapshotSent(msgspec.Struct, frozen=True):
    """The host has finished (or given up) sending the snapshot that `SendSnapshot` asked for."""

    to: NodeId
    meta: SnapshotMeta
    is_delivered: bool


class SnapshotReceived(msgspec.Struct, frozen=True):
    """A peer's snapshot has been received and saved durably, but not yet installed."""

    sender: NodeId
    term: Term
    meta: SnapshotMeta
    membership: Membership | None = None
    """The configuration stored in the snapshot, if it has one."""


# ---- effects --------------------------------------------------------------------------------


class Send[M](msgspec.Struct, frozen=True):
    """Send a message once. It may be lost, but messages between two members keep their order."""

    to: NodeId
    message: M

    def __str__(self) -> str:
        return f"-> {self.to} {type(self.message).__name__}"


class Persist(msgspec.Struct, frozen=True):
    """Write durably, in order, and then deliver `Persisted(write_id)`.

    `entries` replace the log from `entries[0].index` on. If `snapshot` is set, the existing log is
    discarded and restarts after the snapshot.
    """

    write_id: int
    hard: HardState | None = None
    entries: tuple[Entry, ...] = ()
    snapshot: SnapshotMeta | None = None


class Apply(msgspec.Struct, frozen=True):
    """These entries are committed: apply them in order, once."""

    entries: tuple[Entry, ...]


class Appended(msgspec.Struct, frozen=True):
    """These uncommitted entries were added to the log, replacing any with the same index.

    Lease renewals are timestamped at this point.
    """

    entries: tuple[Entry, ...]


class Install(msgspec.Struct, frozen=True):
    """Replace the applied state by the received snapshot `meta`, then go on applying."""

    meta: SnapshotMeta


class SendSnapshot(msgspec.Struct, frozen=True):
    """Send this member's newest snapshot to `to`, then deliver `SnapshotSent`."""

    to: NodeId
    term: Term


class Accepted(msgspec.Struct, frozen=True):
    """The proposal was appended at `first_index` in `term`, but is not yet committed.

    The host must compare term and index when the entries are applied.
    """

    proposal_id: int
    term: Term
    first_index: LogIndex


class Refused(msgspec.Struct, frozen=True):
    """The proposal or read was refused, and nothing was appended."""

    request_id: int
    leader: NodeId | None
    reason: str


class ReadReady(msgspec.Struct, frozen=True):
    """The read `read_id` can be served linearizably once `index` has been applied."""

    read_id: int
    index: LogIndex


class LeaderChanged(msgspec.Struct, frozen=True):
    """The leader known to this member has changed. `None` means that it knows of none."""

    leader: NodeId | None
    term: Term

    def __str__(self) -> str:
        return f"leader {self.leader or 'unknown'} of term {self.term}"


class Excluded(msgspec.Struct, frozen=True):
    """A peer refuses this member as a voter. The host must report it to an operator."""

    by: NodeId
    reason: str


type Event[M] = (
    Received[M]
    | Tick
    | Persisted
    | Propose
    | ReadIndex
    | TransferLeadership
    | LinksLossy
    | SnapshotSaved
    | SnapshotSent
    | SnapshotReceived
)
type Effect[M] = (
    Send[M]
    | Persist
    | Apply
    | Appended
    | Install
    | SendSnapshot
    | Accepted
    | Refused
    | ReadReady
    | LeaderChanged
    | Excluded
)


class Machine[M](Protocol):
    """The interface through which hosts and simulators drive a consensus algorithm."""

    wake_at_s: float

    def step(self, now_s: float, event: Event[M]) -> list[Effect[M]]: ...
