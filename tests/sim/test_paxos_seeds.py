"""Whole simulated clusters on Multi-Paxos, including the store's linearizability check."""

import pytest
from tests.sim.planted_paxos import MUTANTS

from primacy.sim.run import replay, run_seed
from primacy.sim.settings import SPECIAL_EVERY, STORE_PLACE

STORE_SEEDS = range(STORE_PLACE, 100 * SPECIAL_EVERY, SPECIAL_EVERY)


def run(seed, duration_s=60.0):
    return run_seed(seed, duration_s, engine="sqlite", consensus="paxos")


@pytest.mark.parametrize("seed", [2, STORE_SEEDS[0]])
def test_cluster_keeps_its_invariants_under_faults(seed):
    verdict = run(seed, 30.0)
    assert verdict.broken is None, str(verdict)
    assert verdict.commits_count > 0
    assert verdict.counters["window of a store history"] > 0


def test_failure_is_replayed_on_paxos(monkeypatch):
    monkeypatch.setattr(*MUTANTS["promises-before-fsync"])
    verdict = run(1)
    assert verdict.broken.name == "durable-before-acknowledged"
    assert "--consensus paxos" in verdict.replay_command
    assert replay(1, choices=verdict.choices).broken == verdict.broken


@pytest.mark.soak
@pytest.mark.parametrize("name", MUTANTS)
def test_simulator_catches_mutant(name, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(*MUTANTS[name])
        verdict = next(each for each in map(run, STORE_SEEDS) if each.broken is not None)
    assert verdict.broken.name != "no-exception"
    assert run(verdict.seed).broken is None
