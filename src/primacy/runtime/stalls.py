"""Measure event loop stalls, which delay lease renewals.

`StallMeter` sets a timer again and again, and reports an event whenever it runs late.
`StallSummary` keeps those events from flooding the log.
"""

import asyncio
import math
from collections.abc import Callable
from types import TracebackType

from primacy import telemetry
from primacy.telemetry import Event, Sink

STALL_S = 0.020
"""Blocking the event loop for longer than this counts as a stall."""

PERIOD_S = 0.050
"""The time between samples after a stall. A short stall between two samples is missed."""

CALM_AFTER_S = 10.0
CALM_PERIOD_S = 0.25
"""The time between samples once there has been no stall for `CALM_AFTER_S`.

It is longer because waking up is most of an idle process's work.
"""

LONG_STALL_S = 0.25
"""`StallSummary` never leaves out a stall that is at least this long."""
SUMMARY_EVERY_S = 60.0


class StallSummary:
    """A sink that passes on at most one short stall a minute, with a count of those left out."""

    def __init__(self, sink: Sink, now_s: Callable[[], float]) -> None:
        self._sink = sink
        self._now_s = now_s
        self._quiet_until_s = -math.inf
        self._omitted_count = 0
        self._omitted_s = 0.0

    def __call__(self, event: Event) -> None:
        if event.name != "loop-stalled":
            self._sink(event)
            return
        late_s = float(event.fields["late_s"] or 0)
        if late_s < LONG_STALL_S and self._now_s() < self._quiet_until_s:
            self._omitted_count += 1
            self._omitted_s += late_s
            return
        omitted = {"omitted": self._omitted_count, "omitted_s": self._omitted_s}
        self._sink(Event(event.name, {**event.fields, **omitted}) if self._omitted_count else event)
        self._quiet_until_s = self._now_s() + SUMMARY_EVERY_S
        self._omitted_count, self._omitted_s = 0, 0.0


class StallMeter:
    """A context manager that samples the running event loop's delay."""

    def __init__(self, *, sink: Sink = telemetry.ignore) -> None:
        self.stall_count = 0
        """The number of samples that ran more than `STALL_S` late."""
        self.longest_s = 0.0
        self._calm_at_s = 0.0
        self._sink = sink
        self._handle: asyncio.TimerHandle | None = None

    def __enter__(self) -> StallMeter:
        self._schedule()
        return self

    def __exit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _schedule(self) -> None:
        loop = asyncio.get_running_loop()
        due_s = loop.time() + (PERIOD_S if loop.time() < self._calm_at_s else CALM_PERIOD_S)
        self._handle = loop.call_at(due_s, self._measure, due_s)

    def _measure(self, due_s: float) -> None:
        late_s = asyncio.get_running_loop().time() - due_s
        self.longest_s = max(self.longest_s, late_s)
        if late_s > STALL_S:
            self.stall_count += 1
            self._calm_at_s = due_s + late_s + CALM_AFTER_S
            self._sink(Event("loop-stalled", {"late_s": late_s}))
        self._schedule()
