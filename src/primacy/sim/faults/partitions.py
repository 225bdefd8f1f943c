"""Network partitions between hosts. Clients can still reach every host, even an isolated one.

Each fault gets the node that was drawn for it, or the primary if it is wrapped in `when_settled`.
`cut` blocks links, and `cut_flows` only the store's or the databases' traffic on them. Both end by
themselves after a random time.
"""

from collections.abc import Callable, Mapping

from primacy.model import NodeId
from primacy.sim.core.network import LOG_FLOWS, STORE_FLOWS
from primacy.sim.faults.context import FaultContext

FLAP_S = 1.5
"""Longer than a member may be unfit before it leaves the sync set."""


AHEAD_S = 0.8
"""How long one replica is the only one to receive.

The others notice the silence after a second, and leave the sync set later still.
"""


class Partitions:
    """The network faults, by name."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {
            "isolate": self.isolate,
            "isolate-minority": context.when_settled(self._isolate_minority),
            "cut-pair": self._cut_pair,
            "cut-one-way": self._cut_one_way,
            "deaf": self.deaf,
            "mute": self.mute,
            "store-cut": self.store_cut,
            "log-cut": self.log_cut,
            "late-answers": context.when_settled(self._late_answers),
            "members-flap": context.when_settled(self._members_flap),
            "silent-replicas": context.when_settled(self._silent_replicas),
        }

    def isolate(self, name: NodeId) -> None:
        self._context.cut(self._context.both_ways(name))

    def _isolate_minority(self, name: NodeId) -> None:
        """Isolate the primary, together with the store's leader if they are still a minority."""
        leader = self._context.leader() or name
        names = self._context.names
        together = {name, leader} if 2 * len({name, leader}) < len(names) else {name}
        links: list[tuple[str, str]] = [
            (one, other)
            for one in names
            for other in names
            if (one in together) != (other in together)
        ]
        self._context.cut(links)

    def _cut_pair(self, name: NodeId) -> None:
        other = self._context.other_than(name)
        self._context.cut([(name, other), (other, name)])

    def _cut_one_way(self, name: NodeId) -> None:
        self._context.cut([(name, self._context.other_than(name))])

    def deaf(self, name: NodeId) -> None:
        """Drop a host's incoming messages."""
        self._context.cut([(each, name) for each in self._context.names if each != name])

    def mute(self, name: NodeId) -> None:
        """Drop a host's outgoing messages."""
        self._context.cut([(name, each) for each in self._context.names if each != name])

    def store_cut(self, name: NodeId) -> None:
        """Block a host's store traffic but not its replication."""
        self._context.cut_flows(self._context.both_ways(name), STORE_FLOWS)

    def log_cut(self, name: NodeId) -> None:
        """Block a host's replication but not its store traffic."""
        self._context.cut_flows(self._context.both_ways(name), LOG_FLOWS)

    def receive_nothing(self, others: list[NodeId], *, of: NodeId) -> None:
        """Block replication from `of` to `others`, which do not notice within `AHEAD_S`."""
        links: list[tuple[str, str]] = [(of, each) for each in others]
        links += [(each, of) for each in others]
        self._context.cut_flows(links, LOG_FLOWS, low_s=2 * AHEAD_S, high_s=3 * AHEAD_S)

    def _late_answers(self, name: NodeId) -> None:
        """Delay the store's responses to a node, then drop its requests.

        A node that timed its lease from the response would keep it for too long.
        """
        context = self._context
        lag_s = context.rng.uniform(0.1, 0.38)
        for other in context.names:
            if other != name:
                context.network.lags_s[other, name, "store"] = lag_s
                context.after(2.0 * context.ttl_s, self.end_lag, (other, name, "store"))
        links: list[tuple[str, str]] = [(name, each) for each in context.names if each != name]
        at_s = context.ttl_s * context.rng.uniform(0.5, 1.5)
        context.after(at_s, self._go_silent, links)

    def end_lag(self, link: tuple[str, str, str]) -> None:
        self._context.network.lags_s.pop(link, None)

    def _go_silent(self, links: list[tuple[str, str]]) -> None:
        ttl_s = self._context.ttl_s
        self._context.cut_flows(links, STORE_FLOWS, low_s=2 * ttl_s, high_s=4 * ttl_s)

    def _members_flap(self, name: NodeId) -> None:
        """Briefly disconnect one replica after another, so that the sync set keeps changing."""
        del name
        primary = self._context.primary()
        rng = self._context.rng
        delay_s = 0.0
        for _ in range(rng.randint(2, 5)):
            replica = self._context.a_replica()
            if primary is None or replica is None:
                return
            links: list[tuple[str, str]] = [(primary, replica), (replica, primary)]
            self._context.after(delay_s, self._flap, links)
            delay_s += 2 * FLAP_S * rng.random()

    def _flap(self, links: list[tuple[str, str]]) -> None:
        self._context.cut_flows(links, LOG_FLOWS, low_s=FLAP_S / 3, high_s=FLAP_S)

    def _silent_replicas(self, name: NodeId) -> None:
        """Disconnect all replicas for long enough that the primary may degrade."""
        del name
        primary = self._context.primary()
        context = self._context
        if primary is not None:
            context.cut_flows(context.both_ways(primary), LOG_FLOWS, low_s=5.0, high_s=12.0)
            if context.rng.random() < 0.5:  # Crash it while it has unreplicated writes.
                context.later(3.0, 6.0, context.crash_host, primary, 6 * context.ttl_s)
