"""Partial failures of one node, and loads that resemble them, under the simulator."""

import pytest
from tests.sim.found_at import FOUND_AT
from tests.sim.mutants import DURATION_S, MUTANTS, PARTIAL

from primacy.sim.run import run_seed
from primacy.sim.settings import PARTIAL_SEEDS, STALL_SEEDS


@pytest.mark.parametrize(
    ("seed", "engine"),
    [
        *((seed, "mariadb") for seed in PARTIAL_SEEDS[:9]),
        *((seed, "sqlite") for seed in (PARTIAL_SEEDS[0], *PARTIAL_SEEDS[9:17])),
    ],
)
@pytest.mark.soak_on(*PARTIAL_SEEDS[1:17])
def test_writes_resume_and_a_healthy_primary_stays(engine, seed):
    verdict = run_seed(seed, DURATION_S, engine=engine)
    assert verdict.broken is None, verdict
    assert verdict.counters["partial failure"] > 0


@pytest.mark.parametrize(
    ("mutant", "invariant"),
    [
        ("renewed-until-killed", "writes-resume"),
        ("stuck-in-an-action", "writes-resume"),
        ("connected-means-receiving", "writes-resume"),
        ("heartbeat-error-ignored", "writes-resume"),
        ("load-taken-for-a-stall", "healthy-primary-stays"),
        ("early-exits-uncounted", "no-dead-end"),
    ],
)
@pytest.mark.soak_on(*PARTIAL.keys() - {"renewed-until-killed", "load-taken-for-a-stall"})
def test_mutant_is_detected(mutant, invariant):
    broken = run_seed(FOUND_AT[mutant], DURATION_S, assembly=MUTANTS[mutant]).broken
    assert broken is not None
    assert broken.name == invariant


@pytest.mark.parametrize("engine", ["mariadb", "sqlite"])
@pytest.mark.parametrize("seed", [STALL_SEEDS[21], *STALL_SEEDS[:8]])
@pytest.mark.soak_on("mariadb", *STALL_SEEDS[:8])
def test_only_a_stall_of_one_host_moves_the_primary(engine, seed):
    verdict = run_seed(seed, DURATION_S, engine=engine)
    assert verdict.broken is None, verdict
    assert verdict.counters["partial failure"] > 0
