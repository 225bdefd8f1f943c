"""The messages of the pull protocol. See `docs/formats/pull.md`.

A payload is the byte 0 and one MessagePack message, or the byte 1 and raw log records. The values
of `Refusal` are sent on the wire and must not change.
"""

from enum import Enum
from typing import TypeVar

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

MESSAGE, RECORDS = b"\x00", b"\x01"

MESSAGE_BYTES_MAX = 64 * 1024
"""Of everything that is no record. A receiver never sends more, and is cut if it does."""

STRANGER_BYTES_MAX = 4096
"""Of a message before both ends have shown that they know the secret."""

PATH_MAX = 32
"""Hops from the primary. A longer path is a mistake of a plan."""

POINTS_MAX = 64
"""Asked for in one message: at 64 each, five questions find a place among 2^30 records."""


class Refusal(Enum):
    """Why a source serves a receiver nothing."""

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


PASSING = frozenset(
    {Refusal.OLD_EPOCH, Refusal.NEW_EPOCH, Refusal.NOT_SERVING, Refusal.EXCLUDED, Refusal.FULL}
)
"""Refusals that end by themselves as a cluster moves on: worth asking again soon."""


class Hello(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag="hello"):
    """Who asks, in which of its lives, whom it believes to follow, and how far its log goes."""

    protocol: int
    newest: int = 1
    """The receiver speaks the versions from `protocol` to this one."""
    log_version: int
    """The newest version of records that it can read."""
    cluster: str
    node: NodeId
    incarnation: Incarnation
    nonce: str
    epoch: Epoch
    """The one that it follows: the source must be of exactly this one."""
    point: Point
    """Its last durable record."""

    @property
    def member(self) -> Member:
        return Member(self.node, self.incarnation)


class Challenge(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag="challenge"):
    """The source's own nonce, and its proof: what it says from here on can be believed."""

    node: NodeId
    nonce: str
    proof: str
    version: int = 1


class Proof(msgspec.Struct, frozen=True, kw_only=True, tag="proof"):
    proof: str


class Welcome(msgspec.Struct, frozen=True, kw_only=True, tag="welcome"):
    """The receiver's log is a prefix of this one: records follow."""

    epoch: Epoch
    point: Point
    """The one of the Hello, as it stands in the source's log."""
    end: Point
    path: tuple[Hop, ...]
    """From the primary to the source, the source included."""
    age_s: float = 0.0
    """At most so old is `end` as the end of the primary's log; infinite: nobody knows."""


class Parted(msgspec.Struct, frozen=True, kw_only=True, tag="parted"):
    """The receiver's point does not stand in this log. Its range, to look for a common one."""

    first: Point
    end: Point


class AskPoints(msgspec.Struct, frozen=True, kw_only=True, tag="ask-points"):
    indexes: tuple[int, ...]


class Points(msgspec.Struct, frozen=True, kw_only=True, tag="points"):
    """In the order in which they were asked for; None where the log does not have it."""

    points: tuple[Point | None, ...]


class Gone(msgspec.Struct, frozen=True, kw_only=True, tag="gone"):
    """What would continue the receiver's log was purged here, or is damaged."""

    first: Point
    """The log begins behind this one."""
    damage: str = ""
    """What cannot be read, and where. Then nothing up to `first` can be had here."""


class Refused(msgspec.Struct, frozen=True, kw_only=True, tag="refused"):
    """The session ends. Before the source's proof this is only a hint for people."""

    refusal: Refusal
    reason: str


class Beat(msgspec.Struct, frozen=True, kw_only=True, tag="beat"):
    """The source is there; how far its log goes, and how far this receiver is behind it."""

    end: Point
    size_bytes: int
    delay_s: float
    path: tuple[Hop, ...]
    age_s: float = 0.0
    """As in the Welcome."""
    asked_at_s: float | None = None
    """`at_s` of the last Report: `end` was read after that was said."""
    awaits_applied: bool = True
    """Commits wait until this receiver has applied them: it is to say so at once. Else the next
    report is soon enough."""


class Report(msgspec.Struct, frozen=True, kw_only=True, tag="report"):
    """How far the receiver got; cumulative, so that a later one replaces all before it."""

    received: Point
    """Durable in its log."""
    applied: Point
    """Durable in its database."""
    size_bytes: int
    """Of the records of this session that are durable."""
    at_s: float | None = None
    """On the receiver's monotonic clock: comes back with the next Beat."""
    acknowledges: bool
    """Whether this counts as an acknowledgement. Where not, it only makes room."""
    needed_behind: int | None = None
    """Somebody with a copy of this receiver's data, or its own receivers, will need what follows
    this index, and may turn to the source for it. None: nobody."""


FromReceiver = Hello | Proof | AskPoints | Report
FromSource = Challenge | Welcome | Parted | Points | Gone | Refused | Beat

_ENCODER = msgspec.msgpack.Encoder()
_FROM_RECEIVER: msgspec.msgpack.Decoder[FromReceiver] = msgspec.msgpack.Decoder(FromReceiver)
_FROM_SOURCE: msgspec.msgpack.Decoder[FromSource] = msgspec.msgpack.Decoder(FromSource)

M = TypeVar("M", FromReceiver, FromSource)


def message_frame(message: FromReceiver | FromSource) -> bytes:
    return encode_frame(MESSAGE, _ENCODER.encode(message), size_max=MESSAGE_BYTES_MAX)


def records_frame(records: bytes) -> bytes:
    """The caller bounds `records`: it reads a batch, or one record that is longer."""
    return encode_frame(RECORDS, records, size_max=len(records) + 1)


def last_point(records: bytes) -> Point:
    """Of whole records, as a log gave them."""
    place = following = 0
    while following < len(records):
        place, following = following, following + length_at(records, following)
    return header_at(records, place).point


def from_receiver(payload: bytes) -> FromReceiver:
    """`Corrupt` for all that no receiver says; records among it."""
    return _decoded(payload, _FROM_RECEIVER)


def from_source(payload: bytes) -> FromSource:
    """`Corrupt` for all that no source says. Records are taken out before."""
    return _decoded(payload, _FROM_SOURCE)


def _decoded(payload: bytes, decoder: msgspec.msgpack.Decoder[M]) -> M:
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
    """Made by the source for this Hello and no other."""
    return proof_of(secret, "pull-source", _ENCODER.encode([hello, node, nonce]))


def receiver_proof(secret: bytes, hello: Hello, challenge: Challenge) -> str:
    """Made by the receiver for this Challenge and no other."""
    return proof_of(secret, "pull-receiver", _ENCODER.encode([hello, challenge]))
