"""The store's sorted, revisioned keys and the bounded history of their changes.

The same writes always produce the same state.

The store's *revision* rises with each write. A `KeyValue` has the revisions of its key's creation
(`create`) and last change (`mod`), and a `version` that counts its writes. A `WatchBatch` has the
changes of one revision.
"""

import re
from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from primacy.coordination.api import (
    KEY_BYTES_MAX,
    Change,
    Compare,
    Delete,
    Field,
    KeyValue,
    Put,
    Range,
    RangeResult,
    Test,
    WatchBatch,
)
from primacy.coordination.embedded.binary_keys import to_bytes
from primacy.errors import Compacted
from primacy.model import Revision

KEYS_MAX = 1_000_000
STORE_BYTES_MAX = 512 << 20
"""Limits on the whole store, which is meant for metadata. A write beyond them is `Rejected`."""

READ_BYTES_MAX = 4 << 20
"""The size at which a range's result is truncated.

Also the limit on a transaction's single-key reads, beyond which it is `Rejected`.
"""

TXN_READ_BYTES_MAX = 1 << 20
"""The limit on all prefix reads of a transaction.

Its reply is retained for retries and must fit in a frame.
"""

DELETE_KEYS_MAX = 10_000
"""The most keys that one operation may delete, since watches receive them in a single batch."""

HISTORY_MAX = 10_000
HISTORY_BYTES_MAX = 64 << 20
"""Limits on the history available to watches, in revisions and bytes."""

KEY_OVERHEAD_BYTES = 200
"""The approximate memory used per key, besides its name and value."""

_NOT_ASCII = re.compile(rb"[\x80-\xff].*", re.DOTALL)


