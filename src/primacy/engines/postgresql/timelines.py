"""LSNs and timeline histories.

Every epoch has its own timeline, whose ID is the epoch plus a constant. PostgreSQL would give two
standbys that are promoted independently the same ID; with this rule an ID names one history, and
the epoch of any LSN follows from the history file.
"""

from dataclasses import dataclass
from itertools import pairwise
from typing import Self


def parse_lsn(text: str) -> int:
    high, low = text.split("/")
    return int(high, 16) << 32 | int(low, 16)


def format_lsn(lsn: int) -> str:
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"


def history_name(timeline: int) -> str:
    return f"{timeline:08X}.history"


def segment_name(timeline: int, lsn: int, segment_bytes: int) -> str:
    return f"{timeline:08X}{lsn >> 32:08X}{(lsn & 0xFFFFFFFF) // segment_bytes:08X}"


@dataclass(frozen=True, slots=True)
class History:
    """A timeline and its ancestors, oldest first, each with the LSN at which it begins."""

    starts: tuple[tuple[int, int], ...]

    @classmethod
    def parse(cls, timeline: int, text: str) -> Self:
        """Parse the history file of `timeline`. Raises `ValueError` if it is malformed."""
        starts, start = [], 0
        for line in text.splitlines():
            if line.strip() and not line.lstrip().startswith("#"):
                parent, switch, *_ = line.split()
                starts.append((int(parent), start))
                start = parse_lsn(switch)
        return cls((*starts, (timeline, start)))

    @property
    def timeline(self) -> int:
        return self.starts[-1][0]

    def timeline_at(self, end: int) -> int:
        """Return the timeline of the last record in a log that ends at `end`."""
        return max((each for each, start in self.starts if start < end), default=self.starts[0][0])

    def file_text(self, timeline: int) -> str:
        """Return the history file of an ancestor, or an empty one for any other timeline."""
        if timeline not in dict(self.starts):
            return ""
        return "".join(
            f"{parent}\t{format_lsn(start)}\tno recovery target specified\n"
            for (parent, _), (child, start) in pairwise(self.starts)
            if child <= timeline
        )

    def fork_from(self, other: "History", end: int) -> int | None:
        """Return the LSN at which a log that ends at `end` leaves `other`, if it does."""
        fork = min((start for _, start in set(self.starts) ^ set(other.starts)), default=end)
        return fork if fork < end else None
