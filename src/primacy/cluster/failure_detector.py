"""A phi accrual failure detector over the status updates that nodes publish. No I/O.

phi is -log10 of the probability that a healthy node stays silent this long, assuming normally
distributed intervals (Hayashibara, Defago, Yared and Katayama, "The phi accrual failure detector",
SRDS 2004, section IV). While the store itself is unreachable, a node's silence grows by at most
`STORE_PAUSE_MAX_S`.

The result affects only how long the planner waits. Promotion, acknowledgement and fencing never
depend on it.
"""

import math
from collections import deque

from primacy.model import NodeId

STATUS_EVERY_S = 1.0
"""The interval at which a healthy node publishes an unchanged status."""

MEAN_INTERVAL_MIN_S = 1.25
"""The lower bound on the mean interval: `STATUS_EVERY_S` plus the publisher's polling interval.

A busy node publishes more often, but may become idle at any time.
"""

SPREAD_MIN_S = 0.2
"""The lower bound on the standard deviation, to allow for scheduling and disk delays."""

WINDOW = 100
"""The number of intervals kept per peer, which covers a minute or two."""

ABSENCE_S = 10.0
"""A gap this long is treated as a restart, and resets the peer's statistics."""

STORE_PAUSE_MAX_S = 1.25
"""If even this node's own statuses stop arriving for this long, the store is at fault."""

CERTAIN_PHI = 8.0
"""The phi at which a peer is considered down: a live one is this late once in 10^8 times."""

PHI_MAX = 99.0


def phi_of(silent_s: float, *, mean_s: float, spread_s: float) -> float:
    """Return phi for a silence, given the mean and standard deviation of past intervals."""
    tail = 0.5 * math.erfc((silent_s - mean_s) / (spread_s * math.sqrt(2.0)))
    return PHI_MAX if tail < 10.0**-PHI_MAX else max(0.0, -math.log10(tail))


class Arrivals:
    """Statistics of the intervals between one peer's updates, on the detector's clock."""

    def __init__(self, heard_at_s: float) -> None:
        self.heard_at_s = heard_at_s
        self._silences_s: deque[float] = deque()
        self._sum_s = 0.0
        self._sum_of_squares = 0.0
        self._mean_s = MEAN_INTERVAL_MIN_S
        self._spread_s = SPREAD_MIN_S

    def hear(self, now_s: float) -> None:
        silence_s = now_s - self.heard_at_s
        self.heard_at_s = now_s
        if silence_s >= ABSENCE_S:
            self._silences_s.clear()
            self._sum_s = self._sum_of_squares = 0.0
        else:
            self._note(silence_s, 1)
            self._silences_s.append(silence_s)
            if len(self._silences_s) > WINDOW:
                self._note(self._silences_s.popleft(), -1)
        self._learn()

    def _note(self, silence_s: float, sign: int) -> None:
        """Add an interval to the running sums if `sign` is 1, or remove it if `sign` is -1."""
        self._sum_s += sign * silence_s
        self._sum_of_squares += sign * silence_s**2

    def _learn(self) -> None:
        """Cache the mean and deviation, since phi is queried far more often than updates arrive."""
        count = max(1, len(self._silences_s))
        mean_s = self._sum_s / count
        variance = max(0.0, self._sum_of_squares / count - mean_s**2)
        self._mean_s = max(MEAN_INTERVAL_MIN_S, mean_s)
        self._spread_s = max(SPREAD_MIN_S, math.sqrt(variance))

    def phi(self, silent_s: float) -> float:
        return phi_of(silent_s, mean_s=self._mean_s, spread_s=self._spread_s)


class FailureDetector:
    """Tracks phi for every peer. Times are seconds on one monotonic clock."""

    def __init__(self, now_s: float) -> None:
        self._arrived_at_s = now_s
        """When the last update of any kind arrived."""
        self._counted_s = 0.0
        """The elapsed time at that moment, excluding outages of the store."""
        self._peers: dict[NodeId, Arrivals] = {}

    def arrived(self, now_s: float) -> None:
        """Record that the store delivered an update of any kind."""
        self._counted_s = self._count(now_s)
        self._arrived_at_s = max(now_s, self._arrived_at_s)

    def hear(self, node: NodeId, now_s: float) -> None:
        """Record a status update from `node`."""
        self.arrived(now_s)
        peer = self._peers.get(node)
        if peer is None:
            self._peers[node] = Arrivals(self._counted_s)
        else:
            peer.hear(self._counted_s)

    def forget(self, node: NodeId) -> None:
        self._peers.pop(node, None)

    def silent_for_s(self, now_s: float) -> dict[NodeId, float]:
        """Return the time since each peer's last update, excluding outages of the store."""
        counted_s = self._count(now_s)
        return {node: counted_s - peer.heard_at_s for node, peer in self._peers.items()}

    def phis(self, now_s: float) -> dict[NodeId, float]:
        counted_s = self._count(now_s)
        return {node: peer.phi(counted_s - peer.heard_at_s) for node, peer in self._peers.items()}

    def _count(self, now_s: float) -> float:
        """Return the time on the detector's clock, which stops while the store delivers nothing."""
        gap_s = max(0.0, now_s - self._arrived_at_s)
        return self._counted_s + min(gap_s, STORE_PAUSE_MAX_S)