class KeySpace:
    """The current value of every key."""

    def __init__(self) -> None:
        self._items: dict[str, KeyValue] = {}
        self._order: list[str] = []
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._order)

    def get(self, key: str) -> KeyValue | None:
        return self._items.get(key)

    def holds(self, compare: Compare) -> bool:
        """Whether the comparison is true of the current keys.

        For an absent key, the numeric fields are 0, and the value is unequal to everything.
        """
        item = self._items.get(compare.key)
        if compare.field is Field.VALUE and item is None:
            return compare.test is Test.NOT_EQUAL
        return _compares(_field(item, compare.field), compare.test, compare.operand)

    def range(
        self, op: Range, revision: Revision, *, bytes_max: int = READ_BYTES_MAX
    ) -> RangeResult:
        """Read up to `op.limit` items or `bytes_max` bytes.

        The first item is returned whatever its size, unless `bytes_max` is 0.
        """
        if not op.is_prefix:
            item = self._items.get(op.key)
            return RangeResult((), revision) if item is None else RangeResult((item,), revision)
        items: list[KeyValue] = []
        read_bytes = 0
        for key in self._keys_with(op.key, after=op.after):
            item = self._items[key]
            read_bytes += weight_of(item)
            is_over = read_bytes > bytes_max and (items or not bytes_max)
            if is_over or len(items) == op.limit:
                return RangeResult(tuple(items), revision, is_cut=True)
            items.append(item)
        return RangeResult(tuple(items), revision)

    def put(self, op: Put, revision: Revision) -> KeyValue:
        before = self._items.get(op.key)
        if before is None:
            after = KeyValue(op.key, op.value, revision, revision, 1, op.lease)
            insort(self._order, op.key)
        else:
            after = KeyValue(
                op.key, op.value, before.create, revision, before.version + 1, op.lease
            )
            self.size_bytes -= weight_of(before)
        self._items[op.key] = after
        self.size_bytes += weight_of(after)
        return after

    def delete(self, key: str) -> KeyValue | None:
        """Delete a key and return its previous state, if any."""
        before = self._items.pop(key, None)
        if before is not None:
            del self._order[bisect_left(self._order, key)]
            self.size_bytes -= weight_of(before)
        return before

    def matching(self, op: Delete) -> list[str]:
        if op.end:
            return self._keys_between(to_bytes(op.key), op.end)
        if op.is_prefix:
            return list(self._keys_with(op.key))
        return [op.key] if op.key in self._items else []

    def _keys_between(self, start: bytes, end: bytes) -> list[str]:
        """Binary and text keys have the same order only up to the first byte that is not ASCII."""
        lowest = _NOT_ASCII.sub(b"", start).decode()
        beyond = _NOT_ASCII.sub("\U0010ffff".encode() * KEY_BYTES_MAX, end).decode()
        keys = self._order[bisect_left(self._order, lowest) : bisect_left(self._order, beyond)]
        return [key for key in keys if start <= to_bytes(key) < end]

    def sample(self, count: int) -> list[KeyValue]:
        """Return at most `count` items, evenly spread over the keys."""
        return [self._items[key] for key in self._order[:: len(self._order) // count + 1]]

    def load(self, items: Iterable[KeyValue]) -> None:
        """Add items in the order in which `frozen` returned them."""
        for item in items:
            self._items[item.key] = item
            self._order.append(item.key)
            self.size_bytes += weight_of(item)

    def frozen(self) -> Iterator[KeyValue]:
        """Iterate over the current items in key order, unaffected by later writes.

        A shallow copy, taken at the call, is enough because items are immutable.
        """
        items = self._items.copy()
        order = self._order.copy()
        return (items[key] for key in order)

    def _keys_with(self, prefix: str, *, after: str = "") -> Iterator[str]:
        order = self._order
        first = max(bisect_left(order, prefix), bisect_right(order, after))
        for position in range(first, len(order)):
            if not order[position].startswith(prefix):
                return
            yield order[position]


class History:
    """Recent changes, for watches. Snapshots omit them, so `floor` differs between members."""

    def __init__(self, floor: Revision) -> None:
        """Revisions up to and including `floor` are not known."""
        self._batches: deque[WatchBatch] = deque()
        self._weights: deque[int] = deque()
        self._bytes = 0
        self.floor = floor

    def add(self, batch: WatchBatch) -> None:
        weight = KEY_OVERHEAD_BYTES * len(batch.changes)
        for change in batch.changes:
            weight += len(change.key) + len(change.after.value if change.after else b"")
        self._batches.append(batch)
        self._weights.append(weight)
        self._bytes += weight
        while len(self._batches) > HISTORY_MAX or self._bytes > HISTORY_BYTES_MAX:
            self.floor = self._batches.popleft().revision
            self._bytes -= self._weights.popleft()

    def since(self, from_revision: Revision) -> Iterator[WatchBatch]:
        """Return a copy of the batches from `from_revision` on, or raise `Compacted`."""
        if from_revision <= self.floor:
            raise Compacted(asked=from_revision, oldest=self.floor + 1)
        first = from_revision - self.floor - 1  # Revisions have no gaps.
        return iter(list(islice(self._batches, first, None)))


def matches(batch: WatchBatch, key: str, *, is_prefix: bool) -> WatchBatch | None:
    """Return the changes in `batch` that match a watch of `key`, or None if there are none."""
    if len(batch.changes) == 1:  # The common case, which every watch pays for on every write.
        changed_key = batch.changes[0].key
        return batch if (changed_key.startswith(key) if is_prefix else changed_key == key) else None
    changes = tuple(
        change
        for change in batch.changes
        if (change.key.startswith(key) if is_prefix else change.key == key)
    )
    if not changes:
        return None
    return batch if len(changes) == len(batch.changes) else WatchBatch(batch.revision, changes)


def batch_of(revision: Revision, changes: dict[str, KeyValue | None]) -> WatchBatch:
    """Build a watch's batch from the new state of each changed key, which is None if deleted."""
    return WatchBatch(revision, tuple(map(Change, changes, changes.values(), strict=False)))


def put_bytes(ops: Sequence[Put]) -> int:
    """Return an upper bound on the size that these puts add to the store."""
    return sum(map(weight_of, ops))


def weight_of(item: KeyValue | Put) -> int:
    """Estimate an item's size in memory. This is never less than its size in a reply."""
    return KEY_OVERHEAD_BYTES + len(item.key.encode()) + len(item.value)


def _field(item: KeyValue | None, field: Field) -> int | bytes:
    if item is None:
        return 0
    match field:
        case Field.CREATE:
            return item.create
        case Field.MOD:
            return item.mod
        case Field.VERSION:
            return item.version
        case Field.LEASE:
            return item.lease
        case Field.VALUE:
            return item.value


def _compares(value: int | bytes, test: Test, operand: int | bytes) -> bool:
    """Compare two values. `problem_with` has ensured that they have the same type."""
    match test:
        case Test.EQUAL:
            return value == operand
        case Test.NOT_EQUAL:
            return value != operand
        case Test.LESS:
            return value < operand  # type: ignore[operator]  # Both int or both bytes.
        case Test.GREATER:
            return value > operand  # type: ignore[operator]  # Both int or both bytes.
