"""Slots that change hands, and the work that a queue of waiters causes in the store."""

import asyncio
import random
from contextlib import AsyncExitStack

import pytest

from primacy import recipes
from primacy.clock import SystemClock
from primacy.coordination.api import Put, Txn
from primacy.coordination.holding import LockOptions, hold
from primacy.coordination.memory import MemoryStore
from primacy.coordination.recipes import shared_locks
from primacy.coordination.store_locks import StoreLocks
from primacy.errors import Conflict, LeaseLost


class CountingStore(MemoryStore):
    """Counts the reads of a whole queue."""

    queue_reads = 0

    async def range(self, key, **options):
        self.queue_reads += key.endswith("/")
        await asyncio.sleep(0)
        return await super().range(key, **options)


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setattr(shared_locks, "NESTED_WAIT_S", 0)
    return CountingStore(SystemClock())


async def test_dispatcher_hands_slots_to_workers(store):
    semaphore, running, most = recipes.Semaphore(store, "x", 2), set(), []

    async def work(release):
        running.add(release)
        await asyncio.sleep(0.02)
        most.append(len(running))
        running.remove(release)
        await release(None, None, None)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(3):
            stack, slot = AsyncExitStack(), semaphore.acquire()
            await stack.enter_async_context(semaphore.acquire())
            tasks.create_task(work(stack.__aexit__))
            await slot.__aenter__()
            tasks.create_task(work(slot.__aexit__))
    assert (len(most), max(most)) == (6, 2)
    async with semaphore.acquire(), semaphore.acquire():
        with pytest.raises(Conflict, match="already holds"):
            await semaphore.acquire().__aenter__()


async def test_loss_cancels_the_worker_and_not_the_dispatcher(store):
    async def work(stack, slot):
        async with stack, slot.guarding():
            await store.revoke(slot.lease)
            await asyncio.Event().wait()

    stack = AsyncExitStack()
    slot = await stack.enter_async_context(recipes.Semaphore(store, "x", 1, ttl_s=2).acquire())
    (worker,), _ = await asyncio.wait([asyncio.create_task(work(stack, slot))])
    assert isinstance(worker.exception(), LeaseLost)
    assert not asyncio.current_task().cancelling()


@pytest.mark.parametrize("kind", ["lock", "semaphore", "readers and writers"])
async def test_each_waiter_reads_the_queue_a_few_times(store, kind):
    locks, shared = StoreLocks(store, SystemClock(), "locks"), recipes.ReadWriteLock(store, "x")
    generator, waiters, inside, most = random.Random(1), 120, [], []
    enter = {
        "lock": lambda: hold(locks, LockOptions("x", 600), SystemClock()),
        "semaphore": recipes.Semaphore(store, "x", 3, ttl_s=600).acquire,
        "readers and writers": lambda: generator.choice([shared.read, shared.write])(),
    }[kind]

    async def use():
        async with enter():
            inside.append(None)
            await asyncio.sleep(generator.uniform(0, 0.004))
            most.append(len(inside))
            inside.pop()

    await asyncio.gather(*(use() for _ in range(waiters)))
    assert store.queue_reads <= 3 * waiters
    assert max(most) == {"lock": 1, "semaphore": 3}.get(kind, max(2, *most))


async def test_waiter_enters_behind_a_holder_that_says_nothing(store):
    """A paused contender does not write its key again when it enters."""
    leases = [(await store.grant(60)).lease for _ in range(3)]
    for lease in leases:
        await store.txn(Txn(then=(Put(f"primacy/semaphores/x/{lease}", b"2", lease),)))
    slot = recipes.Semaphore(store, "x", 2).acquire()
    entering = asyncio.create_task(slot.__aenter__())
    while not store.queue_reads:
        await asyncio.sleep(0.01)
    await store.revoke(leases[0])
    await store.revoke(leases[1])
    assert (await asyncio.wait_for(entering, 30)).token
    await slot.__aexit__(None, None, None)


async def test_finished_barriers_leave_no_key(store):
    generator = random.Random(1)

    async def party(name):
        for _ in range(5):
            await asyncio.sleep(generator.uniform(0, 0.002))
            await recipes.Barrier(store, name, 3).wait()

    await asyncio.gather(*(party(name) for name in "abcd" * 3))
    assert (await store.range("primacy/", is_prefix=True)).items == ()


async def test_listing_locks_is_one_read(store):
    locks = StoreLocks(store, SystemClock(), "locks")
    async with AsyncExitStack() as stack:
        for name in ("b/1", "a", "b"):
            await stack.enter_async_context(hold(locks, LockOptions(name, 60), SystemClock()))
        store.queue_reads = 0
        listed = await locks.holders()
        assert store.queue_reads == 1
        assert listed == [await locks.holder(name) for name in ("a", "b", "b/1")]


async def test_holder_of_a_broken_lock_is_told_that_it_may_have_been_broken(store):
    locks = StoreLocks(store, SystemClock(), "locks")
    async with hold(locks, LockOptions("x", ttl_s=8), SystemClock()) as held:
        await locks.break_lock("x")
        await held.lost.wait()
    assert held.lost_reason == "the lock expired or was broken"
