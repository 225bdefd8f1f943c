"""A view of a store in which every key is under a prefix, so that several users can share it."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager

from msgspec.structs import replace

from primacy.coordination.api import (
    Change,
    Delete,
    KeyValue,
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
from primacy.coordination.guarantees import DeclaredStore, Guarantee
from primacy.model import Revision


class PrefixedStore:
    """Adds the prefix to keys in requests and removes it from keys in results."""

    def __init__(self, store: DeclaredStore, prefix: str) -> None:
        self._store = store
        self._prefix = prefix

    @property
    def guarantees(self) -> frozenset[Guarantee]:
        return self._store.guarantees

    async def range(
        self, key: str, *, is_prefix: bool = False, is_serializable: bool = False
    ) -> RangeResult:
        found = await self._store.range(
            self._prefix + key, is_prefix=is_prefix, is_serializable=is_serializable
        )
        return self._page(found)

    async def txn(self, txn: Txn) -> TxnResult:
        compares = tuple(replace(each, key=self._prefix + each.key) for each in txn.compares)
        result = await self._store.txn(
            Txn(compares, tuple(map(self._op, txn.then)), tuple(map(self._op, txn.otherwise)))
        )
        results = (self._page(r) if isinstance(r, RangeResult) else r for r in result.results)
        return replace(result, results=tuple(results))

    async def grant(self, ttl_s: float) -> Lease:
        return await self._store.grant(ttl_s)

    async def renew(self, lease: LeaseId) -> Lease:
        return await self._store.renew(lease)

    async def revoke(self, lease: LeaseId) -> None:
        await self._store.revoke(lease)

    async def status(self) -> StoreStatus:
        return await self._store.status()

    @asynccontextmanager
    async def watch(
        self, key: str, *, is_prefix: bool = False, from_revision: Revision
    ) -> AsyncIterator[AsyncIterator[WatchBatch]]:
        key = self._prefix + key
        async with (
            self._store.watch(key, is_prefix=is_prefix, from_revision=from_revision) as inner,
            aclosing(self._batches(inner)) as batches,
        ):
            yield batches

    async def _batches(self, inner: AsyncIterator[WatchBatch]) -> AsyncGenerator[WatchBatch]:
        async for batch in inner:
            changes = (
                Change(each.key.removeprefix(self._prefix), each.after and self._item(each.after))
                for each in batch.changes
            )
            yield WatchBatch(batch.revision, tuple(changes))

    def _op(self, op: Op) -> Op:
        if isinstance(op, Range) and op.after:
            op = replace(op, after=self._prefix + op.after)
        if isinstance(op, Delete) and op.end:
            op = replace(op, end=self._prefix.encode() + op.end)
        is_empty = not op.key and (isinstance(op, Put) or not op.is_prefix)
        # An empty key gets no prefix, so that the store refuses it as usual.
        return op if is_empty else replace(op, key=self._prefix + op.key)

    def _page(self, page: RangeResult) -> RangeResult:
        return replace(page, items=tuple(map(self._item, page.items)))

    def _item(self, item: KeyValue) -> KeyValue:
        return replace(item, key=item.key.removeprefix(self._prefix))
