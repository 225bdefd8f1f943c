"""Reads, swaps and watches the shard map, which is one key of a `Store`."""

from collections.abc import AsyncIterator, Callable

from msgspec.structs import replace

from primacy.coordination.api import Compare, Put, Store, Txn, unchanged
from primacy.coordination.records import read
from primacy.errors import Compacted, Corrupt, LeaseLost, NotFound
from primacy.model import Revision
from primacy.runtime.features import LEVEL_KEY, NEWEST_LEVEL
from primacy.sharding import MAP_KEY as MAP_KEY
from primacy.sharding.map.encoding import decode_map, encode_map
from primacy.sharding.map.model import ShardMap

PREFIX = "sharding/"


async def read_map(store: Store) -> ShardMap:
    """Return the current map, or raise `NotFound`."""
    return (await read_for_swap(store))[0]


async def read_for_swap(store: Store) -> tuple[ShardMap, Revision]:
    for item in (await store.range(MAP_KEY)).items:
        return decode_map(item.value), item.mod
    raise NotFound(
        "this database is not sharded",
        hint="Register a first shard with `primacy shard add`, or run `primacy up --shards 2`.",
    )


async def swap_map(
    store: Store, changed: ShardMap, revision: Revision, *conditions: Compare
) -> ShardMap | None:
    """Store `changed` with the next version. Return None if the map is no longer at `revision`."""
    changed = replace(changed, version=changed.version + 1)
    value = encode_map(changed)
    txn = Txn((unchanged(MAP_KEY, revision), *conditions), (Put(MAP_KEY, value),))
    return changed if (await store.txn(txn)).is_success else None


async def level_of_store(store: Store) -> int:
    """Return the feature level of the store's cluster, or the newest if it has no cluster.

    A cluster with a map has always recorded its level, and every user of the store may read it.
    """
    level, _ = await read(store, LEVEL_KEY, int)
    return NEWEST_LEVEL if level is None else level


async def update_map(
    store: Store, change: Callable[[ShardMap], ShardMap], *conditions: Compare
) -> ShardMap:
    """Apply `change`, again if another writer came first. An equal result is not written."""
    while True:
        current, revision = await read_for_swap(store)
        if (changed := change(current)) == current:
            return current
        if stored := await swap_map(store, changed, revision, *conditions):
            return stored
        if conditions and not (await store.txn(Txn(conditions))).is_success:
            raise LeaseLost("another process has taken over the job", hint="See `primacy jobs`.")


async def reopen(store: Store, version: int) -> ShardMap:
    """Raise the map to `version`, which reopens a shard that was closed for a cutover.

    This is always safe: the mover's swap then fails, and it tries again.

    A mover closes a shard by making it demand the next version of the map, before that exists.
    """
    while True:
        current, revision = await read_for_swap(store)
        if current.version >= version:
            return current
        if current.version + 1 < version:
            raise Corrupt(
                f"a shard needs map version {version}, but the store has {current.version}",
                hint="The store has lost changes. Restore the latest shard map.",
            )
        await swap_map(store, current, revision)


async def watch_map(store: Store) -> AsyncIterator[ShardMap]:
    """Yield the current map, if there is one, and then each new version."""
    while True:
        found = await store.range(MAP_KEY)
        for item in found.items:
            yield decode_map(item.value)
        try:
            async with store.watch(MAP_KEY, from_revision=Revision(found.revision + 1)) as batches:
                async for batch in batches:
                    if batch.changes and (latest := batch.changes[-1].after):
                        yield decode_map(latest.value)
        except Compacted:
            continue
