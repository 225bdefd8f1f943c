"""Measure replication lag in seconds, for any engine and without comparing two hosts' clocks."""

from collections import deque

from primacy.cluster.view import View

SAMPLES_MAX = 3600
SAMPLE_EVERY_S = 1.0
SAMPLES_PER_LAG = 400
"""A long lag is sampled less often, so that `SAMPLES_MAX` covers the longest delay of a replica."""


class LagMeter:
    """Remembers when the primary reported each position that this node has not applied yet."""

    def __init__(self) -> None:
        self._epoch = 0
        self._pending: deque[tuple[float, int, int]] = deque()
        """The time, the primary's position, and this node's distance from it at that time."""

    def measure(self, view: View, now_s: float) -> tuple[float, bool]:
        """Return the age of the oldest unapplied position, and whether the gap has grown since.

        Each call drops the samples that have been applied, and may add one. The result is (0.0,
        False) if this node has caught up, is the primary, or knows of no primary.
        """
        record = view.store.primary
        pending = self._pending
        applied = view.engine.applied.sequence
        primary = None if record is None else view.store.nodes.get(record.node)
        if primary is None or primary.node == view.node:
            return 0.0, False
        if self._epoch != view.store.epoch:
            self._epoch = view.store.epoch
            pending.clear()
        while pending and pending[0][1] <= applied:
            pending.popleft()
        gap = primary.received.sequence - applied
        lag_s = now_s - pending[0][0] if pending else 0.0
        every_s = max(SAMPLE_EVERY_S, lag_s / SAMPLES_PER_LAG)
        is_due = not pending or now_s - pending[-1][0] >= every_s
        if gap > 0 and is_due and len(pending) < SAMPLES_MAX:
            pending.append((now_s, primary.received.sequence, gap))
        if not pending:
            return 0.0, False
        seen_at_s, _, gap_then = pending[0]
        return round(now_s - seen_at_s, 1), gap > gap_then
