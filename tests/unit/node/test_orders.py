"""Orders through the store survive its outages, and end when they are withdrawn or unanswerable."""

import asyncio

from msgspec.structs import replace
from tests.polling import eventually

from primacy.clock import SystemClock
from primacy.coordination.api import VALUE_BYTES_MAX
from primacy.coordination.memory import MemoryStore
from primacy.engines.upgrading import Assessment
from primacy.errors import Unavailable
from primacy.node.orders import ask, serve
from primacy.operations.upgrade.orders import Order

CLOCK = SystemClock()
ORDER = Order(id="1", kind="check", node="a")


def served(store, work, **options):
    return serve(
        store,
        CLOCK,
        work,
        in_progress=lambda: replace(ORDER, progress="working"),
        failed=lambda error: replace(ORDER, answer=Assessment(blockers=[type(error).__name__])),
        **options,
    )


async def exchange(store, answer):
    async def work():
        return replace(ORDER, answer=answer)

    answered = await ask(store, CLOCK, [ORDER], report=lambda _: served(store, work()))
    return answered["a"].answer


async def test_answer_that_the_store_rejects_ends_the_order():
    too_large = Assessment(warnings=["x" * VALUE_BYTES_MAX])
    assert (await exchange(MemoryStore(CLOCK), too_large)).blockers == ["Rejected"]


async def test_asking_survives_an_unavailable_store():
    failures = [Unavailable("no leader", hint="Wait.")]

    class ElectingStore(MemoryStore):
        async def renew(self, lease):
            if failures:
                raise failures.pop()
            return await super().renew(lease)

    answer = Assessment(warnings=["done"])
    assert await exchange(ElectingStore(CLOCK), answer) == answer
    assert not failures


async def test_silent_node_is_left_out_and_its_order_is_withdrawn():
    store = MemoryStore(CLOCK)
    assert await ask(store, CLOCK, [ORDER], silent_s=0) == {}
    assert not (await store.range(ORDER.key)).items


async def test_withdrawn_work_is_cancelled_unless_it_ends_by_itself():
    steps = []

    async def work():
        await eventually(lambda: steps)
        await asyncio.sleep(0)
        steps.append("ended")
        return ORDER

    await served(MemoryStore(CLOCK), work())
    assert not steps
    await served(MemoryStore(CLOCK), work(), on_withdrawn=lambda: steps.append("withdrawn"))
    assert steps[-1] == "ended"
