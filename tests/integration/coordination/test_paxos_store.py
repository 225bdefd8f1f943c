"""Multi-Paxos snapshots and restarts, on real files and sockets."""

import asyncio
from functools import partial

import pytest

from primacy.consensus.paxos import node
from primacy.consensus.raft.timing import Limits
from primacy.coordination.api import Put, Txn

pytestmark = pytest.mark.integration


def test_member_catches_up_by_snapshot_and_data_survives_a_restart(small_log, monkeypatch):
    monkeypatch.setattr(node, "Limits", partial(Limits, trailing_entries=5))
    cluster = small_log
    cluster.consensus = "paxos"

    async def until(condition):
        while not condition():
            await asyncio.sleep(0.02)

    def member(name):
        return cluster.servers[name].member

    async def scenario():
        async with asyncio.timeout(120), cluster.running(), cluster.client(within_s=60) as client:
            await until(lambda: all(member(name).kv.index for name in "abc"))
            await cluster.stop("c")
            for number in range(120):
                await client.txn(Txn(then=(Put(f"key/{number}", b"value"),)))
            await until(lambda: all(member(name).raft.acceptor.base for name in "ab"))
            await cluster.start("c")
            await until(lambda: member("c").kv.revision >= 120)
            assert ("c", "snapshot-received") in [(n, event.name) for n, event in cluster.events]
            for name in "abc":
                await cluster.stop(name)
            for name in "bc":
                await cluster.start(name)
            result = await client.txn(Txn(then=(Put("last", b"value"),)))
            assert result.revision == 121
            await until(lambda: member("c").kv.revision == 121)

    asyncio.run(scenario())
