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
"""A server that has ended runs again by then."""

STANDS_STILL = 8_000.0
"""An applier that is so much slower takes some seconds for its first step."""

RETURNS_AFTER_S = 2.0
"""A vacant lead goes to the recorded primary after a second, if nobody else has taken it."""

BEHIND_S = 0.4
"""A slow applier is a few writes behind by then."""

FRESH_S = (0.03, 0.25)
"""An agent looks at its database five times a second."""

ANSWERS_LATE_S = (0.32, 0.38)
"""So late that a lease counted from the answer lasts too long, and a client waits for it still."""

ASKED_WITHIN_S = 0.02
"""A request and its way, twice, but for the lag of the answer between them."""

READS_LATE = (50.0, 400.0)
"""How much slower a disk is: a write takes some tenths of a second."""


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
        """The primary's data are lost, and those of whoever holds most once it has said so."""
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
        """Never the last that is left: without acknowledgements nobody promised another copy."""
        scene = self._scene
        left = [each for each in scene.data if not scene.nodes[each].engine.files.is_absent]
        if len(left) > 1:
            self._damage.wipe_data(name)

    def _late_taker(self, name: NodeId) -> None:
        """Whoever is offered the lead stands still until the offer is about to be withdrawn, by a
        primary that does not hear from the store any more."""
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
        """No replica receives, until the primary may go on without; and it stands still whenever
        its record has changed, so that its database runs on by the one before."""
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
        """Whoever leads next dies when the row of its epoch is written, and the old primary leads
        again. The other comes back as a replica, whose start may take back more than that row. It
        receives nothing until the old primary is gone for long, and is asked how far it goes."""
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
        """Nobody is there to end the primary at its deadline, and its database runs on."""
        node = self._scene.nodes[name]
        asleep = [node.agent_process, node.guard_process]
        self._scene.pause(name, asleep, 3 * self._scene.ttl_s, low_s=1.5 * self._scene.ttl_s)

    def _full_primary(self, name: NodeId) -> None:
        """It gives the lead up, and stands still as soon as that is seen."""
        scene, disk = self._scene, self._scene.nodes[name].engine.disk
        disk.is_full = True
        scene.after(scene.ttl_s, disk.make_space)
        asleep = [scene.nodes[name].agent_process]
        scene.at_next(
            Trigger.VACANT, lambda _: scene.pause(name, asleep, low_s=scene.ttl_s), within_s=0.0
        )

    def _parted_once(self, name: NodeId) -> None:
        """The primary writes what nobody receives, and dies: that tail goes when its server starts.
        Then it alone receives what the next primary writes, and applies nothing of it; its server
        starts once more, and the next primary is gone for long."""
        scene = self._scene
        self._cuts.receive_nothing(scene.replicas(), of=name)
        scene.nodes[name].engine.slowness = STANDS_STILL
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
        """One replica alone has the writes of the last moments when the primary's server ends, and
        it may have applied less than the others. The lead is free at once: sooner than anybody
        looks again at how far that replica is."""
        scene, holder = self._scene, self._scene.a_replica()
        if holder is None:
            return
        if scene.chance.random() < 0.6:
            self._damage.slow_applier(holder)
        scene.after(BEHIND_S, self._receive_alone, name, holder)

    def _receive_alone(self, name: NodeId, holder: NodeId) -> None:
        scene = self._scene
        self._cuts.receive_nothing([each for each in scene.replicas() if each != holder], of=name)
        scene.after(scene.chance.uniform(*FRESH_S), scene.crash_engine, name)

    def _late_reader(self, name: NodeId) -> None:
        """A replica leaves the sync set for a moment, and hears of it late: its member of the store
        is slow to write down what the others agree on. It acts by the record before."""
        scene = self._scene
        replicas = [each for each in scene.replicas() if each != scene.leader()]
        if not replicas:
            return
        replica = scene.chance.choice(replicas)
        disk = scene.nodes[replica].member.disk
        disk.slowness = scene.chance.uniform(*READS_LATE)
        scene.after(3.0, setattr, disk, "slowness", 1.0)
        if scene.chance.random() < 0.5:
            engine = scene.nodes[replica].engine
            engine.cannot_start = "another process holds its files"
            scene.after(scene.chance.uniform(0.2, 0.8), setattr, engine, "cannot_start", None)
            scene.crash_engine(replica)
            return
        links: list[tuple[str, str]] = [(name, replica), (replica, name)]
        scene.cut_flows(links, LOG_FLOWS, low_s=1.5, high_s=2.2)

    def _stale_offer(self, name: NodeId) -> None:
        """The lead is offered to a replica that gets the log a little late, and the offer is on its
        way for so long that the primary has given it up and goes on."""
        scene, target = self._scene, self._scene.a_replica()
        if target is None:
            return
        link = (name, target, "log")
        scene.network.lags_s[link] = scene.chance.uniform(0.1, 0.4)
        scene.after(2 * scene.ttl_s, self._cuts.end_lag, link)
        scene.at_once(Trigger.OFFER_SENT, self._flights.outlive)
        scene.ask_switchover(target)

    def _late_proof(self, name: NodeId) -> None:
        """The primary's agent is back. What the store answers it comes late, and once it has asked
        whether its lease still lives it is not heard any more."""
        self._scene.at_once(Trigger.RECORDED, self._answer_late)
        self._scene.crash_agent(name, 0.3 * self._scene.ttl_s)

    def _answer_late(self, name: NodeId) -> None:
        """It settles which record stands, and asks for its lease when that is answered."""
        scene = self._scene
        lag_s = scene.chance.uniform(*ANSWERS_LATE_S)
        others = [each for each in scene.names if each != name]
        for each in others:
            scene.network.lags_s[each, name, "store"] = lag_s
            scene.after(2 * scene.ttl_s, self._cuts.end_lag, (each, name, "store"))
        links: list[tuple[str, str]] = [(name, each) for each in others]
        silence = partial(scene.cut_flows, links, STORE_FLOWS, low_s=2 * scene.ttl_s)
        scene.after(lag_s + ASKED_WITHIN_S, silence)

    def _short_of_space(self, name: NodeId) -> None:
        """A replica cannot write for about as long as it takes to leave the sync set."""
        del name
        replica = self._scene.a_replica()
        if replica is not None:
            disk = self._scene.nodes[replica].engine.disk
            disk.is_full = True
            self._scene.after(self._scene.chance.uniform(1.0, 3.0), disk.make_space)
