"""Locks and recipes when client libraries or the application's own code misbehave."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

import primacy
from primacy import recipes
from primacy.clock import SystemClock
from primacy.coordination.holding import LockOptions, hold
from primacy.coordination.lock import Lock
from primacy.coordination.memory import MemoryStore
from primacy.coordination.store_locks import StoreLocks
from primacy.errors import Conflict, LeaseLost, OutcomeUnknown, Rejected, Unavailable

CLOCK = SystemClock()


class SlowStore(MemoryStore):
    """Takes a moment for each request, and can ignore cancellations meanwhile."""

    ignored_cancellations = 0

    async def _pause(self):
        try:
            await asyncio.sleep(0.02)
        except asyncio.CancelledError:
            self.ignored_cancellations -= 1
            if self.ignored_cancellations < 0:
                raise

    async def txn(self, txn):
        result = await super().txn(txn)
        await self._pause()
        return result

    async def revoke(self, lease):
        await self._pause()
        await super().revoke(lease)


async def test_timeout_ends_a_wait_although_cancellations_are_ignored():
    store = SlowStore(CLOCK)
    locks = StoreLocks(store, CLOCK, "locks")
    async with asyncio.timeout(20), hold(locks, LockOptions("job", 60), CLOCK):
        store.ignored_cancellations = 2
        with pytest.raises((Conflict, Unavailable)):
            async with hold(locks, LockOptions("job", 60, 0.01), CLOCK):
                pytest.fail("two holders")
    assert await locks.holder("job") is None


@pytest.mark.parametrize("kind", ["lock", "recipe"])
async def test_cancelling_all_tasks_during_the_release_does_not_prevent_it(kind):
    store, leaving = SlowStore(CLOCK), asyncio.Event()
    contexts = {
        "lock": lambda: hold(StoreLocks(store, CLOCK, "locks"), LockOptions("job", 60), CLOCK),
        "recipe": recipes.ReadWriteLock(store, "job", ttl_s=60).write,
    }

    async def use():
        async with contexts[kind]():
            leaving.set()

    task = asyncio.create_task(use())
    await leaving.wait()
    for _ in range(5):
        await asyncio.sleep(0)
        for each in asyncio.all_tasks() - {asyncio.current_task()}:
            each.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    assert not (await store.range("", is_prefix=True)).items


async def test_unexpected_error_in_renewals_is_the_reason_for_the_loss():
    class BrokenStore(MemoryStore):
        async def renew(self, lease):
            raise RuntimeError("cannot schedule new futures")

    locks, told = StoreLocks(BrokenStore(CLOCK), CLOCK, "locks"), asyncio.Queue()
    async with hold(locks, LockOptions("job", 1, on_lost=told.put_nowait), CLOCK) as lock:
        assert "cannot schedule new futures" in await told.get()
        with pytest.raises(LeaseLost, match="cannot schedule new futures"):
            lock.check()


async def test_nested_blocks_on_an_open_store_raise_conflict(monkeypatch):
    for module in ("lock", "recipes.shared_locks"):
        monkeypatch.setattr(f"primacy.coordination.{module}.NESTED_WAIT_S", 0)

    store = MemoryStore(CLOCK)
    shared, slots = recipes.ReadWriteLock(store, "job"), recipes.Semaphore(store, "job", 1)
    lock = partial(Lock, store, "job", clock=CLOCK)
    for outer, inner in [(lock, lock), (shared.read, shared.write), [slots.acquire] * 2]:
        async with asyncio.timeout(20), outer():
            with pytest.raises(Conflict, match="already holds"):
                async with inner():
                    pytest.fail("two holders")


async def test_conflicts_of_the_lock_class_give_the_name_and_not_the_key(monkeypatch):
    monkeypatch.setattr("primacy.coordination.lock.NESTED_WAIT_S", 0)

    lock = partial(Lock, MemoryStore(CLOCK), "a/b", clock=CLOCK)
    async with lock() as held:
        for other in (lock(is_patient=False), lock(), held):
            with pytest.raises(Conflict, match=r" a/b[. ]"):
                await other.__aenter__()


async def test_nested_read_behind_a_writer_raises_conflict(monkeypatch):
    monkeypatch.setattr("primacy.coordination.recipes.shared_locks.NESTED_WAIT_S", 0)

    store = MemoryStore(CLOCK)
    lock = recipes.ReadWriteLock(store, "job")

    async def write():
        async with lock.write():
            pass

    async with asyncio.timeout(20), asyncio.TaskGroup() as tasks, lock.read():
        tasks.create_task(write())
        while len((await store.range("", is_prefix=True)).items) < 2:
            await asyncio.sleep(0)
        with pytest.raises(Conflict, match="already holds"):
            async with lock.read():
                pytest.fail("overtook the writer")


async def test_idempotent_action_returns_bytes_or_none():
    once = recipes.IdempotencyStore(MemoryStore(CLOCK), "x")

    assert [await once.run("a", lambda: asyncio.sleep(0)) for _ in range(2)] == [b"", b""]
    with pytest.raises(OutcomeUnknown, match="ran, but its result is str"):
        await once.run("b", lambda: asyncio.sleep(0, "text"))


def runs_of(action):
    """Return how often an action runs in two calls with one key."""

    async def scenario():
        store, runs = MemoryStore(CLOCK), []

        async def counted():
            runs.append(1)
            await action(store)

        for _ in range(2):
            with pytest.raises((Rejected, OutcomeUnknown)):
                await recipes.IdempotencyStore(store, "outer").run("key", counted)
        return len(runs)

    return asyncio.run(scenario())


async def refuse(_store=None):
    raise Rejected("the card was declined", hint="Use another.")


def test_error_from_a_primacy_call_keeps_the_idempotency_key():
    async def enter_lock(_store):
        primacy.lock("etcd://127.0.0.1:1", "job", ttl_s=0)

    assert runs_of(lambda store: recipes.WorkQueue(store, "q").put(bytes(1 << 22))) == 1
    assert runs_of(lambda store: recipes.IdempotencyStore(store, "inner").run("k", refuse)) == 1
    assert runs_of(enter_lock) == 1


def test_error_of_the_action_itself_frees_the_idempotency_key():
    async def under_lock(store):
        async with recipes.Semaphore(store, "s", 1).acquire():
            await refuse()

    async def translate(store):
        try:
            await recipes.WorkQueue(store, "q").put(bytes(1 << 22))
        except Rejected as error:
            raise Rejected("nothing was queued", hint="Send less.") from error

    assert [runs_of(each) for each in (refuse, under_lock, translate)] == [2, 2, 2]


def test_cancelled_take_does_not_count_as_a_delivery():
    async def scenario():
        queue = recipes.WorkQueue(SlowStore(CLOCK), "q")
        await queue.put(b"item")
        async with queue.lead() as leader:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.005):
                    await leader.take()
                    pytest.fail("not cancelled")
            return (await leader.take()).attempt

    assert asyncio.run(scenario()) == 1


def test_url_of_redis_with_tls_gets_a_hint():
    with pytest.raises(Rejected, match=r"redis://HOST\?tls=true"):
        primacy.lock("rediss://127.0.0.1:1", "job")
