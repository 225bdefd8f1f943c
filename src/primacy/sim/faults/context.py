"""What faults have in common: access to the nodes, basic failures, and scheduling of repairs.

Each fault has its own random stream, which its delayed steps (`after`, `later`, `at_next`) also
use. Adding or removing a fault therefore does not change the draws of the others.

A fault is a function of the node that was drawn for it. It can wait for a *trigger*, which is a
step of the protocol such as a claim. The basic failures of hosts, agents and links schedule their
own repair, after a random time between `low_s` and `longest_s` or `high_s`.
"""

import random
from collections.abc import Callable, Coroutine, Mapping

from primacy.clock import Clock
from primacy.coordination.api import Op, Store
from primacy.model import NodeId
from primacy.sim.checks.ledger import Ledger
from primacy.sim.core.network import Network
from primacy.sim.core.triggers import Trigger, Triggers
from primacy.sim.core.world import Process, World
from primacy.sim.node import Node

Action = Callable[..., None]
Client = Callable[[Store, Clock], Coroutine[None, None, None]]

SETTLED_TRIES = 64
"""Enough attempts for eight lease TTLs."""


class FaultContext:
    """The cluster as faults see it. `rng` is the random stream of the running fault."""

    def __init__(  # noqa: PLR0913  # One argument per dependency.
        self,
        world: World,
        network: Network,
        nodes: Mapping[NodeId, Node],
        *,
        ttl_s: float,
        timeout_s: float,
        offer_s: float,
        primary: Callable[[], NodeId | None],
        ask_switchover: Callable[[NodeId | None], None],
        write: Callable[[Op], None],
        spawn: Callable[[Client], None],
        moments: Triggers,
        ledger: Ledger,
    ) -> None:
        self.world = world
        self.network = network
        self.nodes = nodes
        self.names = sorted(nodes)
        # The names of the nodes that have a database.
        self.data = [name for name in self.names if nodes[name].has_data]
        self.ttl_s = ttl_s
        self.timeout_s = timeout_s
        """The request timeout of a store client."""
        self.offer_s = offer_s
        """How long a primary waits for the target of a handover."""
        self.primary = primary
        self.ask_switchover = ask_switchover
        self.write = write
        """Queues a store write. The writes run in order, and each is retried until it succeeds."""
        self.spawn = spawn
        """Runs a coroutine on the clients' host, with a store client of its own."""
        self.ledger = ledger
        self.rng: random.Random = world.stream("faults")
        self.spoiled: set[NodeId] = set()
        """The voters that have lost or will lose their store disk, always a minority."""
        self._moments = moments
        self._is_calm = False

    # ---- scheduling

    def within(self, lot: random.Random, action: Action, *arguments: object) -> None:
        """Run `action` with `lot`, a fault's own random stream, as `rng`."""
        outer, self.rng = self.rng, lot
        try:
            action(*arguments)
        finally:
            self.rng = outer

    def after(self, delay_s: float, action: Action, *arguments: object) -> None:
        self.world.after(delay_s, None, self.within, self.rng, action, *arguments)

    def later(self, low_s: float, high_s: float, action: Action, *arguments: object) -> None:
        """Schedule `action` after a random delay that is biased towards `low_s`."""
        share = self.rng.random() ** 2
        self.after(low_s + (high_s - low_s) * share, action, *arguments)

    def at_next(
        self, moment: Trigger, action: Callable[[NodeId], None], *, within_s: float
    ) -> None:
        """Run `action` within `within_s` of the next trigger. With 0, no time passes between."""
        fault_rng = self.rng

        def on_trigger(node: NodeId) -> None:
            self.world.trace.sometimes(f"struck when {moment.value}")
            delay_s = within_s * fault_rng.random() ** 2
            self.world.after(delay_s, None, self.within, fault_rng, action, node)

        self._moments.at_next(moment, on_trigger)

    def at_once(self, moment: Trigger, action: Callable[[NodeId], None]) -> None:
        """Run `action` inside the step that fires the trigger, to affect what that step sends.

        `action` must not kill a process.
        """
        fault_rng = self.rng

        def on_trigger(node: NodeId) -> None:
            self.world.trace.sometimes(f"struck when {moment.value}")
            self.within(fault_rng, action, node)

        self._moments.at_next(moment, on_trigger)

    def when_settled(self, action: Callable[[NodeId], None]) -> Callable[[NodeId], None]:
        """Wrap `action` to run on the primary once it accepts writes with a full sync set.

        A fault in a cluster that is already down tests little. Gives up after `SETTLED_TRIES`.
        """

        def strike(name: NodeId, tries_left: int = SETTLED_TRIES) -> None:
            if self._is_calm:
                return
            primary = self.primary()
            if primary is not None and self.ledger.is_settled(primary):
                self.world.trace.sometimes("struck a settled cluster")
                action(primary)
            elif tries_left:
                self.after(self.ttl_s / 8, strike, name, tries_left - 1)

        return strike

    def calm_down(self) -> None:
        """Cancel the faults that are waiting for a trigger or for a settled cluster."""
        self._is_calm = True
        self._moments.clear()

    # ---- choosing nodes

    def leader(self) -> NodeId | None:
        """Return the first node that believes itself to be the store's leader, or None."""
        for name in self.names:
            member = self.nodes[name].member.member
            if member is not None and member.is_ready_leader:
                return name
        return None

    def replicas(self) -> list[NodeId]:
        return [name for name in self.data if name != self.primary()]

    def a_replica(self) -> NodeId | None:
        replicas = self.replicas()
        return self.rng.choice(replicas) if self.primary() and replicas else None

    def other_than(self, name: NodeId) -> NodeId:
        return self.rng.choice([each for each in self.names if each != name])

    # ---- basic failures

    def crash_host(self, name: NodeId, longest_s: float | None = None, low_s: float = 0.02) -> None:
        """Cut a host's power, and boot it again after `low_s` to `longest_s` seconds."""
        node = self.nodes[name]
        if node.is_up:
            node.crash()
            self.later(low_s, longest_s or 4 * self.ttl_s, self.revive, name)

    def crash_agent(
        self, name: NodeId, longest_s: float | None = None, low_s: float = 0.02
    ) -> None:
        node = self.nodes[name]
        if node.agent_process.is_up:
            node.crash_agent()
            self.later(low_s, longest_s or 2 * self.ttl_s, self.revive, name)

    def crash_engine(self, name: NodeId) -> None:
        self.nodes[name].engine.crash()

    def crash_guard(self, name: NodeId) -> None:
        if self.nodes[name].guard_process.is_up:
            self.nodes[name].guard.crash()

    def revive(self, name: NodeId) -> None:
        """Boot the host if it is down, or else start its agent if that is down."""
        node = self.nodes[name]
        if not node.is_up:
            self.world.note(name, "boot")
            node.boot()
        elif not node.agent_process.is_up:
            self.world.note(name, "agent-boot")
            node.start_agent()

    def pause(
        self,
        name: NodeId,
        processes: list[Process],
        longest_s: float | None = None,
        *,
        low_s: float = 0.05,
    ) -> None:
        """Pause processes like SIGSTOP, and resume them after `low_s` to `longest_s` seconds."""
        # A process that is restarted meanwhile has another generation, and is not resumed.
        generations = [(each, each.generation) for each in processes if each.is_running]
        for each, _ in generations:
            self.world.pause(each)
        begun_s = self.world.now_s

        def resume() -> None:
            if self.world.now_s - begun_s > self.ttl_s:
                self.world.trace.sometimes("pause past the ttl")
            self.resume(
                name, [each for each, generation in generations if each.generation == generation]
            )

        self.later(low_s, longest_s or 3 * self.ttl_s, resume)

    def resume(self, name: NodeId, processes: list[Process]) -> None:
        """Resume processes in a random order, as a real scheduler might."""
        order = list(processes)
        self.rng.shuffle(order)
        for each in order:
            self.world.resume(each)
        self.world.note(name, "resume")

    def cut(self, links: list[tuple[str, str]], longest_s: float | None = None) -> None:
        """Block all messages on these links, given as (source, target), for a random time."""
        self.network.cuts.update(links)
        self.later(0.05, longest_s or 4 * self.ttl_s, self.network.cuts.difference_update, links)

    def cut_flows(
        self,
        links: list[tuple[str, str]],
        flows: tuple[str, ...],
        *,
        low_s: float = 0.05,
        high_s: float | None = None,
    ) -> None:
        """Temporarily block only these flows, as a firewall rule or a failed interface would.

        A *flow* is one kind of traffic on a link, such as "log" or "raft".
        """
        blocked_flows = [(source, target, flow) for source, target in links for flow in flows]
        self.network.flow_cuts.update(blocked_flows)
        undo = self.network.flow_cuts.difference_update
        self.later(low_s, high_s or 4 * self.ttl_s, undo, blocked_flows)

    def both_ways(self, name: NodeId) -> list[tuple[str, str]]:
        """Return all links from and to a node, as (source, target)."""
        others = [each for each in self.names if each != name]
        links: list[tuple[str, str]] = [(name, each) for each in others]
        return links + [(each, name) for each in others]
