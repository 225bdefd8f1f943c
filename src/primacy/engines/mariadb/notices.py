"""Reports what the engine did or noticed, as an event and for a while in `primacy status`."""

from primacy.clock import Clock
from primacy.engines.notices import RecentFindings
from primacy.model import Finding, NodeId
from primacy.telemetry import Event, Sink

NOTICES_MAX = 8
TEXT_CHARS_MAX = 400


class Notices(RecentFindings):
    """The recent notices of one node. Each is shown for ten minutes."""

    def __init__(self, node: NodeId, clock: Clock, events: Sink) -> None:
        super().__init__(clock, count_max=NOTICES_MAX)
        self._node = node
        self.events = events

    def add_event(self, name: str, text: str, *, remedy: str, check: str = "database") -> None:
        """Show a warning, and emit the event `name` unless the same warning is already shown.

        `check` is the doctor's check under which it is listed.
        """
        finding = Finding(check, "warning", text[:TEXT_CHARS_MAX], remedy)
        if self.show(finding):
            self.events(Event(name, {"node": self._node, "reason": finding.message}))
