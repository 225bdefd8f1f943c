"""Chooses the faults of a simulated run, injects them and later repairs them.

Most faults hit the current primary or the store's leader. The `Chooser` records each fault, so that
the run can be replayed and shrunk. To *shrink* a run is to remove faults for as long as it still
fails.

A `Striking` is one scheduled fault, with two random streams of its own:

- `lot` draws its time, its kind and its node. Only these three results are recorded.
- `rng` supplies its further choices, as `FaultContext.rng`. Each of these draws is recorded.

The jobs of restores and upgrades also draw from streams of the world, which are not recorded.
"""

import random
from collections.abc import Callable, Mapping

from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.sim.core.choices import Chooser, Striking
from primacy.sim.faults.context import FaultContext
from primacy.sim.faults.damage import DamageFaults
from primacy.sim.faults.data_loss import DataLossFaults
from primacy.sim.faults.delays import DelayedRequests
from primacy.sim.faults.disks import DiskFaults
from primacy.sim.faults.elections import ElectionFaults
from primacy.sim.faults.forks import ForkFaults
from primacy.sim.faults.membership import MembershipFaults
from primacy.sim.faults.operator import OperatorRequests
from primacy.sim.faults.outages import Outages
from primacy.sim.faults.partial import PartialFaults
from primacy.sim.faults.partitions import Partitions
from primacy.sim.faults.restores import RestoreFaults
from primacy.sim.faults.sequences import FaultSequences
from primacy.sim.faults.statements import StatementFaults
from primacy.sim.faults.upgrades import UpgradeFaults

FAULTS: dict[str, float] = {
    "crash-host": 1.5,
    "crash-engine": 1.5,
    "crash-agent": 1.5,
    "crash-guard": 1,
    "crash-two": 1,
    "crash-leader": 2,
    "blackout": 0.5,
    "no-restart": 1,
    "pause-host": 1.5,
    "freeze": 1,
    "pause-agent": 1.5,
    "pause-engine": 1,
    "pause-guard": 1,
    "pause-router": 0.5,
    "wall-clock-jump": 0.5,
    "isolate": 1.5,
    "isolate-minority": 3,
    "cut-pair": 1,
    "cut-one-way": 1,
    "deaf": 1,
    "mute": 1,
    "store-cut": 1.5,
    "log-cut": 1,
    "late-answers": 3,
    "members-flap": 2,
    "silent-replicas": 3,
    "slow-disk": 1,
    "slow-store-disk": 1,
    "slow-applier": 1,
    "broken-applier": 2,
    "fsync-fails": 0.5,
    "store-fsync-fails": 3,
    "disk-full": 0.5,
    "store-disk-full": 0.5,
    "wipe-data": 2,
    "power": 0.5,
    "wipe-store": 1,
    "rot-store": 2,
    "laggard": 2,
    "contested-election": 6,
    "stale-candidate": 3,
    "mid-promotion": 2,
    "replica-restart": 2,
    "replica-agent": 2,
    "only-holder": 6,
    "slow-heir": 4,
    "late-adoption": 2,
    "lonely-primary": 3,
    "thaw": 2,
    "swap-in-the-dark": 2,
    "late-requests": 1,
    "swap-in-flight": 4,
    "claim-in-flight": 1.5,
    "offer-in-flight": 1.5,
    "ambush": 14,
    "switchover": 3,
}
"""The base weight of each fault. The order matters, because the seed draws factors in it."""

STORE_FAULTS: dict[str, float] = {
    "boastful-leader": 3,
    "late-peers": 4,
    "contested-election": 3,
    "stale-candidate": 2,
    "crash-leader": 2,
    "crash-agent": 2,
    "isolate-minority": 1,
    "deaf": 1,
}
"""The faults and weights for seeds that test only the store."""


