"""The messages of Multi-Paxos. They are arrays on the wire: add fields last, with defaults."""

import msgspec

from primacy.consensus.machine import Entry
from primacy.model import NodeId, Term


class _Body(msgspec.Struct, frozen=True, tag=True, array_like=True):
    pass


class Hello(_Body, frozen=True):
    """A member with an empty disk asks to take part in the group of `voters`."""

    voters: tuple[NodeId, ...]


class HelloReply(_Body, frozen=True):
    """Accepts the disk `incarnation`, or refuses it because the member had another before."""

    incarnation: str
    is_accepted: bool


class Probe(_Body, frozen=True):
    """Asks whether a new leader is needed, without changing any promise."""

    chosen: int


class ProbeReply(_Body, frozen=True):
    """The sender has no leader either, and would answer a ballot above `promised`."""

    promised: Term


class Prepare(_Body, frozen=True):
    """Phase 1a, for all slots from `first` on."""

    ballot: Term
    first: int


class Promise(_Body, frozen=True):
    """Phase 1b: one page of the sender's votes, starting at slot `first`."""

    ballot: Term
    first: int
    votes: tuple[Entry, ...]
    has_more: bool


class Accept(_Body, frozen=True):
    """Phase 2a, for consecutive slots starting at `first`."""

    ballot: Term
    first: int
    values: tuple[bytes, ...]
    chosen: int


class Accepted(_Body, frozen=True):
    """Phase 2b: each slot up to `durable` is already chosen or has a saved vote in `ballot`."""

    ballot: Term
    durable: int


class Chosen(_Body, frozen=True):
    """The values that `ballot` proposed for the slots up to `chosen` are chosen."""

    ballot: Term
    chosen: int


class Heartbeat(_Body, frozen=True):
    """A numbered broadcast by the leader, which has sent the receiver all slots up to `sent`."""

    ballot: Term
    chosen: int
    round: int
    sent: int


class HeartbeatReply(_Body, frozen=True):
    """Confirms the ballot. `missing` is the first slot that must be sent again, or 0."""

    ballot: Term
    durable: int
    round: int
    missing: int


class TakeOver(_Body, frozen=True):
    """The leader asks the receiver to start phase 1 now."""

    ballot: Term


class Nack(_Body, frozen=True):
    """The request was refused because the sender has promised the higher `ballot`."""

    ballot: Term


Request = Prepare | Accept | Chosen | Heartbeat | TakeOver
Response = Promise | Accepted | HeartbeatReply | Nack
Body = Hello | HelloReply | Probe | ProbeReply | Request | Response


class Message(msgspec.Struct, frozen=True, tag="paxos1", array_like=True):
    """The envelope of every message. `incarnation` identifies the sender's disk."""

    incarnation: str
    body: Body
