"""Faults that delay a request until it is no longer wanted or its sender has died.

Unlike a partition, a stalled connection keeps its messages. The sender reconnects and sends new
requests, and the old ones arrive after them.

A *swap* replaces the durability record, a *claim* makes a node the primary, and an *offer* hands
that role over. A function that is passed to `at_once` or `at_next` runs at the next such step, and
gets the node that took it.

A *flow* is one kind of traffic between two nodes, such as the store's or the log's. A fault that is
wrapped in `when_settled` runs on the primary, once that accepts writes with a full sync set.
`context.leader()` is the store's leader, and `no_restart` keeps a node's server down for a while.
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

    def __init__(self, context: FaultContext, outages: Outages) -> None:
        self._context = context
        self._outages = outages
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {
            "late-requests": self.late_requests,
            "swap-in-flight": context.when_settled(self._swap_in_flight),
            "claim-in-flight": context.when_settled(self._claim_in_flight),
            "offer-in-flight": context.when_settled(self._offer_in_flight),
        }

    def late_requests(self, name: NodeId) -> None:
        """Stall a node's store requests, so that they arrive after its later ones."""
        context = self._context
        context.world.trace.sometimes("requests on their way for long")
        stalled_s = context.timeout_s * context.rng.uniform(*STALLED_SHARES)
        stalled_s = min(stalled_s, STALLED_TTLS_MAX * context.ttl_s)
        later_s = context.rng.uniform(*LATER_S)
        if context.rng.random() < 0.3:
            later_s = context.ttl_s * context.rng.uniform(*MUCH_LATER_TTLS)
        self._delay_requests(name, stalled_s + later_s)
        context.after(stalled_s, self._connect_anew, name)

    def outlive(self, name: NodeId) -> None:
        """Delay a node's current request until just after the node has given up on it."""
        context = self._context
        given_up_s = ATTEMPT_S * math.ceil(context.timeout_s / ATTEMPT_S)
        self._delay_requests(name, given_up_s + context.rng.uniform(*AFTERWARDS_S))
        context.after(given_up_s, self._connect_anew, name)

    def _delay_requests(self, name: NodeId, lag_s: float) -> None:
        links = [(name, each, "store") for each in self._context.names if each != name]
        self._context.network.lags_s.update(dict.fromkeys(links, lag_s))

    def _connect_anew(self, name: NodeId) -> None:
        """Let the node's new requests overtake the delayed ones, as on a new connection."""
        self._context.network.end_lags(name)
        self._context.network.forget_flows(name, ("store",))

    def _forget_or_die(self, name: NodeId) -> None:
        """Randomly restart the agent before its request arrives, or crash its database so that it
        no longer wants the request, or do nothing.
        """
        draw = self._context.rng.random()
        if draw < 0.4:
            self._context.after(0.02 * self._context.rng.random(), self._restart, name)
        elif draw < 0.6:
            self._context.after(0.1 * self._context.rng.random(), self._context.crash_engine, name)

    def _restart(self, name: NodeId) -> None:
        self._context.crash_agent(name, 0.3 * self._context.ttl_s)
        self._context.network.end_lags(name)

    # ---- faults timed to a request

    def _swap_in_flight(self, name: NodeId) -> None:
        """Delay a change of the sync set until the reason for it is gone."""
        context = self._context
        if context.leader() != name:
            self._lose_replicas(name)
            return
        self._restart(name)  # Move the store's leader, as local requests cannot be delayed.
        context.after(context.ttl_s / 2, context.when_settled(self._lose_replicas), name)

    def _lose_replicas(self, name: NodeId) -> None:
        """Disconnect one or all replicas until the primary sends the new durability record.

        They then return, the other replicas stop, and the primary's agent may restart.
        """
        context = self._context
        replicas = context.replicas()
        leaving = replicas if context.rng.random() < 0.3 else [context.rng.choice(replicas)]
        links = [(name, each) for each in leaving] + [(each, name) for each in leaving]
        cut: Cut = [(one, other, flow) for one, other in links for flow in LOG_FLOWS]
        context.network.flow_cuts.update(cut)
        context.later(3.0, 5.0, context.network.flow_cuts.difference_update, cut)
        staying = [each for each in replicas if each not in leaving]
        turn = partial(self._turn_round, cut, staying)
        if staying and context.rng.random() < 0.5:
            turn = partial(self._swap_places, cut, leaving, staying)
        context.at_once(Trigger.SWAP_SENT, turn)

    def _turn_round(self, cut: Cut, staying: list[NodeId], name: NodeId) -> None:
        """Delay the swap, reconnect the replicas that it removes, and stop those that it keeps."""
        context = self._context
        self.late_requests(name)
        self._forget_or_die(name)
        context.after(0.05, context.network.flow_cuts.difference_update, cut)
        for each in staying:
            context.after(0.2 * context.rng.random(), self._stop_replica, each)

    def _swap_places(
        self, cut: Cut, leaving: list[NodeId], staying: list[NodeId], name: NodeId
    ) -> None:
        """While the swap is delayed, reconnect the leaving replicas and stop the staying ones.

        Once it has been recorded, the leaving replicas fail again.
        """
        context = self._context
        lag_s = context.timeout_s + context.rng.uniform(*LATER_S)
        lag_s = min(lag_s, STALLED_TTLS_MAX * context.ttl_s)
        self._delay_requests(name, lag_s)  # The primary's later requests queue behind it.
        context.after(lag_s, context.network.end_lags, name)
        context.after(0.0, context.network.flow_cuts.difference_update, cut)
        for each in staying:
            context.after(0.1 * context.rng.random(), self._outages.no_restart, each, context.ttl_s)
        context.at_next(Trigger.RECORDED, partial(self._lose_who_came_back, leaving), within_s=0.1)

    def _lose_who_came_back(self, leaving: list[NodeId], name: NodeId) -> None:
        """Stop the primary and the returned replicas, which alone have the latest writes."""
        for each in leaving:
            self._outages.no_restart(each, low_s=5.0 * self._context.ttl_s)
        self._context.crash_host(name, 6.0 * self._context.ttl_s)

    def _stop_replica(self, name: NodeId) -> None:
        """Pause or crash a replica's server for at least one lease."""
        ttl_s = self._context.ttl_s
        if self._context.rng.random() < 0.5:
            engine = self._context.nodes[name].engine_process
            self._context.pause(name, [engine], 3.0 * ttl_s, low_s=ttl_s)
        else:
            self._outages.no_restart(name, low_s=ttl_s)

    def _claim_in_flight(self, name: NodeId) -> None:
        """Crash the primary's host and delay the next claim."""
        self._context.at_once(Trigger.CLAIM_SENT, self._stall)
        self._context.crash_host(name)

    def _offer_in_flight(self, name: NodeId) -> None:
        """Request a switchover, and delay either the offer or the claim that accepts it."""
        del name
        moment = self._context.rng.choice([Trigger.OFFER_SENT, Trigger.CLAIM_SENT])
        self._context.at_once(moment, self._stall)
        self._context.ask_switchover(None)

    def _stall(self, name: NodeId) -> None:
        self.late_requests(name)
        self._forget_or_die(name)
