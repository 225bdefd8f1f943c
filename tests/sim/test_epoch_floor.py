"""A restored cluster, whose epochs start above a floor, under the usual faults."""

from dataclasses import replace

import pytest

from primacy.cluster import transactions
from primacy.cluster.lineage import EPOCH_GAP
from primacy.sim import run
from primacy.sim.settings import draw

SOAK = [pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 8)]


@pytest.mark.parametrize("seed", [2, 2643, *SOAK])
def test_every_claim_is_above_the_floor_and_the_invariants_hold(seed, monkeypatch):
    setup, epochs, record = draw(seed), [], transactions.PrimaryRecord

    def noted(**fields):
        epochs.append(fields["epoch"])
        return record(**fields)

    setup = replace(setup, policy=replace(setup.policy, epoch_floor=EPOCH_GAP))
    monkeypatch.setattr(run, "draw", lambda *_: setup)
    monkeypatch.setattr(transactions, "PrimaryRecord", noted)
    assert run.run_seed(seed, 20).broken is None
    assert min(epochs) == EPOCH_GAP + 1
