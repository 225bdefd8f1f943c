"""Messages between the agent and its SQLite server.

Requests are numbered and may be answered in any order. New fields must have defaults, and an
unknown request is answered with a failure. The only access control is the socket's mode, 0600. See
`docs/contributors/protocols/control.md`. No I/O.

The tags and some field names on the wire keep the spelling of release 0.8.0, such as
`open-doors` for `EnableWrites`.
"""

from enum import Enum
from typing import Annotated

import msgspec

from primacy.errors import Conflict, Corrupt, OutcomeUnknown, PrimacyError, Rejected, Unavailable
from primacy.model import Epoch, Incarnation, NodeId
from primacy.replication.log.record import ORIGIN_POINT, Point
from primacy.replication.pull.acks import AckOn
from primacy.replication.topology import Hop
from primacy.wire import encode_frame

DAMAGED = "damaged data: "
"""Begins the last line of output of a server that cannot start because its files are damaged."""

CONTROL_VERSION = 1

REQUEST_BYTES_MAX = 64 << 10
REPLY_BYTES_MAX = 1 << 20


# States


class RoleNow(Enum):
    """The server's current role."""

    RESTING = "resting"
    """The initial role. The server serves reads of applied data and does not replicate."""
    FOLLOWING = "following"
    """The server is a replica. Its status describes the connection to its upstream."""
    PRIMARY = "reigning"
    """The server is the primary of an epoch, with writes enabled or not."""


class WriteAccess(Enum):
    """Whether clients may write."""

    CLOSED = "closed"
    OPEN = "open"
    CLOSING = "closing"
    """New writes are refused, but a commit is still in flight."""


class Writes(Enum):
    """The state of the primary's writer."""

    NONE = "none"
    """The server is not a primary."""
    TAKING = "taking"
    IN_DOUBT = "in doubt"
    """The server cannot determine the outcome of logged transactions, and must be killed."""
    BROKEN = "broken"
    """The disk failed or a write found a damaged page. The process exits by itself."""


class Receiving(Enum):
    """The receiver's state. See `docs/contributors/protocols/pull.md`."""

    STOPPED = "stopped"
    """Replication was not requested, or applying failed (see `trouble` in the status)."""
    CONNECTING = "connecting"
    STREAMING = "streaming"
    REJECTED = "rejected"
    """The session was refused and will be retried. `refusal` gives the reason."""
    DIVERGED = "diverged"
    """This log has records that the upstream lacks. The receiver does not retry."""
    PURGED = "purged"
    """The upstream no longer has the next records. The receiver does not retry."""


# Requests. The reply is `Done` unless another is named. An unmet precondition gives `Conflict`.


class Observe(msgspec.Struct, frozen=True, tag="observe"):
    """Return the status (`Shown`) immediately, even during another request."""


class Follow(msgspec.Struct, frozen=True, kw_only=True, tag="follow"):
    """Start replicating from `upstream`, without waiting for the connection.

    On a replica, this changes the upstream or `acknowledge`, or retries after a divergence. Fails
    with `Conflict` on a primary, during another role change, for an epoch older than one already
    followed or led, and if the database must be cloned.
    """

    upstream: NodeId
    upstream_address: str = msgspec.field(name="upstream_door")
    """The upstream's replication address, as HOST:PORT."""
    epoch: Epoch
    """The primary's epoch, which the upstream must serve. The agent must persist it first."""
    incarnation: Incarnation
    """This node's incarnation."""
    acknowledge: bool
    primary_address: str = msgspec.field(default="", name="leader_door")
    """The primary's SQL address as HOST:PORT, to which writing clients are redirected."""
    apply_until: int = 0
    """Stop applying at this index, so that tables can be compared there. 0 means no limit."""


class Acknowledge(msgspec.Struct, frozen=True, kw_only=True, tag="acknowledge"):
    """Set whether a replica's reports count from now on. It notifies its upstream first."""

    wanted: bool


class HoldApplier(msgspec.Struct, frozen=True, kw_only=True, tag="hold-applier"):
    """Make a replica apply nothing beyond `until`, so that a snapshot can be opened there.

    The reply follows the batch in progress. Receiving goes on.
    """

    until: int
    """0 stands for the applied index."""
    for_s: float
    """The seconds until the hold ends by itself, at most 5. With 0 it ends now."""


class SetDelay(msgspec.Struct, frozen=True, kw_only=True, tag="set-delay"):
    """Change the delay of a server whose `Shown.delay_s` is not 0, until it ends. Idempotent."""

    delay_s: Annotated[int, msgspec.Meta(gt=0)]


