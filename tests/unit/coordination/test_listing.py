"""A prefix with more keys than one read returns."""

import asyncio

from primacy.clock import SystemClock
from primacy.coordination.api import RANGE_ITEMS_MAX, TXN_PARTS_MAX, Put, Txn
from primacy.coordination.memory import MemoryStore
from primacy.coordination.pagination import read_all


def test_all_keys_are_read_however_many_there_are() -> None:
    async def scenario() -> None:
        store = MemoryStore(SystemClock())
        keys = [f"k/{number:06d}" for number in range(2 * RANGE_ITEMS_MAX + 1)]
        for first in range(0, len(keys), TXN_PARTS_MAX):
            puts = tuple(Put(key, b"") for key in keys[first : first + TXN_PARTS_MAX])
            await store.txn(Txn(then=puts))
        await store.txn(Txn(then=(Put("l", b""), Put("j", b""))))
        found = await read_all(store, "k/")
        assert [item.key for item in found.items] == keys
        assert not found.is_cut
        assert found.revision == (await store.range("l")).revision

    asyncio.run(scenario())
