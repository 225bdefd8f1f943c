"""Failovers within a record, and repairs that lose their source, under the simulator."""

import pytest
from tests.sim.found_at import FOUND_AT
from tests.sim.mutants import DURATION_S, FORKS, MUTANTS

from primacy.sim.run import run_seed
from primacy.sim.settings import FORK_SEEDS


@pytest.mark.soak
def test_every_invariant_holds():
    verdicts = [run_seed(seed, DURATION_S) for seed in FORK_SEEDS[:40]]
    assert [str(each) for each in verdicts if each.broken] == []
    for event in ("torn record erased", "rewind given up", "no usable replica"):
        assert any(each.counters[event] for each in verdicts), event


@pytest.mark.parametrize(
    ("mutant", "invariant"),
    [
        ("reported-beyond-a-hole", "no-acknowledged-write-lost"),
        ("torn-record-kept", "writes-resume"),
        ("rewind-not-interrupted", "writes-resume"),
        ("removed-log-awaited", "no-dead-end"),
        ("cloned-only-when-spare", "writes-resume"),
    ],
)
@pytest.mark.soak_on(*FORKS.keys() - {"rewind-not-interrupted"})
def test_seed_fails_only_with_the_mutant(mutant, invariant):
    assert run_seed(FOUND_AT[mutant], DURATION_S).broken is None
    broken = run_seed(FOUND_AT[mutant], DURATION_S, assembly=MUTANTS[mutant]).broken
    assert broken is not None
    assert broken.name == invariant
