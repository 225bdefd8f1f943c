"""The events that a consensus state machine receives and the effects that it returns.

`step(now_s, event)` reads no clock and does no I/O, so the same code runs on a real host and in the
simulator. `now_s` is the member's monotonic time. Disk writes are asynchronous: the machine returns
`Persist`, keeps running, and later receives `Persisted`.

The host carries out effects in order. After each step it reads `wake_at_s` and delivers a `Tick` at
that time. Early, late and repeated ticks are harmless.
"""

from typing import Generic, Protocol, TypeVar

import msgspec

from primacy.consensus.membership import Membership
from primacy.model import LogIndex, NodeId, Term

M = TypeVar("M")
M_contra = TypeVar("M_contra", contravariant=True)


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """One place of the log. An empty `data` is the no-op that opens a leader's term."""

    term: Term
    index: LogIndex
    data: bytes


class HardState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What must survive a crash besides the log."""

    term: Term = Term(0)
    voted_for: NodeId | None = None
    incarnations: dict[NodeId, str] = {}
    """Which life of each peer this member has dealt with. Another life is refused: a voter that
    lost its disk could vote twice."""
    logs_owed: dict[NodeId, tuple[Term, LogIndex]] = {}
    """Where the log of each peer ended that let this member in, until it has what they had."""
    is_joined: bool = False
    """This member joined a running group, so it takes its configuration only from the log."""


class SnapshotMeta(msgspec.Struct, frozen=True, kw_only=True):
    """The last entry that a snapshot holds."""

    index: LogIndex = LogIndex(0)
    term: Term = Term(0)


# ---- events ---------------------------------------------------------------------------------


class Received(msgspec.Struct, Generic[M], frozen=True):
    """A peer's message arrived. It may be late, repeated, or out of order."""

    sender: NodeId
    message: M


class Tick(msgspec.Struct, frozen=True):
    """Time has passed: perhaps `wake_at_s` has come."""


class Persisted(msgspec.Struct, frozen=True):
    """The write numbered `write_id`, and all before it, are durable."""

    write_id: int


class Propose(msgspec.Struct, frozen=True):
    """Append these commands, in this order, in one batch. Only a leader can."""

    commands: tuple[bytes, ...]
    proposal_id: int
    """Comes back in `Accepted` or `Refused`; the host's own number."""


class ReadIndex(msgspec.Struct, frozen=True):
    """Ask for an index such that a state that has applied it is current (section 6.4 of Ongaro's
    thesis). Answered by `ReadReady` or `Refused`."""

    read_id: int


class TransferLeadership(msgspec.Struct, frozen=True):
    """Hand the lead to `to`; given up after one election timeout."""

    to: NodeId


class SnapshotSaved(msgspec.Struct, frozen=True):
    """The host durably holds a snapshot of everything up to `meta`: the log before it may go."""

    meta: SnapshotMeta


class SnapshotSent(msgspec.Struct, frozen=True):
    """The host has finished (or given up) sending the snapshot that `SendSnapshot` asked for."""

    to: NodeId
    meta: SnapshotMeta
    is_delivered: bool


class SnapshotReceived(msgspec.Struct, frozen=True):
    """A peer's snapshot has arrived whole and is durable here; the host has not installed it."""

    sender: NodeId
    term: Term
    meta: SnapshotMeta
    membership: Membership | None = None
    """The configuration stored in the snapshot, if it has one."""


# ---- effects --------------------------------------------------------------------------------


class Send(msgspec.Struct, Generic[M], frozen=True):
    """Send once, to one peer. Delivery is not promised; order is, between two members."""

    to: NodeId
    message: M

    def __str__(self) -> str:
        return f"-> {self.to} {type(self.message).__name__}"


class Persist(msgspec.Struct, frozen=True):
    """Write this, then deliver `Persisted(write_id)`. Writes keep their order.

    `entries` replace whatever the log holds from `entries[0].index` on (a conflict truncates).
    `snapshot` set means: the log restarts behind it; all older entries are void.
    """

    write_id: int
    hard: HardState | None = None
    entries: tuple[Entry, ...] = ()
    snapshot: SnapshotMeta | None = None


class Apply(msgspec.Struct, frozen=True):
    """These entries are committed: apply them in order, once."""

    entries: tuple[Entry, ...]


class Appended(msgspec.Struct, frozen=True):
    """These entries now stand in this member's log, uncommitted. An entry with the index of an
    earlier one replaces it. Leases take their time stamp from here."""

    entries: tuple[Entry, ...]


class Install(msgspec.Struct, frozen=True):
    """Replace the applied state by the received snapshot `meta`, then go on applying."""

    meta: SnapshotMeta


class SendSnapshot(msgspec.Struct, frozen=True):
    """Send this member's newest snapshot to `to`, then deliver `SnapshotSent`."""

    to: NodeId
    term: Term


class Accepted(msgspec.Struct, frozen=True):
    """The proposal stands in the log at `first_index`, ... of `term`. It is not committed yet: the
    host compares term and index when they are applied."""

    proposal_id: int
    term: Term
    first_index: LogIndex


class Refused(msgspec.Struct, frozen=True):
    """The proposal or read was not taken; nothing was appended."""

    request_id: int
    leader: NodeId | None
    reason: str


class ReadReady(msgspec.Struct, frozen=True):
    """A state that has applied `index` answers the read numbered `read_id` linearizably."""

    read_id: int
    index: LogIndex


class LeaderChanged(msgspec.Struct, frozen=True):
    """This member's belief changed. `None` means that it knows of no leader."""

    leader: NodeId | None
    term: Term

    def __str__(self) -> str:
        return f"leader {self.leader or 'unknown'} of term {self.term}"


class Excluded(msgspec.Struct, frozen=True):
    """A peer refuses this member as a voter, and says why. A person must act; the host shows it."""

    by: NodeId
    reason: str


Event = (
    Received[M]
    | Tick
    | Persisted
    | Propose
    | ReadIndex
    | TransferLeadership
    | SnapshotSaved
    | SnapshotSent
    | SnapshotReceived
)
Effect = (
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


class Machine(Protocol[M]):
    """What hosts and simulators drive."""

    wake_at_s: float

    def step(self, now_s: float, event: Event[M]) -> list[Effect[M]]: ...
