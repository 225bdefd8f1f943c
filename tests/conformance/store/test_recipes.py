"""Locks and elections, over every store."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from primacy.clock import SystemClock
from primacy.coordination.election import Election
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.lease_keeper import LeaseKeeper
from primacy.coordination.lock import Lock
from primacy.coordination.prefixed import PrefixedStore
from primacy.errors import Conflict, LeaseLost

Run = Callable[[Callable[[Any], Coroutine[Any, Any, None]]], None]
CLOCK = SystemClock()
TTL_S = 10.0
"""Long enough that a stalled machine does not lose the lease."""
FREED_WITHIN_S = 8.0
"""Shorter than the TTL, so that lease expiry cannot be what frees the lock."""


@pytest.fixture
def store(store: DeclaredStore) -> DeclaredStore:
    """Hide an outside service's own locks, to test the queue of keys that jobs use there too."""
    return PrefixedStore(store, "")


async def test_a_lock_has_one_holder_at_a_time_and_its_tokens_grow(store: DeclaredStore) -> None:
    inside = 0
    tokens: list[int] = []

    async def contend() -> None:
        nonlocal inside
        async with Lock(store, "name/with/slashes", clock=CLOCK, ttl_s=TTL_S) as lock:
            inside += 1
            assert inside == 1
            assert lock.is_held
            tokens.append(lock.token)
            await store.range("anything")
            inside -= 1

    async with asyncio.TaskGroup() as tasks:
        for _ in range(6):
            tasks.create_task(contend())
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 6
    assert not (await store.range("primacy/", is_prefix=True)).items


async def test_lost_lock_is_reported_at_once_and_cancels_guarded_block(
    store: DeclaredStore,
) -> None:
    async with Lock(store, "l", clock=CLOCK, ttl_s=TTL_S) as lock:
        (item,) = (await store.range("primacy/locks/l/", is_prefix=True)).items

        async def work() -> None:
            async with lock.guarding():
                await store.revoke(item.lease)
                await asyncio.Event().wait()

        with pytest.raises(LeaseLost):
            await work()
        assert lock.lost.is_set()
        assert not lock.is_held


async def test_error_in_body_propagates_and_releases_lock(store: DeclaredStore) -> None:
    with pytest.raises(KeyError):
        async with Lock(store, "l", clock=CLOCK, ttl_s=TTL_S):
            raise KeyError("body")
    async with asyncio.timeout(FREED_WITHIN_S), Lock(store, "l", clock=CLOCK, ttl_s=TTL_S):
        pass


async def test_cancelled_waiter_leaves_the_queue(store: DeclaredStore) -> None:
    async with Lock(store, "l", clock=CLOCK, ttl_s=TTL_S):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.3), Lock(store, "l", clock=CLOCK, ttl_s=TTL_S):
                raise AssertionError("two holders")
        async with asyncio.timeout(FREED_WITHIN_S):  # Its cleanup may still be in progress.
            while len((await store.range("primacy/locks/l/", is_prefix=True)).items) != 1:
                await asyncio.sleep(0.01)


async def test_lock_without_waiting_succeeds_or_fails_immediately(store: DeclaredStore) -> None:
    async with Lock(store, "l", clock=CLOCK, ttl_s=TTL_S, is_patient=False) as lock:
        assert lock.is_held
        with pytest.raises(Conflict, match="another process holds"):
            await Lock(store, "l", clock=CLOCK, ttl_s=TTL_S, is_patient=False).__aenter__()
        line = await store.range("primacy/locks/l/", is_prefix=True)
        assert len(line.items) == 1


async def test_a_dead_holder_is_replaced_when_its_lease_ends(store: DeclaredStore) -> None:
    dead = Lock(store, "l", clock=CLOCK, ttl_s=1.0)
    await dead.__aenter__()
    dead._claim.keeper.abandon()  # noqa: SLF001 - as if its process had died
    async with Lock(store, "l", clock=CLOCK, ttl_s=TTL_S) as lock:
        assert lock.token > dead.token
        assert not dead.is_held
    await dead.__aexit__(None, None, None)


async def test_an_election_names_its_winner_and_the_next_when_it_resigns(
    store: DeclaredStore,
) -> None:
    election = Election(store, "boss", clock=CLOCK, ttl_s=TTL_S)
    seen: list[bytes | None] = []
    is_told = asyncio.Event()

    async def observe() -> None:
        async for winner in election.observe():
            seen.append(None if winner is None else winner.value)
            if seen[-1] == b"second":
                is_told.set()
                return

    async def second() -> None:
        async with election.campaign(b"second") as office:
            assert office.token > first_token
            await is_told.wait()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(observe())
        async with election.campaign(b"first") as office:
            first_token = office.token
            winner = await election.leader()
            assert winner is not None
            assert (winner.value, winner.token) == (b"first", office.token)
            tasks.create_task(second())
            while len((await store.range("primacy/", is_prefix=True)).items) < 2:
                await asyncio.sleep(0.01)
            await office.resign()
    assert seen[-1] == b"second"
    assert await election.leader() is None


async def test_lease_keeper_extends_and_reports_its_deadline(store: DeclaredStore) -> None:
    deadlines: list[float] = []
    is_renewed = asyncio.Event()

    def on_extended(deadline_s: float) -> None:
        deadlines.append(deadline_s)
        if len(deadlines) == 4:
            is_renewed.set()

    before_s = CLOCK.boottime_s()
    keeper = await LeaseKeeper.acquire(
        store, TTL_S / 2, CLOCK, margin_s=0.1, on_extended=on_extended
    )
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(keeper.run())
        await is_renewed.wait()
        await keeper.release()
        await running
    assert deadlines == sorted(deadlines)
    assert deadlines[0] >= before_s + 0.95 * TTL_S / 2 - 0.1
    assert not keeper.is_held
    assert not keeper.lost.is_set()
    with pytest.raises(LeaseLost):
        await store.renew(keeper.lease)


async def test_a_keeper_that_may_not_renew_loses_its_lease_at_the_deadline(
    store: DeclaredStore,
) -> None:
    reasons: list[str] = []
    keeper = await LeaseKeeper.acquire(
        store, 2.0, CLOCK, may_renew=lambda: False, on_lost=reasons.append
    )
    await keeper.run()
    assert keeper.lost.is_set()
    assert len(reasons) == 1
    assert CLOCK.boottime_s() >= keeper.deadline_boottime_s
    await keeper.release()
    assert len(reasons) == 1
