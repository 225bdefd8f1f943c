"""Damaged, shortened and rolled-back disks under the simulator."""

import pytest
from tests.sim.found_at import FOUND_AT
from tests.sim.mutants import DAMAGE, DURATION_S, MUTANTS

from primacy.sim.run import run_seed
from primacy.sim.settings import DAMAGE_SEEDS


@pytest.mark.parametrize(
    ("seed", "engine"),
    [
        *((seed, "mariadb") for seed in DAMAGE_SEEDS[:9]),
        *((seed, "sqlite") for seed in (DAMAGE_SEEDS[0], *DAMAGE_SEEDS[9:17])),
    ],
)
@pytest.mark.soak_on(*DAMAGE_SEEDS[1:17])
def test_one_bad_disk_breaks_no_invariant(engine, seed):
    verdict = run_seed(seed, 40.0, engine=engine)
    assert verdict.broken is None, verdict
    assert verdict.counters["disk damaged"] > 0


@pytest.mark.parametrize(
    ("mutant", "invariant"),
    [
        ("mismatch-blames-replica", "intact-copy-survives"),
        ("copy-unchecked", "intact-copy-survives"),
        ("returns-uncompared", "no-acknowledged-write-lost"),
        ("restarted-seal-trusted", "no-acknowledged-write-lost"),
        ("votes-after-forgetting", "leader-completeness"),
        ("commits-the-forgotten", "durable-before-acknowledged"),
    ],
)
@pytest.mark.soak_on(*DAMAGE.keys() - {"mismatch-blames-replica", "returns-uncompared"})
def test_mutant_is_detected(mutant, invariant):
    broken = run_seed(FOUND_AT[mutant], DURATION_S, assembly=MUTANTS[mutant]).broken
    assert broken is not None
    assert broken.name == invariant
