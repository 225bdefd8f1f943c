"""Judges the link to a replica from the TCP counters of the connections to its host. No I/O.

A replica's position stands still both while a large transaction is on its way and while nothing
arrives. The counters tell these apart.
"""

import math
from collections import deque
from collections.abc import Iterable

from primacy.cluster.view import LinkView
from primacy.runtime.tcp_statistics import LOSS_SHARE, TcpStatistics

SAMPLE_EVERY_S = 1.0
BUSY_BYTES = 32 << 10
"""More than logins and keepalives deliver between two samples."""
STALLED_TIMEOUTS = 2
"""A connection has stalled after this many retransmission timeouts in a row."""
REMEMBERED_S = 3.0
"""A link stays busy or stalled for this long, which covers a replica's reconnection."""

LOSSES_MIN = 5
LOSS_WINDOW_S = 30.0
"""A link is lossy if `LOSSES_MIN` samples in this time show losses. One outage causes fewer."""
RECOVERED_AFTER_S = 10.0
"""A link is no longer lossy after this long without a loss."""


class LinkMeter:
    """The recent history of one link. Give it a sample every `SAMPLE_EVERY_S`."""

    def __init__(self) -> None:
        self._previous: dict[int, TcpStatistics] = {}
        """The last sample of each connection by its cookie, the kernel's identifier of a socket."""
        self._losses_at_s = deque([-math.inf] * LOSSES_MIN, maxlen=LOSSES_MIN)
        """The times of the last `LOSSES_MIN` samples that showed losses, oldest first."""
        self._busy_at_s = self._stalled_at_s = -math.inf

    def sample(self, connections: Iterable[TcpStatistics], now_s: float) -> None:
        previous, self._previous = self._previous, {each.cookie: each for each in connections}
        has_loss = False
        for cookie, after in self._previous.items():
            before = previous.get(cookie, TcpStatistics(cookie, after.peer))
            if after.delivered_bytes - before.delivered_bytes >= BUSY_BYTES:
                self._busy_at_s = now_s
            if after.timeouts >= STALLED_TIMEOUTS:
                self._stalled_at_s = now_s
            has_loss |= _shows_loss(before, after)
        if has_loss:
            self._losses_at_s.append(now_s)

    def view(self, now_s: float) -> LinkView:
        is_frequent = now_s - self._losses_at_s[0] <= LOSS_WINDOW_S
        return LinkView(
            is_busy=now_s - self._busy_at_s <= REMEMBERED_S,
            is_stalled=now_s - self._stalled_at_s <= REMEMBERED_S,
            is_lossy=is_frequent and now_s - self._losses_at_s[-1] <= RECOVERED_AFTER_S,
        )


def _shows_loss(before: TcpStatistics, after: TcpStatistics) -> bool:
    """Whether the connection has begun to stall, or has made progress despite heavy losses."""
    if after.timeouts and not before.timeouts:
        return True
    lost = after.lost_packets - before.lost_packets
    is_heavy = lost > 0 and lost >= LOSS_SHARE * (after.sent_packets - before.sent_packets)
    return is_heavy and after.delivered_bytes > before.delivered_bytes
