"""Counts what a run has really done."""

import threading
import time
from collections import Counter, defaultdict


def say(text: str) -> None:
    print(time.strftime("%T", time.gmtime()), text, flush=True)  # noqa: T201 - the timeline.


class Report:
    def __init__(self) -> None:
        self.counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._lock = threading.Lock()

    def count(self, heading: str, name: str) -> None:
        with self._lock:
            self.counts[heading][name] += 1

    def __str__(self) -> str:
        return "\n".join(
            f"{heading}: " + ", ".join(f"{name} {count}" for name, count in sorted(counts.items()))
            for heading, counts in sorted(self.counts.items())
        )
