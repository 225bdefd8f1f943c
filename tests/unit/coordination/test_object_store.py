"""The single-object store in virtual time, on a register that delays and loses messages."""

import asyncio
import random
from contextlib import suppress

import pytest
from tests.unit.coordination.virtual_time import VirtualTime

from primacy.coordination.api import Delete, Put, Range, Txn, absent
from primacy.coordination.backends import object_log, object_store
from primacy.errors import LeaseLost, OutcomeUnknown, Rejected, Unavailable
from primacy.recipes import WorkQueue


class Register:
    def __init__(self, seed=0, loss=0.0):
        self.random, self.loss = random.Random(seed), loss
        self.data = self.version = None
        self.clock = VirtualTime()

    def run(self, *clients):
        async def connect(client):
            async with object_store.object_store(self, "test", self.clock) as store:
                await client(store)

        async def scenario():
            await asyncio.gather(*map(connect, clients))

        loop = asyncio.SelectorEventLoop(self.clock)
        loop.time = self.clock.now_s
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(scenario())

    async def travel(self):
        is_slow = self.random.random() < self.loss / 4
        await asyncio.sleep(self.random.random() * (2 if is_slow else 0.01))
        if self.random.random() < self.loss:
            raise OutcomeUnknown("lost", hint="")

    async def read(self):
        await self.travel()
        found = self.data, self.version
        await self.travel()
        return found

    def apply(self, version, data):
        assert len(data) < 512 << 10
        if is_current := version == self.version:
            self.data, self.version = data, (version or 0) + 1
        return is_current

    async def swap(self, version, data):
        try:
            await self.travel()
        except OutcomeUnknown:  # The request arrives after its sender has given up.
            asyncio.get_running_loop().call_later(self.random.random(), self.apply, version, data)
            raise
        is_swapped = self.apply(version, data)
        await self.travel()
        return is_swapped


@pytest.fixture(autouse=True)
def without_jitter(monkeypatch):
    monkeypatch.setattr(object_store, "BACKOFF_S", 0)


@pytest.mark.parametrize("seed", range(6))
def test_writes_apply_once_and_reads_are_current(seed, monkeypatch):
    monkeypatch.setattr(object_log, "SEGMENT_BYTES", 600)
    register, acknowledged, refused = Register(seed, loss=0.1), set(), set()

    async def client(store):
        for _ in range(25):
            key = register.random.randbytes(8).hex()
            try:
                await store.txn(Txn(then=(Put(key, b""),)))
                acknowledged.add(key)
            except Unavailable:
                refused.add(key)
            except OutcomeUnknown:
                pass
            before = set(acknowledged)
            with suppress(Unavailable):
                items = (await store.range("", is_prefix=True)).items
                assert before <= {each.key for each in items}
                assert all(each.version == 1 and each.key not in refused for each in items)

    register.run(*[client] * 4)
    assert len(acknowledged) > 50


@pytest.mark.parametrize("seed", range(6))
def test_lease_never_ends_before_a_confirmed_deadline(seed):
    register, terms = Register(seed, loss=0.1), {}
    now = register.clock.now_s

    async def client(store):
        for _ in range(30):
            with suppress(Unavailable, OutcomeUnknown, LeaseLost):
                sent_s, lease = now(), (await store.grant(1.0)).lease
                claim = await store.txn(Txn((absent("primary"),), (Put("primary", b"", lease),)))
                if claim.is_success:
                    term = terms[claim.revision] = [now(), sent_s + 1]
                    for _ in range(3):
                        await asyncio.sleep(register.random.random())
                        sent_s = now()
                        await store.renew(lease)
                        term[1] = sent_s + 1

    register.run(*[client] * 3)
    assert len(terms) > 2
    assert all(terms[old][1] <= terms[new][0] for old in terms for new in terms if old < new)


def test_full_store_still_serves_the_cluster_and_can_be_emptied():
    register = Register()

    async def fill(store, prefix):
        for number in range(20):
            value = register.random.randbytes(48_000)
            await store.txn(Txn(then=(Put(f"{prefix}{number}", value),)))

    async def client(store):
        lease = await store.grant(60)
        for prefix in ("app/", "cluster/"):
            await store.txn(Txn(then=(Put("cluster/primary", b"", lease.lease),)))
            with pytest.raises(Rejected, match="full"):
                await fill(store, prefix)
        assert await store.renew(lease.lease) == lease
        for key in ("epoch", "primary", "seals/a", "branches/7", "durability", "history/7"):
            assert (await store.txn(Txn(then=(Put(f"cluster/{key}", b"7"),)))).is_success
        with pytest.raises(Rejected, match="full"):
            await store.txn(Txn(then=(Put("cluster/epoch", b"8"), Put("app/more", b""))))
        quota = (await store.status()).quotas["bytes"]
        assert quota.share > 1
        assert quota.largest_prefix == "app/"
        stored = register.data
        page = await store.txn(Txn(then=(Range("app/", is_prefix=True, limit=1, after="app/0"),)))
        assert [each.key for each in page.results[0].items] == ["app/1"]
        assert register.data == stored
        await store.txn(Txn(then=(Delete("", is_prefix=True),)))
        assert (await store.txn(Txn(then=(Put("app/again", b""),)))).is_success

    register.run(client)


def test_queue_that_has_filled_the_store_can_be_drained():
    register = Register()

    async def client(store):
        queue = WorkQueue(store, "mail")
        with suppress(Rejected):
            while True:
                await queue.put(register.random.randbytes(30_000))
        async with queue.lead() as leader:
            for _ in range(await queue.size()):
                await leader.finish(await leader.take())
        await queue.put(b"fits again")
        assert await queue.size() == 1

    register.run(client)


def test_deleted_restored_or_damaged_object_is_refused():
    register = Register()

    async def client(store):
        lease = await store.grant(60)
        backup = register.data
        await store.renew(lease.lease)
        for register.data in (None, backup, b"other data"):
            with pytest.raises(Rejected, match="the store's object"):
                await store.renew(lease.lease)

    register.run(client)
