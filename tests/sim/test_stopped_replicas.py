"""One record stops every replica. Writes wait for a copy, however long the lease is."""

from dataclasses import replace
from itertools import pairwise

import pytest

from primacy.consensus.raft.timing import Timing
from primacy.sim import run
from primacy.sim.checks.ledger import Ledger
from primacy.sim.settings import draw

pytestmark = pytest.mark.soak

FAULT_AT_S, DURATION_S, LEASE_S = 20.0, 60.0, 30.0
PAUSE_MAX_S = 12.0
"""A copy takes up to 1.5 s here. The rest is for noticing the error, and for starting servers."""


def has_three_plain_nodes(setup):
    policy = setup.policy
    is_plain = not (policy.never_promote or policy.delayed or policy.upstreams or policy.ack_sites)
    is_synchronous = policy.acks == 1 and policy.on_timeout == "block"
    return is_plain and is_synchronous and len(setup.data_nodes) == 3


SEEDS = [seed for seed in range(1, 200) if has_three_plain_nodes(draw(seed))][:24]


def stop_all_replicas(simulation):
    context = simulation._context  # noqa: SLF001 - the faults' view of the cluster.

    def strike():
        if (primary := context.primary()) is None:
            context.after(0.5, strike)
            return
        # An error at an even sequence would look like divergence.
        sequence = (len(context.nodes[primary].engine.files.log) + 1) | 1
        for name in context.replicas():
            context.nodes[name].engine.files.broken_at = sequence

    context.after(FAULT_AT_S, strike)
    return context


@pytest.mark.parametrize("seed", SEEDS[:4])
def test_writes_wait_for_one_copy(monkeypatch, seed):
    setup = draw(seed)
    policy = replace(setup.policy, lease_ttl_s=LEASE_S)
    quiet = replace(setup, policy=policy, timing=Timing.for_lease(LEASE_S), fault_every_s=1e9)
    monkeypatch.setattr(run, "draw", lambda *_: quiet)
    simulation = run.Run(seed)
    context = stop_all_replicas(simulation)
    acknowledged_s, acknowledge = [], Ledger.on_acknowledged

    def note_time(ledger, uid):
        acknowledged_s.append(context.world.now_s)
        acknowledge(ledger, uid)

    monkeypatch.setattr(Ledger, "on_acknowledged", note_time)
    verdict = simulation.go(DURATION_S)
    assert verdict.broken is None, verdict
    assert verdict.counters["clone"] >= 4  # Each replica is also copied when the cluster begins.
    assert max(later - earlier for earlier, later in pairwise(acknowledged_s)) < PAUSE_MAX_S


@pytest.mark.parametrize("seed", SEEDS)
def test_invariants_hold_beside_other_faults(seed):
    simulation = run.Run(seed)
    stop_all_replicas(simulation)
    verdict = simulation.go(DURATION_S)
    assert verdict.broken is None, verdict
