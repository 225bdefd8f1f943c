"""Targeted faults that each test one narrow race in failover.

They include permanent loss of a disk, a handover accepted as it is withdrawn, a missed deadline, a
full disk, and decisions based on stale state. They run in dedicated seeds (see `settings`), in
which a lost disk is not returned.

Each fault is called with the primary as `name`. A function that is passed to `at_next` or `at_once`
runs at the next such step of the protocol, and gets the node that took the step. A failure is
repaired after a random time, of which `low_s` is the least.
"""

from collections.abc import Callable, Mapping
from functools import partial

from primacy.model import NodeId
from primacy.sim.core.network import LOG_FLOWS, STORE_FLOWS
from primacy.sim.core.triggers import Trigger
from primacy.sim.faults.context import FaultContext
from primacy.sim.faults.delays import DelayedRequests
from primacy.sim.faults.disks import DiskFaults
from primacy.sim.faults.partitions import AHEAD_S, Partitions

STARTED_AFTER_S = 0.6
"""A crashed server has restarted within this time."""

STALLED = 8_000.0
"""A slowdown factor with which the applier's first step takes several seconds."""

RETURNS_AFTER_S = 2.0
"""Enough time for the recorded primary to return, which it does after a second of vacancy."""

BEHIND_S = 0.4
"""A slow applier is a few writes behind after this time."""

FRESH_S = (0.03, 0.25)
"""Delays of up to about one polling interval: an agent checks its database five times a second."""

ANSWERS_LATE_S = (0.32, 0.38)
"""Response delays within the client's timeout that make a lease timed from the response too long.
"""

ASKED_WITHIN_S = 0.02
"""The time for two store requests, not counting the added response delay between them."""

READS_LATE = (50.0, 400.0)
"""Disk slowdown factors with which a write takes a few tenths of a second."""


