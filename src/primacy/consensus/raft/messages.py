"""The messages between Raft members.

Each carries the sender's term and incarnation. They are encoded as arrays, so a new field must come
last and have a default. Earlier releases ignore such fields.
"""

import math

import msgspec

from primacy.consensus.machine import Entry
from primacy.model import LogIndex, Term


class Hello(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """A member with a blank disk asks whether the receiver knows another incarnation of it."""

    term: Term
    incarnation: str


class HelloReply(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The sender has accepted and durably recorded `to_incarnation`.

    `last_index` and `last_term` give the end of the sender's log.
    """

    term: Term
    incarnation: str
    to_incarnation: str
    last_index: LogIndex = LogIndex(0)
    last_term: Term = Term(0)


class Refusal(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The sender refuses `refused_incarnation` because it knows a different one."""

    term: Term
    incarnation: str
    refused_incarnation: str
    reason: str


class PreVoteRequest(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Asks whether the receiver would grant a vote in `term` + 1, without changing any term."""

    term: Term
    incarnation: str
    last_index: LogIndex
    last_term: Term
    is_reconfigured: bool = False
    """The candidate has a stored configuration, so it checks the voter's incarnation itself."""


class PreVoteReply(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Answers the request for `for_term`. `term` is the sender's own, so that a candidate that
    has fallen behind catches up."""

    term: Term
    incarnation: str
    for_term: Term
    is_granted: bool
    last_index: LogIndex = LogIndex(0)
    last_term: Term = Term(0)
    """The end of the sender's log, for a member that has just started."""


class VoteRequest(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Raft's RequestVote. `is_transfer` means that the leader asked for this election."""

    term: Term
    incarnation: str
    last_index: LogIndex
    last_term: Term
    is_transfer: bool
    is_reconfigured: bool = False


class VoteReply(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The reply to `VoteRequest`. A granted vote is durable before it is sent."""

    term: Term
    incarnation: str
    is_granted: bool
    noted_for_s: float = math.inf
    renewal_ages_s: tuple[tuple[int, float], ...] = ()
    """The store's leases with the time since their last renewal in memory, as far as the sender
    has noted those, and for how long it has missed none. Raft itself ignores both fields."""


class Append(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Raft's AppendEntries.

    With `is_notice` it only carries the commit index, and is answered only if it is rejected.
    """

    term: Term
    incarnation: str
    prev_index: LogIndex
    prev_term: Term
    entries: tuple[Entry, ...]
    commit_index: LogIndex
    is_notice: bool = False


class AppendReply(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Everything up to `match_index` is durable at the sender and equals the leader's log."""

    term: Term
    incarnation: str
    match_index: LogIndex


class AppendRejected(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The append after `prev_index` does not match the sender's log.

    The logs match at most up to `hint_index`, where the sender has `hint_term`.
    """

    term: Term
    incarnation: str
    prev_index: LogIndex
    hint_index: LogIndex
    hint_term: Term


class Heartbeat(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The leader's heartbeat.

    `commit_index` never exceeds what the receiver has acknowledged. `round` numbers the broadcast,
    so that a reply confirms leadership after a known time.
    """

    term: Term
    incarnation: str
    commit_index: LogIndex
    round: int
    to_incarnation: str = ""
    """The receiver's disk according to the stored configuration, if there is one."""
    renewed: tuple[int, ...] = ()
    """The store's leases whose renewals the reply confirms. Raft itself ignores them."""


class HeartbeatReply(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Confirms that the sender was in `term` when heartbeat `round` arrived."""

    term: Term
    incarnation: str
    round: int
    is_unmatched: bool = False
    """The heartbeat named entries that the sender has not compared since it started. The leader
    must find out again what the sender has, because its disk may be an older copy."""


class TimeoutNow(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Tells the receiver to campaign immediately, because the leader is stepping down.

    Sent to the leader, it is an offer to take over; see `bridging`.
    """

    term: Term
    incarnation: str


class Invite(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The leader asks a node that is to be added for its incarnation."""

    term: Term
    incarnation: str


class Join(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The answer to `Invite`."""

    term: Term
    incarnation: str


Message = (
    Invite
    | Join
    | Hello
    | HelloReply
    | Refusal
    | PreVoteRequest
    | PreVoteReply
    | VoteRequest
    | VoteReply
    | Append
    | AppendReply
    | AppendRejected
    | Heartbeat
    | HeartbeatReply
    | TimeoutNow
)
