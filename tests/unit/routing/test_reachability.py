"""The further processes of a router probe the primary only while that is worth it."""

import asyncio
import copy
from collections import Counter
from types import SimpleNamespace

from primacy.routing import reachability
from primacy.routing.siblings import Siblings


async def test_a_further_process_probes_from_the_first_failure_until_its_own_success(monkeypatch):
    probes, failure = Counter(), ""

    async def probe(context, _primary):
        probes[context.siblings.index] += 1
        return failure

    async def further_probes():
        for _ in range(5):
            await asyncio.sleep(0)
        probes.clear()
        for _ in range(5):
            await asyncio.sleep(0)
        assert probes[0]
        return probes[1]

    monkeypatch.setattr(reachability, "_probe", probe)
    second = copy.copy(first := Siblings(2))
    second.index = 1
    clock = SimpleNamespace(sleep=lambda _: asyncio.sleep(0))
    view = SimpleNamespace(primary=SimpleNamespace(node="a"))
    contexts = [
        SimpleNamespace(siblings=it, clock=clock, view=lambda: view) for it in (first, second)
    ]
    tasks = [asyncio.create_task(reachability.Reachability(it).probe()) for it in contexts]
    try:
        assert not await further_probes()
        failure = "it does not answer"
        assert await further_probes()
        failure = ""
        assert not await further_probes()
    finally:
        for each in tasks:
            each.cancel()
