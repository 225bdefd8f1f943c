"""Bad links or a slow disk at a replica that leads the store do not depose the primary."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
from tests.sim.mutants import with_parts

from primacy.consensus.machine import LinksLossy, TransferLeadership
from primacy.consensus.raft.bridging import Bridging
from primacy.consensus.raft.disk_lag import DiskLag
from primacy.consensus.raft.timing import Timing
from primacy.sim import run
from primacy.sim.core.disk import DiskRates
from primacy.sim.settings import DAMAGE_SEEDS, draw
from primacy.sim.store.store_client import SimStore

FAULT_AT_S, CHECK_AT_S, DURATION_S = 7.0, 13.0, 40.0


class AgentStore(SimStore):
    """Asks the leader that its node's member knows, as an agent does through `led_by`."""

    async def _attempt(self, body):
        own = self._members.get(self._node)
        if own is not None and own.member is not None:
            self._target = own.member.raft.leader or self._target
        return await super()._attempt(body)


def cut_link(context, primary, leader):
    context.network.cuts.update([(primary, leader), (leader, primary)])


def unnoticed_loss(context, primary, leader):
    """The leader's heartbeats still arrive, but the primary's connection to it stalls."""
    context.network.lags_s[primary, leader, "store"] = 4.0


def noticed_loss(context, primary, leader):
    unnoticed_loss(context, primary, leader)
    peers = frozenset(context.nodes) - {leader}

    def notice():
        context.network.flow_cuts.update((leader, peer, "raft") for peer in peers)
        context.nodes[leader].member.step(LinksLossy(peers))  # Its last message is lost.
        context.network.flow_cuts.clear()

    context.after(0.6, notice)


def epochs_around(fault, seed, consensus, monkeypatch):
    """Return the primary and its epoch, before the fault and long after it."""
    setup = draw(DAMAGE_SEEDS[seed])
    quiet = replace(
        setup,
        consensus=consensus,
        policy=replace(setup.policy, lease_ttl_s=3.0),
        timing=Timing.for_lease(3.0),
        fault_every_s=1e9,
    )
    monkeypatch.setattr(run, "draw", lambda *_: quiet)
    simulation = run.Run(seed, consensus=consensus, assembly=with_parts(client=AgentStore))
    context = simulation._context  # noqa: SLF001 - the faults' view of the cluster.
    seen = []

    def look():
        primary = context.primary()
        seen.append(primary and (primary, context.nodes[primary].engine.epoch))

    def let_a_replica_lead():
        primary = context.primary()
        context.nodes[primary].member.step(TransferLeadership(context.other_than(primary)))

    def strike():
        look()
        primary, leader = context.primary(), context.leader()
        assert leader not in (primary, None)
        fault(context, primary, leader)

    context.after(FAULT_AT_S - 1, let_a_replica_lead)
    context.after(FAULT_AT_S, strike)
    context.after(CHECK_AT_S, look)
    assert simulation.go(DURATION_S, until_s=CHECK_AT_S + 0.1).broken is None
    return seen


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("fault", [cut_link, noticed_loss])
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.soak_on(1, 2)
def test_primary_keeps_its_epoch(seed, fault, consensus, monkeypatch):
    before, after = epochs_around(fault, seed, consensus, monkeypatch)
    assert before is not None
    assert after == before


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("fault", [cut_link, unnoticed_loss])
def test_primary_is_deposed_if_the_leadership_does_not_move(fault, consensus, monkeypatch):
    monkeypatch.setattr(Bridging, "should_offer", lambda *_: False)
    before, after = epochs_around(fault, 0, consensus, monkeypatch)
    assert after != before


def set_sync_time(node, sync_s, monkeypatch):
    monkeypatch.setattr(node.member.disk, "_rates", DiskRates(fsync_s=sync_s))
    monkeypatch.setattr(node.member.disk, "_rng", Mock(expovariate=lambda _: 0.5))


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("moves", [True, False])
def test_leadership_leaves_a_disk_that_is_slow_but_not_hung(consensus, moves, monkeypatch):
    leaders = []

    def slow_disk(context, _primary, leader):
        set_sync_time(context.nodes[leader], 0.7, monkeypatch)
        for after_s in (0, 3):
            context.after(after_s, lambda: leaders.append(context.leader()))

    if not moves:
        monkeypatch.setattr(DiskLag, "is_lasting", lambda *_, **__: False)
    before, after = epochs_around(slow_disk, 0, consensus, monkeypatch)
    assert None not in leaders
    assert (leaders[0] != leaders[1]) == moves
    assert after == before or not moves


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("others_s", [0.2, 0.5])
def test_leadership_stays_if_all_disks_are_slow(consensus, others_s, monkeypatch):
    """Two syncs of 0.8 s would count as a hung disk, which any leader leaves."""
    leaders = set()

    def slow_disks(context, _primary, leader):
        for name, node in context.nodes.items():
            set_sync_time(node, 0.75 if name == leader else others_s, monkeypatch)
        for tenths in range(60):
            context.after(tenths / 10, lambda: leaders.add(context.leader()))

    epochs_around(slow_disks, 0, consensus, monkeypatch)
    assert len(leaders) == 1
    assert None not in leaders
