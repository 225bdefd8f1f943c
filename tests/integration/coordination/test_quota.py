"""Applications cannot take the space or the turn that the cluster needs."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest
from tests.unit.operations.evidences import evidence

import primacy
from primacy.cluster.control import requests
from primacy.coordination.api import Delete, Put, Txn
from primacy.coordination.embedded import listener, quota
from primacy.errors import OutcomeUnknown, Rejected, Unavailable
from primacy.health.doctor.store_space import check_store_space
from primacy.recipes import WorkQueue
from primacy.replication.records import PRIMARY_KEY, SWITCHOVER_KEY, SwitchoverRequest

pytestmark = pytest.mark.integration


def put(key, size=0):
    return Txn(then=(Put(key, bytes(size)),))


async def test_cluster_keeps_working_when_the_quota_is_used_up(cluster, monkeypatch):
    monkeypatch.setattr(quota, "STORE_BYTES_MAX", 10_000)
    monkeypatch.setattr(quota, "LEASES_MAX", 1)

    async with cluster.running(), cluster.client() as app, cluster.client() as agent:
        await app.txn(put("big", 9000))
        lease = await app.grant(600)
        with pytest.raises(Rejected, match="application data"):
            await app.txn(put("more"))
        with pytest.raises(Rejected, match="application leases"):
            await app.grant(600)
        await agent.txn(put("cluster/x"))
        async with cluster.client() as command:
            request = SwitchoverRequest(request_id="1", target=None)
            with pytest.raises(Unavailable, match="withdrawn"):  # No agent answers it.
                await requests.ask(command, SWITCHOVER_KEY, request, 0.1, print)
        await app.txn(Txn(then=(Delete("big"),)))

        monkeypatch.setattr(quota, "ACTIVE_COST_MAX", 0)
        queued = asyncio.create_task(app.txn(put("more")))
        await agent.renew(lease.lease)
        ahead = await agent.txn(put("cluster/y"))
        monkeypatch.undo()
        assert (await queued).revision > ahead.revision


async def test_queue_that_has_filled_the_store_can_be_drained(cluster, monkeypatch):
    monkeypatch.setattr(quota, "STORE_BYTES_MAX", 100_000)
    async with cluster.running(), cluster.client() as app:
        queue = WorkQueue(app, "mail")
        with suppress(Rejected):
            while True:
                await queue.put(bytes(30_000))
        async with queue.lead() as leader:
            for _ in range(await queue.size()):
                await leader.finish(await leader.take())
        await queue.put(b"fits again")
        assert await queue.size() == 1


async def test_each_quota_is_announced_until_its_remedy_is_followed(cluster, monkeypatch):
    monkeypatch.setattr(quota, "STORE_BYTES_MAX", 10_000)
    monkeypatch.setattr(quota, "KEYS_MAX", 10)
    monkeypatch.setattr(quota, "LEASES_MAX", 2)

    async def announced():
        members = []
        async with asyncio.timeout(60):
            while len({each.applied_index for each in members}) != 1:
                members = [await app.status(node) for node in cluster.nodes]
        found = check_store_space(evidence(stores={each.node: each for each in members}))
        return {each.item: each for each in found if each.status != "ok"}

    async with cluster.running(), cluster.client() as app:
        await app.txn(put("primacy/queues/mail/items/1", 7300))
        for number in range(7):
            await app.txn(put(f"flags/{number}/on"))
        lease = await app.grant(600)
        found = await announced()
        assert {name: each.is_problem for name, each in found.items()} == {
            "bytes": True,
            "keys": False,
            "leases": True,
        }
        assert found["bytes"].message.endswith("the largest prefix is 'primacy/queues/mail/'")
        assert found["keys"].message.endswith("8 of 9, and the largest prefix is 'flags/'")
        await app.txn(Txn(then=(Delete("primacy/queues/mail/items/1"),)))
        await app.revoke(lease.lease)
        assert not await announced()

        async with app.watch("flags/0/on", from_revision=1) as batches:
            await anext(batches)
            monkeypatch.setattr(listener, "CONNECTIONS_MAX", 1)
            assert list(await announced()) == ["connections"]
        async with asyncio.timeout(60):
            while await announced():  # The watch ends on a connection of its own.
                pass

        monkeypatch.setattr(listener, "CONNECTIONS_MAX", 0)
        monkeypatch.setattr(listener.Connection, "is_idle", False)
        async with cluster.client() as late:
            with pytest.raises(Unavailable, match=r"limit of connections\. Stop clients"):
                await late.status()
            monkeypatch.undo()
            assert (await late.txn(put("again"))).is_success


@pytest.mark.soak
@pytest.mark.parametrize("size", [1 << 10, 1 << 20])
def test_primary_keeps_its_lease_under_application_load(size):
    done = []

    async def client(store, number):
        while True:
            with suppress(Unavailable, OutcomeUnknown):
                done.append(await store.txn(put(f"load/{number % 32}", size)))
                await store.range("load/", is_prefix=True)

    async def scenario(url):
        async with AsyncExitStack() as stack:
            stores = [await stack.enter_async_context(primacy.open_store(url)) for _ in range(8)]
            before = (await stores[0].range(PRIMARY_KEY)).items
            clients = [asyncio.create_task(client(stores[n % 8], n)) for n in range(256)]
            failed, _ = await asyncio.wait(clients, timeout=12)
            for each in clients:
                each.cancel()
            await asyncio.wait(clients)
            assert not failed
            assert (await stores[0].range(PRIMARY_KEY)).items == before

    with primacy.local_cluster(partitions=False) as local:
        asyncio.run(scenario(local.store_url))
    assert done
