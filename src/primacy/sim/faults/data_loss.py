"""Targeted faults that each test one narrow race in failover.

They include permanent loss of a disk, a handover accepted as it is withdrawn, a missed deadline, a
full disk, and decisions based on stale state. They run in dedicated seeds (see `settings`), in
which a lost disk is not returned.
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
        self, scene: FaultContext, *, cuts: Partitions, damage: DiskFaults, flights: DelayedRequests
    ) -> None:
        self._scene = scene
        self._flights = flights
        self._cuts = cuts
        self._damage = damage
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {
            "wiped-primary": scene.when_settled(self._lose),
            "sealed-and-gone": scene.when_settled(self._sealed_and_gone),
            "late-taker": scene.when_settled(self._late_taker),
            "slow-record": scene.when_settled(self._slow_record),
            "brief-lead": scene.when_settled(self._brief_lead),
            "guard-asleep": scene.when_settled(self._guard_asleep),
            "full-primary": scene.when_settled(self._full_primary),
            "parted-once": scene.when_settled(self._parted_once),
            "short-of-space": scene.when_settled(self._short_of_space),
            "fresh-holder": scene.when_settled(self._fresh_holder),
            "late-reader": scene.when_settled(self._late_reader),
            "stale-offer": scene.when_settled(self._stale_offer),
            "late-proof": scene.when_settled(self._late_proof),
        }

    def _sealed_and_gone(self, name: NodeId) -> None:
        """Lose the primary's data, then that of the most advanced replica once it has sealed."""
        scene = self._scene
        holder = scene.a_replica()
        if holder is None or any(scene.nodes[each].engine.files.is_absent for each in scene.data):
            return
        others = [each for each in scene.replicas() if each != holder]
        self._cuts.receive_nothing(others, of=name)
        scene.at_next(Trigger.SEALED, partial(self._lose_once_sealed, holder), within_s=0.0)
        scene.after(AHEAD_S, self._lose, name)

    def _lose_once_sealed(self, holder: NodeId, name: NodeId) -> None:
        if name == holder:
            self._lose(holder)
        else:
            again = partial(self._lose_once_sealed, holder)
            self._scene.at_next(Trigger.SEALED, again, within_s=0.0)

    def _lose(self, name: NodeId) -> None:
        """Wipe a node's data unless it is the last copy, which can happen with `acks = 0`."""
        scene = self._scene
        left = [each for each in scene.data if not scene.nodes[each].engine.files.is_absent]
        if len(left) > 1:
            self._damage.wipe_data(name)

    def _late_taker(self, name: NodeId) -> None:
        """Pause a handover's target until the offer times out, and partition the primary from the
        store just before it can withdraw the offer.
        """
        scene, target = self._scene, self._scene.a_replica()
        if target is not None:
            scene.at_next(Trigger.OFFERED, partial(self._take_late, name), within_s=0.0)
            scene.ask_switchover(target)

    def _take_late(self, primary: NodeId, name: NodeId) -> None:
        scene, offer_s = self._scene, self._scene.offer_s
        agent = scene.nodes[name].agent_process
        scene.pause(name, [agent], offer_s + 0.6 * scene.ttl_s, low_s=offer_s + 0.1)
        links = scene.both_ways(primary)
        scene.after(offer_s - 0.1, partial(scene.cut_flows, links, STORE_FLOWS, low_s=scene.ttl_s))

    def _slow_record(self, name: NodeId) -> None:
        """Disconnect all replicas until the primary may degrade.

        Its agent is paused after each change of the durability record, so that its database keeps
        running under the previous one.
        """
        scene = self._scene
        scene.at_next(Trigger.RECORDED, partial(self._stand_still, 3), within_s=0.0)
        scene.cut_flows(scene.both_ways(name), LOG_FLOWS, low_s=3.5, high_s=4.0)

    def _stand_still(self, times_left: int, name: NodeId) -> None:
        scene = self._scene
        if times_left:
            again = partial(self._stand_still, times_left - 1)
            scene.at_next(Trigger.RECORDED, again, within_s=0.0)
        scene.pause(name, [scene.nodes[name].agent_process], 0.5, low_s=0.3)

    def _brief_lead(self, name: NodeId) -> None:
        """Crash the next primary just after its epoch row, so that the old primary returns.

        The crashed node restarts as a replica, which may truncate more than that row. It receives
        nothing before the old primary fails again, and must then seal.
        """
        self._scene.at_next(Trigger.ROW, partial(self._end_lead, name), within_s=0.0)
        self._scene.crash_engine(name)

    def _end_lead(self, old: NodeId, name: NodeId) -> None:
        if name == old:
            return
        scene, again_s = self._scene, self._scene.ttl_s + RETURNS_AFTER_S
        scene.crash_host(name, again_s + 1.0, again_s)
        scene.cut_flows(scene.both_ways(old), LOG_FLOWS, low_s=again_s + 3.0, high_s=again_s + 4.0)
        scene.after(again_s + 2.5, scene.crash_host, old, 6 * scene.ttl_s)

    def _guard_asleep(self, name: NodeId) -> None:
        """Pause the primary's agent and guard, so that its database runs past the deadline."""
        node = self._scene.nodes[name]
        asleep = [node.agent_process, node.guard_process]
        self._scene.pause(name, asleep, 3 * self._scene.ttl_s, low_s=1.5 * self._scene.ttl_s)

    def _full_primary(self, name: NodeId) -> None:
        """Fill the primary's disk, and pause its agent as soon as it has stepped down."""
        scene, disk = self._scene, self._scene.nodes[name].engine.disk
        disk.is_full = True
        scene.after(scene.ttl_s, disk.make_space)
        asleep = [scene.nodes[name].agent_process]
        scene.at_next(
            Trigger.VACANT, lambda _: scene.pause(name, asleep, low_s=scene.ttl_s), within_s=0.0
        )

    def _parted_once(self, name: NodeId) -> None:
        """Restart a node whose log once diverged while only it has the newest writes.

        The primary crashes with unreplicated writes, which its restart truncates. It then becomes
        the only replica to receive the next primary's writes, and applies none. Its server restarts
        once more, and the next primary's host crashes.
        """
        scene = self._scene
        self._cuts.receive_nothing(scene.replicas(), of=name)
        scene.nodes[name].engine.slowness = STALLED
        scene.at_next(Trigger.COUNTED, partial(self._count_alone, name), within_s=0.0)
        scene.after(0.5 * AHEAD_S, scene.crash_engine, name)

    def _count_alone(self, old: NodeId, name: NodeId) -> None:
        scene, primary = self._scene, self._scene.primary()
        if name != old or primary is None or primary == old:
            scene.at_next(Trigger.COUNTED, partial(self._count_alone, old), within_s=0.0)
            return
        self._cuts.receive_nothing([each for each in scene.replicas() if each != old], of=primary)
        scene.after(AHEAD_S, scene.crash_engine, old)
        links = scene.both_ways(primary)
        scene.after(AHEAD_S, partial(scene.cut_flows, links, LOG_FLOWS, low_s=scene.ttl_s))
        scene.after(AHEAD_S + STARTED_AFTER_S, scene.crash_host, primary, 6 * scene.ttl_s)

    def _fresh_holder(self, name: NodeId) -> None:
        """Crash the primary's server while only one replica has the latest writes.

        That replica may have applied less than the others. The primary record is released at once,
        before the replica's position is polled again.
        """
        scene, holder = self._scene, self._scene.a_replica()
        if holder is None:
            return
        if scene.rng.random() < 0.6:
            self._damage.slow_applier(holder)
        scene.after(BEHIND_S, self._receive_alone, name, holder)

    def _receive_alone(self, name: NodeId, holder: NodeId) -> None:
        scene = self._scene
        self._cuts.receive_nothing([each for each in scene.replicas() if each != holder], of=name)
        scene.after(scene.rng.uniform(*FRESH_S), scene.crash_engine, name)

    def _late_reader(self, name: NodeId) -> None:
        """Briefly drop a replica from the sync set while its store member has a slow disk.

        It learns of the change late, and meanwhile acts on the previous durability record.
        """
        scene = self._scene
        replicas = [each for each in scene.replicas() if each != scene.leader()]
        if not replicas:
            return
        replica = scene.rng.choice(replicas)
        disk = scene.nodes[replica].member.disk
        disk.slowness = scene.rng.uniform(*READS_LATE)
        scene.after(3.0, setattr, disk, "slowness", 1.0)
        if scene.rng.random() < 0.5:
            engine = scene.nodes[replica].engine
            engine.cannot_start = "another process holds its files"
            scene.after(scene.rng.uniform(0.2, 0.8), setattr, engine, "cannot_start", None)
            scene.crash_engine(replica)
            return
        links: list[tuple[str, str]] = [(name, replica), (replica, name)]
        scene.cut_flows(links, LOG_FLOWS, low_s=1.5, high_s=2.2)

    def _stale_offer(self, name: NodeId) -> None:
        """Delay a handover offer to a lagging replica until the primary has abandoned it."""
        scene, target = self._scene, self._scene.a_replica()
        if target is None:
            return
        link = (name, target, "log")
        scene.network.lags_s[link] = scene.rng.uniform(0.1, 0.4)
        scene.after(2 * scene.ttl_s, self._cuts.end_lag, link)
        scene.at_once(Trigger.OFFER_SENT, self._flights.outlive)
        scene.ask_switchover(target)

    def _late_proof(self, name: NodeId) -> None:
        """Restart the primary's agent with slow store responses, and drop its requests once it has
        asked whether its lease is still valid.
        """
        self._scene.at_once(Trigger.RECORDED, self._answer_late)
        self._scene.crash_agent(name, 0.3 * self._scene.ttl_s)

    def _answer_late(self, name: NodeId) -> None:
        """Delay responses from the agent's rewrite of the record on. Its lease check is next."""
        scene = self._scene
        lag_s = scene.rng.uniform(*ANSWERS_LATE_S)
        others = [each for each in scene.names if each != name]
        for each in others:
            scene.network.lags_s[each, name, "store"] = lag_s
            scene.after(2 * scene.ttl_s, self._cuts.end_lag, (each, name, "store"))
        links: list[tuple[str, str]] = [(name, each) for each in others]
        silence = partial(scene.cut_flows, links, STORE_FLOWS, low_s=2 * scene.ttl_s)
        scene.after(lag_s + ASKED_WITHIN_S, silence)

    def _short_of_space(self, name: NodeId) -> None:
        """Fill a replica's disk for about as long as it takes to leave the sync set."""
        del name
        replica = self._scene.a_replica()
        if replica is not None:
            disk = self._scene.nodes[replica].engine.disk
            disk.is_full = True
            self._scene.after(self._scene.rng.uniform(1.0, 3.0), disk.make_space)
