"""Tells from the kernel's counters which of a member's links lose many packets. No I/O."""

from collections import deque
from collections.abc import Mapping

from primacy.model import NodeId
from primacy.runtime.tcp_statistics import LOSS_SHARE

LOST_PACKETS_MIN = 2

Counters = Mapping[NodeId, tuple[int, int]]
"""The packets that the connection to each peer has sent and lost since it was opened."""


class LossWindow:
    """Judges the links by the last `samples` intervals between calls of `lossy_peers`."""

    def __init__(self, samples: int) -> None:
        self._history: deque[Counters] = deque(maxlen=samples)

    def lossy_peers(self, counters: Counters) -> frozenset[NodeId]:
        """Add a sample, and return the peers with heavy losses since any sample in the window."""
        lossy = frozenset(
            peer
            for peer, current in counters.items()
            if any(_is_heavy(earlier.get(peer, current), current) for earlier in self._history)
        )
        self._history.append(counters)
        return lossy


def _is_heavy(before: tuple[int, int], after: tuple[int, int]) -> bool:
    """Whether at least `LOSS_SHARE` of the packets between two samples were lost."""
    sent, lost = after[0] - before[0], after[1] - before[1]
    return sent >= lost >= max(LOST_PACKETS_MIN, LOSS_SHARE * sent)
