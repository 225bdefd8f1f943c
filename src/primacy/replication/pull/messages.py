"""The messages of the pull protocol. See `docs/contributors/formats/pull.md`.

A payload is the byte 0 and one MessagePack message, or the byte 1 and raw log records. The values
of `Refusal` are sent on the wire and must not change.

The *receiver* is the replica, and the *source* is the node whose log it pulls. In a session:

1. `Hello`, `Challenge` and `Proof` show each side that the other knows the cluster's secret.
2. If the source's log contains the receiver's last record, it sends `Welcome`. Records and `Beat`
   messages follow, and the receiver sends a `Report` as they become durable.
3. Otherwise it sends `Parted`, and the receiver finds the last common record with `AskPoints`. If
   the source has purged that part of its log, it sends `Gone`.
"""

from enum import Enum

import msgspec

from primacy.errors import Corrupt
from primacy.model import Epoch, Incarnation, Member, NodeId
from primacy.net.proofs import proof_of
from primacy.net.versions import Versions
from primacy.replication.log.record import Point, header_at, length_at
from primacy.replication.topology import Hop
from primacy.wire import encode_frame

PROTOCOL = 1
VERSIONS = Versions("pull", PROTOCOL, PROTOCOL)

MESSAGE = b"\x00"
RECORDS = b"\x01"

MESSAGE_BYTES_MAX = 64 * 1024
"""The size limit of a message other than records. A receiver that exceeds it is disconnected."""

UNAUTHENTICATED_BYTES_MAX = 4096
"""The size limit of a message before both ends have authenticated."""

PATH_MAX = 32
"""The limit on hops from the primary. A longer path indicates a planning error."""

POINTS_MAX = 64
"""The limit on points per request. Five requests are enough to search 2^30 records."""


class Refusal(Enum):
    """Why a session was refused."""

    CLUSTER = "it belongs to another cluster"
    SECRET = "it does not know the cluster's secret"
    VERSION = "it speaks another version of the protocol or of the log"
    OLD_EPOCH = "the source is of an older epoch than the one it follows"
    NEW_EPOCH = "the source is of a later epoch than the one it follows"
    NOT_SERVING = "the source does not serve at the moment"
    EXCLUDED = "it is excluded: it may not acknowledge"
    FULL = "the source serves as many as it can"
    CYCLE = "the path would lead back to the receiver"
    DISK = "the receiver's disk is full"
    BROKEN = "what the source sent does not continue this log"


TEMPORARY_REFUSALS = frozenset(
    {Refusal.OLD_EPOCH, Refusal.NEW_EPOCH, Refusal.NOT_SERVING, Refusal.EXCLUDED, Refusal.FULL}
)
"""Temporary refusals, after which the receiver retries soon."""


class Hello(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag="hello"):
    """The receiver's first message, with its identity, epoch and log position."""

    protocol: int
    newest: int = 1
    """The receiver speaks the versions from `protocol` to this one."""
    log_version: int
    """The newest record version that the receiver can read."""
    cluster: str
    node: NodeId
    incarnation: Incarnation
    nonce: str
    epoch: Epoch
    """The epoch that the receiver follows. The source must be in the same one."""
    point: Point
    """The receiver's last durable record."""

    @property
    def member(self) -> Member:
        return Member(self.node, self.incarnation)


class Challenge(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag="challenge"):
    """The source's nonce, and its proof that it knows the cluster secret."""

    node: NodeId
    nonce: str
    proof: str
    version: int = 1


class Proof(msgspec.Struct, frozen=True, kw_only=True, tag="proof"):
    proof: str


class Welcome(msgspec.Struct, frozen=True, kw_only=True, tag="welcome"):
    """Confirms that the receiver's log is a prefix of the source's. Records follow."""

    epoch: Epoch
    point: Point
    """The point from `Hello`, which the source found in its log."""
    end: Point
    path: tuple[Hop, ...]
    """The hops from the primary up to and including the source."""
    age_s: float = 0.0
    """An upper bound on the time since `end` covered the primary's log. Infinite if unknown."""


class Parted(msgspec.Struct, frozen=True, kw_only=True, tag="parted"):
    """The source lacks the receiver's point, and gives its range to search for a common one."""

    first: Point
    end: Point


class AskPoints(msgspec.Struct, frozen=True, kw_only=True, tag="ask-points"):
    indexes: tuple[int, ...]


class Points(msgspec.Struct, frozen=True, kw_only=True, tag="points"):
    """The requested points in order, with None for any that the log lacks."""

    points: tuple[Point | None, ...]


