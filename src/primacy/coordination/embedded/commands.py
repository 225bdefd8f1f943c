"""The commands in the store's log, their replies, and the limits of a single request.

Commands contain no times. A lease ends through an `Expire` command that the leader proposes.
"""

from enum import Enum
from typing import NewType

import msgspec

from primacy.coordination.api import (
    KEY_BYTES_MAX,
    LEASE_TTL_MAX_S,
    RANGE_ITEMS_MAX,
    TXN_PARTS_MAX,
    Compare,
    Delete,
    Field,
    Lease,
    LeaseId,
    Op,
    Put,
    Range,
    RangeResult,
    StoreStatus,
    Txn,
    TxnResult,
    WatchBatch,
)
from primacy.coordination.embedded.limits import FIRST, Limits
from primacy.errors import InvariantBroken
from primacy.model import LogIndex, NodeId

SessionId = NewType("SessionId", int)
"""The log index of the entry that opened the session. It is never reused."""

TXN_BYTES_MAX = 4 << 20
"""The limit on a transaction's values and operands, which bounds the size of a log entry."""

LEASE_TTL_MIN_S = 1.0
"""A shorter lease could not survive an election of the store's leader."""


# ---- commands -------------------------------------------------------------------------------


class Commit(msgspec.Struct, frozen=True, tag=True):
    txn: Txn


class Grant(msgspec.Struct, frozen=True, tag=True):
    ttl_s: float


class Revoke(msgspec.Struct, frozen=True, tag=True):
    lease: LeaseId


Body = Commit | Grant | Revoke
"""The commands that take effect once, however often they are sent."""


class OpenSession(msgspec.Struct, frozen=True, tag=True, omit_defaults=True):
    """Register a client. If it is sent twice, the unused session is evicted eventually."""

    cluster_id: str | None = None
    """If given, a member with another cluster id refuses the session."""


class Write(msgspec.Struct, frozen=True, tag=True):
    """One write of one session. The same (session, sequence) is executed at most once."""

    session: SessionId
    sequence: int
    done_below: int
    """The client has finished with all lower sequence numbers and will not resend them."""
    body: Body


class Renew(msgspec.Struct, frozen=True, tag=True):
    """The renewals of one tick, batched into one entry. A lease may appear more than once."""

    leases: tuple[LeaseId, ...]


class Expire(msgspec.Struct, frozen=True, tag=True):
    """End the lease, unless a renewal later than `renewal` was applied."""

    lease: LeaseId
    renewal: LogIndex


Command = OpenSession | Write | Renew | Expire


# ---- replies --------------------------------------------------------------------------------


class Refusal(Enum):
    """Why a request failed. The client maps each reason to an exception."""

    NOT_LEADER = "not-leader"
    UNAVAILABLE = "unavailable"
    UNKNOWN = "unknown"
    """The entry may or may not be committed. Retry with the same session and sequence."""
    REJECTED = "rejected"
    LEASE_LOST = "lease-lost"
    COMPACTED = "compacted"
    SESSION_UNKNOWN = "session-unknown"
    """The session was evicted or never opened, so an earlier attempt's outcome is unknown."""
    ANSWER_GONE = "answer-gone"
    """The client had already released this reply. Nothing was executed this time."""


class Failure(msgspec.Struct, frozen=True, tag=True):
    refusal: Refusal
    what: str = ""
    hint: str = ""
    leader: NodeId | None = None
    """For `NOT_LEADER`: the leader, if known."""
    asked: int = 0
    oldest: int = 0
    """For `COMPACTED`: the requested revision, and the oldest from which a watch can start."""


class Committed(msgspec.Struct, frozen=True, tag=True):
    result: TxnResult


class Granted(msgspec.Struct, frozen=True, tag=True):
    lease: Lease


class Revoked(msgspec.Struct, frozen=True, tag=True):
    pass


class SessionOpened(msgspec.Struct, frozen=True, tag=True):
    session: SessionId


class Renewed(msgspec.Struct, frozen=True, tag=True):
    """The lease was still valid when its renewal was applied."""

    lease: Lease


class StatusRead(msgspec.Struct, frozen=True, tag=True):
    status: StoreStatus


Outcome = Committed | Granted | Revoked | Failure
"""The result of a `Body`, which the session retains for retries."""

StoreReply = Committed | Granted | Revoked | SessionOpened | Renewed | RangeResult | StatusRead
"""Any successful reply."""

Answer = StoreReply | Failure