class Rest(msgspec.Struct, frozen=True, tag="rest"):
    """Stop receiving and applying, and return the log's final durable index. Idempotent.

    Not for a primary. A `Drain` or promotion that is still replaying the log gets `Conflict`.
    """


class Drain(msgspec.Struct, frozen=True, kw_only=True, tag="drain"):
    """Apply an idle server's whole log, which is now authoritative, and return the applied index.

    Fails with `Unavailable` after `within_s`, keeping the progress made.
    """

    within_s: float = 86_400.0


class BecomePrimary(msgspec.Struct, frozen=True, kw_only=True, tag="reign"):
    """Apply the whole log and become the primary of `epoch`, with writes disabled.

    Returns the index of the epoch record once it is durable locally. Replicas may attach before
    then. Earlier exclusions end, and `SetAcks` must be sent again. Repeating the request returns
    the same index. Fails with `Conflict` unless the server is idle, and for an epoch older than one
    in the log or one already followed.
    """

    epoch: Epoch


class SetAcks(msgspec.Struct, frozen=True, kw_only=True, tag="set-acks"):
    """Make a primary's commits wait for `acks` acknowledging replicas that are not excluded.

    Lowering the requirement while commits wait requires `may_release`.
    """

    acks: int
    ack_on: AckOn = "received"
    may_release: bool = False


class EnableWrites(msgspec.Struct, frozen=True, tag="open-doors"):
    """Enable or re-enable writes. Requires an active epoch, its durable record and `SetAcks`."""


class DisableWrites(msgspec.Struct, frozen=True, kw_only=True, tag="close-doors"):
    """Disable writes, wait for commits in flight, and return the log's last index.

    Open transactions are rolled back. If a commit still waits after `within_s`, this fails with
    `Unavailable` and restores the previous state. A concurrent request joins the first.
    """

    within_s: float


class Demote(msgspec.Struct, frozen=True, kw_only=True, tag="demote"):
    """Step down, disconnect clients and become idle.

    Fails with `Conflict` unless writes are disabled, the log ends at `index` and no commit waits;
    the agent must then kill the server. An idle server succeeds if its log ends at `index`.
    """

    index: int
    """The index returned when writes were disabled."""


class Marker(msgspec.Struct, frozen=True, tag="marker"):
    """Write a marker and return its index, without waiting for acknowledgements.

    If a commit or an open transaction blocks it, the log's last index serves instead.
    """


class Beat(msgspec.Struct, frozen=True, tag="beat"):
    """Write a heartbeat and return its index once acknowledged. Writes must be enabled."""


class Exclude(msgspec.Struct, frozen=True, kw_only=True, tag="exclude"):
    """Disconnect and refuse `node`, and discard its reports, until `Admit` or the next epoch."""

    node: NodeId


class Admit(msgspec.Struct, frozen=True, kw_only=True, tag="admit"):
    """Undo `Exclude`. Only the node's later reports count."""

    node: NodeId


class Cut(msgspec.Struct, frozen=True, kw_only=True, tag="cut"):
    """Durably truncate an idle server's log and return its end. No applied record may be lost."""

    after: int


class Rewind(msgspec.Struct, frozen=True, kw_only=True, tag="rewind"):
    """Undo the transactions after `to` in one commit, truncate the log, and return its end.

    Fails with `Conflict`, changing nothing, if the server is not idle, a transaction has no
    inverse, or the database does not match the log.
    """

    to: int


class Snapshot(msgspec.Struct, frozen=True, kw_only=True, tag="snapshot"):
    """Copy the database to `path`, replacing any file there, and reply with `Copied`.

    This may take minutes. The log after the copy is retained under `name` until `Release`, even
    across restarts. Fails with `Conflict` on an idle server, whose log may have diverged.
    """

    name: str
    """The last part of `path`."""
    path: str
    bytes_per_s: int = 0
    """The rate limit, or 0 for none."""


class Release(msgspec.Struct, frozen=True, kw_only=True, tag="release"):
    """Release the named copy's log hold, if any, and cancel the copy if it is unfinished."""

    name: str


class TableSums(msgspec.Struct, frozen=True, kw_only=True, tag="table-sums"):
    """Return the `Sums` of these tables in one snapshot.

    If `at` is not 0, fail with `Conflict` unless it is the applied index (see
    `Follow.apply_until`).
    """

    tables: tuple[str, ...]
    at: int = 0


