"""When a database may become sharded, and when a transaction may change to a newer map."""

import asyncio

import pytest
from msgspec.structs import replace

from primacy.clock import SystemClock
from primacy.coordination.api import Put, Txn
from primacy.coordination.memory import MemoryStore
from primacy.errors import Rejected
from primacy.replication.records import EPOCH_KEY, encoded
from primacy.sharding.admin.shards import add_shard
from primacy.sharding.client.executor import can_follow
from primacy.sharding.map.model import Column, Shard, ShardMap, Table
from primacy.sharding.map.url import ShardedUrl


def test_a_cluster_that_is_not_fully_upgraded_gets_no_map():
    async def scenario():
        store = MemoryStore(SystemClock())
        await store.txn(Txn(then=(Put(EPOCH_KEY, encoded(1)),)))
        await add_shard(store, ShardedUrl("sqlite", ""), Shard(name="s1", url=""))

    with pytest.raises(Rejected, match="needs feature level 9"):
        asyncio.run(scenario())


def test_a_transaction_follows_only_maps_that_its_snapshots_fit():
    idle = ShardMap(
        id="a", engine="mysql", tables={"t": Table(name="t", columns=(Column("id", "int"),))}
    )
    hiding = replace(idle, hidden={"s1": {"t": "keys"}})
    copied = replace(
        idle, tables={"t": Table(name="t", columns=(Column("id", "int"),), scheme="reference")}
    )
    assert can_follow(idle, hiding, ["s1"])
    assert can_follow(hiding, idle, ["s2"])
    assert not can_follow(hiding, idle, ["s1"])
    assert not can_follow(idle, copied, ["s2"])
