"""Acknowledgements from another site and reserved replicas, under the simulator's faults."""

from dataclasses import replace

import pytest

from primacy.cluster.policy import Policy
from primacy.sim.run import run_seed
from primacy.sim.settings import REGION_SEEDS, draw

SEED = next(s for s in REGION_SEEDS[1:] if draw(s).policy.passive and draw(s).policy.acks)


@pytest.mark.parametrize("engine", ["mariadb", "sqlite"])
def test_a_cluster_with_sites_keeps_every_invariant(engine):
    verdict = run_seed(SEED, 20.0, engine=engine)
    assert verdict.broken is None, verdict
    assert verdict.commits_count > 0


@pytest.mark.parametrize(
    "ignored", [{"ack_sites": {}}, {"passive": frozenset(), "never_promote": frozenset()}]
)
def test_a_planner_that_ignores_placement_is_caught(monkeypatch, ignored):
    monkeypatch.setattr(Policy, "under", lambda policy, _: replace(policy, **ignored))
    assert "placement-is-respected" in str(run_seed(SEED, 20.0).broken)
