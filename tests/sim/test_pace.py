"""A waiting agent must not poll its database in a busy loop."""

from collections import Counter

import msgspec
import pytest

from primacy.cluster.agent import OBSERVE_SOON_S
from primacy.engines.api import Observation
from primacy.sim.engines.engine_model import ModelEngine
from primacy.sim.run import Run, run_seed

SEED = 6
END_S = 20.0
PER_ACTION = 10
"""Allows for the extra polls that follow actions and urgent decisions."""


def test_waiting_agent_does_not_busy_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    """A first primary waits for seconds until a replica has its first copy."""
    looks: Counter[tuple[int, int]] = Counter()
    calm = msgspec.structs.replace(
        run_seed(SEED, 1.0).choices, duration_s=END_S, heal_at_s=END_S, is_converging=False
    )
    run = Run(SEED, choices=calm)
    observe = ModelEngine.observe

    async def counted(self: ModelEngine) -> Observation:
        looks[id(self), int(run.world.now_s)] += 1
        return await observe(self)

    monkeypatch.setattr(ModelEngine, "observe", counted)
    verdict = run.go(END_S)
    assert verdict.broken is None, str(verdict)
    assert max(looks.values()) <= 1 / OBSERVE_SOON_S + PER_ACTION, looks.most_common(3)
