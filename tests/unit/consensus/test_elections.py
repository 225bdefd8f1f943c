"""Bully and Ring on the lab's simulated network."""

import random

import pytest

from primacy.consensus.machine import Tick
from primacy.sim.lab.cluster import Cluster

pytestmark = pytest.mark.parametrize("algorithm", ["bully", "ring"])


def leaders(cluster):
    return {node.leader for node in cluster.running()}


def all_initiating(algorithm):
    cluster = Cluster(algorithm, 5, seed=1, delay_s=0.01)
    cluster.now_s = 2.0
    for node in cluster.running():
        cluster.handle(node, Tick())
        assert node.machine.is_electing
    return cluster


def test_concurrent_initiators_agree_without_a_timeout(algorithm):
    cluster = all_initiating(algorithm)
    cluster.run(0.2)
    assert leaders(cluster) == {"5"}


@pytest.mark.parametrize(("victim", "winner"), [("5", "4"), ("3", "5"), ("1", "5")])
def test_crash_at_any_step_of_an_election(algorithm, victim, winner):
    for steps in range(40):
        cluster = all_initiating(algorithm)
        for _ in range(steps):
            cluster.step(10.0)
        cluster.nodes[victim].status = "down"
        cluster.run(6)
        assert leaders(cluster) == {winner}, steps


def test_partition_gives_two_leaders_until_it_heals(algorithm):
    cluster = all_initiating(algorithm)
    cluster.isolated = {"2", "5"}
    cluster.run(8)
    assert [node.name for node in cluster.acting_leaders()] == ["4", "5"]
    cluster.isolated = set()
    cluster.run(1)
    assert leaders(cluster) == {"5"}


def test_highest_running_node_leads_after_random_faults(algorithm):
    for seed in range(60):
        draw = random.Random(seed)
        cluster = Cluster(algorithm, draw.randint(1, 7), seed=seed, delay_s=0.04, jitter=1.0)
        for _ in range(15):
            node = draw.choice(list(cluster.nodes.values()))
            if node.status == "up":
                node.status = draw.choice(["up", "down", "paused"])
                cluster.isolated ^= {node.name}
            else:
                cluster.revive(node)
            cluster.run(draw.expovariate(1.5))
        cluster.isolated = set()
        cluster.revive(node)
        cluster.run(12)
        settled = len(cluster.sent)
        cluster.run(4)
        assert leaders(cluster) == {cluster.running()[-1].name}, seed
        assert not cluster.count_since(settled), seed
