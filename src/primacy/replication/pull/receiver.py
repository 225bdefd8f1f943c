"""The receiver's state machine for one pull session. No I/O.

It accepts records only from a source that knows the cluster secret, is in the followed epoch and
has this log's last point. It reports only what the caller has declared durable. Before the session,
the caller must sync its log and durably refuse older epochs. The log itself validates the records.

`upstream.py` passes events to `step`, and carries out the effects that it returns. `messages.py`
shows the order of the messages.

A `Point` identifies a record of the log. The receiver sends `Hello` with its last point, and both
sides prove that they know the secret. The source then answers in one of three ways. `Welcome`
starts the stream, with a `Beat` as its heartbeat. `Gone` says that the next records are purged.
`Parted` says that it lacks that point, and the two then search for their last common one.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import assert_never

import msgspec

from primacy.errors import InvariantBroken
from primacy.model import Epoch, Incarnation, NodeId
from primacy.net.proofs import is_proof
from primacy.replication.log.record import Point
from primacy.replication.pull.divergence import Search
from primacy.replication.pull.limits import PullLimits
from primacy.replication.pull.messages import (
    VERSIONS,
    AskPoints,
    Beat,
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
from primacy.replication.topology import Hop, is_cycle


class SessionState(Enum):
    GREETING = "authenticating the source"
    PROVING = "waiting for the source to accept this log"
    COMPARING = "finding where the logs diverge"
    STREAMING = "receiving records"
    ENDED = "closed"


@dataclass(frozen=True, slots=True, kw_only=True)
class Following:
    """The receiver's identity, and the upstream and epoch that it follows."""

    cluster: str
    secret: bytes = field(repr=False)
    node: NodeId
    incarnation: Incarnation
    epoch: Epoch
    upstream: NodeId
    log_version: int


# Session outcomes


@dataclass(frozen=True, slots=True)
class Lost:
    """The connection failed or the protocol was violated. The receiver retries."""

    reason: str


@dataclass(frozen=True, slots=True)
class WasRefused:
    """The source or this node refused the session. The receiver retries after a pause."""

    refusal: Refusal
    reason: str


@dataclass(frozen=True, slots=True)
class IsBehind:
    """The source's log is a prefix of this one. The receiver retries, since it may catch up."""

    source_end: Point


@dataclass(frozen=True, slots=True)
class HasDiverged:
    """The logs have diverged. Retrying cannot help."""

    common: Point | None
    """The last common point, or None if it has been purged or cannot be found."""
    own_end: Point
    source_end: Point
    damage: str = ""
    """The damage to the local log that prevented the search, if any."""


@dataclass(frozen=True, slots=True)
class WasPurged:
    """The source has purged the next records, or cannot read them."""

    first: Point
    damage: str = ""


Ending = Lost | WasRefused | IsBehind | HasDiverged | WasPurged

# Events


class MessageReceived(msgspec.Struct, frozen=True):
    """A message arrived from the source."""

    message: FromSource


class RecordsReceived(msgspec.Struct, frozen=True):
    """Records arrived. The caller queues them for writing unless this ends the session."""


class Arriving(msgspec.Struct, frozen=True):
    """Part of a frame arrived. A large record may take longer than `silence_s` in total."""


class Stored(msgspec.Struct, frozen=True):
    """The log is durable up to `point`; `size_bytes` of it came in this session."""

    point: Point
    size_bytes: int


class Applied(msgspec.Struct, frozen=True):
    """The database has durably applied everything up to `point`."""

    point: Point


class Switched(msgspec.Struct, frozen=True):
    """Sets whether later reports count as acknowledgements."""

    acknowledges: bool


class Hurried(msgspec.Struct, frozen=True):
    """Readers or further replicas may be waiting for records until this time."""

    until_s: float


class Held(msgspec.Struct, frozen=True):
    """Other nodes need the local log after this index, or none do if it is None."""

    needed_behind: int | None


