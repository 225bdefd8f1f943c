"""Order, exclusion and failure handling of the recipes, on the in-memory store."""

import asyncio
import functools
import random
from collections import Counter
from contextlib import aclosing, suppress
from datetime import datetime

import dns.flags
import dns.message
import dns.rcode
import pytest

from primacy import recipes
from primacy.clock import SystemClock
from primacy.coordination.api import Delete, Put, Txn
from primacy.coordination.memory import MemoryStore
from primacy.coordination.recipes.group import assign
from primacy.coordination.recipes.registry_dns import Zone
from primacy.errors import Conflict, LeaseLost, OutcomeUnknown, Rejected, Unavailable


def in_loop(test):
    return functools.wraps(test)(lambda **given: asyncio.run(asyncio.wait_for(test(**given), 60)))


class InterleavedStore(MemoryStore):
    """Lets other tasks run before each transaction, and can lose replies."""

    lost_replies = 0

    async def txn(self, txn):
        await asyncio.sleep(0)
        result = await super().txn(txn)
        if self.lost_replies:
            self.lost_replies -= 1
            raise OutcomeUnknown("no reply", hint="")
        return result


class ManualClock(SystemClock):
    time_s = 0
    error_s = 0

    def now_s(self):
        return self.time_s

    def wall_s(self):
        return self.time_s + self.error_s

    async def sleep(self, delay_s):
        self.time_s += delay_s
        await asyncio.sleep(0)


@pytest.fixture
def store():
    return InterleavedStore(SystemClock())


async def settle():
    for _ in range(300):
        await asyncio.sleep(0)


async def start(work):
    task = asyncio.create_task(work)
    await settle()
    return task


async def stop(task):
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task
    await settle()


async def hold(context, inside, name):
    async with context:
        inside.add(name)
        try:
            await asyncio.Event().wait()
        finally:
            inside.remove(name)


@in_loop
async def test_waiting_writer_holds_back_later_readers(store):
    lock, inside = recipes.ReadWriteLock(store, "x"), set()
    modes = [lock.read, lock.read, lock.write, lock.read, lock.read]
    tasks = [await start(hold(mode(), inside, n)) for n, mode in enumerate(modes)]
    for task, expected in zip(tasks, [{0, 1}, {1}, {2}, {3, 4}, {4}], strict=True):
        assert inside == expected
        await stop(task)
    assert not (await store.status()).lease_left_s


@in_loop
async def test_semaphore_admits_in_order_when_any_holder_leaves(store):
    semaphore, inside = recipes.Semaphore(store, "x", 2), set()
    tasks = [await start(hold(semaphore.acquire(), inside, n)) for n in range(5)]
    with pytest.raises(Conflict, match="another limit"):
        await hold(recipes.Semaphore(store, "x", 9).acquire(), inside, 9)
    for leaver, expected in [(2, {0, 1}), (1, {0, 3}), (0, {3, 4})]:
        await stop(tasks[leaver])
        assert inside == expected


@in_loop
async def test_ephemeral_key_survives_a_lost_reply_and_reports_a_lost_lease(store):
    store.lost_replies, inside = 1, set()
    task = await start(hold(recipes.ephemeral_key(store, "k", ttl_s=8), inside, "k"))
    while not inside:
        await asyncio.sleep(0.02)
    with pytest.raises(Conflict, match="exists"):
        await hold(recipes.ephemeral_key(store, "k"), inside, "other")
    await store.revoke((await store.range("k")).items[0].lease)
    with pytest.raises(LeaseLost):
        await task


@in_loop
async def test_sequence_numbers_are_never_reused(store):
    keys = await asyncio.gather(*(recipes.sequential_key(store, "s/") for _ in range(9)))
    assert sorted(keys) == [f"s/000000000{n}" for n in range(1, 10)]
    await store.txn(Txn(then=(Delete("s/", is_prefix=True),)))
    assert await recipes.sequential_key(store, "s/") == "s/0000000010"


