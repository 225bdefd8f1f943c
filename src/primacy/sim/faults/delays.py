"""Faults that delay a request until it is no longer wanted or its sender has died.

Unlike a partition, a stalled connection keeps its messages. The sender reconnects and sends new
requests, and the old ones arrive after them.
"""

import math
from collections.abc import Callable, Mapping
from functools import partial

from primacy.model import NodeId
from primacy.sim.core.network import LOG_FLOWS
from primacy.sim.core.triggers import Trigger
from primacy.sim.faults.context import FaultContext
from primacy.sim.faults.outages import Outages
from primacy.sim.store.store_client import ATTEMPT_S

STALLED_SHARES = (0.6, 1.3)
STALLED_TTLS_MAX = 0.7
"""A connection stalls for about the store client's timeout, so that a request's outcome is often
unknown, but for less time than a lease lasts without renewal.
"""

LATER_S = (0.05, 0.6)
MUCH_LATER_TTLS = (0.3, 1.5)
"""How long after reconnection the old connection's requests arrive.

Usually they race with the new ones; sometimes they are so late that the primary may have changed.
"""

AFTERWARDS_S = (0.005, 0.08)
"""How soon after its timeout an abandoned request arrives, which is before it is retried."""

Cut = list[tuple[str, str, str]]
"""Blocked flows, as (source, target, flow)."""