class DataLossFaults:
    """Targeted faults by name. They start from a healthy cluster."""

    def __init__(
        self,
        context: FaultContext,
        *,
        cuts: Partitions,
        damage: DiskFaults,
        flights: DelayedRequests,
    ) -> None:
        self._context = context
        self._flights = flights
        self._cuts = cuts
        self._damage = damage
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {
            "wiped-primary": context.when_settled(self._lose),
            "sealed-and-gone": context.when_settled(self._sealed_and_gone),
            "late-taker": context.when_settled(self._late_taker),
            "slow-record": context.when_settled(self._slow_record),
            "brief-lead": context.when_settled(self._brief_lead),
            "guard-asleep": context.when_settled(self._guard_asleep),
            "full-primary": context.when_settled(self._full_primary),
            "parted-once": context.when_settled(self._parted_once),
            "short-of-space": context.when_settled(self._short_of_space),
            "fresh-holder": context.when_settled(self._fresh_holder),
            "late-reader": context.when_settled(self._late_reader),
            "stale-offer": context.when_settled(self._stale_offer),
            "late-proof": context.when_settled(self._late_proof),
        }

    def _sealed_and_gone(self, name: NodeId) -> None:
        """Lose the primary's data, then that of the most advanced replica once it has sealed."""
        context = self._context
        holder = context.a_replica()
        if holder is None or any(
            context.nodes[each].engine.files.is_absent for each in context.data
        ):
            return
        others = [each for each in context.replicas() if each != holder]
        self._cuts.receive_nothing(others, of=name)
        context.at_next(Trigger.SEALED, partial(self._lose_once_sealed, holder), within_s=0.0)
        context.after(AHEAD_S, self._lose, name)

    def _lose_once_sealed(self, holder: NodeId, name: NodeId) -> None:
        """Wipe `holder` if it is the node that has just sealed, and otherwise wait for the next."""
        if name == holder:
            self._lose(holder)
        else:
            again = partial(self._lose_once_sealed, holder)
            self._context.at_next(Trigger.SEALED, again, within_s=0.0)

    def _lose(self, name: NodeId) -> None:
        """Wipe a node's data unless it is the last copy, which can happen with `acks = 0`."""
        context = self._context
        left = [each for each in context.data if not context.nodes[each].engine.files.is_absent]
        if len(left) > 1:
            self._damage.wipe_data(name)

    def _late_taker(self, name: NodeId) -> None:
        """Pause a handover's target until the offer times out, and partition the primary from the
        store just before it can withdraw the offer.
        """
        context = self._context
        target = self._context.a_replica()
        if target is not None:
            context.at_next(Trigger.OFFERED, partial(self._take_late, name), within_s=0.0)
            context.ask_switchover(target)

    def _take_late(self, primary: NodeId, name: NodeId) -> None:
        """Pause the target `name` past the offer's timeout, and cut the primary off just before."""
        context, offer_s = self._context, self._context.offer_s
        agent = context.nodes[name].agent_process
        context.pause(name, [agent], offer_s + 0.6 * context.ttl_s, low_s=offer_s + 0.1)
        links = context.both_ways(primary)
        context.after(
            offer_s - 0.1, partial(context.cut_flows, links, STORE_FLOWS, low_s=context.ttl_s)
        )

    def _slow_record(self, name: NodeId) -> None:
        """Disconnect all replicas until the primary may degrade.

        Its agent is paused after each change of the durability record, so that its database keeps
        running under the previous one.
        """
        context = self._context
        context.at_next(Trigger.RECORDED, partial(self._stand_still, 3), within_s=0.0)
        context.cut_flows(context.both_ways(name), LOG_FLOWS, low_s=3.5, high_s=4.0)

    def _stand_still(self, times_left: int, name: NodeId) -> None:
        """Pause the agent briefly, and do so again at the next `times_left` durability records."""
        context = self._context
        if times_left:
            again = partial(self._stand_still, times_left - 1)
            context.at_next(Trigger.RECORDED, again, within_s=0.0)
        context.pause(name, [context.nodes[name].agent_process], 0.5, low_s=0.3)

    def _brief_lead(self, name: NodeId) -> None:
        """Crash the next primary just after its epoch row, so that the old primary returns.

        The crashed node restarts as a replica, which may truncate more than that row. It receives
        nothing before the old primary fails again, and must then seal.
        """
        self._context.at_next(Trigger.ROW, partial(self._end_lead, name), within_s=0.0)
        self._context.crash_engine(name)

    def _end_lead(self, old: NodeId, name: NodeId) -> None:
        """Crash the new primary `name`, and later the old one, which has returned by then."""
        if name == old:
            return
        context = self._context
        again_s = self._context.ttl_s + RETURNS_AFTER_S
        context.crash_host(name, again_s + 1.0, again_s)
        context.cut_flows(
            context.both_ways(old), LOG_FLOWS, low_s=again_s + 3.0, high_s=again_s + 4.0
        )
        context.after(again_s + 2.5, context.crash_host, old, 6 * context.ttl_s)

    def _guard_asleep(self, name: NodeId) -> None:
        """Pause the primary's agent and guard, so that its database runs past the deadline."""
        node = self._context.nodes[name]
        asleep = [node.agent_process, node.guard_process]
        self._context.pause(name, asleep, 3 * self._context.ttl_s, low_s=1.5 * self._context.ttl_s)

    def _full_primary(self, name: NodeId) -> None:
        """Fill the primary's disk, and pause its agent as soon as it has stepped down."""
        context = self._context
        disk = self._context.nodes[name].engine.disk
        disk.is_full = True
        context.after(context.ttl_s, disk.make_space)
        asleep = [context.nodes[name].agent_process]
        context.at_next(
            Trigger.VACANT, lambda _: context.pause(name, asleep, low_s=context.ttl_s), within_s=0.0
        )

    def _parted_once(self, name: NodeId) -> None:
        """Restart a node whose log once diverged while only it has the newest writes.

        The primary crashes with unreplicated writes, which its restart truncates. It then becomes
        the only replica to receive the next primary's writes, and applies none. Its server restarts
        once more, and the next primary's host crashes.
        """
        context = self._context
        self._cuts.receive_nothing(context.replicas(), of=name)
        context.nodes[name].engine.slowness = STALLED
        context.at_next(Trigger.COUNTED, partial(self._count_alone, name), within_s=0.0)
        context.after(0.5 * AHEAD_S, context.crash_engine, name)

    def _count_alone(self, old: NodeId, name: NodeId) -> None:
        """Once the old primary acknowledges for its successor, make it the only one to receive."""
        context = self._context
        primary = self._context.primary()
        if name != old or primary is None or primary == old:
            context.at_next(Trigger.COUNTED, partial(self._count_alone, old), within_s=0.0)
            return
        self._cuts.receive_nothing([each for each in context.replicas() if each != old], of=primary)
        context.after(AHEAD_S, context.crash_engine, old)
        links = context.both_ways(primary)
        context.after(AHEAD_S, partial(context.cut_flows, links, LOG_FLOWS, low_s=context.ttl_s))
        context.after(AHEAD_S + STARTED_AFTER_S, context.crash_host, primary, 6 * context.ttl_s)

    def _fresh_holder(self, name: NodeId) -> None:
        """Crash the primary's server while only one replica has the latest writes.

        That replica may have applied less than the others. The primary record is released at once,
        before the replica's position is polled again.
        """
        context = self._context
        holder = self._context.a_replica()
        if holder is None:
            return
        if context.rng.random() < 0.6:
            self._damage.slow_applier(holder)
        context.after(BEHIND_S, self._receive_alone, name, holder)

    def _receive_alone(self, name: NodeId, holder: NodeId) -> None:
        context = self._context
        self._cuts.receive_nothing([each for each in context.replicas() if each != holder], of=name)
        context.after(context.rng.uniform(*FRESH_S), context.crash_engine, name)

    def _late_reader(self, name: NodeId) -> None:
        """Briefly drop a replica from the sync set while its store member has a slow disk.

        It learns of the change late, and meanwhile acts on the previous durability record.
        """
        context = self._context
        replicas = [each for each in context.replicas() if each != context.leader()]
        if not replicas:
            return
        replica = context.rng.choice(replicas)
        disk = context.nodes[replica].member.disk
        disk.slowness = context.rng.uniform(*READS_LATE)
        context.after(3.0, setattr, disk, "slowness", 1.0)
        if context.rng.random() < 0.5:
            engine = context.nodes[replica].engine
            engine.cannot_start = "another process holds its files"
            context.after(context.rng.uniform(0.2, 0.8), setattr, engine, "cannot_start", None)
            context.crash_engine(replica)
            return
        links: list[tuple[str, str]] = [(name, replica), (replica, name)]
        context.cut_flows(links, LOG_FLOWS, low_s=1.5, high_s=2.2)

    def _stale_offer(self, name: NodeId) -> None:
        """Delay a handover offer to a lagging replica until the primary has abandoned it."""
        context = self._context
        target = self._context.a_replica()
        if target is None:
            return
        link = (name, target, "log")
        context.network.lags_s[link] = context.rng.uniform(0.1, 0.4)
        context.after(2 * context.ttl_s, self._cuts.end_lag, link)
        context.at_once(Trigger.OFFER_SENT, self._flights.outlive)
        context.ask_switchover(target)

    def _late_proof(self, name: NodeId) -> None:
        """Restart the primary's agent with slow store responses, and drop its requests once it has
        asked whether its lease is still valid.
        """
        self._context.at_once(Trigger.RECORDED, self._answer_late)
        self._context.crash_agent(name, 0.3 * self._context.ttl_s)

    def _answer_late(self, name: NodeId) -> None:
        """Delay responses from the agent's rewrite of the record on. Its lease check is next."""
        context = self._context
        lag_s = context.rng.uniform(*ANSWERS_LATE_S)
        others = [each for each in context.names if each != name]
        for each in others:
            context.network.lags_s[each, name, "store"] = lag_s
            context.after(2 * context.ttl_s, self._cuts.end_lag, (each, name, "store"))
        links: list[tuple[str, str]] = [(name, each) for each in others]
        silence = partial(context.cut_flows, links, STORE_FLOWS, low_s=2 * context.ttl_s)
        context.after(lag_s + ASKED_WITHIN_S, silence)

    def _short_of_space(self, name: NodeId) -> None:
        """Fill a replica's disk for about as long as it takes to leave the sync set."""
        del name
        replica = self._context.a_replica()
        if replica is not None:
            disk = self._context.nodes[replica].engine.disk
            disk.is_full = True
            self._context.after(self._context.rng.uniform(1.0, 3.0), disk.make_space)
