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
        """The samples, oldest first. Each has the time at which it was taken, the primary's
        sequence number, and how far this node was behind that.
        """

    def measure(self, view: View, now_s: float) -> tuple[float, bool]:
        """Return the age of the oldest unapplied position, and whether the gap has grown since.

        Each call drops the samples that have been applied, and may add one. The result is (0.0,
        False) if this node has caught up, is the primary, or knows of no primary.
        """
        record = view.store.primary
        samples = self._pending
        applied_sequence = view.engine.applied.sequence
        primary_status = None if record is None else view.store.nodes.get(record.node)
        if primary_status is None or primary_status.node == view.node:
            return 0.0, False
        if self._epoch != view.store.epoch:
            self._epoch = view.store.epoch
            samples.clear()
        # Drop the oldest samples as long as this node has applied their sequence number.
        while samples and samples[0][1] <= applied_sequence:
            samples.popleft()
        gap = primary_status.received.sequence - applied_sequence
        # The lag is the age of the oldest sample, and the age of the newest says if another is due.
        lag_s = now_s - samples[0][0] if samples else 0.0
        every_s = max(SAMPLE_EVERY_S, lag_s / SAMPLES_PER_LAG)
        is_due = not samples or now_s - samples[-1][0] >= every_s
        if gap > 0 and is_due and len(samples) < SAMPLES_MAX:
            samples.append((now_s, primary_status.received.sequence, gap))
        if not samples:
            return 0.0, False
        seen_at_s, _, gap_then = samples[0]
        return round(now_s - seen_at_s, 1), gap > gap_then
