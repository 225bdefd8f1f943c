"""Notices when the clock that stamps the commits is set, and measures time without it. No I/O.

A step backwards shows in the log's own times. A step forwards looks like an outage there, so the
archiver compares each time with its monotonic clock, and records the step in the head.

Commit times come from the primary's clock, so after a failover they are also compared with the
previous primary's. A step forwards is deliberately underestimated, so that a late report is not
taken for one. The error is the archiver's lag, plus about three seconds after a failover.

A *step* is a jump of the time of day. The *archiver* is the process that uploads the log, and the
*head* is its record in the archive. A *report* is a node's status in the store, which has that
node's time of day.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from itertools import pairwise

from primacy.backup.catalog import Catalog, ClockStep
from primacy.backup.targets import format_time

DISORDER_MAX_S = 1.0
"""Concurrent commits can be logged in another order than that of their times."""
FORWARD_MIN_S = 5.0
"""A smaller step forwards cannot be told from a late report of the previous primary's clock."""
SILENCE_MAX_S = 1260.0
"""While a cluster runs, consecutive log objects are closer than this, even after merging."""
REPORTS_KEPT = 20
_DAY_S = 86_400


class ReportedClock:
    """Estimates another node's clock from its reports, which can be seen late but never early."""

    def __init__(self) -> None:
        self._offsets_s: deque[float] = deque(maxlen=REPORTS_KEPT)
        self._node = ""

    def note(self, node: str, wall_s: float, absent_at_s: float) -> None:
        """Add a report that was not there yet at the monotonic time `absent_at_s`."""
        if node != self._node:
            self._node = node
            self._offsets_s.clear()
        self._offsets_s.append(wall_s - absent_at_s)

    def take_offset_s(self, default_s: float) -> float:
        """Return that node's time of day less the monotonic time, and forget its reports."""
        offset_s = max(self._offsets_s, default=default_s)
        self._offsets_s.clear()
        return offset_s


class ClockWatch:
    """Follows the times of the archived log, across the archiver's restarts."""

    def __init__(self, now_s: Callable[[], float], offset_s: float) -> None:
        """`offset_s` is the previous primary's time of day, less the monotonic `now_s`."""
        self._now_s = now_s
        self._offset_s = offset_s

    def forward_step_s(self, previous_s: float, time_s: float) -> float:
        """Return how far the clock was set forwards between two commit times, or 0.

        The *offset* is a commit's time less the monotonic time. Lag in archiving only lowers it, so
        a rise above the highest offset so far means that the clock was set.

        `previous_s` is 0 if there is no earlier commit.
        """
        # The clock was set back, so lower the offset by as much, or a later step forwards would be
        # hidden.
        if time_s < previous_s - DISORDER_MAX_S:
            self._offset_s -= previous_s - time_s
        offset_s = time_s - self._now_s()
        step_s = min(offset_s - self._offset_s, time_s - previous_s)
        self._offset_s = max(self._offset_s, offset_s)
        return step_s if previous_s and step_s > FORWARD_MIN_S else 0.0


def steps_in(catalog: Catalog) -> list[ClockStep]:
    """Return the clock's steps in both directions, in the order of the log."""
    timed = [each for each in catalog.logs if each.time_s]
    steps = [
        ClockStep(later.after, earlier.time_s, later.time_s)
        for earlier, later in pairwise(timed)
        if later.time_s < earlier.time_s - DISORDER_MAX_S
    ]
    steps += [each for each in catalog.head.steps if timed and each.after >= timed[0].after]
    return sorted(steps, key=lambda each: each.after)


def described(step: ClockStep) -> str:
    direction = "forward" if step.to_s > step.from_s else "back"
    return (
        f"the primary's clock went {direction} from {format_time(round(step.from_s, 3))} to"
        f" {format_time(round(step.to_s, 3))} after position {step.after}"
    )


class RunningTime:
    """A clock that starts with the log, and advances only as the log's times do so steadily.

    Retention uses it, so that neither a wrong time of day nor an outage makes a backup look old.

    It leaves out the clock's steps, and any silence of over 21 minutes.
    """

    def __init__(self, catalog: Catalog) -> None:
        logs = [each for each in catalog.logs if each.time_s]
        skipped_s = {each.after: each.to_s - each.from_s for each in catalog.head.steps}
        self._sequences = [each.last.sequence for each in logs]
        self._stamps = [each.time_s for each in logs] or [
            max((each.time_s for each in catalog.bases), default=0.0)
        ]
        """For each log object, the time of day that it records."""
        self._times = self._stamps[:1]
        """For each log object, the running time at its end."""
        for earlier, later in pairwise(logs):
            elapsed_s = later.time_s - earlier.time_s - skipped_s.get(later.after, 0.0)
            counted_s = elapsed_s if 0 < elapsed_s <= SILENCE_MAX_S else 0.0
            self._times.append(self._times[-1] + counted_s)
        self.start_s = self._times[0]
        self.end_s = self._times[-1]

    def at(self, sequence: int) -> float:
        """A time by which the log had reached `sequence`."""
        return self._times[min(bisect_left(self._sequences, sequence), len(self._times) - 1)]

    def credible_s(self, wall_s: float) -> float:
        """Limit the time of day `wall_s` to what the log makes plausible.

        The limit is the time that the log recorded one running day ago, plus the running time since
        and one allowed silence. A step forwards is therefore believed only after a day.
        """
        day_ago = bisect_left(self._times, self.end_s - _DAY_S)
        reached_s = self._stamps[day_ago] + self.end_s - self._times[day_ago]
        return min(wall_s, reached_s + SILENCE_MAX_S)