class DelayedRequests:
    """The delayed-request faults, by name."""

    def __init__(self, scene: FaultContext, outages: Outages) -> None:
        self._scene = scene
        self._outages = outages
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {
            "late-requests": self.late_requests,
            "swap-in-flight": scene.when_settled(self._swap_in_flight),
            "claim-in-flight": scene.when_settled(self._claim_in_flight),
            "offer-in-flight": scene.when_settled(self._offer_in_flight),
        }

    def late_requests(self, name: NodeId) -> None:
        """Stall a node's store requests, so that they arrive after its later ones."""
        scene = self._scene
        scene.world.trace.sometimes("requests on their way for long")
        stalled_s = scene.timeout_s * scene.rng.uniform(*STALLED_SHARES)
        stalled_s = min(stalled_s, STALLED_TTLS_MAX * scene.ttl_s)
        later_s = scene.rng.uniform(*LATER_S)
        if scene.rng.random() < 0.3:
            later_s = scene.ttl_s * scene.rng.uniform(*MUCH_LATER_TTLS)
        self._delay_requests(name, stalled_s + later_s)
        scene.after(stalled_s, self._connect_anew, name)

    def outlive(self, name: NodeId) -> None:
        """Delay a node's current request until just after the node has given up on it."""
        scene = self._scene
        given_up_s = ATTEMPT_S * math.ceil(scene.timeout_s / ATTEMPT_S)
        self._delay_requests(name, given_up_s + scene.rng.uniform(*AFTERWARDS_S))
        scene.after(given_up_s, self._connect_anew, name)

    def _delay_requests(self, name: NodeId, lag_s: float) -> None:
        links = [(name, each, "store") for each in self._scene.names if each != name]
        self._scene.network.lags_s.update(dict.fromkeys(links, lag_s))

    def _connect_anew(self, name: NodeId) -> None:
        self._scene.network.end_lags(name)
        self._scene.network.forget_flows(name, ("store",))

    def _forget_or_die(self, name: NodeId) -> None:
        """Randomly restart the agent before its request arrives, or crash its database so that it
        no longer wants the request, or do nothing.
        """
        draw = self._scene.rng.random()
        if draw < 0.4:
            self._scene.after(0.02 * self._scene.rng.random(), self._restart, name)
        elif draw < 0.6:
            self._scene.after(0.1 * self._scene.rng.random(), self._scene.crash_engine, name)

    def _restart(self, name: NodeId) -> None:
        self._scene.crash_agent(name, 0.3 * self._scene.ttl_s)
        self._scene.network.end_lags(name)

    # ---- faults timed to a request

    def _swap_in_flight(self, name: NodeId) -> None:
        """Delay a change of the sync set until the reason for it is gone."""
        scene = self._scene
        if scene.leader() != name:
            self._lose_replicas(name)
            return
        self._restart(name)  # Move the store's leader, as local requests cannot be delayed.
        scene.after(scene.ttl_s / 2, scene.when_settled(self._lose_replicas), name)

    def _lose_replicas(self, name: NodeId) -> None:
        """Disconnect one or all replicas until the primary sends the new durability record.

        They then return, the other replicas stop, and the primary's agent may restart.
        """
        scene = self._scene
        replicas = scene.replicas()
        leaving = replicas if scene.rng.random() < 0.3 else [scene.rng.choice(replicas)]
        links = [(name, each) for each in leaving] + [(each, name) for each in leaving]
        cut: Cut = [(one, other, flow) for one, other in links for flow in LOG_FLOWS]
        scene.network.flow_cuts.update(cut)
        scene.later(3.0, 5.0, scene.network.flow_cuts.difference_update, cut)
        staying = [each for each in replicas if each not in leaving]
        turn = partial(self._turn_round, cut, staying)
        if staying and scene.rng.random() < 0.5:
            turn = partial(self._swap_places, cut, leaving, staying)
        scene.at_once(Trigger.SWAP_SENT, turn)

    def _turn_round(self, cut: Cut, staying: list[NodeId], name: NodeId) -> None:
        scene = self._scene
        self.late_requests(name)
        self._forget_or_die(name)
        scene.after(0.05, scene.network.flow_cuts.difference_update, cut)
        for each in staying:
            scene.after(0.2 * scene.rng.random(), self._stop_replica, each)

    def _swap_places(
        self, cut: Cut, leaving: list[NodeId], staying: list[NodeId], name: NodeId
    ) -> None:
        """While the swap is delayed, reconnect the leaving replicas and stop the staying ones.

        Once it has been recorded, the leaving replicas fail again.
        """
        scene = self._scene
        lag_s = scene.timeout_s + scene.rng.uniform(*LATER_S)
        lag_s = min(lag_s, STALLED_TTLS_MAX * scene.ttl_s)
        self._delay_requests(name, lag_s)  # The primary's later requests queue behind it.
        scene.after(lag_s, scene.network.end_lags, name)
        scene.after(0.0, scene.network.flow_cuts.difference_update, cut)
        for each in staying:
            scene.after(0.1 * scene.rng.random(), self._outages.no_restart, each, scene.ttl_s)
        scene.at_next(Trigger.RECORDED, partial(self._lose_who_came_back, leaving), within_s=0.1)

    def _lose_who_came_back(self, leaving: list[NodeId], name: NodeId) -> None:
        """Stop the primary and the returned replicas, which alone have the latest writes."""
        for each in leaving:
            self._outages.no_restart(each, low_s=5.0 * self._scene.ttl_s)
        self._scene.crash_host(name, 6.0 * self._scene.ttl_s)

    def _stop_replica(self, name: NodeId) -> None:
        ttl_s = self._scene.ttl_s
        if self._scene.rng.random() < 0.5:
            engine = self._scene.nodes[name].engine_process
            self._scene.pause(name, [engine], 3.0 * ttl_s, low_s=ttl_s)
        else:
            self._outages.no_restart(name, low_s=ttl_s)

    def _claim_in_flight(self, name: NodeId) -> None:
        """Crash the primary's host and delay the next claim."""
        self._scene.at_once(Trigger.CLAIM_SENT, self._stall)
        self._scene.crash_host(name)

    def _offer_in_flight(self, name: NodeId) -> None:
        """Request a switchover, and delay either the offer or the claim that accepts it."""
        del name
        moment = self._scene.rng.choice([Trigger.OFFER_SENT, Trigger.CLAIM_SENT])
        self._scene.at_once(moment, self._stall)
        self._scene.ask_switchover(None)

    def _stall(self, name: NodeId) -> None:
        self.late_requests(name)
        self._forget_or_die(name)
