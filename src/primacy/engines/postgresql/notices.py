"""The findings of one node: conditions that last, and repairs that are shown for a while."""

from collections.abc import Iterable

from primacy.clock import Clock
from primacy.codes import ReasonCode
from primacy.engines.notices import SHOWN_FOR_S, RecentFindings
from primacy.model import Finding
from primacy.telemetry import Event, Sink

FINDINGS_MAX = 16
NAMES_SHOWN_MAX = 5
NAME_CHARS_MAX = 200


def listed(names: Iterable[str]) -> str:
    """Join names for a message of bounded length."""
    ordered = sorted(names)
    more = len(ordered) - NAMES_SHOWN_MAX
    shown = ", ".join(name[:NAME_CHARS_MAX] for name in ordered[:NAMES_SHOWN_MAX])
    return shown + (f" and {more} more" if more > 0 else "")


class Notices(RecentFindings):
    """Adds the conditions to the notices that `RecentFindings` shows for a limited time."""

    def __init__(self, clock: Clock, events: Sink) -> None:
        super().__init__(clock, count_max=FINDINGS_MAX)
        self._events = events
        self.conditions: dict[str, list[Finding]] = {}
        """What each periodic check found when it last ran."""

    def add(self, message: str, remedy: str, *, for_s: float = SHOWN_FOR_S) -> None:
        """Log something that the engine has done or seen once, and show it in `status`."""
        if self.show(Finding("database", "warning", message, remedy), for_s=for_s):
            self._events(Event("postgresql-notice", {"reason": message}))

    def add_restart(self, code: ReasonCode, message: str, remedy: str) -> None:
        """Like `add`, for a restart of the server on which the engine has decided by itself."""
        self.show(Finding("database", "warning", message, remedy, code=code))
        self._events(Event("postgresql-notice", {"reason": message, "code": code}))

    def current(self) -> tuple[Finding, ...]:
        """Return the findings to show now: the conditions, and then the recent notices."""
        recent = sorted(super().current(), key=lambda each: each.message)
        return (*(each for findings in self.conditions.values() for each in findings), *recent)

    def _next_to_drop(self) -> Finding:
        """Notices last for different times here, so drop the one that ends first."""
        return min(self._until_s, key=self._until_s.__getitem__)
