"""A lock's queue: a waiter must see the whole queue before it can be first."""

import asyncio

import pytest

from primacy.clock import SystemClock
from primacy.coordination.api import VALUE_BYTES_MAX, Delete, Put, Txn
from primacy.coordination.contention import Contender, first_in_line, line_prefix
from primacy.coordination.memory import MemoryStore

LINE = "primacy/elections/boss/"


async def test_first_waiter_is_found_beyond_first_page() -> None:
    store = MemoryStore(SystemClock())

    async def stand(name: str) -> None:
        lease = (await store.grant(60.0)).lease
        await store.txn(Txn(then=(Put(LINE + name, b"x" * VALUE_BYTES_MAX, lease),)))

    await stand("z-came-first")
    contender = Contender(store, LINE, (await store.grant(60.0)).lease)
    await contender.enter(b"second")
    for number in range(5):
        await stand(f"y{number}")
    assert (await store.range(LINE, is_prefix=True)).is_cut
    first, _ = await first_in_line(store, LINE)
    assert first is not None
    assert first.key == LINE + "z-came-first"
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await contender.wait_turn()
    await store.txn(Txn(then=(Delete(first.key),)))
    await contender.wait_turn()


def test_arbitrary_lock_names_get_distinct_queues() -> None:
    names = [
        "",
        "a",
        "a/b",
        "a%2Fb",
        "\x00",
        "\u00ff",
        "\udcff",
        "\ud800",
    ]  # The last two cannot be encoded as UTF-8.
    lines = [line_prefix("locks", name) for name in names]
    assert len(set(lines)) == len(names)
    assert all(line.isascii() and line.count("/") == 3 for line in lines)
