"""The status and decisions that a node publishes."""

import asyncio

import pytest
from tests.unit.cluster.situations import A, B, C, primary, seen

from primacy.clock import SystemClock
from primacy.cluster.publisher import DECISIONS_HELD_S, Activity, Publisher, status_of
from primacy.cluster.stalls import StoreStalls
from primacy.coordination.memory import MemoryStore
from primacy.engines.api import Sending
from primacy.replication.records import DECISIONS_PREFIX, Decision, decoded
from primacy.telemetry import Event


@pytest.mark.parametrize(
    ("blocked_for_s", "waiting", "blocked_on"), [(0.1, 0, ()), (2.0, 1, (B, C))]
)
def test_a_commit_on_its_way_to_a_replica_is_not_blocked(
    blocked_for_s: float, waiting: int, blocked_on: tuple[str, ...]
) -> None:
    engine = seen(A, is_read_only=False, sending=Sending(acks=1, waiting_commits=1))
    told = status_of(primary(engine=engine, blocked_for_s=blocked_for_s), Activity())
    assert (told.waiting_commits, told.blocked_on) == (waiting, blocked_on)


def ignore(_event: Event) -> None:
    """Discard the event."""


async def told_of(decisions: list[tuple[str, str, bool]]) -> list[str]:
    """Publish the decisions and return those in the store once the last has arrived."""
    clock = SystemClock()
    store = MemoryStore(clock)
    publisher = Publisher(node=A, store=store, clock=clock, events=ignore, stalls=StoreStalls(3.0))
    for action, reason, is_retry in decisions:
        publisher.decide(action, reason, primary(), {}, is_retry=is_retry)
    publishing = asyncio.get_running_loop().create_task(
        publisher.run(lambda: (primary(), Activity()), lambda: False)
    )
    try:
        async with asyncio.timeout(20):
            while True:
                found = (await store.range(DECISIONS_PREFIX, is_prefix=True)).items
                known = [decoded(Decision, item.value) for item in found]
                if known and known[-1].reason == decisions[-1][1]:
                    return [each.action for each in known]
                await asyncio.sleep(0)
    finally:
        publishing.cancel()
        await asyncio.wait([publishing])


def test_repeated_failure_does_not_evict_earlier_decisions() -> None:
    attempts = [
        each
        for count in range(1, 500)
        for each in (
            ("Clone", "diverged", count > 1),
            ("Wait", f"Clone failed {count} time(s)", False),
        )
    ]
    decided = [("Kill", "its logs are read first", False), *attempts, ("Wait", "follows a", False)]
    assert asyncio.run(told_of(decided)) == ["Kill", "Clone", "Wait", "Wait"]


def test_decision_made_again_is_published_again() -> None:
    decided = [("Wait", "follows a", False), ("Seal", "gone", False), ("Wait", "follows a", False)]
    assert asyncio.run(told_of([*decided, ("Wait", "the end", False)])) == [
        "Wait", "Seal", "Wait", "Wait",
    ]  # fmt: skip


async def test_decisions_of_a_promotion_wait_and_share_one_write() -> None:
    clock = SystemClock()
    store = MemoryStore(clock)
    publisher = Publisher(node=A, store=store, clock=clock, events=ignore, stalls=StoreStalls(3.0))
    began_s = clock.now_s()
    publishing = asyncio.get_running_loop().create_task(
        publisher.run(lambda: (primary(), Activity()), lambda: True)
    )
    for action in ("Claim", "BeginEpoch", "Swap"):
        publisher.decide(action, "", primary(), {})
        await asyncio.sleep(0)
    async with asyncio.timeout(20):
        while len(items := (await store.range(DECISIONS_PREFIX, is_prefix=True)).items) < 3:
            await asyncio.sleep(0.01)
    publishing.cancel()
    assert clock.now_s() - began_s >= DECISIONS_HELD_S
    assert [decoded(Decision, item.value).number for item in items] == [1, 2, 3]
    assert len({item.mod for item in items}) == 1
