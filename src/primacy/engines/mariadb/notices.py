"""Reports what the engine did or noticed, as an event and for a while in `primacy status`."""

from primacy.clock import Clock
from primacy.model import Finding, NodeId
from primacy.telemetry import Event, Sink

SHOWN_FOR_S = 600.0
NOTICES_MAX = 8
TEXT_CHARS_MAX = 400


class Notices:
    """The recent notices of one node. Each is shown for ten minutes."""

    def __init__(self, node: NodeId, clock: Clock, events: Sink) -> None:
        self._node = node
        self._clock = clock
        self._events = events
        self._added_s: dict[Finding, float] = {}

    def add_event(self, name: str, text: str, *, remedy: str, check: str = "database") -> None:
        finding = Finding(check, "warning", text[:TEXT_CHARS_MAX], remedy)
        if finding not in self.current():
            self._events(Event(name, {"node": self._node, "reason": finding.message}))
        self._added_s[finding] = self._clock.now_s()
        self._added_s = dict(list(self._added_s.items())[-NOTICES_MAX:])

    def current(self) -> tuple[Finding, ...]:
        oldest_s = self._clock.now_s() - SHOWN_FOR_S
        return tuple(each for each, added_s in self._added_s.items() if added_s > oldest_s)
