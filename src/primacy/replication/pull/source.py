"""The source's state machine for one pull session. No I/O.

It sends records only to a receiver that knows the cluster secret, follows the same epoch and holds
a prefix of this log. At most `window_bytes` and one batch are in flight. The caller must answer
reads in order, and end the session when the epoch ends or the node is excluded.

`server.py` passes events to `step`, and carries out the effects that it returns. `messages.py`
shows the order of the messages.

1. The receiver sends `Hello` with its last record, and both sides prove that they know the secret.
2. The source looks that record up. It answers `Gone` if its log no longer reaches back so far, and
   `Parted` if it has another record there or none. The receiver then asks for further points, to
   find where the logs diverge.
3. Otherwise it answers `Welcome`, and sends records while the receiver reports its progress.

A `Point` identifies a record by its epoch, its *index* in the log and a checksum of the log up to
it.
"""

import math
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from enum import Enum
from typing import assert_never

import msgspec

from primacy.errors import Rejected
from primacy.model import Epoch, Member, NodeId
from primacy.net.proofs import is_proof
from primacy.replication.log.record import Point
from primacy.replication.pull.limits import PullLimits
from primacy.replication.pull.messages import (
    PATH_MAX,
    POINTS_MAX,
    VERSIONS,
    AskPoints,
    Challenge,
    FromReceiver,
    FromSource,
    Gone,
    Hello,
    Parted,
    Points,
    Proof,
    Refusal,
    Refused,
    Report,
    Welcome,
    receiver_proof,
    source_proof,
)
from primacy.replication.topology import Hop


class SourceState(Enum):
    GREETING = "waiting for the replica's greeting"
    PROVING = "authenticating the replica"
    LOCATING = "looking up the replica's position"
    COMPARING = "finding where the logs diverge"
    STREAMING = "sending records"
    CLOSED = "closed"


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """The identity that this node presents to receivers."""

    cluster: str
    node: NodeId
    secret: bytes = field(repr=False)
    log_version: int
    """The newest record version that this log may contain."""


@dataclass(frozen=True, slots=True)
class SourceEpoch:
    """The epoch being served, and the path by which its records reach this node."""

    epoch: Epoch
    path: tuple[Hop, ...]
    """The hops from the primary up to and including this node."""
    as_of_s: float = math.inf
    """The local monotonic time as of which this log contains all of the primary's.

    It is inf on the primary itself, and -inf if unknown.
    """

    def age_s(self, now_s: float) -> float:
        """An upper bound on the staleness of this log. Infinite if unknown."""
        return max(0.0, now_s - self.as_of_s)


# Events


class MessageReceived(msgspec.Struct, frozen=True):
    """A message arrived from the receiver."""

    message: FromReceiver


class PointsRead(msgspec.Struct, frozen=True):
    """The log's current range, and the points that were requested."""

    first: Point
    end: Point
    points: tuple[Point | None, ...]


class Grew(msgspec.Struct, frozen=True):
    """The log ends at `end` now."""

    end: int


class Fetched(msgspec.Struct, frozen=True):
    """The records that `Fetch` requested have been written to the connection."""

    end: int
    size_bytes: int


class FetchedNothing(msgspec.Struct, frozen=True):
    """A requested record or point was purged before it could be read, or is damaged."""

    first: Point
    damage: str = ""


class Ticked(msgspec.Struct, frozen=True):
    """A timer fired. Early, late and repeated ticks are harmless."""


SourceEvent = MessageReceived | PointsRead | Grew | Fetched | FetchedNothing | Ticked

# Effects


class Send(msgspec.Struct, frozen=True):
    message: FromSource


class ReadPoints(msgspec.Struct, frozen=True):
    """Read these points from the log and pass them back to the session."""

    indexes: tuple[int, ...]


class Fetch(msgspec.Struct, frozen=True):
    """Send about `bytes_max` of complete records after `after`, and reply with `Fetched`."""

    after: int
    bytes_max: int


class SendBeat(msgspec.Struct, frozen=True):
    """Tell the receiver where the log ends, and how far it is behind."""


class Counted(msgspec.Struct, frozen=True):
    """Pass on a validated report of the receiver's progress."""

    report: Report


class Close(msgspec.Struct, frozen=True):
    """Close the connection."""

    reason: str
    has_final_message: bool = False
    """The last message gives the receiver the reason, so send it before closing."""


SourceEffect = Send | ReadPoints | Fetch | SendBeat | Counted | Close


