"""Measure replication lag in transactions, bytes and seconds. No I/O.

The seconds are the age of the oldest missing record on the local clock, or a lower bound if it is
older than the samples.
"""

from collections import deque
from dataclasses import dataclass

SAMPLES_MAX = 4096
SAMPLE_EVERY_S = 0.02
"""The samples cover at least 80 seconds. A greater lag is reported as a lower bound."""


@dataclass(frozen=True, slots=True)
class Lag:
    """A replica's lag. All fields are 0 when it has caught up."""

    transactions: int = 0
    size_bytes: int = 0
    delay_s: float = 0.0


LEVEL = Lag()
"""The lag of a replica that has caught up."""


@dataclass(slots=True)
class _Sample:
    """The records after the previous sample, up to index `last`, were appended from `at_s` on."""

    last: int
    at_s: float


class Growth:
    """Samples the times at which the log reached each index."""

    def __init__(self, end: int, now_s: float) -> None:
        self.end = end
        self.total_bytes = 0
        """The bytes appended since this object was created."""
        self._began_s = now_s
        self._samples: deque[_Sample] = deque(maxlen=SAMPLES_MAX)

    def grew(self, end: int, size_bytes: int, now_s: float) -> None:
        """Record an append of `size_bytes` that ends at index `end`."""
        if end <= self.end:
            return
        self.total_bytes += size_bytes
        last = self._samples[-1] if self._samples else None
        if last is not None and now_s - last.at_s < SAMPLE_EVERY_S:
            last.last = end
        else:
            self._samples.append(_Sample(end, now_s))
        self.end = end

    def lag(self, index: int, unsent_bytes: int, now_s: float) -> Lag:
        """The lag of a replica at `index`. The caller supplies the byte count."""
        if index >= self.end:
            return LEVEL
        at_s = self._began_s
        for sample in reversed(self._samples):
            if sample.last <= index:
                break
            at_s = sample.at_s
        return Lag(self.end - index, unsent_bytes, max(0.0, now_s - at_s))
