"""Reads all keys under a prefix, in pages of at most 10,000 keys or 4 MiB."""

import asyncio
from contextlib import suppress

from primacy.coordination.api import RANGE_ITEMS_MAX, KeyValue, Range, RangeResult, Store, Txn
from primacy.errors import InvariantBroken
from primacy.model import Revision

WATCH_SILENCE_S = 2.0
"""How long to wait for a revision. An etcd watch does not report those that changed other keys."""


async def read_all(store: Store, prefix: str) -> RangeResult:
    """Read all pages, and return them with the revision of the first.

    A watch from the next revision delivers any change made while the later pages were read.
    """
    found = await store.range(prefix, is_prefix=True)
    items = list(found.items)
    page = found
    while page.is_cut:
        page = await read_page(store, prefix, after=items[-1].key)
        items += page.items
    return RangeResult(tuple(items), found.revision)


async def read_snapshot(store: Store, prefix: str) -> RangeResult:
    """Read all keys as of one revision, even if that takes several pages. May raise `Compacted`.

    A watch supplies the changes that were made between the pages. If it stays silent, the keys are
    read again, and two equal readings are accepted.
    """
    found = await store.range(prefix, is_prefix=True)
    if not found.is_cut:
        return found
    found = await read_all(store, prefix)
    while True:
        with suppress(TimeoutError):
            return await _with_concurrent_changes(store, prefix, found)
        before, found = found, await read_all(store, prefix)
        if found.items == before.items:
            return found


async def _with_concurrent_changes(store: Store, prefix: str, found: RangeResult) -> RangeResult:
    """Apply the changes that were made while the pages of `found` were read."""
    revision = found.revision
    # Only the store's current revision is needed, so any key will do.
    end = (await store.range(prefix + "/")).revision
    items: dict[str, KeyValue | None] = {item.key: item for item in found.items}
    async with store.watch(prefix, is_prefix=True, from_revision=Revision(revision + 1)) as batches:
        while revision < end:
            async with asyncio.timeout(WATCH_SILENCE_S):
                batch = await anext(batches)
            items.update((change.key, change.after) for change in batch.changes)
            revision = batch.revision
    return RangeResult(tuple(item for key in sorted(items) if (item := items[key])), revision)


async def read_page(
    store: Store, prefix: str, *, after: str, limit: int = RANGE_ITEMS_MAX
) -> RangeResult:
    """Read the next keys after `after`. Large values can make a page shorter than `limit`."""
    answer = await store.txn(Txn(then=(Range(prefix, is_prefix=True, limit=limit, after=after),)))
    match answer.results:
        case (RangeResult() as page,):
            return page
        case other:
            raise InvariantBroken("a-reply-fits-its-request", repr(other))
