"""The store's higher limits apply only from the feature level at which all members have them."""

import msgspec
import pytest

from primacy.clock import SystemClock
from primacy.cluster import features
from primacy.coordination.api import Put, Txn
from primacy.coordination.embedded.limits import LEVEL_KEY, RAISED_AT_LEVEL
from primacy.coordination.memory import MemoryStore
from primacy.errors import Rejected


async def test_limits_follow_the_level_of_the_cluster():
    assert (features.LEVEL_KEY, 4) == (LEVEL_KEY, RAISED_AT_LEVEL)

    store = MemoryStore(SystemClock())
    lease = (await store.grant(60)).lease
    for start in range(0, 1000, 100):
        await store.txn(Txn(then=tuple(Put(f"k{start + n}", b"", lease) for n in range(100))))
    writes = [Txn(then=(Put("more", b"", lease),)), Txn(then=(Put("big", bytes(3 << 19)),))]
    for level in (b"", msgspec.msgpack.encode(3)):
        await store.txn(Txn(then=(Put(LEVEL_KEY, level),)))
        for write in writes:
            with pytest.raises(Rejected):
                await store.txn(write)
    await store.txn(Txn(then=(Put(LEVEL_KEY, msgspec.msgpack.encode(4)),)))
    for write in writes:
        assert (await store.txn(write)).is_success