class Gone(msgspec.Struct, frozen=True, kw_only=True, tag="gone"):
    """The records that the receiver needs next are purged or damaged on the source."""

    first: Point
    """The source's log begins after this point."""
    damage: str = ""
    """What is damaged, and where. If set, the source cannot supply the records up to `first`."""


class Refused(msgspec.Struct, frozen=True, kw_only=True, tag="refused"):
    """Ends the session. Before the source has authenticated, the reason is only a hint."""

    refusal: Refusal
    reason: str


class Beat(msgspec.Struct, frozen=True, kw_only=True, tag="beat"):
    """The source's heartbeat, with the end of its log and the receiver's lag."""

    end: Point
    size_bytes: int
    delay_s: float
    path: tuple[Hop, ...]
    age_s: float = 0.0
    """See `Welcome.age_s`."""
    asked_at_s: float | None = None
    """Echoes `at_s` from the last `Report`. `end` was read after that time."""
    awaits_applied: bool = True
    """Commits wait for records to be applied, so the receiver must report that immediately."""


class Report(msgspec.Struct, frozen=True, kw_only=True, tag="report"):
    """The receiver's progress. Reports are cumulative, so each replaces the previous one."""

    received: Point
    """The last record that is durable in the receiver's log."""
    applied: Point
    """The last record that is durable in the receiver's database."""
    size_bytes: int
    """The size of the records made durable in this session."""
    at_s: float | None = None
    """The receiver's monotonic time, which the next `Beat` echoes."""
    acknowledges: bool
    """Whether this counts as an acknowledgement. If not, it only opens the send window."""
    needed_behind: int | None = None
    """The receiver's own clones or replicas, if any, need the records after this index and may
    request them from the source.
    """
    may_wait: bool = False
    """No reader is waiting for records here, so the source may send them in batches."""


FromReceiver = Hello | Proof | AskPoints | Report
FromSource = Challenge | Welcome | Parted | Points | Gone | Refused | Beat

_ENCODER = msgspec.msgpack.Encoder()
_FROM_RECEIVER: msgspec.msgpack.Decoder[FromReceiver] = msgspec.msgpack.Decoder(FromReceiver)
_FROM_SOURCE: msgspec.msgpack.Decoder[FromSource] = msgspec.msgpack.Decoder(FromSource)


def message_frame(message: FromReceiver | FromSource) -> bytes:
    return encode_frame(MESSAGE, _ENCODER.encode(message), size_max=MESSAGE_BYTES_MAX)


def records_frame(records: bytes) -> bytes:
    """Frame records. The caller limits them to one batch or one larger record."""
    return encode_frame(RECORDS, records, size_max=len(records) + 1)


def last_point(records: bytes) -> Point:
    """The point of the last of some complete records read from a log."""
    last_offset = next_offset = 0
    while next_offset < len(records):
        last_offset, next_offset = next_offset, next_offset + length_at(records, next_offset)
    return header_at(records, last_offset).point


def from_receiver(payload: bytes) -> FromReceiver:
    """Decode a receiver's message. Raises `Corrupt` for anything else, including records."""
    return _decoded(payload, _FROM_RECEIVER)


def from_source(payload: bytes) -> FromSource:
    """Decode a source's message, or raise `Corrupt`. The caller handles records separately."""
    return _decoded(payload, _FROM_SOURCE)


def _decoded[M: (FromReceiver, FromSource)](
    payload: bytes, decoder: msgspec.msgpack.Decoder[M]
) -> M:
    if payload[:1] != MESSAGE:
        raise Corrupt(
            f"a payload of kind {payload[:1]!r} came out of turn",
            hint="Check the node's pull_port.",
        )
    try:
        return decoder.decode(memoryview(payload)[1:])
    except msgspec.DecodeError as error:
        raise Corrupt(
            f"not a message of the pull protocol: {error}", hint="Check the node's pull_port."
        ) from error


def source_proof(secret: bytes, hello: Hello, node: NodeId, nonce: str) -> str:
    """The source's proof of the secret, valid only for this `Hello`."""
    return proof_of(secret, "pull-source", _ENCODER.encode([hello, node, nonce]))


def receiver_proof(secret: bytes, hello: Hello, challenge: Challenge) -> str:
    """The receiver's proof of the secret, valid only for this `Challenge`."""
    return proof_of(secret, "pull-receiver", _ENCODER.encode([hello, challenge]))
