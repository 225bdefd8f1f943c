"""Local copies of the keys under a prefix, kept current by a watch."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping
from contextlib import AsyncExitStack, aclosing, suppress
from typing import Self

from primacy.coordination.api import KeyValue, Put, RangeResult, Store, Txn
from primacy.coordination.pagination import read_snapshot
from primacy.coordination.recipes.operations import background, checked_bytes, retried
from primacy.errors import Compacted, Rejected
from primacy.model import Revision

Snapshots = AsyncGenerator[dict[str, KeyValue]]


def snapshots(store: Store, prefix: str, first: RangeResult | None = None) -> aclosing[Snapshots]:
    """Iterate over the keys under `prefix`: now, and after each change. The dict is reused.

    `first` is a snapshot that the caller has already read.
    """
    return aclosing(_snapshots(store, prefix, first))


async def _snapshots(store: Store, prefix: str, first: RangeResult | None) -> Snapshots:
    listing = first or await read_snapshot(store, prefix)
    while True:
        items = {item.key: item for item in listing.items}
        start = Revision(listing.revision + 1)
        yield items
        with suppress(Compacted):
            async with store.watch(prefix, is_prefix=True, from_revision=start) as batches:
                async for batch in batches:
                    for change in batch.changes:
                        if change.after is None:
                            items.pop(change.key, None)
                        else:
                            items[change.key] = change.after
                    if batch.changes:
                        yield items
        listing = await retried(lambda: read_snapshot(store, prefix))


class WatchedConfig(Mapping[str, bytes]):
    """The keys under `prefix` as a mapping that is read from memory. Enter it with `async with`.

    The changes of a transaction appear together. While the store is unreachable, the mapping keeps
    its last values. If the watch is refused, for example after a revoked grant, reads raise.
    """

    def __init__(self, store: Store, prefix: str) -> None:
        self._store = store
        self._prefix = prefix
        self._items: dict[str, KeyValue] = {}
        self._changed = asyncio.Event()
        self._follower: asyncio.Task[None] | None = None
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        states = await self._stack.enter_async_context(snapshots(self._store, self._prefix))
        self._items = await anext(states)
        self._follower = await self._stack.enter_async_context(background(self._follow(states)))
        self._follower.add_done_callback(lambda _: self._changed.set())
        return self

    async def __aexit__(self, *_details: object) -> None:
        self._follower = None
        await self._stack.aclose()

    def __getitem__(self, name: str) -> bytes:
        return self._current()[self._prefix + name].value

    def __iter__(self) -> Iterator[str]:
        return iter([key.removeprefix(self._prefix) for key in self._current()])

    def __len__(self) -> int:
        return len(self._current())

    async def publish(self, values: Mapping[str, bytes]) -> None:
        """Write the values in one transaction. All caches, this one too, see them shortly after."""
        puts = tuple(
            Put(self._prefix + name, checked_bytes(value)) for name, value in values.items()
        )
        await self._store.txn(Txn(then=puts))

    async def updates(self) -> AsyncIterator[dict[str, bytes]]:
        """Yield all values now and after each change. A slow reader skips to the newest."""
        while True:
            changed = self._changed
            yield dict(self)
            await changed.wait()

    def _current(self) -> dict[str, KeyValue]:
        if self._follower is None:
            raise Rejected("the configuration is not being watched", hint="Use `async with`.")
        if self._follower.done():
            self._follower.result()
        return self._items

    async def _follow(self, states: Snapshots) -> None:
        async for items in states:
            self._items = items
            self._changed.set()
            self._changed = asyncio.Event()