Request = (
    Observe
    | Follow
    | Acknowledge
    | HoldApplier
    | SetDelay
    | Rest
    | Drain
    | BecomePrimary
    | SetAcks
    | EnableWrites
    | DisableWrites
    | Demote
    | Marker
    | Beat
    | Exclude
    | Admit
    | Cut
    | Rewind
    | Snapshot
    | Release
    | TableSums
)


# Replies


class Upstream(msgspec.Struct, frozen=True, kw_only=True):
    """The status of this server's replication from its upstream."""

    state: Receiving
    node: NodeId | None
    """None while STOPPED."""
    epoch: Epoch
    """The epoch being followed."""
    acknowledges: bool
    """Whether this replica acknowledges, or will do so automatically once it has connected or a
    temporary error has cleared.
    """
    reason: str = ""
    """An explanation of the state."""
    refusal: str = ""
    """While REJECTED: the name of a `pull.messages.Refusal`."""
    end: Point = ORIGIN_POINT
    """The end of the upstream's log, as last reported."""
    lag_transactions: int = 0
    lag_bytes: int = 0
    lag_s: float = 0.0
    """Measured by the upstream's clock."""
    path: tuple[Hop, ...] = ()
    """The hops from the primary to this node."""
    parted_after: Point | None = None
    """While DIVERGED: the last common point, if it is known."""
    purged_to: Point | None = None
    """While PURGED: the point after which the upstream's log begins."""


class Attached(msgspec.Struct, frozen=True, kw_only=True):
    """A replica that is connected to this server."""

    node: NodeId
    incarnation: Incarnation
    peer: str
    received: Point
    applied: Point | None
    """None before the first report."""
    acknowledges: bool
    lag_transactions: int = 0
    lag_bytes: int = 0
    lag_s: float = 0.0


class Shown(msgspec.Struct, frozen=True, kw_only=True, tag="shown"):
    """The server's status, taken in one turn of its event loop."""

    cluster: str
    node: NodeId
    version: int = CONTROL_VERSION
    role: RoleNow
    under_way: str = ""
    """The name of the role change in progress, such as `drain`, or ""."""
    epoch: Epoch = Epoch(0)
    """The epoch of which this server is the primary, or 0."""
    row: int = 0
    """The index of that epoch's first record, or 0 until it is durable."""
    first: Point
    """The point after which the log begins."""
    end: Point
    durable: Point
    """The last synced record, which is the node's received position."""
    applied: Point
    position_text: str
    """The durable end as a GTID set, for display."""
    write_access: WriteAccess = msgspec.field(default=WriteAccess.CLOSED, name="doors")
    writes: Writes = Writes.NONE
    writes_reason: str = ""
    """While IN_DOUBT or BROKEN: why writes have stopped."""
    acks: int = 0
    """The acknowledgements that a commit needs. It is also 0 before `SetAcks`."""
    ack_on: AckOn = "received"
    attached: tuple[Attached, ...] = ()
    """The replicas that are streaming this log."""
    excluded: tuple[NodeId, ...] = ()
    waiting_commits: int = 0
    """The number of commits that are waiting for acknowledgements."""
    waits_at: int = 0
    """The index of the oldest waiting commit, or 0."""
    upstream: Upstream | None = None
    """Set only on a replica."""
    trouble: str = ""
    """Why applying or receiving has stopped, or ""."""
    must_clone: bool = False
    """The database does not match the log and is unusable.

    This is reported in every role, including after a failed drain or promotion, until the log is
    truncated or rewound.
    """
    mismatch: str = ""
    """With `must_clone`, the record that does not match the rows, if that is the cause."""
    damage: str = ""
    """With `must_clone`, the damage in this node's own files, if that is the cause."""
    damage_errors: int = 0
    """How many statements have failed as if the file were damaged. Clients can provoke that."""
    log_failure: str = ""
    """A write or sync error. The log's contents are uncertain until it is reopened."""
    log_damage: str = ""
    """The location of a record that could not be read for a replica. Others may still be served."""
    connections: int = 0
    held_s: float = 0.0
    """For how long a client's transaction has had the writer, or 0 if none has."""
    heartbeat: int = 0
    """The number of the newest heartbeat applied since the server started, or 0."""
    heartbeat_age_s: float = 0.0
    """The time since that heartbeat was applied, or since the server started."""
    is_held: bool = False
    """A client's transaction has the writer, and no other client is waiting for it."""
    disk_stuck_s: float = 0.0
    """How long an operation on the log's disk has been pending, or 0."""
    delay_s: int = 0
    """How long after its commit a record is applied."""