class Compared(msgspec.Struct, frozen=True):
    """The result of `LookUp`: the start of the local log and the requested points."""

    first: Point
    points: tuple[Point | None, ...]
    damage: str = ""
    """The permanent error that prevented reading them, if any."""


class Ticked(msgspec.Struct, frozen=True):
    """A timer fired. Early, late and repeated ticks are harmless."""


ReceiverEvent = (
    MessageReceived
    | RecordsReceived
    | Arriving
    | Stored
    | Applied
    | Switched
    | Hurried
    | Held
    | Compared
    | Ticked
)

# Effects


class Send(msgspec.Struct, frozen=True):
    message: FromReceiver


class LookUp(msgspec.Struct, frozen=True):
    """Read these points from the local log and reply with `Compared`."""

    indexes: tuple[int, ...]


class Trusted(msgspec.Struct, frozen=True):
    """The source has authenticated, so allow large frames.

    None can have arrived yet, because the source first waits for the receiver's proof.
    """


class Noticed(msgspec.Struct, frozen=True):
    """Passes on a `Welcome` or `Beat`, so that the caller can update its status."""

    source_status: Welcome | Beat
    asked_at_s: float
    """A local time before the source read its log end, so that staleness includes transit time."""


class Ended(msgspec.Struct, frozen=True):
    ending: Ending


ReceiverEffect = Send | LookUp | Trusted | Noticed | Ended


