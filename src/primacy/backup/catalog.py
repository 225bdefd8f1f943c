"""What an archive contains, and which of it belongs to the cluster's history. No I/O.

Each primary writes log objects under its own epoch, and one `Head`. The newest head says how far
the objects of earlier primaries count, so anything that a deposed primary adds is ignored.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

import msgspec

from primacy.backup.storage import Stored
from primacy.engines.archiving import BaseInfo
from primacy.model import Epoch, Position

HEADS, BASES, LOGS, KEYS, VERIFIED = "head/", "base/", "log/", "keys/", "verified/"
SPARE = ".spare"
"""The suffix of a head's second copy, which has the same history but an older end."""

_LOG_NAME = re.compile(LOGS + r"(\d+)_(\d+)-(\d+)_(\d+)-(\d+)_(\d+)")
_WRITER = re.compile(rf"(?:{LOGS}|{KEYS})(\d{{12}})_")
_KEYS_NAME = re.compile(KEYS + r"\d+_(\d+)")


class Head(msgspec.Struct, frozen=True, kw_only=True):
    """One primary's account of the history and of the archive's end."""

    epoch: Epoch
    claim: str
    """Identifies the election; see `primacy.backup.claims`."""
    epoch_ends: dict[Epoch, int]
    """The last sequence of each earlier epoch in the history."""
    limits: dict[Epoch, Position]
    """How far the log objects of each earlier primary count."""
    end: Position
    end_s: float
    restarts: tuple[int, ...] = ()
    """Sequences at which archiving began without the log before them."""
    newest_keys: str = ""
    """The name of the last copy of the store's keys, which reveals that it is missing."""

    @property
    def name(self) -> str:
        return f"{HEADS}{self.epoch:012d}"

    def contains(self, position: Position) -> bool:
        is_current = position.epoch == self.epoch
        return is_current or position.sequence <= self.epoch_ends.get(position.epoch, -1)


class Base(msgspec.Struct, frozen=True, kw_only=True):
    """The manifest of a base backup."""

    id: str
    node: str
    info: BaseInfo
    time_s: float
    """No transaction in the backup committed after this time."""
    parts: int
    size_bytes: int

    @property
    def sequence(self) -> int:
        return self.info.position.sequence

    @property
    def name(self) -> str:
        return f"{BASES}{self.id}.manifest"

    @property
    def part_names(self) -> list[str]:
        return [part_name(self.id, number) for number in range(self.parts)]


def part_name(base_id: str, number: int) -> str:
    return f"{BASES}{base_id}.{number:06d}"


@dataclass(frozen=True, slots=True)
class LogObject:
    """One or more consecutive chunks of log, as described by the object's name."""

    name: str
    writer: Epoch
    after: Position
    last: Position
    time_s: float


def log_name(writer: Epoch, after: Position, last: Position, time_s: float) -> str:
    span = "_".join(f"{each.epoch}-{each.sequence:016d}" for each in (after, last))
    return f"{LOGS}{writer:012d}_{span}_{round(time_s * 1e6)}"


def newest_writer(names: Iterable[str]) -> int:
    """The highest epoch in which one of these objects was written."""
    return max((int(found[1]) for found in map(_WRITER.match, names) if found), default=0)


def parse_log_name(name: str) -> LogObject | None:
    if (found := _LOG_NAME.fullmatch(name)) is None:
        return None
    writer, after_epoch, after, last_epoch, last, time_us = map(int, found.groups())
    span = Position(Epoch(after_epoch), after), Position(Epoch(last_epoch), last)
    return LogObject(name, Epoch(writer), *span, time_us / 1e6)


@dataclass(frozen=True, slots=True)
class Range:
    """Every point from `base` to `last` can be restored."""

    base: Base
    last: Position
    last_s: float