class FaultInjector:
    """Injects faults at random times until `heal` is called."""

    def __init__(
        self,
        context: FaultContext,
        *,
        weights: tuple[tuple[str, float], ...],
        every_s: float,
        chooser: Chooser,
        are_disks_returned: bool,
    ) -> None:
        self._context = context
        self._chooser = chooser
        self._names = [name for name, weight in weights if weight]
        self._weights = [weight for _, weight in weights if weight]
        self._every_s = every_s
        self._is_over = not self._names
        cuts = Partitions(context)
        outages = Outages(context)
        # These disks are slow, full, failing or removed, or have a corrupt store log. The faults of
        # `damaged_disks` instead leave wrong data, which the cluster has to find and replace.
        self._disks = DiskFaults(context, are_disks_returned=are_disks_returned)
        self._requests = OperatorRequests(context)
        self._membership = MembershipFaults(context)
        self.restores = RestoreFaults(context)
        self.upgrades = UpgradeFaults(context)
        self.damaged_disks = DamageFaults(context)
        self.partial = PartialFaults(context)
        self.statements = StatementFaults(context)
        flights = DelayedRequests(context, outages)  # These delay requests that are in flight.
        sequences = FaultSequences(
            context, outages=outages, cuts=cuts, damage=self._disks, flights=flights
        )
        # By name, the function that injects each fault at a given node.
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {
            **outages.kinds,
            **cuts.kinds,
            **self._disks.kinds,
            **flights.kinds,
            **ElectionFaults(context, self._disks).kinds,
            **DataLossFaults(context, cuts=cuts, damage=self._disks, flights=flights).kinds,
            **sequences.kinds,
            **self._requests.kinds,
            **self._membership.kinds,
            **self.restores.kinds,
            **self.upgrades.kinds,
            **self.damaged_disks.kinds,
            **self.partial.kinds,
            **self.statements.kinds,
            **ForkFaults(context).kinds,
        }
        self._check_replayed()

    def start(self) -> None:
        """Schedule the next fault. Each fault calls this again when it strikes."""
        if self._is_over:
            return
        world = self._context.world
        striking = self._chooser.next_strike(world.now_s, self._every_s, self._draw_fault)
        if striking is not None:
            world.at(striking.at_s, None, self._strike, striking)

    def _check_replayed(self) -> None:
        for strike in self._chooser.replayed_strikes:
            if strike.fault not in self.kinds or strike.node not in (None, *self._context.names):
                raise Rejected(
                    f"fault {strike.number} is {strike.fault!r} on {strike.node!r}; the faults are"
                    f" {', '.join(self.kinds)}, and the nodes are {', '.join(self._context.names)}",
                    hint="Correct the choices file.",
                )

    def _draw_fault(self, rng: random.Random) -> str:
        return rng.choices(self._names, self._weights)[0]

    def heal(self) -> None:
        """Stop injecting faults, and repair the hosts, the links and the faults of `DiskFaults`.

        It also withdraws operator requests and restores the voters. The rest is left alone:

        - The jobs of `restores` and `upgrades` run to their end.
        - The faults of `partial` end on their own timers, except for a crash loop.
        - The cluster itself must repair a crash loop and the damage of `damaged_disks`.

        `run.py` waits for those jobs and repairs before the cluster counts as recovered.
        """
        context = self._context
        self._is_over = True
        context.world.note("world", "heal")
        context.calm_down()
        context.network.heal()
        for name in context.names:
            context.resume(name, context.nodes[name].processes)
        self._disks.heal()
        self._requests.heal()
        self._membership.heal()
        for name in context.names:
            context.revive(name)

    def _strike(self, striking: Striking) -> None:
        if self._is_over:
            return
        context, name = self._context, striking.fault
        node = striking.node
        if node is None:
            node = striking.node = self._draw_node(striking.lot)
        context.world.note(node, "FAULT", name)
        context.world.trace.sometimes(f"fault {name}")
        context.within(striking.rng, self.kinds[name], node)
        self.start()

    def _draw_node(self, rng: random.Random) -> NodeId:
        """Choose the primary 40% of the time, the store's leader 20%, and otherwise any node.

        Without a primary, the leader gets both shares, or 60%. Without a leader, its share goes to
        any node.
        """
        draw = rng.random()
        primary = self._context.primary()
        if draw < 0.4 and primary is not None:
            return primary
        if draw < 0.6:
            return self._context.leader() or rng.choice(self._context.names)
        return rng.choice(self._context.names)
