"""An upgrade or a rollback ends with a writable cluster after any one node is lost for good."""

# ruff: noqa: SLF001 - the scenario drives the phases of a run itself.

import random

import pytest
from msgspec.structs import replace

from primacy.cluster import restore, upgrade
from primacy.sim.faults.upgrades import UpgradeFaults
from primacy.sim.run import Run
from primacy.sim.settings import UPGRADE_SEEDS, draw

RECOVERED_WITHIN_S = 150.0
PATIENCE_TTLS = 8


def can_spare_a_node(setup):
    policy = setup.policy
    is_plain = not (policy.never_promote or policy.delayed or policy.upstreams or policy.ack_sites)
    is_synchronous = policy.acks == 1 and policy.on_timeout == "block"
    return is_plain and is_synchronous and len(setup.data_nodes) >= 3


SEEDS = [seed for seed in UPGRADE_SEEDS[:400] if can_spare_a_node(draw(seed, "mariadb", "raft"))]
GIVEN_UP_AT = SEEDS[4]
"""Tried first. A change to the simulator can alter its run, and the search then goes on."""


class Job(UpgradeFaults):
    """Adds what the real job, or the administrator who cancels it, does when a step is stuck."""

    lost = None
    _attempt = (None, 0.0)

    def _start(self, view, record, attempt):
        now_s = self._context.world.now_s
        if self._attempt[0] != attempt:
            self._attempt = attempt, now_s
        is_stuck = now_s - self._attempt[1] > PATIENCE_TTLS * self._context.ttl_s
        if restore.is_complete(view):
            return restore.end_txn(view)
        if not attempt.first_epoch and is_stuck:
            self._is_rolled_back = False
            return restore.end_txn(view)
        if not attempt.first_epoch:
            stopped = replace(record, node=view.primary.node) if view.primary else record
            return self._roll_back(view, stopped, attempt)
        if not (is_stuck or attempt.failure):
            return None
        if record.is_rolled_back:
            self._context.world.trace.sometimes("rollback given up")
            return upgrade.carry_on_txn(view, record, "the held replica is lost")
        node = record.node if record.held == self.lost else record.held
        return upgrade.go_back_txn(view, record, node, "a node is lost")


def lose_a_node(seed, *, is_rollback):
    """Return the finished run. Any broken invariant raises."""
    rng = random.Random(seed)
    run = Run(seed)
    world, context = run.world, run._context
    try:
        run._start()
        run._advance(2.0)
        run.faults.heal()
        run._converge(world.now_s)
        job = Job(context)
        job.is_running, job._is_rolled_back = True, is_rollback
        wanted = upgrade.UpgradeRecord(id="u", phase="preparing", bin_dir="2.0", version="2.0")
        context.spawn(lambda store, clock: job._job(store, clock, wanted))
        if is_rollback:
            while job.is_running and not (job._attempt[0] and job._attempt[0].source == "archive"):
                run._advance(world.now_s + 0.01)
        run._advance(world.now_s + rng.uniform(0.0, 0.6 if is_rollback else 3.0))
        job.lost = rng.choice(context.data)
        if is_rollback and job._attempt[0] and rng.random() < 0.6:
            job.lost = job._attempt[0].node
        run.nodes[job.lost].crash()
        deadline_s, ended_s = world.now_s + RECOVERED_WITHIN_S, world.now_s
        while job.is_running or max(each.ok_at_s for each in run.writers) < ended_s + 1.0:
            assert world.now_s < deadline_s, f"seed {seed}: no write after losing {job.lost}"
            ended_s = world.now_s if job.is_running else ended_s
            run._advance(world.now_s + 0.5)
    finally:
        for node in run.nodes.values():
            node.abandon()
        run._contest.abandon()
        run._loop.abandon()
    return run


def test_rollback_that_loses_its_replica_carries_on():
    seeds = dict.fromkeys([GIVEN_UP_AT, *SEEDS[:10]])
    runs = (lose_a_node(seed, is_rollback=True) for seed in seeds)
    assert any(run.trace.counters.get("rollback given up") for run in runs)


@pytest.mark.soak
@pytest.mark.parametrize("is_rollback", [False, True], ids=["upgrade", "rollback"])
@pytest.mark.parametrize("seed", SEEDS[:8])
def test_cluster_becomes_writable_without_the_node(seed, is_rollback):
    assert lose_a_node(seed, is_rollback=is_rollback).invariants.ledger.lost_count == 0
