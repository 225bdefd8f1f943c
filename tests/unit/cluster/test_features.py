"""The feature level rises only when every node supports it."""

import asyncio

import pytest

from primacy.clock import SystemClock
from primacy.cluster import features
from primacy.coordination.api import Put, Txn
from primacy.coordination.memory import MemoryStore
from primacy.errors import Rejected
from primacy.replication.records import CONFIG_SEEN_PREFIX, EPOCH_KEY, ConfigSeen, encoded
from primacy.runtime.features import NEWEST_LEVEL, FeatureGate, Level


async def start_agent(store, node, agent, level=None):
    seen = ConfigSeen(node=node, file="", running="", agent=agent)
    await store.txn(Txn(then=(Put(CONFIG_SEEN_PREFIX + node, encoded(seen)),)))
    if level:
        await features.announce(store, node, features.Support(level, agent))
    return await features.raise_level(store, ["a", "b"])


async def test_level_waits_for_a_node_that_was_downgraded_again():
    store = MemoryStore(SystemClock())
    await store.txn(Txn(then=(Put(EPOCH_KEY, encoded(1)),)))
    await features.start_at_newest(store)
    assert await start_agent(store, "a", "new", 9) == 1
    assert await start_agent(store, "a", "old") == 1
    assert await start_agent(store, "b", "new", 9) == 1
    with pytest.raises(Rejected, match="needs feature level 9"):
        await features.require_current(store)
    assert await start_agent(store, "a", "newer", 10) == 9
    assert await start_agent(store, "b", "old") == 9
    await features.require_current(store)


def test_new_cluster_starts_at_the_newest_level():
    store = MemoryStore(SystemClock())
    asyncio.run(features.start_at_newest(store))
    assert asyncio.run(features.cluster_level(store)) == NEWEST_LEVEL


def test_gate_follows_the_file_and_refuses_a_later_level(tmp_path):
    gate = FeatureGate(tmp_path)
    assert not gate.allows(Level.V9)
    FeatureGate(tmp_path).record(9)
    assert gate.allows(Level.V9)
    gate.record(NEWEST_LEVEL + 1)
    with pytest.raises(Rejected, match="supports only"):
        FeatureGate(tmp_path).check_supported()
