"""Applications cannot take the space or the turn that the cluster needs."""

import asyncio

import pytest

from primacy.coordination.api import Delete, Put, Txn
from primacy.coordination.embedded import quota
from primacy.errors import Rejected

pytestmark = pytest.mark.integration


def put(key, size=0):
    return Txn(then=(Put(key, bytes(size)),))


def test_cluster_keeps_working_when_the_quota_is_used_up(cluster, monkeypatch):
    monkeypatch.setattr(quota, "STORE_BYTES_MAX", 10_000)
    monkeypatch.setattr(quota, "LEASES_MAX", 1)

    async def scenario():
        async with cluster.running(), cluster.client() as app, cluster.client() as agent:
            await app.txn(put("big", 9000))
            lease = await app.grant(600)
            with pytest.raises(Rejected, match="application data"):
                await app.txn(put("more"))
            with pytest.raises(Rejected, match="application leases"):
                await app.grant(600)
            await agent.txn(put("cluster/x"))
            await app.txn(Txn(then=(Delete("big"),)))

            monkeypatch.setattr(quota, "ACTIVE_COST_MAX", 0)
            queued = asyncio.create_task(app.txn(put("more")))
            await agent.renew(lease.lease)
            ahead = await agent.txn(put("cluster/y"))
            monkeypatch.undo()
            assert (await queued).revision > ahead.revision

    asyncio.run(scenario())