@dataclass(frozen=True)
class Catalog:
    head: Head
    objects: Mapping[str, Stored]
    manifests: Sequence[Base]
    unreadable: Mapping[str, str] = field(default_factory=dict)
    """The error for each damaged manifest, and for the head if its spare copy is in use."""

    @cached_property
    def all_logs(self) -> list[LogObject]:
        return [each for each in map(parse_log_name, self.objects) if each]

    @cached_property
    def logs(self) -> list[LogObject]:
        """The objects that make up the history, in order, each cut to the part that counts."""
        counted = []
        for each in self.all_logs:
            is_current = each.writer == self.head.epoch
            limit = each.last if is_current else self.head.limits.get(each.writer, each.after)
            if each.after.sequence < limit.sequence:
                is_cut = limit.sequence < each.last.sequence
                counted.append(replace(each, last=limit, time_s=0) if is_cut else each)
        chain: list[LogObject] = []
        for each in sorted(counted, key=lambda log: (log.after.sequence, -log.last.sequence)):
            if not chain or each.last.sequence > chain[-1].last.sequence:
                chain.append(each)
        return chain

    @property
    def end(self) -> Position:
        """The head is written after each log object, so it can be one object behind."""
        return max([self.head.end, *(each.last for each in self.logs[-1:])])

    @property
    def end_s(self) -> float:
        return max([self.head.end_s, *(each.time_s for each in self.logs[-1:])])

    @cached_property
    def bases(self) -> list[Base]:
        """The base backups at acknowledged positions of the history, oldest first."""
        found = [each for each in self.manifests if self.head.contains(each.info.position)]
        found = [each for each in found if each.sequence <= self.end.sequence]
        return sorted(found, key=lambda each: (each.sequence, each.time_s))

    @cached_property
    def whole_bases(self) -> list[Base]:
        return [each for each in self.bases if self.objects.keys() >= set(each.part_names)]

    @property
    def key_copies(self) -> list[tuple[str, float]]:
        """The name and time of each copy of the store's keys, oldest first."""
        found = filter(None, map(_KEYS_NAME.fullmatch, sorted(self.objects)))
        return [(each[0], int(each[1]) / 1e6) for each in found]

    @property
    def missing_keys(self) -> list[str]:
        """Describes the newest copy of the store's keys, if it has been lost."""
        name = self.head.newest_keys
        is_lost = name > max((each for each, _ in self.key_copies), default="")
        return [f"{name}, the newest copy of the store's keys, is missing"] if is_lost else []

    @property
    def restore_warnings(self) -> list[str]:
        """The reasons why a restore may be older than expected."""
        name = self.head.name
        unsure = f"without {name}, a loss of the newest log would go unnoticed; check the time"
        return [*self.missing_keys, unsure] if name in self.unreadable else self.missing_keys

    def verified_s(self, base: Base) -> float | None:
        mark = self.objects.get(VERIFIED + base.id)
        return mark.modified_s if mark else None

    def logs_after(self, sequence: int) -> list[LogObject]:
        """The objects that continue from `sequence`, up to the first gap."""
        found = []
        for each in self.logs:
            if each.after.sequence <= sequence < each.last.sequence:
                found.append(each)
                sequence = each.last.sequence
        return found

    def range_from(self, base: Base) -> Range:
        logs = self.logs_after(base.sequence)
        last = logs[-1].last if logs else base.info.position
        return Range(base, last, max([base.time_s, *(each.time_s for each in logs)]))

    @cached_property
    def ranges(self) -> list[Range]:
        found: list[Range] = []
        for base in self.whole_bases:
            if not found or base.sequence > found[-1].last.sequence:
                found.append(self.range_from(base))
        return found

    @property
    def reaches_end(self) -> bool:
        return bool(self.ranges) and self.ranges[-1].last.sequence == self.end.sequence

    def gap_after(self, last: Position) -> tuple[str, bool]:
        """Describe the gap that follows `last`, and say whether that log was once archived."""
        later = (each.after for each in self.logs if each.after.sequence > last.sequence)
        resumes = next(later, self.end)
        what = f"the log from {last} to {resumes}"
        if resumes.sequence in self.head.restarts:
            return f"{what} was purged before it could be archived", False
        return f"{what} is missing ({LOGS}*_{last.epoch}-{last.sequence:016d}_*-*)", True

    @property
    def problems(self) -> list[str]:
        """The damage that is visible without reading any data."""
        found = list(self.unreadable.values())
        for base in self.bases:
            found += [f"{name} is missing" for name in base.part_names if name not in self.objects]
        ends = [each.last for each in self.ranges if each.last.sequence < self.end.sequence]
        return found + [text for text, is_lost in map(self.gap_after, ends) if is_lost]


def successor(catalog: Catalog, new: Head) -> Head:
    """Continue after the last object that is part of the new primary's history."""
    kept = [each for each in catalog.logs if new.contains(each.last)]
    if kept:
        end, end_s = kept[-1].last, kept[-1].time_s
    else:
        end, end_s = catalog.logs[0].after if catalog.logs else catalog.end, 0.0
    if not new.contains(end):
        return new
    limits = {each.writer: each.last for each in kept}
    restarts = tuple(each for each in catalog.head.restarts if each <= end.sequence)
    return msgspec.structs.replace(new, limits=limits, end=end, end_s=end_s, restarts=restarts)
