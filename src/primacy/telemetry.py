"""Structured events and the sinks that receive them.

An event is logged as one line, such as `lease-renewed node=b epoch=41 left_s=2.2`. Event names are
stable and documented; message texts are not.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime

Value = str | int | float | bool | None


@dataclass(frozen=True, slots=True)
class Event:
    """A log event with a kebab-case name and scalar fields."""

    name: str
    fields: dict[str, Value] = field(default_factory=dict)

    def __str__(self) -> str:
        return " ".join(
            [self.name, *(f"{key}={_shown(value)}" for key, value in self.fields.items())]
        )


Sink = Callable[[Event], None]
"""Receives events without blocking. A slow sink must queue them, or drop and count them."""


class Counted:
    """A sink that counts events by name, and passes them on. Other threads may read `counts`."""

    def __init__(self, sink: Sink) -> None:
        self._sink = sink
        self.counts: dict[str, int] = {}

    def __call__(self, event: Event) -> None:
        self.counts[event.name] = self.counts.get(event.name, 0) + 1
        self._sink(event)


def ignore(_event: Event) -> None:
    """Discard an event."""


def log_time(wall_s: float) -> str:
    """Return the time with which a log line begins, such as `2026-01-31T09:30:00.250Z`."""
    # The slice removes the offset `+00:00`.
    return datetime.fromtimestamp(wall_s, UTC).isoformat(timespec="milliseconds")[:-6] + "Z"


def _shown(value: Value) -> str:
    match value:
        case bool() | None:
            return str(value).lower()
        case float():
            return f"{value:.3f}"
        case str() if " " in value or '"' in value or not value.isprintable() or not value:
            # A line break would look like another event, and a quote like another field.
            text = value.replace("\\", "\\\\").replace('"', '\\"')
            if not text.isprintable():
                text = "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)
            return f'"{text}"'
        case _:
            return str(value)
