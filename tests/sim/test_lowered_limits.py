"""A switchover's target may be promoted and restarted before its guard is armed."""

from dataclasses import replace

import pytest

from primacy.sim.engines.stopping_model import StoppingModel
from primacy.sim.run import genuine, run_seed
from primacy.sim.settings import SHUTDOWN_SEEDS

DURATION_S = 40.0
RESTART_MAX_S = 4.0
"""Longer than a lease, so that some restarts outlast their claim."""


@pytest.mark.parametrize("number", range(1, 5))
@pytest.mark.soak_on(2, 3, 4)
def test_invariants_hold_if_every_new_primary_restarts_unarmed(number):
    lowered = []

    class Lowering(StoppingModel):
        async def lower_limits(self, epoch, primary):
            if (epoch, primary) in lowered:
                return
            lowered.append((epoch, primary))
            await self.drain()
            await self.begin_epoch(epoch, primary)
            await self.kill()
            await self._pass(self.world.stream("limits").uniform(0, RESTART_MAX_S))
            await self.start(as_primary=True)

    def assembly(setup):
        return replace(genuine(setup), engine=Lowering)

    verdict = run_seed(SHUTDOWN_SEEDS[number], DURATION_S, assembly=assembly)
    assert verdict.broken is None, str(verdict)
    assert lowered
    assert verdict.commits_count > 0