@in_loop
async def test_barrier_releases_whole_rounds_and_ignores_cancelled_parties(store):
    barrier = recipes.Barrier(store, "x", 3)
    await stop(await start(barrier.wait()))
    tasks = [asyncio.create_task(barrier.wait()) for _ in range(8)]
    await settle()
    assert [task.done() for task in tasks] == [True] * 6 + [False] * 2
    await asyncio.gather(barrier.wait(), *tasks)


def test_assignment_is_even_and_mostly_stable():
    before, after = assign("abcde", 101), assign("fedcba", 101)
    assert sorted(Counter(after).values()) == [16, 17, 17, 17, 17, 17]
    assert sum(old != new for old, new in zip(before, after, strict=True)) < 34


@in_loop
async def test_partition_moves_only_after_its_worker_has_stopped(store):
    group, owners, tokens = recipes.Group(store, "x"), {}, Counter()

    async def worker(name, partition, token):
        assert partition not in owners
        assert token > tokens[partition]
        owners[partition], tokens[partition] = name, token
        try:
            await asyncio.Event().wait()
        finally:
            for _ in range(30):
                await asyncio.sleep(0)
            del owners[partition]

    tasks = [await start(group.work(n, 6, functools.partial(worker, n))) for n in "abc"]
    with pytest.raises(Conflict, match="number of partitions"):
        await group.work("d", 7, worker)
    for task, expected in zip(tasks, ["aabbcc", "bbbccc", "cccccc"], strict=True):
        assert sorted(owners.values()) == list(expected)
        await stop(task)
    with pytest.raises(ZeroDivisionError):
        await group.work("e", 1, lambda *_: 1 / 0)
    assert await group.members() == {}


@in_loop
async def test_worker_waits_for_its_name_to_become_free(store):
    group, started = recipes.Group(store, "x"), asyncio.Queue()
    async with group.join("a"):
        with pytest.raises(Conflict, match="already exists"):
            await recipes.Group(store, "x", ttl_s=1).work("a", 1, None)
        task = await start(group.work("a", 1, lambda partition, _: started.put(partition)))
        async with group.join("a0"):  # Its name begins with the awaited one.
            await settle()
        assert not task.done()
    assert await started.get() == 0
    await stop(task)


@in_loop
async def test_member_that_stops_during_a_handover_lets_its_workers_clean_up(store):
    group, may_finish, finished = recipes.Group(store, "x"), asyncio.Event(), []

    async def worker(partition, _token):
        try:
            await asyncio.Event().wait()
        finally:
            await may_finish.wait()
            finished.append(partition)

    task = await start(group.work("a", 4, worker))
    async with group.join("b", b"partitions=4"):
        await settle()
        task.cancel()
        await settle()
        may_finish.set()
        await asyncio.wait([task])
    assert task.cancelled()
    assert sorted(finished) == [0, 1, 2, 3]


@in_loop
async def test_text_in_place_of_bytes_is_named(store):
    with pytest.raises(Rejected, match="must be bytes, not str"):
        await recipes.WorkQueue(store, "x").put("text")
    with pytest.raises(Rejected, match="must be bytes, not str"):
        await recipes.WatchedConfig(store, "c/").publish({"name": "text"})


@in_loop
async def test_cache_reloads_after_compaction(store, monkeypatch):
    monkeypatch.setattr("primacy.coordination.embedded.keyspace.HISTORY_MAX", 2)
    async with recipes.WatchedConfig(store, "c/") as cache:
        await cache.publish({"old": b"1"})
        await settle()
        assert dict(cache) == {"old": b"1"}
        for op in [Delete("c/old"), *(Put(f"c/{n}", bytes(1 << 20)) for n in range(6))]:
            await MemoryStore.txn(store, Txn(then=(op,)))
        await settle()
        assert list(cache) == list("012345")


@in_loop
async def test_action_runs_once_until_its_record_expires(store):
    clock, calls = ManualClock(), []
    once = recipes.IdempotencyStore(store, "x", keep_s=100, clock=clock)

    async def action():
        calls.append(await settle())
        return b"%d" % len(calls)

    assert await asyncio.gather(*(once.run("k", action) for _ in range(4))) == [b"1"] * 4
    with pytest.raises(Rejected, match="different request"):
        await once.run("k", action, request=b"other")
    clock.time_s = 99
    assert await once.run("k", action) == b"1"
    clock.time_s = 111
    assert await once.run("k", action) == b"2"


