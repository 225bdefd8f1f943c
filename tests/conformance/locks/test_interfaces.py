"""The classes `Lock` and `Election` take the same locks as `primacy.lock` and its relatives."""

import asyncio
from contextlib import aclosing

import pytest
from tests.conformance.locks.support import WITHIN_S, on
from tests.coordination_services import LEAKY_CLIENTS

import primacy
from primacy.clock import SystemClock
from primacy.coordination.api import Put, Txn
from primacy.coordination.connect import open_locks
from primacy.coordination.election import Election, Winner
from primacy.coordination.lock import Lock
from primacy.errors import Conflict, LeaseLost

pytestmark = [pytest.mark.integration, LEAKY_CLIENTS]

STORES = ("embedded", "etcd", "etcd-newest", "zookeeper", "consul", "kubernetes")
OPTIONS = {"clock": SystemClock(), "ttl_s": 30}


@on(STORES, soak=STORES[2:])
async def test_lock_class_and_function_exclude_each_other(service, name):
    url = service.fresh_url()
    async with primacy.open_store(url) as store, asyncio.timeout(WITHIN_S):
        await store.txn(Txn(then=(Put(f"{name}/ordinary", b""),)))
        lock = Lock(store, name, is_patient=False, **OPTIONS)
        async with primacy.lock(url, name, 30) as first:
            with pytest.raises(Conflict, match="another process holds"):
                await lock.__aenter__()
            with pytest.raises(Conflict, match="not held yet"):
                _ = lock.token
        async with lock:
            with pytest.raises(Conflict, match="already in use"):
                await lock.__aenter__()
            with pytest.raises(Conflict, match="another process holds"):
                await primacy.lock(url, name, 30, 0).__aenter__()
        assert not lock.is_held
        async with primacy.lock(url, name, 30, 0) as third:
            assert first.token < lock.token < third.token


@on(STORES, soak=STORES[2:])
async def test_election_class_and_function_have_one_leader(service, name):
    url = service.fresh_url()
    function = primacy.election(url, name, 30, 0, value="function é")

    async def reported(winner):
        while await anext(leaders) != winner:
            pass

    async def campaign():
        async with election.campaign(b"class") as office:
            await reported(Winner(b"class", office.token))
            assert (await function.leader_async()).value == "class"
            with pytest.raises(Conflict):
                await function.__aenter__()
            await office.resign()
            await reported(None)
            return office.token

    async with primacy.open_store(url) as store, asyncio.timeout(WITHIN_S):
        election = Election(store, name, **OPTIONS)
        async with aclosing(election.observe()) as leaders, asyncio.TaskGroup() as tasks:
            assert await anext(leaders) is None
            async with function as term:
                await reported(Winner("function é".encode(), term.token))
                successor = tasks.create_task(campaign())
                assert not (await asyncio.wait([successor], timeout=0.5))[0]
        assert successor.result() > term.token


@on(STORES, soak=STORES[2:])
async def test_classes_take_any_name_and_value(service, name):
    async with primacy.open_store(service.fresh_url()) as store, asyncio.timeout(WITHIN_S):
        for each in ("/Not a//path", "two\nlines"):
            async with Lock(store, each, **OPTIONS):
                with pytest.raises(Conflict):
                    await Lock(store, each, is_patient=False, **OPTIONS).__aenter__()
        election = Election(store, name, **OPTIONS)
        for value in (b"", b"\xff\x00\n", b"data:;base64,aGk="):
            async with election.campaign(value) as office:
                assert await election.leader() == Winner(value, office.token)


@pytest.mark.soak
@on(STORES, soak=STORES[2:])
async def test_breaking_the_lock_cancels_the_guarded_block_of_the_class(service, name):
    async def work(lock):
        async with lock.guarding(), open_locks(service.url) as locks:
            await locks.break_lock(name)
            await asyncio.sleep(WITHIN_S)

    async with primacy.open_store(service.url) as store, Lock(store, name, **OPTIONS) as lock:
        with pytest.raises(LeaseLost):
            await work(lock)
        assert lock.lost.is_set()
