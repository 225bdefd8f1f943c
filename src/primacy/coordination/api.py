"""The `Store` protocol and its values: etcd's v3 data model, with keys as text.

Each transaction that writes gets the next revision. A linearizable read sees every write that
finished before it began. A watch delivers each change once and in order, with a transaction's
changes together, or raises `Compacted`.
"""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from enum import Enum
from typing import NewType, Protocol

import msgspec

from primacy.consensus.membership import Membership
from primacy.model import NodeId, Revision

LeaseId = NewType("LeaseId", int)
"""Identifies a lease, and is never reused. 0 means no lease."""

NO_LEASE = LeaseId(0)

KEY_BYTES_MAX = 1024
VALUE_BYTES_MAX = 1 << 20
TXN_PARTS_MAX = 128
RANGE_ITEMS_MAX = 10_000
"""Limits of one request. Past one the request is `Rejected`; a range is cut and says so."""

LEASE_TTL_MAX_S = 86_400.0
"""The longest lease: one day."""


class KeyValue(msgspec.Struct, frozen=True, gc=False):
    """A key with its value, revisions and lease."""

    key: str
    value: bytes
    create: Revision
    """The revision that created it: the fencing token of locks and elections."""
    mod: Revision
    version: int
    """Writes since it was created, from 1."""
    lease: LeaseId = NO_LEASE


class Field(Enum):
    """What of a key a comparison looks at. A key that does not exist has 0 in all, and no value."""

    CREATE = "create"
    MOD = "mod"
    VERSION = "version"
    VALUE = "value"
    LEASE = "lease"


class Test(Enum):
    EQUAL = "=="
    NOT_EQUAL = "!="
    LESS = "<"
    GREATER = ">"


class Compare(msgspec.Struct, frozen=True):
    """True or false of one key. `operand` is bytes for VALUE and an int for all others.

    VALUE of an absent key equals nothing: EQUAL is false, NOT_EQUAL is true.
    """

    key: str
    field: Field
    test: Test
    operand: int | bytes


class Put(msgspec.Struct, frozen=True, tag=True):
    """Set a key. The lease replaces any that it had; NO_LEASE detaches it."""

    key: str
    value: bytes
    lease: LeaseId = NO_LEASE


class Delete(msgspec.Struct, frozen=True, tag=True):
    """Remove one key, or with `is_prefix` all keys that begin so."""

    key: str
    is_prefix: bool = False


class Range(msgspec.Struct, frozen=True, tag=True):
    """Read one key, or with `is_prefix` all keys that begin so, in order of key."""

    key: str
    is_prefix: bool = False
    limit: int = RANGE_ITEMS_MAX
    after: str = ""
    """Of a prefix, only the keys behind this one: the next page."""


Op = Put | Delete | Range


class Txn(msgspec.Struct, frozen=True):
    """If all `compares` hold, do `then`, else `otherwise`; at one instant."""

    compares: tuple[Compare, ...] = ()
    then: tuple[Op, ...] = ()
    otherwise: tuple[Op, ...] = ()


class RangeResult(msgspec.Struct, frozen=True, tag=True):
    items: tuple[KeyValue, ...]
    revision: Revision
    """The state of the store that was read: watch from `revision + 1`."""
    is_cut: bool = False
    """More keys matched than the limit allowed."""


class Done(msgspec.Struct, frozen=True, tag=True):
    """What a put or delete did: how many keys it changed."""

    count: int


class TxnResult(msgspec.Struct, frozen=True):
    is_success: bool
    """Whether the comparisons held."""
    revision: Revision
    """After the transaction."""
    results: tuple[RangeResult | Done, ...] = ()


class Lease(msgspec.Struct, frozen=True):
    lease: LeaseId
    ttl_s: float
    """Fixed in the grant."""


class Change(msgspec.Struct, frozen=True, gc=False):
    """One key's change. `after` is None where it was deleted (or its lease ended)."""

    key: str
    after: KeyValue | None


class WatchBatch(msgspec.Struct, frozen=True):
    """All changes of one or more whole transactions up to and including `revision`.

    An empty batch only says that nothing happened up to `revision`.
    """

    revision: Revision
    changes: tuple[Change, ...]


class StoreStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One member's view of the store."""

    node: NodeId
    leader: NodeId | None
    term: int
    commit_index: int
    applied_index: int
    revision: Revision
    lease_left_s: dict[int, float] = {}
    """By lease id, on the leader's clock. Empty on a follower."""
    excluded_reason: str | None = None
    """Why this member may not vote, where its peers refuse it."""
    membership: Membership | None = None
    """The last Raft configuration applied here. None until the members have been changed."""


class Store(Protocol):
    """A linearizable key-value store with transactions, leases and watches.

    Calls raise `Unavailable` if nothing was applied, `OutcomeUnknown` if a write may have been
    applied, and `Rejected` if a limit is exceeded. A cancelled write may still take effect.
    """

    async def range(
        self, key: str, *, is_prefix: bool = False, is_serializable: bool = False
    ) -> RangeResult:
        """Linearizable unless told otherwise. A serializable read may be old; needs no leader."""
        ...

    async def txn(self, txn: Txn) -> TxnResult: ...

    async def grant(self, ttl_s: float) -> Lease: ...

    async def renew(self, lease: LeaseId) -> Lease:
        """One attempt, never repeated by itself: each attempt is a new renewal, and its answer
        belongs to it. `LeaseLost` where the lease has ended."""
        ...

    async def revoke(self, lease: LeaseId) -> None:
        """End the lease and delete its keys. Ending an ended lease is no error."""
        ...

    def watch(
        self, key: str, *, is_prefix: bool = False, from_revision: Revision
    ) -> AbstractAsyncContextManager[AsyncIterator[WatchBatch]]:
        """Changes from `from_revision` on (inclusive), across reconnects. Raises `Compacted`."""
        ...

    async def status(self) -> StoreStatus: ...


def absent(key: str) -> Compare:
    return Compare(key, Field.CREATE, Test.EQUAL, 0)


def unchanged(key: str, mod: Revision) -> Compare:
    """True if the key was last written at `mod`, or if it is absent and `mod` is 0."""
    return Compare(key, Field.MOD, Test.EQUAL, mod)


def holds_value(key: str, value: bytes) -> Compare:
    return Compare(key, Field.VALUE, Test.EQUAL, value)
