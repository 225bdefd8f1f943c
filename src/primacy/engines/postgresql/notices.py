"""The findings of one node: conditions that last, and repairs that are shown for a while."""

from collections.abc import Iterable

from primacy.clock import Clock
from primacy.model import Finding
from primacy.telemetry import Event, Sink

SHOWN_FOR_S = 600.0
FINDINGS_MAX = 16
NAMES_SHOWN_MAX = 5
NAME_CHARS_MAX = 200


def listed(names: Iterable[str]) -> str:
    """Join names for a message of bounded length."""
    ordered = sorted(names)
    more = len(ordered) - NAMES_SHOWN_MAX
    shown = ", ".join(name[:NAME_CHARS_MAX] for name in ordered[:NAMES_SHOWN_MAX])
    return shown + (f" and {more} more" if more > 0 else "")


class Notices:
    def __init__(self, clock: Clock, events: Sink) -> None:
        self._clock, self._events = clock, events
        self._until_s: dict[Finding, float] = {}
        self.conditions: dict[str, list[Finding]] = {}
        """What each periodic check found when it last ran."""

    def add(self, message: str, remedy: str, *, for_s: float = SHOWN_FOR_S) -> None:
        """Log something that the engine has done or seen once, and show it in `status`."""
        finding, now_s = Finding("database", "warning", message, remedy), self._clock.now_s()
        if self._until_s.get(finding, 0.0) <= now_s:
            self._events(Event("postgresql-notice", {"reason": message}))
        self._until_s[finding] = now_s + for_s
        latest = sorted(self._until_s.items(), key=lambda item: item[1])[-FINDINGS_MAX:]
        self._until_s = dict(latest)

    def current(self) -> tuple[Finding, ...]:
        now_s = self._clock.now_s()
        recent = [each for each, until_s in self._until_s.items() if until_s > now_s]
        recent.sort(key=lambda each: each.message)
        return (*(each for found in self.conditions.values() for each in found), *recent)