class SourceSession:
    """One connection from a receiver."""

    def __init__(
        self,
        identity: Identity,
        source_epoch: SourceEpoch | None,
        *,
        nonce: str,
        excluded: AbstractSet[NodeId],
        limits: PullLimits,
        now_s: float,
    ) -> None:
        """`excluded` is shared with the server, so later changes to it take effect."""
        self.state = SourceState.GREETING
        self.hello: Hello | None = None
        self.member: Member | None = None
        """The receiver's identity, once it has authenticated."""
        self.last_report: Report | None = None
        self.sent = 0
        """The index of the last record that was handed to the connection."""
        self.sent_bytes = 0
        self._identity = identity
        self._source_epoch = source_epoch
        self._nonce = nonce
        self._excluded = excluded
        self._limits = limits
        self._challenge: Challenge | None = None
        self._end = 0
        self._is_fetching = False
        self._last_received_at_s = self._began_s = now_s
        self._beat_at_s = now_s + limits.heartbeat_s

    def step(self, now_s: float, event: SourceEvent) -> Sequence[SourceEffect]:
        if self.state is SourceState.CLOSED:
            return ()
        match event:
            case MessageReceived():
                self._last_received_at_s = now_s
                return self._on_message(event.message)
            case PointsRead():
                return self._on_looked(now_s, event)
            case Grew():
                self._end = max(self._end, event.end)
                return self._fetch()
            case Fetched():
                self._is_fetching = False
                self.sent = event.end
                self.sent_bytes = self.sent_bytes + event.size_bytes
                return self._fetch()
            case FetchedNothing():
                return self._gone(event.first, event.damage)
            case Ticked():
                return self._on_tick(now_s)
            case _:
                assert_never(event)

    @property
    def is_streaming(self) -> bool:
        return self.state is SourceState.STREAMING

    @property
    def unreported_bytes(self) -> int:
        """The bytes sent that the receiver has not yet reported as durable."""
        return self.sent_bytes - (self.last_report.size_bytes if self.last_report else 0)

    @property
    def wake_at_s(self) -> float:
        """When the session next needs a `Ticked` event."""
        match self.state:
            case SourceState.CLOSED:
                return float("inf")
            case SourceState.GREETING | SourceState.PROVING:
                return self._began_s + self._limits.stranger_s
            case SourceState.STREAMING:
                return min(self._beat_at_s, self._last_received_at_s + self._limits.silence_s)
            case SourceState.LOCATING | SourceState.COMPARING:
                return self._last_received_at_s + self._limits.silence_s
            case _:
                assert_never(self.state)

    def end(self, reason: str, refusal: Refusal | None = None) -> Sequence[SourceEffect]:
        """End the session for an outside reason, such as a new epoch, exclusion or shutdown."""
        if self.state is SourceState.CLOSED:
            return ()
        if refusal is None:
            return [self._close(reason)]
        return [
            Send(Refused(refusal=refusal, reason=reason)),
            self._close(reason, has_final_message=True),
        ]

    # Handshake

    def _on_message(self, message: FromReceiver) -> Sequence[SourceEffect]:
        match (self.state, message):
            case (SourceState.GREETING, Hello()):
                return self._on_hello(message)
            case (SourceState.PROVING, Proof()):
                return self._on_proof(message)
            case (SourceState.COMPARING, AskPoints()):
                if 0 < len(message.indexes) <= POINTS_MAX:
                    return [ReadPoints(message.indexes)]
                return [self._close(f"it asked for {len(message.indexes)} points")]
            case (SourceState.STREAMING, Report()):
                return self._on_report(message)
            case _:
                name = type(message).__name__
                return [self._close(f"unexpected {name} message while {self.state.value}")]

    def _on_hello(self, hello: Hello) -> Sequence[SourceEffect]:
        own = self._identity
        try:
            version = VERSIONS.agree(hello.protocol, hello.newest)
        except Rejected as error:
            return self.end(f"{own.node} refuses {hello.node}: {error.what}", Refusal.VERSION)
        if hello.cluster != own.cluster:
            return self.end(
                f"{hello.node} is of cluster {hello.cluster!r}, {own.node} of {own.cluster!r}",
                Refusal.CLUSTER,
            )
        self.hello = hello
        self.state = SourceState.PROVING
        proof = source_proof(own.secret, hello, own.node, self._nonce)
        self._challenge = Challenge(node=own.node, nonce=self._nonce, proof=proof, version=version)
        return [Send(self._challenge)]

    def _on_proof(self, message: Proof) -> Sequence[SourceEffect]:
        hello = self.hello
        own = self._identity
        challenge = self._challenge
        if hello is None or challenge is None:
            return [self._close("a proof before a greeting")]
        if not is_proof(message.proof, receiver_proof(own.secret, hello, challenge)):
            return self.end(f"{hello.node} does not know the cluster's secret", Refusal.SECRET)
        self.state = SourceState.LOCATING
        self.member = hello.member
        refusal = self._refusal(hello)
        if refusal is not None:
            return self.end(refusal[1], refusal[0])
        return [ReadPoints((hello.point.index,))]

    def _refusal(self, hello: Hello) -> tuple[Refusal, str] | None:
        """Return why this receiver is not served, as a code and a text, or None if it is."""
        own, served = self._identity, self._source_epoch
        if hello.log_version < own.log_version:
            reason = f"{hello.node} reads records up to version {hello.log_version}, this log has "
            return Refusal.VERSION, f"{reason}version {own.log_version}: upgrade {hello.node}"
        if hello.node in self._excluded:
            return Refusal.EXCLUDED, f"{hello.node} is excluded at {own.node} until it is admitted"
        if served is None:
            return Refusal.NOT_SERVING, f"{own.node} serves no epoch at the moment"
        if served.epoch < hello.epoch:
            reason = f"{own.node} is of epoch {served.epoch}, {hello.node} follows {hello.epoch}"
            return Refusal.OLD_EPOCH, reason
        if served.epoch > hello.epoch:
            reason = f"{own.node} is of epoch {served.epoch}, {hello.node} follows {hello.epoch}"
            return Refusal.NEW_EPOCH, reason
        if hello.node in [each.node for each in served.path] or len(served.path) > PATH_MAX:
            way = " > ".join(each.node for each in served.path)
            return Refusal.CYCLE, f"{own.node} gets its log by way of {way}"
        return None

    # Comparing logs

    def _on_looked(self, now_s: float, result: PointsRead) -> Sequence[SourceEffect]:
        """Handle the points that were read from the log.

        While the logs are compared, they are sent to the receiver. Otherwise they show whether this
        log has the receiver's last record, and the answer is `Gone`, `Parted` or `Welcome`.
        """
        if self.state is SourceState.COMPARING:
            return [Send(Points(points=result.points))]
        hello, served = self.hello, self._source_epoch
        if self.state is not SourceState.LOCATING or hello is None or served is None:
            return [self._close("the log was looked at out of turn")]
        self._end = max(self._end, result.end.index)
        if hello.point.index < result.first.index:
            return self._gone(result.first)
        if result.points != (hello.point,):
            self.state = SourceState.COMPARING
            return [Send(Parted(first=result.first, end=result.end))]
        self.state = SourceState.STREAMING
        self.sent = hello.point.index
        self._beat_at_s = now_s + self._limits.heartbeat_s
        welcome = Welcome(
            epoch=served.epoch,
            point=hello.point,
            end=result.end,
            path=served.path,
            age_s=served.age_s(now_s),
        )
        return [Send(welcome), *self._fetch()]

    # Streaming

    def _fetch(self) -> Sequence[SourceEffect]:
        """Request more records, unless there are none, a fetch is running or the window is full."""
        if self.sent >= self._end or self._is_fetching or self.state is not SourceState.STREAMING:
            return ()
        free_bytes = self._limits.window_bytes - self.unreported_bytes
        if free_bytes <= 0:
            return ()
        self._is_fetching = True
        return [Fetch(self.sent, min(free_bytes, self._limits.batch_bytes))]

    def _on_report(self, report: Report) -> Sequence[SourceEffect]:
        last = self.last_report
        is_possible = (
            report.received.index <= self.sent
            and report.size_bytes <= self.sent_bytes
            and report.applied.index <= report.received.index
        )
        is_forward = last is None or (
            report.received >= last.received
            and report.applied.index >= last.applied.index
            and report.size_bytes >= last.size_bytes
        )
        if not is_possible or not is_forward:
            return [
                self._close(
                    f"its report of {report.received} ({report.size_bytes} bytes), applied "
                    f"{report.applied}, cannot be: {self.sent} ({self.sent_bytes} bytes) was sent"
                )
            ]
        self.last_report = report
        return [Counted(report), *self._fetch()]

    def _on_tick(self, now_s: float) -> Sequence[SourceEffect]:
        limits = self._limits
        if self.state in (SourceState.GREETING, SourceState.PROVING):
            if now_s >= self._began_s + limits.stranger_s:
                return [self._close("it did not authenticate in time")]
            return ()
        if now_s >= self._last_received_at_s + limits.silence_s:
            return [self._close(f"it was silent for {limits.silence_s:.1f} s")]
        if self.state is SourceState.STREAMING and now_s >= self._beat_at_s:
            self._beat_at_s = now_s + limits.heartbeat_s
            return [SendBeat()]
        return ()

    def _gone(self, first: Point, damage: str = "") -> Sequence[SourceEffect]:
        reason = f"what it needs was purged: the log begins after {first.position}"
        if damage:
            reason = f"what it needs cannot be read: {damage}"
        return [Send(Gone(first=first, damage=damage)), self._close(reason, has_final_message=True)]

    def _close(self, reason: str, *, has_final_message: bool = False) -> Close:
        self.state = SourceState.CLOSED
        return Close(reason, has_final_message)