async def store_results(once, keys):
    for key in keys:
        await once.run(str(key), lambda: asyncio.sleep(0))


async def count_results(store):
    return len((await store.range("primacy/idempotency/x/records/", is_prefix=True)).items)


@in_loop
async def test_each_call_purges_one_sample_even_in_a_full_store(store, monkeypatch):
    clock = ManualClock()
    once = recipes.IdempotencyStore(store, "x", keep_s=100, clock=clock)
    await store_results(once, range(150))
    clock.time_s = 200
    monkeypatch.setattr("primacy.coordination.embedded.kv.STORE_BYTES_MAX", 0)
    for left in (86, 22, 0):
        with pytest.raises(Rejected, match="the store holds"):
            await store_results(once, ["new"])
        assert await count_results(store) == left


@in_loop
async def test_purge_keeps_up_with_concurrent_callers(store):
    clock = ManualClock()
    once = recipes.IdempotencyStore(store, "x", keep_s=20, clock=clock)
    for second in range(60):
        clock.time_s = second
        await asyncio.gather(*(store_results(once, [(second, each)]) for each in range(30)))
    assert 600 <= await count_results(store) < 900


@in_loop
async def test_interrupted_action_is_not_repeated_but_a_refused_one_is(store):
    async def refuse():
        raise Unavailable("busy", hint="")

    once = recipes.IdempotencyStore(store, "x")
    await stop(await start(once.run("k", asyncio.Event().wait)))
    with pytest.raises(OutcomeUnknown):
        await once.run("k", refuse)
    await once.forget("k")
    with pytest.raises(Unavailable):
        await once.run("k", refuse)
    assert await once.run("k", lambda: asyncio.sleep(0, b"")) == b""


@in_loop
async def test_next_leader_redrives_and_the_old_one_is_fenced(store):
    queue = recipes.WorkQueue(store, "x")
    for payload in (b"1", b"2", b"3"):
        await queue.put(payload)
    async with queue.lead() as old:
        await old.finish(await old.take())
        unfinished = await old.take()
    async with queue.lead() as new:
        with pytest.raises(LeaseLost):
            await old.finish(unfinished)
        takes = [await start(new.take()) for _ in range(3)]
        await queue.put(b"4")
        items = await asyncio.gather(*takes)
    assert [(each.payload, each.attempt) for each in items] == [(b"2", 2), (b"3", 1), (b"4", 1)]
    assert items[0].token > unfinished.token
    assert await queue.size() == 3


@in_loop
async def test_each_tick_is_claimed_once_despite_skew_and_lost_replies(store):
    store.lost_replies, seen, schedule = 1, [], recipes.Schedule("* * * * *")

    async def host(skew_s):
        clock = ManualClock()
        clock.time_s = skew_s
        async with aclosing(recipes.claimed_ticks(store, "x", schedule, clock=clock)) as ticks:
            for _ in range(4):
                seen.append((await anext(ticks)).time.minute)

    await asyncio.gather(host(0), host(0), host(45))
    assert seen == list(range(1, 13))


