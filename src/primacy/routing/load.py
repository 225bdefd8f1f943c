"""Measures how much of one core a router's process uses, and notices when it needs more."""

from dataclasses import dataclass

SAMPLE_S = 5.0
# A process is saturated if it uses this share of a core in `SATURATED_SAMPLES` samples in a row.
SATURATED = 0.9
SATURATED_SAMPLES = 3
REMEMBERED_S = 86_400.0


@dataclass(slots=True)
class Load:
    busy: float = 0.0
    """The share of a core that the event loop has used in the latest sample."""
    saturated_until_s: float = float("-inf")
    """Until when to report that the process has been saturated."""
    _last: tuple[float, float] | None = None
    """The `now_s` and `used_s` of the previous sample."""
    _full_samples: int = 0

    def sample(self, now_s: float, used_s: float, connections: int) -> None:
        """Take a sample. `used_s` is the processor time that the process has used so far.

        A single busy connection does not count as saturation, because more processes would not help
        it.
        """
        last, self._last = self._last, (now_s, used_s)
        if last is not None:
            self.busy = min(1.0, (used_s - last[1]) / (now_s - last[0]))
        is_full = self.busy >= SATURATED and connections > 1
        self._full_samples = self._full_samples + 1 if is_full else 0
        if self._full_samples >= SATURATED_SAMPLES:
            self.saturated_until_s = now_s + REMEMBERED_S