class Done(msgspec.Struct, frozen=True, tag="done"):
    """The request succeeded. Its docstring defines `index`, if that is used."""

    index: int = 0


class Copied(msgspec.Struct, frozen=True, kw_only=True, tag="copied"):
    """The copy is complete and durable."""

    point: Point
    """The position recorded in the copy, at which its log must begin (`Log.begin`)."""
    gtids: str
    """The GTIDs up to `point`, as the text of a `GtidSet`."""
    size_bytes: int


class Sum(msgspec.Struct, frozen=True, kw_only=True):
    """A table's row count and checksum."""

    table: str
    rows: int
    digest: str


class Sums(msgspec.Struct, frozen=True, kw_only=True, tag="sums"):
    """Checksums in the requested order. A missing table has -1 rows."""

    point: Point
    """The applied position of the snapshot."""
    sums: tuple[Sum, ...]


class ErrorBranch(Enum):
    """The error's class in `primacy.errors`, which determines whether a retry is safe."""

    UNAVAILABLE = "unavailable"
    OUTCOME_UNKNOWN = "outcome-unknown"
    CONFLICT = "conflict"
    REJECTED = "rejected"


class Failed(msgspec.Struct, frozen=True, tag="failed"):
    """The request failed. `raised` converts this to an exception."""

    branch: ErrorBranch
    what: str
    hint: str


Reply = Shown | Done | Copied | Sums | Failed


# Encoding

_SAME_RELEASE = "Run the same release on both ends: restart the older one."

_KINDS: dict[ErrorBranch, type[PrimacyError]] = {
    ErrorBranch.UNAVAILABLE: Unavailable,
    ErrorBranch.OUTCOME_UNKNOWN: OutcomeUnknown,
    ErrorBranch.CONFLICT: Conflict,
    ErrorBranch.REJECTED: Rejected,
}


class _Numbered(msgspec.Struct, frozen=True, array_like=True):
    number: int
    message: msgspec.Raw


_encoder = msgspec.msgpack.Encoder()
_numbered: msgspec.msgpack.Decoder[_Numbered] = msgspec.msgpack.Decoder(_Numbered)
_requests: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)
_replies: msgspec.msgpack.Decoder[Reply] = msgspec.msgpack.Decoder(Reply)


def request_frame(number: int, request: Request) -> bytes:
    return encode_frame(_encoder.encode((number, request)), size_max=REQUEST_BYTES_MAX)


def reply_frame(number: int, reply: Reply) -> bytes:
    return encode_frame(_encoder.encode((number, reply)), size_max=REPLY_BYTES_MAX)


def request_in(payload: bytes) -> tuple[int, Request | Failed]:
    """Decode a request, or return the `Failed` reply to one that this release cannot read.

    Raises `Corrupt` if even its number is unreadable, which makes the connection unusable.
    """
    numbered = _decoded(payload, _numbered)
    try:
        return numbered.number, _decoded(bytes(numbered.message), _requests)
    except Corrupt as error:
        return numbered.number, failed(error)


def reply_in(payload: bytes) -> tuple[int, Reply]:
    """Decode a reply and its number, or raise `Corrupt`."""
    numbered = _decoded(payload, _numbered)
    reply = _decoded(bytes(numbered.message), _replies)
    if isinstance(reply, Shown) and reply.version != CONTROL_VERSION:
        what = f"the server uses control protocol version {reply.version}, not {CONTROL_VERSION}"
        return numbered.number, Failed(ErrorBranch.REJECTED, what, _SAME_RELEASE)
    return numbered.number, reply


def failed(error: PrimacyError) -> Failed:
    """Convert an error to a reply, which keeps its `ErrorBranch` but not its exact class."""
    branch = next(branch for branch, kind in _KINDS.items() if isinstance(error, kind))
    return Failed(branch, error.what, error.hint)


def raised(reply: Failed) -> PrimacyError:
    """Convert a `Failed` reply to an exception."""
    return _KINDS[reply.branch](reply.what, hint=reply.hint)


def _decoded[M](payload: bytes, decoder: msgspec.msgpack.Decoder[M]) -> M:
    try:
        return decoder.decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:  # Includes `ValidationError`.
        raise Corrupt(
            f"a message of the control protocol cannot be read: {error}", hint=_SAME_RELEASE
        ) from error
