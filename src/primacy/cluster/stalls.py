"""Keeps a stall of the whole cluster from counting as a fault of one node. No I/O.

A *stall* is a period in which the store commits nothing. The usual cause is storage that the nodes
share, so every database hangs and every commit waits too. Stepping down would not help, because no
successor can be elected then.

The publisher reports how long its writes to the store take. `discounted` then subtracts the stalls
from the durations that the planner sees, such as the time for which the server has been hung.
"""

from collections import deque
from dataclasses import replace

from primacy.cluster.failure_detector import STORE_PAUSE_MAX_S
from primacy.cluster.view import View

STALL_SHARE = 1 / 3
"""A store that commits nothing for this share of a lease could not finish an election either."""
AFTERMATH_SHARE = 1 / 4
"""The share of a stall for which the servers may go on writing what has piled up."""
STALLS_KEPT = 32


class StoreStalls:
    """Remembers when this node has recently waited for the store to commit anything."""

    def __init__(self, lease_ttl_s: float) -> None:
        self._lease_ttl_s = lease_ttl_s
        self._waiting_since_s: float | None = None
        self._periods: deque[tuple[float, float]] = deque(maxlen=STALLS_KEPT)
        """The start and the end of each recent stall, including its aftermath."""

    def note_write(self, now_s: float) -> None:
        """Record that a write begins. One that follows a failed write continues it."""
        if self._waiting_since_s is None:
            self._waiting_since_s = now_s

    def note_change(self, now_s: float) -> None:
        """Record that the store has committed something, though perhaps not the open write."""
        if self._waiting_since_s is not None:
            self.note_commit(now_s)
            self.note_write(now_s)

    def note_commit(self, now_s: float) -> None:
        """Record that the open write has committed, and remember the wait if it was a stall."""
        start_s, self._waiting_since_s = self._waiting_since_s, None
        if start_s is not None and now_s - start_s >= STALL_SHARE * self._lease_ttl_s:
            aftermath_s = min(AFTERMATH_SHARE * (now_s - start_s), self._lease_ttl_s)
            self._periods.append((start_s, now_s + aftermath_s))

    def discounted(self, view: View, now_s: float) -> View:
        """Return the view with shorter durations for the faults that a stall can explain.

        The wait for an open write counts as a stall until it turns out to have been short.
        """
        periods = list(self._periods)
        if self._waiting_since_s is not None:
            periods.append((self._waiting_since_s, now_s))
        if not periods:
            return view

        def counted_s(age_s: float) -> float:
            """Return how much of the last `age_s` seconds lies outside the stalls."""
            covered_s = now_s - age_s
            for start_s, end_s in periods:
                age_s -= max(0.0, min(end_s, now_s) - max(start_s, covered_s))
                covered_s = max(covered_s, end_s)
            return age_s

        store, progress, disk = view.store, view.progress, view.host.disk
        unfit_for_s = {node: counted_s(each) for node, each in store.unfit_for_s.items()}
        store = replace(store, unfit_for_s=unfit_for_s)
        if store.primary is not None:  # An election should not wait longer for a dead host.
            # The failure detector has left out most of a stall already. It has counted only the
            # beginning and the aftermath, so no more than those is subtracted.
            excess_s = STORE_PAUSE_MAX_S + self._lease_ttl_s
            silences = store.silent_for_s.items()
            silent_for_s = {node: max(counted_s(each), each - excess_s) for node, each in silences}
            store = replace(store, silent_for_s=silent_for_s)
        return replace(
            view,
            state_for_s=counted_s(view.state_for_s),
            error_for_s=counted_s(view.error_for_s),
            blocked_for_s=counted_s(view.blocked_for_s),
            waited_for_row_s=counted_s(view.waited_for_row_s),
            host=replace(view.host, disk=replace(disk, stalled_s=counted_s(disk.stalled_s))),
            store=store,
            progress=replace(
                progress,
                heartbeat_age_s=counted_s(progress.heartbeat_age_s),
                unmoved_for_s={node: counted_s(s) for node, s in progress.unmoved_for_s.items()},
            ),
        )
