"""A few rounds of `random_faults.py`. Run that module directly for more."""

import random
from collections.abc import Callable

from tests.conformance.engine.conftest import Scene
from tests.conformance.engine.random_faults import Breaker
from tests.conformance.engine.stage import Stage

ROUNDS = 5


def test_random_crashes_lose_no_acknowledged_write(
    run: Callable[[Scene], None],
) -> None:
    async def scene(stage: Stage) -> None:
        await Breaker(stage, random.Random(6)).play(ROUNDS)

    run(scene)
