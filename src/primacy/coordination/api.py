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
"""The limits of one request. Exceeding one raises `Rejected`, but a long result is truncated."""

NEARLY_USED_SHARE = 0.8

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
    """The number of writes since the key was created, starting at 1."""
    lease: LeaseId = NO_LEASE


class Field(Enum):
    """The attribute of a key to compare. A missing key has no value, and 0 for the others."""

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
    """A condition on one key. `operand` is bytes for `VALUE` and an int otherwise.

    For the `VALUE` of a missing key, only `NOT_EQUAL` is true.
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
    """Delete one key, or with `is_prefix` all keys that start with `key`."""

    key: str
    is_prefix: bool = False
    end: bytes | msgspec.UnsetType = msgspec.UNSET
    """For the etcd API: delete all keys from `key` up to this one, exclusive, in the order of their
    binary forms. Only the embedded store accepts it, from feature level 10."""


class Range(msgspec.Struct, frozen=True, tag=True):
    """Read one key, or with `is_prefix` all keys that start with `key`, sorted by key."""

    key: str
    is_prefix: bool = False
    limit: int = RANGE_ITEMS_MAX
    after: str = ""
    """For paging through a prefix: return only the keys after this one."""


Op = Put | Delete | Range


class Txn(msgspec.Struct, frozen=True):
    """Atomically run `then` if all `compares` are true, and `otherwise` if not."""

    compares: tuple[Compare, ...] = ()
    then: tuple[Op, ...] = ()
    otherwise: tuple[Op, ...] = ()


class RangeResult(msgspec.Struct, frozen=True, tag=True):
    items: tuple[KeyValue, ...]
    revision: Revision
    """The revision that was read. Watch from `revision + 1` to see all later changes."""
    is_cut: bool = False
    """More keys matched than the limit allowed."""


class Done(msgspec.Struct, frozen=True, tag=True):
    """The result of a put or delete: the number of keys changed."""

    count: int


class TxnResult(msgspec.Struct, frozen=True):
    is_success: bool
    """Whether the comparisons held."""
    revision: Revision
    """The store's revision after the transaction."""
    results: tuple[RangeResult | Done, ...] = ()


class Lease(msgspec.Struct, frozen=True):
    lease: LeaseId
    ttl_s: float
    """The time to live, which is fixed when the lease is granted."""


class Change(msgspec.Struct, frozen=True, gc=False):
    """A change to one key. `after` is None if it was deleted or its lease ended."""

    key: str
    after: KeyValue | None


class WatchBatch(msgspec.Struct, frozen=True):
    """The changes of one or more complete transactions, up to and including `revision`.

    An empty batch reports that no watched key changed up to `revision`.
    """

    revision: Revision
    changes: tuple[Change, ...]


class Quota(msgspec.Struct, frozen=True):
    """The use of something that the store refuses to applications at `limit`."""

    used: int
    limit: int
    largest_prefix: str = ""
    """Set for a quota on keys or their size that is nearly used."""

    @property
    def share(self) -> float:
        return self.used / max(1, self.limit)

    @property
    def is_nearly_used(self) -> bool:
        return self.share >= NEARLY_USED_SHARE


class StoreStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One member's view of the store."""

    node: NodeId
    leader: NodeId | None
    term: int
    commit_index: int
    applied_index: int
    revision: Revision
    lease_left_s: dict[int, float] = {}
    """The time left on each lease, by id, on the leader's clock. Empty on a follower."""
    excluded_reason: str | None = None
    """Why this member may not vote, if its peers refuse it."""
    membership: Membership | None = None
    """The last Raft configuration applied here. None until the members have been changed."""
    quotas: dict[str, Quota] = {}
    """Those of bytes, keys, leases, connections and watches, as far as the store has them."""


class Store(Protocol):
    """A linearizable key-value store with transactions, leases and watches.

    Calls raise `Unavailable` if nothing was applied, `OutcomeUnknown` if a write may have been
    applied, and `Rejected` if a limit is exceeded. A cancelled write may still take effect.
    """

    async def range(
        self, key: str, *, is_prefix: bool = False, is_serializable: bool = False
    ) -> RangeResult:
        """Read keys linearizably. A serializable read needs no leader, but may be stale."""
        ...

    async def txn(self, txn: Txn) -> TxnResult: ...

    async def grant(self, ttl_s: float) -> Lease: ...

    async def renew(self, lease: LeaseId) -> Lease:
        """Renew a lease, or raise `LeaseLost` if it has ended.

        The request is never resent, so a reply always confirms this particular renewal.
        """
        ...

    async def revoke(self, lease: LeaseId) -> None:
        """End the lease and delete its keys. Does nothing if it has already ended."""
        ...

    def watch(
        self, key: str, *, is_prefix: bool = False, from_revision: Revision
    ) -> AbstractAsyncContextManager[AsyncIterator[WatchBatch]]:
        """Watch changes from `from_revision` on, inclusive, across reconnects.

        Raises `Compacted` if they are no longer available.
        """
        ...

    async def status(self) -> StoreStatus: ...


def absent(key: str) -> Compare:
    return Compare(key, Field.CREATE, Test.EQUAL, 0)


def unchanged(key: str, mod: Revision) -> Compare:
    """True if the key was last written at `mod`, or if it is absent and `mod` is 0."""
    return Compare(key, Field.MOD, Test.EQUAL, mod)


def holds_value(key: str, value: bytes) -> Compare:
    return Compare(key, Field.VALUE, Test.EQUAL, value)
