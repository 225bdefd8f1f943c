"""Sequences of faults timed to protocol steps that random timing rarely hits.

A fault that is wrapped in `when_settled` is called with the primary as `name`. A function that is
passed to `at_next` runs at the next such step of the protocol, and gets the node that took it. A
crash or a pause ends by itself, and its optional numbers are the longest and the shortest duration.

A `Trigger` is such a step: `CLAIMED` when a node has claimed an epoch, `MARKED` when the primary
has written a marker row, and `RECORDED` when it has stored a durability record. A *flow* is one
kind of traffic between two nodes, and `LOG_FLOWS` are those of replication. `AHEAD_S` is the time
for which a primary goes on writing while some replicas receive nothing.
"""

from collections.abc import Callable, Mapping
from functools import partial

from primacy.model import NodeId
from primacy.sim.core.network import LOG_FLOWS
from primacy.sim.core.triggers import SENT, Trigger
from primacy.sim.faults.context import FaultContext
from primacy.sim.faults.delays import DelayedRequests
from primacy.sim.faults.disks import DiskFaults
from primacy.sim.faults.outages import Outages
from primacy.sim.faults.partitions import AHEAD_S, Partitions

AT_ONCE_S = 0.06
"""The duration of one or two protocol steps."""

FREEZE_TTLS = 4.0


