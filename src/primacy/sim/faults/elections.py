"""Faults in the store's elections: slow voters, stale candidates and late messages.

A function that is passed to `at_next` runs at the next such step of the protocol, and gets the node
that took it. `crash_agent` also crashes the store's member, and its optional arguments are the
longest and the shortest time until the restart.
"""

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

    def __init__(self, context: FaultContext, damage: DiskFaults) -> None:
        self._context = context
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
        leader = self._context.leader() or name
        slow_node = self._context.rng.choice(self._context.names)
        disk = self._context.nodes[slow_node].member.disk
        disk.slowness = 50.0
        self._context.later(0.5, 2 * self._context.ttl_s, setattr, disk, "slowness", 1.0)
        self._context.at_next(Trigger.VOTED, self._crash_voter, within_s=0.0)
        self._context.crash_agent(leader)

    def _crash_voter(self, name: NodeId) -> None:
        """Crash a member that has just voted, sometimes wipe its disk, and restart it at once."""
        node = self._context.nodes[name]
        if not node.agent_process.is_running:
            return
        self._context.world.trace.sometimes("crash after a vote")
        if self._context.rng.random() < 0.3 and self._damage.may_spoil(name):
            self._context.spoiled.add(name)
            node.crash_agent()
            node.member.wipe()
        else:
            node.crash_agent()
        self._context.after(0.005 + 0.02 * self._context.rng.random(), self._context.revive, name)

    def _stale_candidate(self, name: NodeId) -> None:
        """Partition a member until the leader crashes, so it may campaign with a stale log."""
        context = self._context
        leader = context.leader() or name
        stale_node = context.other_than(leader)
        links = context.both_ways(stale_node)
        cut = [(one, other, flow) for one, other in links for flow in STORE_FLOWS]
        context.network.flow_cuts.update(cut)
        after_s = context.ttl_s * context.rng.uniform(0.3, 1.0)
        context.after(after_s, context.network.flow_cuts.difference_update, cut)
        context.after(after_s, context.crash_agent, leader, 2 * context.ttl_s, 0.5 * context.ttl_s)

    def _boastful_leader(self, name: NodeId) -> None:
        """Make a former leader return with a log that is the longest but outdated.

        The leader is partitioned from its peers but not its clients, so it appends unreplicated
        entries. It reconnects when its successor crashes after a few commits.
        """
        context = self._context
        leader = context.leader() or name
        links = context.both_ways(leader)
        cut: Cut = [(one, other, flow) for one, other in links for flow in PEER_FLOWS]
        context.network.flow_cuts.update(cut)
        context.at_next(Trigger.LED, partial(self._crash_successor, leader, cut), within_s=0.0)
        context.after(2 * context.ttl_s, context.network.flow_cuts.difference_update, cut)

    def _crash_successor(self, old_leader: NodeId, cut: Cut, name: NodeId) -> None:
        """Crash the new leader `name` after a moment, and reconnect `old_leader`."""
        context = self._context
        if name == old_leader:
            return
        after_s = context.rng.uniform(0.005, 0.1)
        context.after(after_s, context.crash_agent, name, 2 * context.ttl_s, context.ttl_s)
        context.after(after_s, context.network.flow_cuts.difference_update, cut)

    def _late_peers(self, name: NodeId) -> None:
        """Reorder a member's votes, appends and acknowledgements, possibly past their term."""
        context = self._context
        if context.rng.random() < 0.5:
            name = context.leader() or name
        links = [(name, each) for each in context.names if each != name]
        if context.rng.random() < 0.5:
            links += [(each, name) for each in context.names if each != name]
        delayed_flows = [(one, other, "raft") for one, other in links]
        lag_s = context.ttl_s * context.rng.uniform(0.2, 1.5)
        context.network.lags_s.update(dict.fromkeys(delayed_flows, lag_s))
        context.after(
            context.ttl_s * context.rng.uniform(0.02, 0.5), self._connect_anew, name, delayed_flows
        )

    def _connect_anew(self, name: NodeId, delayed_flows: Cut) -> None:
        """End the delay, so that new messages overtake those that are still on their way."""
        for link in delayed_flows:
            self._context.network.lags_s.pop(link, None)
        self._context.network.forget_flows(name, ("raft",))
