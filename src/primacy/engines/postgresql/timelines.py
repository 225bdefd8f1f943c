"""LSNs and timeline histories.

Every epoch has its own timeline. A comment in the history file, which PostgreSQL copies to later
timelines and to standbys, records the epoch, so the epoch of any LSN can be read from that file.

PostgreSQL takes the first timeline ID that has no history file, so two standbys that are promoted
one after the other can take the same ID. primacy advances the ID by as much as the epoch has
advanced, modulo 256, and creates empty history files for the IDs that it skips. The modulus keeps
the step small when a recovery makes the epoch jump. Imported data continues with its next ID.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise
from typing import Self

from primacy.model import ORIGIN, Epoch, Position

EPOCH_COMMENT = re.compile(r"^# primacy: timeline (\d+) is epoch (\d+)\n", re.MULTILINE)
SEGMENT_NAME = re.compile(r"[0-9A-F]{24}")
TIMELINE_CYCLE = 256
"""The largest step between two timelines' IDs. Each ID that is skipped needs a history file."""
PAGE_BYTES = 8192


def epoch_comment(timeline: int, epoch: int) -> str:
    return f"# primacy: timeline {timeline} is epoch {epoch}\n"


def parse_lsn(text: str) -> int:
    high, low = text.split("/")
    return int(high, 16) << 32 | int(low, 16)


def format_lsn(lsn: int) -> str:
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"


def history_name(timeline: int) -> str:
    return f"{timeline:08X}.history"


def segment_name(timeline: int, lsn: int, segment_bytes: int) -> str:
    return f"{timeline:08X}{lsn >> 32:08X}{(lsn & 0xFFFFFFFF) // segment_bytes:08X}"


def segment_lsn(name: str, segment_bytes: int) -> int | None:
    """Return the LSN at which a segment begins, or None if `name` is not a segment's."""
    if not SEGMENT_NAME.fullmatch(name):
        return None
    # The name has three parts of eight digits: the timeline, the high half of the LSN, and the
    # segment's number within that half.
    return (int(name[8:16], 16) << 32) + int(name[16:], 16) * segment_bytes


@dataclass(frozen=True, slots=True)
class History:
    """A timeline and its ancestors, oldest first, each with the LSN at which it begins."""

    starts: tuple[tuple[int, int], ...]
    """Pairs of a timeline's ID and its first LSN."""
    epochs: Mapping[int, int]
    """The epoch of each timeline that primacy began."""

    @classmethod
    @lru_cache(maxsize=4)  # Every observation reads the same file twice.
    def parse(cls, timeline: int, text: str) -> Self:
        """Parse the history file of `timeline`. Raises `ValueError` if it is malformed."""
        starts = []
        start = 0
        for line in text.splitlines():
            if line.strip() and not line.lstrip().startswith("#"):
                parent, switch, *_ = line.split()
                starts.append((int(parent), start))
                start = parse_lsn(switch)
        epochs = {int(each): int(epoch) for each, epoch in EPOCH_COMMENT.findall(text)}
        return cls((*starts, (timeline, start)), epochs)

    @property
    def timeline(self) -> int:
        return self.starts[-1][0]

    @property
    def epoch(self) -> Epoch:
        return Epoch(self.epochs.get(self.timeline, 0))

    @property
    def branches(self) -> set[tuple[int, int, int]]:
        """The first LSN, ID and epoch of each timeline."""
        return {(start, each, self.epochs.get(each, 0)) for each, start in self.starts}

    def next_timeline(self, epoch: Epoch) -> int:
        """Choose the timeline for a new epoch. IDs advance by as much as epochs do.

        PostgreSQL would give two standbys that are promoted independently the same ID, and
        pg_rewind could not tell their histories apart.
        """
        known = [(each, self.epochs[each]) for each, _ in self.starts if each in self.epochs]
        # The first epoch has one candidate, which continues the numbering of imported data.
        base, base_epoch = known[-1] if known else (max(self.timeline, epoch) + 1, epoch)
        wanted = base + epoch - base_epoch
        # The first ID after the current one that equals `wanted` modulo `TIMELINE_CYCLE`.
        return self.timeline + 1 + (wanted - self.timeline - 1) % TIMELINE_CYCLE

    def position(self, end: int) -> Position:
        """Return the position of a log that ends at `end`.

        WAL on a timeline that primacy did not begin, as after `pg_promote()`, does not count.
        """
        for timeline, start in reversed(self.starts):
            if start < end and timeline in self.epochs:
                return Position(Epoch(self.epochs[timeline]), end)
            end = min(end, start)
        return ORIGIN

    def timeline_at(self, end: int) -> int:
        """Return the timeline of the last record in a log that ends at `end`."""
        return max((each for each, start in self.starts if start < end), default=self.starts[0][0])

    def end_of(self, timeline: int) -> int | None:
        """Return the LSN at which this history leaves `timeline`, if that is an ancestor."""
        ends = {parent: start for (parent, _), (_, start) in pairwise(self.starts)}
        return ends.get(timeline)

    def segment(self, lsn: int, segment_bytes: int) -> str:
        """Return the name of the file that holds `lsn`. A timeline that begins within a segment
        gets a copy of its earlier part."""
        end = lsn - lsn % segment_bytes + segment_bytes
        return segment_name(self.timeline_at(end), lsn, segment_bytes)

    def file_text(self, timeline: int) -> str:
        """Return the history file of an ancestor, or an empty one for any other timeline."""
        if timeline not in dict(self.starts):
            return ""
        return "".join(
            (epoch_comment(child, self.epochs[child]) if child in self.epochs else "")
            + f"{parent}\t{format_lsn(start)}\tno recovery target specified\n"
            for (parent, _), (child, start) in pairwise(self.starts)
            if child <= timeline
        )

    def fork_from(self, other: History, end: int) -> int | None:
        """Return the LSN at which a log that ends at `end` leaves `other`, if it does."""
        # The histories part at the first timeline that only one of them has.
        fork = min((start for start, _, _ in self.branches ^ other.branches), default=end)
        return fork if fork < end else None
