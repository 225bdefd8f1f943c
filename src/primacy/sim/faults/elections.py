"""Faults in the store's elections: slow voters, stale candidates and late messages."""

from collections.abc import Callable, Mapping
from functools import partial

from primacy.model import NodeId
from primacy.sim.core.network import STORE_FLOWS
from primacy.sim.core.triggers import Trigger
from primacy.sim.faults.context import FaultContext
from primacy.sim.faults.delays import Cut
from primacy.sim.faults.disks import DiskFaults

PEER_FLOWS = ("raft", "snapshot")
"""The flows between store members."""


class ElectionFaults:
    """The election faults, by name."""

    def __init__(self, scene: FaultContext, damage: DiskFaults) -> None:
        self._scene = scene
        self._damage = damage
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {
            "contested-election": self._contested_election,
            "stale-candidate": self._stale_candidate,
            "boastful-leader": self._boastful_leader,
            "late-peers": self._late_peers,
        }

    def _contested_election(self, name: NodeId) -> None:
        """Crash the store's leader while one member has a slow disk.

        The first member to grant a vote then crashes too, and restarts before the election ends,
        possibly with an empty disk.
        """
        leader, slow = self._scene.leader() or name, self._scene.rng.choice(self._scene.names)
        disk = self._scene.nodes[slow].member.disk
        disk.slowness = 50.0
        self._scene.later(0.5, 2 * self._scene.ttl_s, setattr, disk, "slowness", 1.0)
        self._scene.at_next(Trigger.VOTED, self._stumble, within_s=0.0)
        self._scene.crash_agent(leader)

    def _stumble(self, name: NodeId) -> None:
        node = self._scene.nodes[name]
        if not node.agent_process.is_running:
            return
        self._scene.world.trace.sometimes("crash after a vote")
        if self._scene.rng.random() < 0.3 and self._damage.may_spoil(name):
            self._scene.spoiled.add(name)
            node.crash_agent()
            node.member.wipe()
        else:
            node.crash_agent()
        self._scene.after(0.005 + 0.02 * self._scene.rng.random(), self._scene.revive, name)

    def _stale_candidate(self, name: NodeId) -> None:
        """Partition a member until the leader crashes, so it may campaign with a stale log."""
        scene = self._scene
        leader = scene.leader() or name
        stale = scene.other_than(leader)
        links = scene.both_ways(stale)
        cut = [(one, other, flow) for one, other in links for flow in STORE_FLOWS]
        scene.network.flow_cuts.update(cut)
        after_s = scene.ttl_s * scene.rng.uniform(0.3, 1.0)
        scene.after(after_s, scene.network.flow_cuts.difference_update, cut)
        scene.after(after_s, scene.crash_agent, leader, 2 * scene.ttl_s, 0.5 * scene.ttl_s)

    def _boastful_leader(self, name: NodeId) -> None:
        """Make a former leader return with a log that is the longest but outdated.

        The leader is partitioned from its peers but not its clients, so it appends unreplicated
        entries. It reconnects when its successor crashes after a few commits.
        """
        scene = self._scene
        leader = scene.leader() or name
        links = scene.both_ways(leader)
        cut: Cut = [(one, other, flow) for one, other in links for flow in PEER_FLOWS]
        scene.network.flow_cuts.update(cut)
        scene.at_next(Trigger.LED, partial(self._succeed_briefly, leader, cut), within_s=0.0)
        scene.after(2 * scene.ttl_s, scene.network.flow_cuts.difference_update, cut)

    def _succeed_briefly(self, before: NodeId, cut: Cut, name: NodeId) -> None:
        scene = self._scene
        if name == before:
            return
        after_s = scene.rng.uniform(0.005, 0.1)
        scene.after(after_s, scene.crash_agent, name, 2 * scene.ttl_s, scene.ttl_s)
        scene.after(after_s, scene.network.flow_cuts.difference_update, cut)

    def _late_peers(self, name: NodeId) -> None:
        """Reorder a member's votes, appends and acknowledgements, possibly past their term."""
        scene = self._scene
        if scene.rng.random() < 0.5:
            name = scene.leader() or name
        links = [(name, each) for each in scene.names if each != name]
        if scene.rng.random() < 0.5:
            links += [(each, name) for each in scene.names if each != name]
        late = [(one, other, "raft") for one, other in links]
        lag_s = scene.ttl_s * scene.rng.uniform(0.2, 1.5)
        scene.network.lags_s.update(dict.fromkeys(late, lag_s))
        scene.after(scene.ttl_s * scene.rng.uniform(0.02, 0.5), self._connect_anew, name, late)

    def _connect_anew(self, name: NodeId, late: Cut) -> None:
        for link in late:
            self._scene.network.lags_s.pop(link, None)
        self._scene.network.forget_flows(name, ("raft",))
