"""Restores in place under the simulator's faults."""

import pytest
from tests.sim.found_at import FOUND_AT
from tests.sim.mutants import DURATION_S, MUTANTS

from primacy.sim.run import run_seed
from primacy.sim.settings import RESTORE_SEEDS, ROLL_FORWARD_SEEDS, draw

DELAYED_SEED = next(s for s in RESTORE_SEEDS if draw(s).policy.delayed and len(draw(s).nodes) == 3)


def test_restores_with_a_delayed_node_keep_every_invariant():
    verdict = run_seed(DELAYED_SEED, 25.0)
    assert verdict.broken is None, verdict
    assert verdict.counters["restore completed"] > 0


def test_cluster_whose_logs_have_all_gone_back_rolls_forward_without_a_primary():
    verdict = run_seed(ROLL_FORWARD_SEEDS[3], 25.0)
    assert verdict.broken is None, verdict
    for event in ("all logs shortened", "rolled forward without a primary", "restore completed"):
        assert verdict.counters[event] > 0


@pytest.mark.soak
@pytest.mark.parametrize(
    ("seed", "engine"),
    [
        *((seed, "mariadb") for seed in (*RESTORE_SEEDS[:8], *ROLL_FORWARD_SEEDS[:4])),
        *((seed, "sqlite") for seed in (*RESTORE_SEEDS[8:16], *ROLL_FORWARD_SEEDS[4:8])),
    ],
)
def test_restores_keep_every_invariant(engine, seed):
    verdict = run_seed(seed, 40.0, engine=engine)
    assert verdict.broken is None, verdict


@pytest.mark.parametrize(
    ("mutant", "invariant"),
    [
        ("discarded-data-kept", "discarded-history-stays-out"),
        ("reopened-after-the-stop", "discarded-history-is-archived"),
    ],
)
def test_mutant_is_detected(mutant, invariant):
    broken = run_seed(FOUND_AT[mutant], DURATION_S, assembly=MUTANTS[mutant]).broken
    assert broken is not None
    assert broken.name == invariant


@pytest.mark.soak
def test_writes_after_the_first_step_of_rolling_forward_are_detected():
    mutant = MUTANTS["reopened-after-the-stop"]
    broken = run_seed(ROLL_FORWARD_SEEDS[0], 25.0, assembly=mutant).broken
    assert broken is not None
    assert broken.name == "discarded-history-is-archived"
