"""What an archive contains, and which of it belongs to the cluster's history. No I/O.

Each primary writes log objects under its own epoch, and one `Head`. The newest head says how far
the objects of earlier primaries count, so anything that a deposed primary adds is ignored.

A restore in place begins a new history in the same archive, in which sequences start again. A
catalog describes one history, and never compares its sequences with those of another.

The other terms of the archive are these:

- A *base* is a base backup. Its *manifest* describes it and is written last, and its data is in
  numbered *parts*.
- The name of a *log object* has its *writer*, which is the epoch of the primary that uploaded it,
  and its range of positions. A listing therefore shows gaps without reading any log.
- An object is *marked* once a check has found it damaged or missing.
- From format 3, a backup may use parts that an earlier one wrote, which is their *owner*. Such
  parts are stored under `blocks/`.
- A *copy of the keys* holds the coordination store's keys at one time.
- Log is *unreplayable* if it has a record that the replicas could not apply.

Base backups pass three tests. `bases` are those that the archived log has reached, so no failover
can discard their contents. `whole_bases` also have all their parts, and the log that makes them
consistent. `sound_bases` have neither failed a verification nor come from a damaged node.
"""

import math
import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Self

import msgspec

from primacy.backup.directory import Stored
from primacy.engines.archiving import BaseInfo, Settings, abridged
from primacy.model import Epoch, Position
from primacy.replication.records import Unapplied

HEADS, BASES, LOGS, KEYS, VERIFIED = "head/", "base/", "log/", "keys/", "verified/"
PARTS, BLOCKS, PINS, DAMAGED = "parts/", "blocks/", "pins/", "damaged/"
UNREPLAYABLE = DAMAGED + "replay/"
SHARING_FORMAT = 3
SPARE = ".spare"
"""The suffix of a head's second copy, which has the same history but an older end."""

SAMPLE, DONOR = ".sample", ".donor"
"""The suffixes of a backup's fingerprints, and of the mark that its node was found damaged."""
SHAREABLE = ".shareable"
"""The suffix of the note that later backups may use a backup's blocks."""
BASE_AHEAD_MAX_S = 120.0
"""A base backup can be newer than the end of the log by this much without a wrong clock."""

IDLE_UPLOAD_S = 60.0
"""How long log without writes may wait for its upload; see `Head.write_within_s`."""

_LOG_NAME = re.compile(LOGS + r"(\d+)_(\d+)-(\d+)_(\d+)-(\d+)_(\d+)")
"""`log/WRITER_EPOCH-SEQUENCE_EPOCH-SEQUENCE_MICROSECONDS`, as `log_name` builds it."""
_WRITER = re.compile(rf"(?:{LOGS}|{KEYS})(\d{{12}})_")
_OF_BASE = re.compile(
    rf"(?:{BASES}|{PARTS}|{BLOCKS}|{PINS}|{VERIFIED})(\d{{8}}T\d{{6}}Z-\w+)(?:/part)?(\.\w+)?"
)
"""The name of a backup's object, such as `parts/20260301T120000Z-3f2a/part.000007`."""
_UNREPLAYABLE_NAME = re.compile(UNREPLAYABLE + r"(\d+)-(\d+)_(\d+)-(\d+)")
_KEYS_NAME = re.compile(KEYS + r"\d+_(\d+)")
"""`keys/WRITER_MICROSECONDS`, a copy of the keys in the coordination store."""
_HEAD_NAME = re.compile(rf"{HEADS}(\d+)(?:{re.escape(SPARE)})?")


class ClockStep(msgspec.Struct, frozen=True):
    """The clock that stamps the commits was set, or a primary with another clock took over."""

    after: Position
    from_s: float
    to_s: float