class Applied(msgspec.Struct, frozen=True):
    """The result of applying one log entry."""

    reply: Outcome | SessionOpened | tuple[Renewed | Failure, ...] | None = None
    """None for a no-op or `Expire`. For `Renew`, one reply per lease, in order."""
    batch: WatchBatch | None = None
    """The changes to keys, if any."""
    renewed: tuple[LeaseId, ...] = ()
    """The leases whose last renewal (or grant) is this entry."""


# ---- encoding -------------------------------------------------------------------------------

_ENCODER = msgspec.msgpack.Encoder()
_DECODER: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)


def encoded(command: Command) -> bytes:
    return _ENCODER.encode(command)


def decoded(data: bytes) -> Command:
    try:
        return _DECODER.decode(data)
    except msgspec.DecodeError as error:
        raise InvariantBroken("log-holds-commands", f"an entry cannot be read: {error}") from error


# ---- validation -----------------------------------------------------------------------------


def rejected(what: str, hint: str) -> Failure:
    return Failure(Refusal.REJECTED, what, hint)


def problem_with(
    body: Body, *, ttl_min_s: float = LEASE_TTL_MIN_S, limits: Limits = FIRST
) -> Failure | None:
    """Validate a request. Return a `Failure` if it can never succeed, and otherwise None."""
    match body:
        case Commit():
            return _problem_with_txn(body.txn, limits)
        case Grant(ttl_s):
            if ttl_min_s <= ttl_s <= LEASE_TTL_MAX_S:
                return None
            return rejected(
                f"a lease of {ttl_s} s was asked for",
                f"The ttl must be between {ttl_min_s} and {LEASE_TTL_MAX_S:.0f} s.",
            )
        case Revoke():
            return None


def problem_with_range(op: Range) -> Failure | None:
    if len(op.key.encode()) > KEY_BYTES_MAX:
        return rejected("a key is too long", f"A key has at most {KEY_BYTES_MAX} bytes of UTF-8.")
    if not op.key and not op.is_prefix:
        return rejected("a key is empty", "Only a prefix may be empty: it means every key.")
    if not 1 <= op.limit <= RANGE_ITEMS_MAX:
        return rejected(
            f"a range asks for {op.limit} items", f"Ask for 1 to {RANGE_ITEMS_MAX} at once."
        )
    return None


def _problem_with_txn(txn: Txn, limits: Limits) -> Failure | None:
    parts = len(txn.compares) + len(txn.then) + len(txn.otherwise)
    if parts > TXN_PARTS_MAX:
        return rejected(f"a transaction has {parts} parts", f"At most {TXN_PARTS_MAX}: split it.")
    weight = 0
    for compare in txn.compares:
        if (problem := _problem_with_compare(compare)) is not None:
            return problem
        weight += len(compare.operand) if isinstance(compare.operand, bytes) else 0
    for op in (*txn.then, *txn.otherwise):
        if (problem := _problem_with_op(op, limits)) is not None:
            return problem
        weight += len(op.value) if isinstance(op, Put) else 0
    if weight > TXN_BYTES_MAX:
        return rejected(
            f"a transaction contains {weight} bytes", f"At most {TXN_BYTES_MAX}: split it."
        )
    return None


def _problem_with_compare(compare: Compare) -> Failure | None:
    if isinstance(compare.operand, bytes) != (compare.field is Field.VALUE):
        return rejected(
            f"{compare.field.value} of {compare.key!r} is compared with the wrong type",
            "VALUE is compared with bytes, every other field with a number.",
        )
    return problem_with_range(Range(compare.key))


def _problem_with_op(op: Op, limits: Limits) -> Failure | None:
    match op:
        case Put():
            key, value = op.key, op.value
            if len(value) > limits.value_bytes:
                return rejected(
                    f"the value of {key!r} has {len(value)} bytes", f"At most {limits.value_bytes}."
                )
            return problem_with_range(Range(key))
        case Delete(key, is_prefix, end):
            if end is not msgspec.UNSET and not limits.deletes_ranges:
                return rejected("this store cannot delete a range", "Delete a key or a prefix.")
            if end is not msgspec.UNSET and (is_prefix or not 0 < len(end) <= KEY_BYTES_MAX + 1):
                hint = f"It must have 1 to {KEY_BYTES_MAX + 1} bytes, and a prefix has none."
                return rejected("the end of a range is invalid", hint)
            return problem_with_range(Range(key, is_prefix))
        case Range():
            return problem_with_range(op)
