"""Upgrades of the servers under the simulator's faults."""

from dataclasses import replace

import pytest
from tests.sim.planted_upgrade import HeldReplicaRejoins, StopsEarly

from primacy.sim.run import genuine, run_seed
from primacy.sim.settings import ROLLING_SEEDS, UPGRADE_SEEDS

CONVERTING_SEED = UPGRADE_SEEDS[9]


def test_conversions_keep_every_invariant():
    verdict = run_seed(CONVERTING_SEED, 25.0)
    assert verdict.broken is None, verdict
    assert verdict.counters["files linked"] > 0


@pytest.mark.soak
@pytest.mark.parametrize("seed", [*UPGRADE_SEEDS[:16], *ROLLING_SEEDS[:8]])
def test_upgrades_keep_every_invariant(seed):
    verdict = run_seed(seed, 40.0)
    assert verdict.broken is None, verdict


@pytest.mark.soak
@pytest.mark.parametrize(
    ("parts", "invariants"),
    [
        ({"engine": StopsEarly}, {"no-acknowledged-write-lost"}),
        ({"agent": HeldReplicaRejoins}, {"discarded-history-stays-out"}),
    ],
)
def test_mutant_is_detected(parts, invariants):
    def assembly(setup):
        return replace(genuine(setup), **parts)

    verdicts = (run_seed(seed, 30.0, assembly=assembly) for seed in UPGRADE_SEEDS[:20])
    assert any(each.broken and each.broken.name in invariants for each in verdicts)