class Head(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One primary's account of the history and of the archive's end."""

    epoch: Epoch
    claim: str
    """A random token that identifies the election (`claims.py`). It is empty in a rebuilt head."""
    epoch_ends: dict[Epoch, int]
    """The last sequence of each earlier epoch in the history."""
    limits: dict[Epoch, Position]
    """How far the log objects of each earlier primary count, by their writer.

    Unlike `epoch_ends`, this is about uploads: the next primary archives the rest of an epoch.
    """
    end: Position
    end_s: float
    """The commit time at `end`, or 0 if it is not known."""
    restarts: tuple[int, ...] = ()
    """Sequences at which archiving began without the log before them."""
    newest_keys: str = ""
    """The name of the last copy of the store's keys, so that its loss can be noticed."""
    revision: int = 0
    """The store's revision in that copy, so that fencing tokens grow even if every copy is lost."""
    first_epoch: int = 0
    """The epoch with which this history begins after a restore in place."""
    settings: tuple[Settings, ...] = ()
    """The server's settings, and then each change; see `primacy.backup.settings`."""
    steps: tuple[ClockStep, ...] = ()
    """The clock's steps forwards; see `primacy.backup.clock_steps`."""
    write_within_s: float = 0.0
    """If set, a write is uploaded in this time, and other log only after `IDLE_UPLOAD_S`."""

    @property
    def name(self) -> str:
        return f"{HEADS}{self.epoch:012d}"

    def contains(self, position: Position) -> bool:
        """Whether a position is in this history, and was not discarded by a failover or restore."""
        if position.epoch < self.first_epoch:
            return False
        is_current = position.epoch == self.epoch
        return is_current or position.sequence <= self.epoch_ends.get(position.epoch, -1)


class Shared(msgspec.Struct, frozen=True):
    """The objects of one earlier backup that a base backup uses."""

    bitmap: bytes
    """Bit n, counted from the lowest bit of the first byte, stands for the object of number n."""
    stored_bytes: int

    @classmethod
    def of(cls, sizes: Mapping[int, int]) -> Self:
        """Build it from the stored size of each object, by the object's number."""
        bitmap = bytearray(max(sizes, default=0) // 8 + 1)
        for number in sizes:
            bitmap[number // 8] |= 1 << number % 8
        return cls(bytes(bitmap), sum(sizes.values()))

    @property
    def bits(self) -> int:
        return int.from_bytes(self.bitmap, "little")

    def has(self, number: int) -> bool:
        return number < 8 * len(self.bitmap) and bool(self.bitmap[number // 8] >> number % 8 & 1)

    @staticmethod
    def numbers_in(bits: int) -> Iterator[int]:
        """Yield the numbers of the bits that are set, so that 0b1010 gives 1 and 3."""
        return (each.start() for each in re.finditer("1", f"{bits:b}"[::-1]))


class Base(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The manifest of a base backup."""

    id: str
    node: str
    info: BaseInfo
    time_s: float
    """No transaction in the backup committed after this time."""
    parts: int
    size_bytes: int
    format: int = 1
    stored_bytes: int = 0
    """The size of its own parts in the archive, or 0 if release 0.2.0 wrote them."""
    incarnation: str = ""
    """Identifies the copy of the data that `node` had."""
    shared: dict[str, Shared] = {}
    """The objects that it uses besides its own, by the backup that wrote them."""
    full_s: float = 0.0
    """From format 3, the time of the full backup from which it descends."""

    @property
    def sequence(self) -> int:
        return self.info.position.sequence

    @property
    def log_start(self) -> int:
        """The sequence after which a restore from this backup needs the log."""
        return self.info.log_needed_after

    @property
    def name(self) -> str:
        return f"{BASES}{self.id}.manifest"

    @property
    def part_names(self) -> list[str]:
        """All objects that a restore of this backup reads."""
        return list(map(self.part_name, range(self.parts))) + [
            part_name(owner, number, self.format)
            for owner, each in self.shared.items()
            for number in Shared.numbers_in(each.bits)
        ]

    @property
    def needs(self) -> dict[str, Shared]:
        """The objects that this backup uses, including its own, by the backup that wrote them."""
        return self.shared | {self.id: Shared.of(dict.fromkeys(range(self.parts), 0))}

    def uses(self, name: str) -> bool:
        """Whether `name` is one of `part_names`."""
        if not is_part(name):
            return False
        owner = base_id_of(name)
        return owner == self.id or (
            owner in self.shared and self.shared[owner].has(number_of(name))
        )

    def part_name(self, number: int) -> str:
        return part_name(self.id, number, self.format)


def part_name(base_id: str, number: int, base_format: int) -> str:
    folder = PARTS if base_format < SHARING_FORMAT else BLOCKS
    stem = f"{BASES}{base_id}" if base_format == 1 else f"{folder}{base_id}/part"
    return f"{stem}.{number:06d}"


def number_of(part: str) -> int:
    return int(part.rpartition(".")[2])


def base_id_of(name: str) -> str:
    """The id of the base backup that an object was written for, or an empty string."""
    found = _OF_BASE.fullmatch(name)
    return found[1] if found else ""


def is_part(name: str) -> bool:
    return name.rpartition(".")[2].isdigit() and bool(base_id_of(name))


@dataclass(frozen=True, slots=True)
class LogObject:
    """One or more consecutive chunks of log, as described by the object's name."""

    name: str
    writer: Epoch
    after: Position
    last: Position
    time_s: float
    size_bytes: int = 0


def log_name(writer: Epoch, after: Position, last: Position, time_s: float) -> str:
    span = "_".join(f"{each.epoch}-{each.sequence:016d}" for each in (after, last))
    return f"{LOGS}{writer:012d}_{span}_{round(time_s * 1e6)}"


def writer_of(name: str) -> int:
    """The epoch in which a head, a log object or a copy of the keys was written; otherwise 0."""
    found = _WRITER.match(name) or _HEAD_NAME.fullmatch(name)
    return int(found[1]) if found else 0


def parse_log_name(name: str, size_bytes: int = 0) -> LogObject | None:
    if (found := _LOG_NAME.fullmatch(name)) is None:
        return None
    writer, after_epoch, after, last_epoch, last, time_us = map(int, found.groups())
    span = Position(Epoch(after_epoch), after), Position(Epoch(last_epoch), last)
    return LogObject(name, Epoch(writer), *span, time_us / 1e6, size_bytes)


def unreplayable_name(span: Unapplied) -> str:
    return UNREPLAYABLE + "_".join(f"{e.epoch}-{e.sequence:016d}" for e in (span.after, span.until))


def parse_unreplayable_name(name: str) -> Unapplied | None:
    if (found := _UNREPLAYABLE_NAME.fullmatch(name)) is None:
        return None
    after_epoch, after, until_epoch, until = map(int, found.groups())
    return Unapplied(Position(Epoch(after_epoch), after), Position(Epoch(until_epoch), until))


@dataclass(frozen=True, slots=True)
class Range:
    """Every point from `base` to `last` can be restored."""

    base: Base
    last: Position
    last_s: float


@dataclass(frozen=True)
class Catalog:
    """One history of an archive, as a listing has shown it."""

    head: Head
    objects: Mapping[str, Stored]
    """The objects of all histories, without the parts of base backups."""
    all_manifests: Sequence[Base]
    unreadable: Mapping[str, str] = field(default_factory=dict)
    """The error for each damaged manifest, and for the label or head if a substitute is in use."""
    before: float = math.inf
    """The first epoch of the history that replaced this one."""
    uploads: frozenset[str] = frozenset()
    """The ids of all base backups that have parts or a pin, including unfinished ones."""
    lost_parts: frozenset[str] = frozenset()
    """The parts that are known to be missing; see `Archive.with_parts`."""
    quiet_until_s: float = 0.0
    """A later time than `end_s`, up to which a write would have been archived by now."""

    def has_epoch(self, epoch: int) -> bool:
        """Whether an epoch belongs to this history, and not to an earlier or a later one."""
        return self.head.first_epoch <= epoch < self.before

    @property
    def is_head_rebuilt(self) -> bool:
        """Whether the head was lost, and `rebuilt_head` has inferred it from the other objects."""
        return not self.head.claim

    @cached_property
    def manifests(self) -> list[Base]:
        return [each for each in self.all_manifests if self.has_epoch(each.info.position.epoch)]

    @cached_property
    def all_logs(self) -> list[LogObject]:
        found = (parse_log_name(name, each.size_bytes) for name, each in self.objects.items())
        return [each for each in found if each and self.has_epoch(each.writer)]

    @property
    def stored_bytes(self) -> int:
        """The size of the archive, computed without listing the parts.

        The remaining objects of a pruned backup are counted through the backup that uses most of
        them. That is their oldest user, which has all that the later ones have.
        """
        sizes = {each.id: each.stored_bytes or each.size_bytes for each in self.all_manifests}
        for base in self.all_manifests:
            for owner, each in base.shared.items():
                sizes[owner] = max(sizes.get(owner, 0), each.stored_bytes)
        return sum(sizes.values()) + sum(each.size_bytes for each in self.objects.values())

    def users_of(self, name: str) -> list[Base]:
        """The base backups, of all histories, that need a part or that a note is about."""
        if is_part(name):
            return [each for each in self.all_manifests if each.uses(name)]
        return [each for each in self.all_manifests if each.id == base_id_of(name)]

    def effect_of(self, name: str) -> str:
        """Return a phrase that names the backups which need a shared object, or an empty string."""
        users = [each.id for each in self.users_of(name)] if name.startswith(BLOCKS) else []
        noun = "backups" if len(users) > 1 else "backup"
        return f" (needed by {noun} {abridged(users)})" if users else ""

    @cached_property
    def marked(self) -> list[str]:
        """The objects in use that a check has found damaged or missing; see `Archive.mark`."""
        names = [each.removeprefix(DAMAGED) for each in self.objects if each.startswith(DAMAGED)]
        return sorted(each for each in names if each in self.objects or self.users_of(each))

    @cached_property
    def unreplayable(self) -> list[Unapplied]:
        """The stretches of this history that no replica could apply, in order."""
        names = (each for each in self.objects if each.startswith(UNREPLAYABLE))
        spans = filter(None, map(parse_unreplayable_name, names))
        return sorted((e for e in spans if self.has_epoch(e.until.epoch)), key=lambda e: e.after)

    @cached_property
    def logs(self) -> list[LogObject]:
        """The objects that make up the history, in order, each cut to the part that counts."""
        counted = []
        for each in self.all_logs:
            is_current = each.writer == self.head.epoch
            # A writer without a limit does not count at all, so its objects are cut at their start.
            limit = each.last if is_current else self.head.limits.get(each.writer, each.after)
            if each.after.sequence < limit.sequence:
                is_cut = limit.sequence < each.last.sequence
                # The time in the name belongs to the object's end. After a cut it is 0, for
                # unknown.
                counted.append(replace(each, last=limit, time_s=0) if is_cut else each)
        # Objects can overlap. Keep only those that reach further than the ones before.
        chain: list[LogObject] = []
        for each in sorted(counted, key=lambda log: (log.after.sequence, -log.last.sequence)):
            if not chain or each.last.sequence > chain[-1].last.sequence:
                chain.append(each)
        return chain

    @property
    def end(self) -> Position:
        """The end of the archived log. The head can be behind, as it is written after the log."""
        return max([self.head.end, *(each.last for each in self.logs[-1:])])

    @property
    def end_s(self) -> float:
        """The commit time at the newest position whose time is recorded, or 0 if it is unknown."""
        ends = [(each.last, each.time_s) for each in self.logs[-1:] if each.time_s]
        return max([(self.head.end, self.head.end_s), *ends])[1]

    @cached_property
    def bases(self) -> list[Base]:
        """The base backups at acknowledged positions of the history, oldest first."""
        found = [each for each in self.manifests if self.head.contains(each.info.position)]
        found = [each for each in found if each.sequence <= self.end.sequence]
        return sorted(found, key=lambda each: (each.sequence, each.time_s))

    @cached_property
    def whole_bases(self) -> list[Base]:
        """The base backups that have their parts and the log that makes them consistent."""
        lost = [each for each in (*self.lost_parts, *self.marked) if is_part(each)]
        broken = {each.id for each in self.bases if any(map(each.uses, lost))}
        damaged = [e for e in map(parse_log_name, self.marked) if e and self.has_epoch(e.writer)]
        spans = [Unapplied(each.after, each.last) for each in damaged] + self.unreplayable
        # A backup is also broken if bad log overlaps the stretch that makes it consistent.
        broken |= {
            base.id
            for base in self.bases
            for span in spans
            if max(base.log_start, span.after.sequence) < min(base.sequence, span.until.sequence)
        }
        return [each for each in self.bases if each.id not in broken and self.has_log_of(each)]

    @cached_property
    def doubts(self) -> dict[str, str]:
        """The reason why a base backup does not count, by its id."""
        return {
            each.id: reason
            for each in self.bases
            for suffix, reason in (
                (DONOR, f"backup {each.id} is from {each.node}, which was found damaged"),
                ("", f"the last verification of backup {each.id} failed"),
            )
            if DAMAGED + VERIFIED + each.id + suffix in self.objects
        }

    @cached_property
    def sound_bases(self) -> list[Base]:
        """The whole base backups that count. The others are only a last resort for a restore."""
        return [each for each in self.whole_bases if each.id not in self.doubts]

    @property
    def failed_verifications(self) -> list[str]:
        """Describes the failures that the verification of no later backup has superseded."""
        failed = []
        for each in self.bases:
            if DAMAGED + VERIFIED + each.id in self.objects:
                failed.append(self.doubts[each.id])
            elif self.verified_s(each):
                failed.clear()
        return failed

    def has_log_of(self, base: Base) -> bool:
        """Whether the archive has the log that makes a base backup consistent."""
        logs = self.logs_after(base.log_start, base.sequence)
        return (logs[-1].last.sequence if logs else base.log_start) >= base.sequence

    @property
    def key_copies(self) -> list[tuple[str, float]]:
        """The name and time of each copy of the store's keys, oldest first."""
        # In a match, group 0 is the whole name and group 1 the time in microseconds.
        found = filter(None, map(_KEYS_NAME.fullmatch, sorted(self.objects)))
        return [(e[0], int(e[1]) / 1e6) for e in found if self.has_epoch(writer_of(e[0]))]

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
        if self.is_head_rebuilt:
            unsure += ", and whether a failover at that time discarded any transactions"
        return [*self.missing_keys, unsure] if name in self.unreadable else self.missing_keys

    def verified_s(self, base: Base) -> float | None:
        """When a base backup last passed a verification, or None if it never has."""
        mark = self.objects.get(VERIFIED + base.id)
        return mark.modified_s if mark else None

    def logs_after(self, sequence: int, until: float = math.inf) -> list[LogObject]:
        """The objects that continue from `sequence`, up to the first gap or to `until`."""
        found = []
        logs = self.logs
        for index in range(bisect_right(logs, sequence, key=lambda e: e.last.sequence), len(logs)):
            if logs[index].after.sequence > sequence or sequence >= until:
                break
            found.append(logs[index])
            sequence = logs[index].last.sequence
        return found

    def range_from(self, base: Base) -> Range:
        """Return how far a restore from `base` can go before a gap or unreplayable log stops it."""
        logs = self.logs_after(base.sequence)
        last = logs[-1].last if logs else base.info.position
        for span in self.unreplayable:
            if base.sequence < span.until.sequence and span.after < last:
                last = max(span.after, base.info.position)
                logs = [each for each in logs if each.last <= last]
        last_s = next((each.time_s for each in reversed(logs) if each.time_s), base.time_s)
        # A backup that is slightly newer than the last commit also restores its own time.
        is_fresh = 0 < base.time_s - last_s < BASE_AHEAD_MAX_S
        return Range(base, last, base.time_s if is_fresh else last_s)

    @cached_property
    def ranges(self) -> list[Range]:
        """The separate stretches of the history that can be restored, oldest first."""
        found: list[Range] = []
        for base in self.whole_bases:
            if not found or base.sequence > found[-1].last.sequence:
                found.append(self.range_from(base))
        return found

    @property
    def reaches_end(self) -> bool:
        """Whether the newest point can be restored, as far as is known."""
        if not self.ranges or self.ranges[-1].last.sequence != self.end.sequence:
            return False
        damaged = filter(None, map(parse_log_name, self.marked))
        start = self.whole_bases[-1].log_start
        return not any(self.has_epoch(e.writer) and e.last.sequence > start for e in damaged)

    def without_unreplayable(self) -> Self:
        kept = {k: v for k, v in self.objects.items() if not k.startswith(UNREPLAYABLE)}
        return replace(self, objects=kept) if self.unreplayable else self

    def unreplayable_after(self, last: Position) -> str:
        """Describe the gap that follows `last`, if it is one that no replica could apply."""
        ends = [each.until for each in self.unreplayable if each.after <= last < each.until]
        what = "cannot be replayed, because it has a record that the replicas could not apply"
        return f"the log from {last} to {max(ends)} {what}" if ends else ""

    def gap_after(self, last: Position) -> tuple[str, bool]:
        """Describe the gap that follows `last`, and say whether that log was once archived."""
        if what := self.unreplayable_after(last):
            return what, False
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
        found += [f"{each} is missing{self.effect_of(each)}" for each in sorted(self.lost_parts)]
        found += [
            f"{name} was found damaged or missing{self.effect_of(name)}"
            for name in self.marked
            if name not in self.lost_parts and not name.startswith(VERIFIED)
        ]
        found += self.failed_verifications
        found += [
            f"the log that base backup {each.id} needs is missing"
            for each in self.bases
            if not self.has_log_of(each)
        ]
        ends = [each.last for each in self.ranges if each.last.sequence < self.end.sequence]
        return found + [text for text, is_lost in map(self.gap_after, ends) if is_lost]


def successor(catalog: Catalog, new: Head) -> Head:
    """Continue after the last object that is part of the new primary's history.

    If that history contains the end in the old head, the catalog needs only the log after it.

    The result is the new primary's head. After a restore in place, or if no archived position is in
    its history, that is `new` without anything to continue. Otherwise its `limits` cut each earlier
    primary's objects off at the point from which archiving goes on.
    """
    old = catalog.head
    if new.first_epoch > old.first_epoch:
        return new
    new = msgspec.structs.replace(new, first_epoch=old.first_epoch)
    kept = [each for each in catalog.logs if new.contains(each.last)]
    # Normally the new history contains all archived log. If not, only `kept` goes on counting.
    if new.contains(old.end):
        end, end_s = max([(old.end, old.end_s), *((each.last, each.time_s) for each in kept)])
        limits = old.limits | {old.epoch: end}
    else:
        first = catalog.logs[0].after if catalog.logs else catalog.end
        end, end_s = (kept[-1].last, kept[-1].time_s) if kept else (first, 0.0)
        limits = {each.writer: each.last for each in kept}
    if not new.contains(end):
        return new
    restarts = tuple(each for each in old.restarts if each <= end.sequence)
    elected_at = max(new.epoch_ends.values(), default=0)
    return msgspec.structs.replace(
        new,
        limits=limits,
        end=end,
        end_s=end_s,
        restarts=restarts,
        revision=old.revision,
        settings=tuple(each for each in old.settings if each.after <= elected_at),
        steps=tuple(each for each in old.steps if each.after < end),
    )


def rebuilt_head(epoch: int, names: Iterable[str], manifests: Iterable[Base]) -> Head | None:
    """Derive a lost head from the names of the log: each writer began where its history allowed.

    The history ends at the first writer that continues no other, as after a restore in place.
    """
    by_writer: dict[Epoch, list[LogObject]] = {}
    for each in filter(None, map(parse_log_name, names)):
        if each.writer <= epoch:
            by_writer.setdefault(each.writer, []).append(each)
    limits: dict[Epoch, Position] = {}
    counted: list[LogObject] = []
    for writer, logs in sorted(by_writer.items(), reverse=True):
        start = min((each.after for each in counted), default=None)
        if start is None or any(each.after < start <= each.last for each in logs):
            limits[writer] = start or max(each.last for each in logs)
            counted += [each for each in logs if each.after < limits[writer]]
    points = [*limits.values(), *(each.after for each in counted)]
    if not (points := sorted(points or (each.info.position for each in manifests))):
        return None
    return Head(
        epoch=Epoch(epoch),
        claim="",
        epoch_ends={each.epoch: each.sequence for each in points},
        limits=limits,
        end=points[-1],
        end_s=0.0,
        first_epoch=points[0].epoch if len(limits) < len(by_writer) else 0,
    )