class FaultSequences:
    """The fault sequences, by name."""

    def __init__(
        self,
        context: FaultContext,
        *,
        outages: Outages,
        cuts: Partitions,
        damage: DiskFaults,
        flights: DelayedRequests,
    ) -> None:
        self._context = context
        self._outages = outages
        self._cuts = cuts
        self._flights = flights
        self._damage = damage
        self._actions: list[Callable[[NodeId], None]] = [
            context.crash_host,
            context.crash_agent,
            context.crash_engine,
            context.crash_guard,
            cuts.isolate,
            cuts.store_cut,
            cuts.log_cut,
            cuts.deaf,
            cuts.mute,
            damage.wipe_data,
            damage.slow_disk,
            flights.late_requests,
            self._restart_agent,
            self._pause_host,
            self._pause_agent,
            self._pause_engine,
            self._pause_guard,
            self._crash_leader,
        ]
        """The single faults from which `_ambush` chooses."""
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {
            "laggard": context.when_settled(self._laggard),
            "mid-promotion": context.when_settled(self._mid_promotion),
            "replica-restart": context.when_settled(self._replica_restart),
            "replica-agent": context.when_settled(self._replica_agent),
            "only-holder": context.when_settled(self._only_holder),
            "slow-heir": context.when_settled(self._slow_heir),
            "late-adoption": context.when_settled(self._late_adoption),
            "lonely-primary": context.when_settled(self._lonely_primary),
            "thaw": context.when_settled(self._thaw),
            "swap-in-the-dark": context.when_settled(self._swap_in_the_dark),
            "ambush": self._ambush,
            "switchover": self._switchover,
        }

    def _laggard(self, name: NodeId) -> None:
        """Pause a replica's server, and crash the primary's host most of a lease TTL later."""
        primary = self._context.primary()
        replicas = [each for each in self._context.data if each not in (primary, name)]
        if primary is None or not replicas:
            return
        replica = self._context.rng.choice(replicas)
        self._context.pause(replica, [self._context.nodes[replica].engine_process])
        self._context.after(0.7 * self._context.ttl_s, self._context.crash_host, primary)

    def _mid_promotion(self, name: NodeId) -> None:
        """Crash the primary's host, then its successor's between claim and enabling writes."""
        self._context.at_next(Trigger.CLAIMED, self._context.crash_host, within_s=0.4)
        self._context.crash_host(self._context.primary() or name)

    def _replica_restart(self, name: NodeId) -> None:
        """Crash a replica that has an unapplied relay log, then the primary's host."""
        replica = self._context.a_replica()
        if replica is None:
            return
        self._damage.slow_applier(replica)
        ttl_s = self._context.ttl_s
        self._context.after(0.3 * ttl_s, self._context.crash_engine, replica)
        after_s = 0.3 * ttl_s + self._context.rng.uniform(0.0, 1.0)
        self._context.after(after_s, self._context.crash_host, self._context.primary() or name)

    def _replica_agent(self, name: NodeId) -> None:
        """Kill a replica's agent while its database acknowledges, then the primary's host."""
        replica = self._context.a_replica()
        if replica is not None:
            self._context.crash_agent(replica, 3 * self._context.ttl_s)
            self._context.later(
                0.05, self._context.ttl_s, self._context.crash_host, self._context.primary() or name
            )

    def _only_holder(self, name: NodeId) -> None:
        """Fail the primary's host together with the only replica that has the newest writes."""
        del name
        context = self._context
        primary = context.primary()
        holder = context.a_replica()
        if primary is None or holder is None:
            return
        others = [each for each in context.replicas() if each != holder]
        self._cuts.receive_nothing(others, of=primary)
        actions: list[Callable[[NodeId], None]] = [
            self._damage.wipe_data,
            self._crash_agent_for_long,
            self._crash_host_for_long,
            self._crash_with_unapplied,
            self._pause_host,
            self._pause_engine,
        ]
        self._damage.slow_applier(holder)
        context.after(AHEAD_S, context.rng.choice(actions), holder)
        context.after(AHEAD_S, context.crash_host, primary)

    def _crash_agent_for_long(self, name: NodeId) -> None:
        self._context.crash_agent(name, 3 * self._context.ttl_s)

    def _crash_host_for_long(self, name: NodeId) -> None:
        self._context.crash_host(name, 6 * self._context.ttl_s)

    def _crash_with_unapplied(self, name: NodeId) -> None:
        """Crash the server while some writes are only in its relay log."""
        self._context.crash_engine(name)

    def _slow_heir(self, name: NodeId) -> None:
        """Make the next sync set depend on replicas with slow disks.

        The one fast replica either fails or is promoted. When the new durability record is stored,
        the primary and the slow replicas crash, which loses whatever they had not synced.
        """
        context = self._context
        quick = self._context.a_replica()
        heirs = [each for each in context.replicas() if each != quick]
        if quick is None or not heirs:
            return
        for each in heirs:
            self._damage.slow_data_disk(each)
        if context.rng.random() < 0.5:
            self._outages.no_restart(quick, low_s=2.0 * context.ttl_s)
            context.at_next(Trigger.RECORDED, partial(self._die_with, heirs), within_s=AT_ONCE_S)
        else:
            self._cuts.receive_nothing(heirs, of=name)
            context.after(AHEAD_S, self._lead_and_die, name, heirs)

    def _lead_and_die(self, name: NodeId, heirs: list[NodeId]) -> None:
        """Crash the primary, and then its successor and the slow replicas at the next record."""
        context = self._context
        context.at_next(Trigger.RECORDED, partial(self._die_with, heirs), within_s=AT_ONCE_S)
        context.crash_host(name, 6 * context.ttl_s)

    def _die_with(self, heirs: list[NodeId], name: NodeId) -> None:
        """Crash the host of the primary `name` together with the servers of the slow replicas."""
        self._crash_host_for_long(name)
        for each in heirs:
            self._context.crash_engine(each)

    def _late_adoption(self, name: NodeId) -> None:
        """Stop the primary's agent for most of its lease, and disrupt it again on its return."""
        context, ttl_s = self._context, self._context.ttl_s
        action = context.rng.choice([self._cuts.store_cut, self._cuts.mute, self._pause_agent])
        context.at_next(Trigger.RECORDED, action, within_s=AT_ONCE_S)
        context.crash_agent(name, 0.9 * ttl_s, 0.4 * ttl_s)

    def _lonely_primary(self, name: NodeId) -> None:
        """Let the primary's lease expire while commits wait, and have the same node re-elected.

        Its agent is paused or killed, and the replicas can neither acknowledge nor take over.
        """
        context, ttl_s = self._context, self._context.ttl_s
        if context.rng.random() < 0.5:
            for each in context.replicas():
                self._outages.no_restart(each, low_s=3.5 * ttl_s)
            context.after(0.2, context.crash_agent, name, 2.0 * ttl_s, 1.2 * ttl_s)
            return
        context.cut_flows(context.both_ways(name), LOG_FLOWS, low_s=1.5 * ttl_s)
        for each in context.replicas():
            agent = context.nodes[each].agent_process
            context.pause(each, [agent], 5 * ttl_s, low_s=3 * ttl_s)
        agent = context.nodes[name].agent_process
        context.pause(name, [agent], 2.0 * ttl_s, low_s=1.2 * ttl_s)

    def _thaw(self, name: NodeId) -> None:
        """Pause the primary's host, possibly past a failover, while a replica's agent is down.

        That replica's database still follows the old primary when it resumes.
        """
        primary = self._context.primary() or name
        replica = self._context.a_replica()
        if replica is not None:
            self._context.crash_agent(replica, FREEZE_TTLS * self._context.ttl_s)
        longest_s = FREEZE_TTLS * self._context.ttl_s
        self._context.pause(primary, self._context.nodes[primary].processes, longest_s)

    def _swap_in_the_dark(self, name: NodeId) -> None:
        """Swap the durability record while the primary gets no responses from the store.

        The removed replica reconnects meanwhile, and does not know of the swap either.
        """
        primary = self._context.primary()
        replica = self._context.a_replica()
        if primary is None or replica is None:
            return
        del name
        context = self._context
        context.at_next(Trigger.MARKED, self._go_dark, within_s=AT_ONCE_S)
        agent = context.nodes[replica].agent_process
        context.pause(replica, [agent], 4 * context.ttl_s, low_s=2 * context.ttl_s)
        links: list[tuple[str, str]] = [(primary, replica), (replica, primary)]
        self._context.cut_flows(links, LOG_FLOWS, low_s=1.0, high_s=2.0)

    def _go_dark(self, name: NodeId) -> None:
        """Drop the store traffic to a node but not from it, and restore all replication."""
        links: list[tuple[str, str]] = [
            (each, name) for each in self._context.names if each != name
        ]
        self._context.cut_flows(links, ("store", "raft", "watch"), high_s=2 * self._context.ttl_s)
        self._context.network.flow_cuts.difference_update(
            {cut for cut in self._context.network.flow_cuts if cut[2] in LOG_FLOWS}
        )

    def _ambush(self, name: NodeId) -> None:
        """Inject a random fault at a random trigger.

        Sometimes a second fault follows, on any node, or the triggering request is delayed.
        """
        del name
        context = self._context
        moment = context.rng.choice(list(Trigger))
        if moment in SENT and context.rng.random() < 0.5:
            context.at_once(moment, self._flights.late_requests)
        context.at_next(moment, context.rng.choice(self._actions), within_s=AT_ONCE_S)
        if context.rng.random() < 0.4:
            action = context.rng.choice(self._actions)
            context.at_next(moment, partial(self._on_some_node, action), within_s=context.ttl_s)

    def _on_some_node(self, action: Callable[[NodeId], None], name: NodeId) -> None:
        """Apply a fault to `name`, the primary, a replica or the store's leader, at random."""
        context = self._context
        others = [context.primary(), context.a_replica(), context.leader()]
        action(context.rng.choice([name, *(each for each in others if each is not None)]))

    def _restart_agent(self, name: NodeId) -> None:
        """Crash the agent and restart it quickly."""
        self._context.crash_agent(name, 0.3 * self._context.ttl_s)

    def _pause_guard(self, name: NodeId) -> None:
        self._context.pause(name, [self._context.nodes[name].guard_process])

    def _pause_host(self, name: NodeId) -> None:
        self._context.pause(name, self._context.nodes[name].processes)

    def _pause_engine(self, name: NodeId) -> None:
        self._context.pause(name, [self._context.nodes[name].engine_process])

    def _pause_agent(self, name: NodeId) -> None:
        self._context.pause(name, [self._context.nodes[name].agent_process])

    def _crash_leader(self, name: NodeId) -> None:
        self._context.crash_agent(self._context.leader() or name)

    def _switchover(self, name: NodeId) -> None:
        """Request a switchover to any eligible node, or to a chosen replica that may lag."""
        del name
        context = self._context
        primary = context.primary()
        target = context.a_replica()
        if primary is None or target is None or context.rng.random() < 0.4:
            context.ask_switchover(None)
            return
        if context.rng.random() < 0.6:
            link = (primary, target, "log")
            context.network.lags_s[link] = context.rng.uniform(0.05, 0.4)
            context.after(2 * context.ttl_s, self._cuts.end_lag, link)
        context.ask_switchover(target)
