"""Statements whose result differs between the copies, under the simulator."""

import pytest
from tests.sim.found_at import FOUND_AT
from tests.sim.mutants import DURATION_S, MUTANTS, STATEMENTS

from primacy.sim.run import run_seed
from primacy.sim.settings import STATEMENT_SEEDS


@pytest.mark.parametrize("seed", STATEMENT_SEEDS[:20])
@pytest.mark.soak_on(*STATEMENT_SEEDS[:2], *STATEMENT_SEEDS[3:20])
def test_every_invariant_holds(seed):
    verdict = run_seed(seed, DURATION_S)
    assert verdict.broken is None, verdict
    assert verdict.counters["table repaired"] + verdict.counters["marked as differing"] > 0


@pytest.mark.parametrize("mutant", STATEMENTS)
@pytest.mark.soak_on(*STATEMENTS.keys() - {"unchecked-elected", "unexamined-takes-over"})
def test_mutant_is_detected(mutant):
    broken = run_seed(FOUND_AT[mutant], DURATION_S, assembly=MUTANTS[mutant]).broken
    assert broken is not None
    assert broken.name == "results-survive"
