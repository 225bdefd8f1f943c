"""Reports what the engine did by itself, as an event and as a warning in `primacy status`."""

from primacy.clock import Clock
from primacy.model import NodeId
from primacy.telemetry import Event, Sink

SHOWN_FOR_S = 600.0
NOTICES_MAX = 8
TEXT_CHARS_MAX = 400


class Notices:
    """The recent warnings of one node. Each is shown for ten minutes."""

    def __init__(self, node: NodeId, clock: Clock, events: Sink) -> None:
        self._node = node
        self._clock = clock
        self._events = events
        self._added_s: dict[str, float] = {}

    def add_event(self, name: str, text: str) -> None:
        text = text[:TEXT_CHARS_MAX]
        if text not in self.current():
            self._events(Event(name, {"node": self._node, "reason": text}))
        self._added_s[text] = self._clock.now_s()
        self._added_s = dict(list(self._added_s.items())[-NOTICES_MAX:])

    def current(self) -> tuple[str, ...]:
        oldest_s = self._clock.now_s() - SHOWN_FOR_S
        return tuple(text for text, added_s in self._added_s.items() if added_s > oldest_s)