class ReceiverSession:
    """One connection to a source."""

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        following: Following,
        *,
        nonce: str,
        point: Point,
        applied: Point,
        acknowledges: bool,
        limits: PullLimits,
        now_s: float,
    ) -> None:
        """`point` is the durable end of the local log."""
        self.state = SessionState.GREETING
        self.hello = Hello(
            protocol=VERSIONS.oldest,
            newest=VERSIONS.newest,
            log_version=following.log_version,
            cluster=following.cluster,
            node=following.node,
            incarnation=following.incarnation,
            nonce=nonce,
            epoch=following.epoch,
            point=point,
        )
        self._following = following
        self._limits = limits
        self._received = point
        self._applied = applied
        self._size_bytes = 0
        self._acknowledges = acknowledges
        self._is_apply_awaited = True
        """Whether the source may be waiting for this node to apply records."""
        self._hurried_until_s = 0.0
        self._may_wait = False
        """Whether the last report allowed the source to send records in batches."""
        self._needed_behind: int | None = None
        self._parted: Parted | None = None
        """The range of the source's log, once it has said that it lacks this log's end."""
        self._search: Search | None = None
        self._points: dict[int, Point | None] = {}
        """This log's points at the indexes `_asked_indexes`, in the current round of the search."""
        self._asked_indexes: tuple[int, ...] = ()
        self._last_received_at_s = self._asked_at_s = now_s
        self._report_at_s = now_s + limits.heartbeat_s

    def step(self, now_s: float, event: ReceiverEvent) -> Sequence[ReceiverEffect]:
        if self.state is SessionState.ENDED:
            return ()
        match event:
            case MessageReceived():
                self._last_received_at_s = now_s
                return self._on_message(now_s, event.message)
            case RecordsReceived() | Arriving():
                return self._on_bytes(now_s, event)
            case Stored():
                self._received = event.point
                self._size_bytes = event.size_bytes
                return self._report(now_s)
            case Applied():
                self._applied = event.point
                return self._report(now_s) if self._is_apply_awaited else ()
            case Switched() | Hurried() | Held():
                return self._on_setting(now_s, event)
            case Compared():
                return self._on_compared(event)
            case Ticked():
                return self._on_tick(now_s)
            case _:
                assert_never(event)

    @property
    def wake_at_s(self) -> float:
        match self.state:
            case SessionState.ENDED:
                return float("inf")
            case SessionState.STREAMING:
                return min(self._report_at_s, self._last_received_at_s + self._limits.silence_s)
            case SessionState.GREETING | SessionState.PROVING | SessionState.COMPARING:
                return self._last_received_at_s + self._limits.silence_s
            case _:
                assert_never(self.state)

    def stop(self) -> None:
        """End the session. Later events produce no effects."""
        self.state = SessionState.ENDED

    # Handshake

    def _on_message(self, now_s: float, message: FromSource) -> Sequence[ReceiverEffect]:
        match (self.state, message):
            case (_, Refused()):
                return self._end(WasRefused(message.refusal, message.reason))
            case (SessionState.GREETING, Challenge()):
                return self._on_challenge(now_s, message)
            case (SessionState.PROVING, Welcome()):
                return self._on_welcome(now_s, message)
            case (SessionState.PROVING, Parted()):
                return self._on_parted(message)
            case (
                SessionState.PROVING | SessionState.COMPARING | SessionState.STREAMING,
                Gone(),
            ):
                return self._end(WasPurged(message.first, message.damage))
            case (SessionState.COMPARING, Points()):
                return self._on_points(message)
            case (SessionState.STREAMING, Beat()):
                return self._on_beat(message)
            case _:
                name = type(message).__name__
                return self._lost(f"unexpected {name} message while {self.state.value}")

    def _on_challenge(self, now_s: float, challenge: Challenge) -> Sequence[ReceiverEffect]:
        own = self._following
        expected = source_proof(own.secret, self.hello, challenge.node, challenge.nonce)
        if not is_proof(challenge.proof, expected):
            reason = f"the source {challenge.node} does not know the secret of cluster"
            return self._end(WasRefused(Refusal.SECRET, f"{reason} {own.cluster!r}"))
        if challenge.node != own.upstream:
            return self._lost(f"{challenge.node} answers at the address of {own.upstream}")
        self.state = SessionState.PROVING
        self._asked_at_s = now_s
        proof = Proof(proof=receiver_proof(own.secret, self.hello, challenge))
        return [Trusted(), Send(proof)]

    def _on_welcome(self, now_s: float, welcome: Welcome) -> Sequence[ReceiverEffect]:
        own = self._following
        if welcome.epoch != own.epoch:
            refusal = Refusal.OLD_EPOCH if welcome.epoch < own.epoch else Refusal.NEW_EPOCH
            reason = f"{own.upstream} is of epoch {welcome.epoch}, {own.node} follows {own.epoch}"
            return self._end(WasRefused(refusal, reason))
        if welcome.point != self.hello.point:
            return self._lost(f"{own.upstream} welcomed another log: {welcome.point}")
        if self._is_cycle(welcome.path):
            return self._end(self._cycle_refusal(welcome.path))
        self.state = SessionState.STREAMING
        return [Noticed(welcome, self._asked_at_s), *self._report(now_s)]

    def _is_cycle(self, path: tuple[Hop, ...]) -> bool:
        """Whether this node is on the `path` by which the source gets its log."""
        return is_cycle(self._following.node, [each.node for each in path])

    def _cycle_refusal(self, path: tuple[Hop, ...]) -> WasRefused:
        way = " > ".join(each.node for each in path)
        return WasRefused(Refusal.CYCLE, f"{self._following.upstream} gets its log by way of {way}")

    # Finding where the logs diverge

    def _on_parted(self, parted: Parted) -> Sequence[ReceiverEffect]:
        self._parted = parted
        self.state = SessionState.COMPARING
        return [LookUp(())]  # First find out where the local log begins.

    def _on_compared(self, compared: Compared) -> Sequence[ReceiverEffect]:
        """Continue the search with the result of a `LookUp` in the local log.

        The first result gives the start of the log, and so the range to search. Each later one has
        the local points of a round, for which the source is then asked too.
        """
        parted = self._parted
        if self.state is not SessionState.COMPARING or parted is None:
            return ()
        if compared.damage:
            return self._end(HasDiverged(None, self.hello.point, parted.end, compared.damage))
        if self._search is None:
            low = max(compared.first.index, parted.first.index)
            high = min(self.hello.point.index, parted.end.index)
            if low > high:  # The retained part of this log begins after the source's end.
                return self._end(IsBehind(parted.end))
            self._search = Search(low, high)
            return self._next_search_round(self._search)
        self._points = dict(zip(self._asked_indexes, compared.points, strict=True))
        return [Send(AskPoints(indexes=self._asked_indexes))]

    def _on_points(self, message: Points) -> Sequence[ReceiverEffect]:
        search, parted = self._search, self._parted
        if search is None or parted is None or len(message.points) != len(self._points):
            return self._lost("the source sent unrequested points")
        if not search.learn(self._points, dict(zip(self._points, message.points, strict=True))):
            return self._lost("one of the logs moved while they were compared")
        return self._next_search_round(search)

    def _next_search_round(self, search: Search) -> Sequence[ReceiverEffect]:
        """Begin the next round of the search for the last common point, or end with its result.

        Each round looks up some indexes in the local log, and then asks the source for the same.
        """
        self._asked_indexes = search.ask()
        if self._asked_indexes:
            return [LookUp(self._asked_indexes)]
        parted = self._parted
        if parted is None:
            raise InvariantBroken("compared-after-parting", "a search without a reason")
        if search.common == parted.end:
            return self._end(IsBehind(parted.end))
        if search.common == self.hello.point:
            return self._lost("the source's log moved while it was compared")
        return self._end(HasDiverged(search.common, self.hello.point, parted.end))

    # Streaming

    def _on_bytes(
        self, now_s: float, event: RecordsReceived | Arriving
    ) -> Sequence[ReceiverEffect]:
        if self.state is SessionState.STREAMING:
            self._last_received_at_s = now_s
        elif isinstance(event, RecordsReceived):
            return self._lost("records came before the source was known")
        return ()

    def _on_setting(
        self, now_s: float, event: Switched | Hurried | Held
    ) -> Sequence[ReceiverEffect]:
        match event:
            case Switched():
                self._acknowledges = event.acknowledges
                return self._report(now_s)
            case Hurried():
                self._hurried_until_s = max(self._hurried_until_s, event.until_s)
                # If the source has been allowed to batch, tell it at once to stop.
                return self._report(now_s) if self._may_wait else ()
            case Held():
                self._needed_behind = event.needed_behind
                return ()
            case _:
                assert_never(event)

    def _on_beat(self, beat: Beat) -> Sequence[ReceiverEffect]:
        if self._is_cycle(beat.path):
            return self._end(self._cycle_refusal(beat.path))
        self._is_apply_awaited = beat.awaits_applied
        if beat.asked_at_s is not None:
            self._asked_at_s = beat.asked_at_s
        return [Noticed(beat, self._asked_at_s)]

    def _report(self, now_s: float) -> Sequence[ReceiverEffect]:
        if self.state is not SessionState.STREAMING:
            return ()
        self._report_at_s = now_s + self._limits.heartbeat_s
        applied = min(self._applied, self._received)
        self._may_wait = now_s >= self._hurried_until_s
        report = Report(
            received=self._received,
            applied=applied,
            size_bytes=self._size_bytes,
            acknowledges=self._acknowledges,
            needed_behind=self._needed_behind,
            at_s=now_s,
            may_wait=self._may_wait,
        )
        return [Send(report)]

    def _on_tick(self, now_s: float) -> Sequence[ReceiverEffect]:
        if now_s >= self._last_received_at_s + self._limits.silence_s:
            return self._lost(f"the source was silent for {self._limits.silence_s:.1f} s")
        if self.state is SessionState.STREAMING and now_s >= self._report_at_s:
            return self._report(now_s)
        return ()

    def _lost(self, reason: str) -> Sequence[ReceiverEffect]:
        return self._end(Lost(reason))

    def _end(self, ending: Ending) -> Sequence[ReceiverEffect]:
        self.state = SessionState.ENDED
        return [Ended(ending)]