@in_loop
async def test_schedule_goes_on_after_a_clock_that_was_ahead_is_corrected(store):
    clock, schedule = ManualClock(), recipes.Schedule("* * * * *")
    async with aclosing(recipes.claimed_ticks(store, "x", schedule, clock=clock)) as ticks:

        async def minutes(count):
            return [int((await anext(ticks)).time.timestamp()) // 60 for _ in range(count)]

        assert await minutes(2) == [1, 2]
        clock.error_s = 3600
        assert await minutes(2) == [63, 64]
        clock.error_s = 0
        assert await minutes(60) == [*range(5, 63), 65, 66]


@in_loop
async def test_a_step_of_the_clock_neither_forgets_results_nor_keeps_them_for_ever(store):
    clock, calls = ManualClock(), []
    once = recipes.IdempotencyStore(store, "x", keep_s=100, clock=clock)

    async def action():
        calls.append(clock.time_s)

    for error_s in (-86_400, 0, 86_400, 0):
        clock.error_s = error_s
        clock.time_s += 11
        await once.run("key", action)
    clock.time_s, clock.error_s = 200, 0
    await once.run("key", action)
    assert calls == [11, 200]


@pytest.mark.parametrize(
    ("text", "now", "tick"),
    [
        ("*/2 * * * * *", "2026-01-01T00:00:02.5Z", "2026-01-01T00:00:04Z"),
        ("@every 5m", "2026-01-01T00:05Z", "2026-01-01T00:10Z"),
        ("@weekly", "2026-01-01T00:00Z", "2026-01-04T00:00+01"),
        ("30 2 * * *", "2026-10-25T02:10+01", "2026-10-26T02:30+01"),
        ("30 2 * * *", "2026-03-29T01:00+01", "2026-03-29T03:00+02"),
    ],
)
def test_next_tick(text, now, tick):
    now_s, tick_s = (datetime.fromisoformat(each).timestamp() for each in (now, tick))
    assert recipes.Schedule(text, "Europe/Berlin").after(now_s) == tick_s


@pytest.mark.parametrize(
    "text", ["", "61 * * * *", "0 0 30 2 *", "*/0 * * * *", "@every 0s", "² * * * *"]
)
def test_invalid_schedule_is_rejected(text):
    with pytest.raises(Rejected, match="invalid schedule"):
        recipes.Schedule(text)


@in_loop
async def test_instance_expires_without_heartbeats():
    clock = ManualClock()
    clock.now_s = clock.wall_s
    registry, web = recipes.Registry(MemoryStore(clock)), recipes.Instance("web", "::1", 80)
    for _ in range(2):
        await registry.heartbeat(web, ttl_s=10)
        await clock.sleep(9)
        assert await registry.instances() == [web]
    await clock.sleep(2)
    assert await registry.instances() == []
    with pytest.raises(Rejected, match="belongs to the cluster"):
        await registry.heartbeat(recipes.Instance("primary", "::1", 80))


def test_dns_answers():
    zone = Zone("primacy")
    web = [recipes.Instance("web", host, 80) for host in ("127.0.0.1", "::1", "localhost")]
    many = [recipes.Instance("many", "127.0.0.1", port) for port in range(1, 100)]
    zone.load(web + many, {"localhost": {"127.0.0.2"}})

    def ask(name, kind, *, is_udp=True, **options):
        wire = dns.message.make_query(name, kind, **options).to_wire()
        return dns.message.from_wire(zone.answer(wire, is_udp=is_udp))

    assert set(map(str, ask("WEB.primacy", "A").answer[0])) == {"127.0.0.1", "127.0.0.2"}
    assert {str(r[0]) for r in ask("_web._tcp.primacy", "SRV").additional} == {"127.0.0.1", "::1"}
    assert ask("many.primacy", "SRV").flags & dns.flags.TC
    assert len(ask("many.primacy", "SRV", is_udp=False).answer[0]) == 99
    assert ask("many.primacy", "AAAA").rcode() == dns.rcode.NOERROR
    assert ask("web.primacy", "ANY").answer == ask("web.primacy", "A").answer
    assert ask("web.primacy", "A", use_edns=1).rcode() == dns.rcode.BADVERS
    assert ask("none.primacy", "A").rcode() == dns.rcode.NXDOMAIN
    assert ask("other.test", "A").rcode() == dns.rcode.REFUSED
    rng = random.Random(1)
    for _ in range(300):
        wire = bytearray(dns.message.make_query("web.primacy", "A", use_edns=0, id=1).to_wire())
        wire[rng.randrange(len(wire))] = rng.randrange(256)
        response = zone.answer(bytes(wire), is_udp=True)
        assert response is None or response[:2] == wire[:2]


@in_loop
async def test_result_that_cannot_be_stored_is_not_reported_as_rejected(store):
    with pytest.raises(OutcomeUnknown, match="ran, but"):
        await recipes.IdempotencyStore(store, "x").run("k", lambda: asyncio.sleep(0, bytes(2**21)))
