"""The simulated network: delay, loss, duplication, and one-way or two-way partitions.

A message is a callback that runs in the receiver; nothing is encoded. A flow models a connection
and keeps its order, except for duplicates. Messages of an abandoned connection may arrive late.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass, replace

from primacy.sim.core.world import Process, World

LOCAL_DELAY_S = 0.00005
"""The delay between two processes on the same host."""

RETRANSMIT_S = 0.2
"""How much later a lost packet of a connection arrives."""

STORE_FLOWS = ("raft", "snapshot", "store", "watch")
LOG_FLOWS = ("log", "acks")
"""The flows between databases. `STORE_FLOWS` are those of store members and their clients."""

REPEAT_DELAY_MAX_S = 0.5
"""The longest extra delay of a duplicated message."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkRates:
    """The network's behaviour in one run, drawn from the seed."""

    delay_s: float = 0.0005
    """The median; the tail is exponential."""
    spike: float = 0.0
    """Share of messages that are fifty times as slow."""
    loss: float = 0.0
    repeat: float = 0.0


class Network:
    """Carries messages between hosts. `cuts` holds the directed links that are partitioned."""

    def __init__(self, world: World, rates: NetworkRates) -> None:
        self.rates = rates
        self.cuts: set[tuple[str, str]] = set()
        self.flow_cuts: set[tuple[str, str, str]] = set()
        """The flows that are blocked individually, as (source, target, flow)."""
        self.lags_s: dict[tuple[str, str, str], float] = {}
        """The extra delay of each (source, target, flow)."""
        self._world = world
        self._rng: random.Random = world.stream("network")
        self._last_arrival_s: dict[tuple[str, str, str], float] = {}
        """When the latest message of each flow arrives. Later ones may not overtake it."""

    def is_cut(self, source: str, target: str, flow: str = "") -> bool:
        return self._is_severed(source, target, flow)

    def heal(self) -> None:
        """Remove all partitions, extra delays and latency spikes.

        If a voter is permanently lost and spikes exceed the election timeout, no protocol could
        keep a leader among the remaining two.
        """
        self.rates = replace(self.rates, spike=0.0)
        self.cuts.clear()
        self.flow_cuts.clear()
        self.lags_s.clear()

    def _is_severed(self, source: str, target: str, flow: str) -> bool:
        if not self.cuts and not self.flow_cuts:
            return False
        return (source, target) in self.cuts or (source, target, flow) in self.flow_cuts

    def send(
        self,
        source: str,
        target: Process,
        flow: str,
        action: Callable[..., None],
        *arguments: object,
    ) -> None:
        """Send a message that runs `action` in `target`, unless it is lost or `target` is dead."""
        world = self._world
        rng = self._rng
        rates = self.rates
        if source == target.host:
            world.after(LOCAL_DELAY_S, target, action, *arguments)
            return
        if self._is_severed(source, target.host, flow):
            return
        if rates.loss and world.luck.strikes("loss", rng, rates.loss):
            world.trace.sometimes("message lost")
            return
        key = (source, target.host, flow)
        delay_s = self._delay_s() + self._lag_s(key)
        arrival_s = max(world.now_s + delay_s, self._last_arrival_s.get(key, 0.0))
        self._last_arrival_s[key] = arrival_s
        wait_s = arrival_s - world.now_s
        world.after(wait_s, target, self._arrive, source, target, flow, action, arguments)
        if rates.repeat and world.luck.strikes("repeat", rng, rates.repeat):
            late_s = wait_s + rng.random() * REPEAT_DELAY_MAX_S
            world.trace.sometimes("message repeated")
            world.after(late_s, target, self._arrive, source, target, flow, action, arguments)

    def stream(
        self,
        source: str,
        target: Process,
        flow: str,
        action: Callable[..., None],
        *arguments: object,
    ) -> None:
        """Like `send`, but over a reliable connection, on which a loss becomes a delay."""
        world = self._world
        rng = self._rng
        rates = self.rates
        if source == target.host:
            world.after(LOCAL_DELAY_S, target, action, *arguments)
            return
        if self._is_severed(source, target.host, flow):
            return
        key = (source, target.host, flow)
        delay_s = self._delay_s() + self._lag_s(key)
        if rates.loss and world.luck.strikes("retransmit", rng, rates.loss):
            delay_s += RETRANSMIT_S
        arrival_s = max(world.now_s + delay_s, self._last_arrival_s.get(key, 0.0))
        self._last_arrival_s[key] = arrival_s
        wait_s = arrival_s - world.now_s
        world.after(wait_s, target, self._arrive, source, target, flow, action, arguments)

    def end_lags(self, host: str) -> None:
        """Remove the extra delays of the messages that a host sends from now on."""
        for link in [link for link in self.lags_s if link[0] == host]:
            del self.lags_s[link]

    def forget_flows(self, host: str, flows: tuple[str, ...] = STORE_FLOWS + LOG_FLOWS) -> None:
        """Drop a host's connections, so that new messages do not queue behind old ones."""
        for source, target, flow in list(self._last_arrival_s):
            if host in (source, target) and flow in flows:
                del self._last_arrival_s[source, target, flow]

    def _arrive(
        self,
        source: str,
        target: Process,
        flow: str,
        action: Callable[..., None],
        arguments: tuple[object, ...],
    ) -> None:
        if self._is_severed(source, target.host, flow):
            self._world.trace.sometimes("message lost in a cut")
            return
        action(*arguments)

    def _lag_s(self, key: tuple[str, str, str]) -> float:
        return self.lags_s.get(key, 0.0) if self.lags_s else 0.0

    def _delay_s(self) -> float:
        """Draw a message's delay: half the median, plus an exponential tail, and rarely a spike."""
        rng, rates = self._rng, self.rates
        delay_s = rates.delay_s * (0.5 + rng.expovariate(1.0) * 0.7)
        if rates.spike and self._world.luck.strikes("spike", rng, rates.spike):
            delay_s *= 50.0
        return delay_s
