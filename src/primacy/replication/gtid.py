"""Parses and combines global transaction identifiers (GTIDs) and sets of them. No I/O.

    a@1:1-100,b@3:101-250              SQLite engine: node@epoch and log indexes
    3e11fa47-...-c80aa9429562:1-5:7    MySQL: server UUID and intervals
    0-1-42,5-2-7                       MariaDB: domain, server and last sequence number

Sets are normalised, so equal sets compare and print alike. Malformed text raises `Rejected` with
its column.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain, pairwise
from typing import NamedTuple

from primacy.errors import Rejected
from primacy.model import Epoch, NodeId

NUMBER_MAX = (1 << 63) - 2
"""The highest transaction number. This is MySQL's limit, and fits a signed 64-bit integer."""

TEXT_CHARS_MAX = 4 << 20
"""The limit on a set's text, which is ample for `gtid_executed` on a long-lived MySQL server."""

# A source is `b@3` (the SQLite engine), a server UUID (MySQL) or a domain's number (MariaDB).
_SOURCE = re.compile(
    r"(?P<own>[a-z][a-z0-9-]{0,31}@[1-9][0-9]{0,18})"
    r"|(?P<uuid>[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12})"
    r"|(?P<domain>[0-9]{1,10})"
)
_INTERVAL = re.compile(r"\s*([0-9]+)\s*(?:-\s*([0-9]+)\s*)?")  # `7` or `1-5`.
_POSITION = re.compile(r"([0-9]{1,10})-([0-9]{1,10})-([0-9]{1,20})")  # `0-1-42`.

Interval = tuple[int, int]
"""The first and last transaction numbers, inclusive."""

Intervals = tuple[Interval, ...]


class Gtid(NamedTuple):
    """Identifies a transaction by its source and its number."""

    source: str
    number: int

    def __str__(self) -> str:
        return f"{self.source}:{self.number}"


def source_of(node: NodeId, epoch: Epoch) -> str:
    """The GTID source of the transactions that `node` wrote as primary of `epoch`."""
    return f"{node}@{epoch}"


def node_and_epoch(source: str) -> tuple[NodeId, Epoch]:
    """The inverse of `source_of`. Raises `Rejected` for another engine's source."""
    node, at, epoch = source.partition("@")
    if not at or not _SOURCE.fullmatch(source):
        raise Rejected(
            f"{source!r} is not node@epoch", hint="Use the form node@epoch, such as b@3."
        )
    return NodeId(node), Epoch(int(epoch))


@dataclass(frozen=True, slots=True)
class GtidSet:
    """A set of GTIDs. Create it with `of` or `parse`, which put `parts` in canonical form."""

    # Each source with its sorted, disjoint intervals.
    parts: tuple[tuple[str, Intervals], ...] = ()

    @classmethod
    def of(cls, intervals: Mapping[str, Iterable[Interval]]) -> GtidSet:
        """Build a set from intervals that may be unordered and may overlap."""
        made = ((source, _merged(each)) for source, each in intervals.items())
        kept = [(source, each) for source, each in made if each]
        return cls(tuple(sorted(kept, key=lambda part: _order(part[0]))))

    @classmethod
    def parse(cls, text: str) -> GtidSet:
        """Parse the SQLite engine's or MySQL's notation. Empty text gives the empty set."""
        return cls.of(_read(text))

    def __str__(self) -> str:
        return ",".join(
            ":".join([source, *(_printed(each) for each in intervals)])
            for source, intervals in self.parts
        )

    def __bool__(self) -> bool:
        return bool(self.parts)

    def __contains__(self, gtid: Gtid) -> bool:
        return any(first <= gtid.number <= last for first, last in self.intervals_of(gtid.source))

    def __iter__(self) -> Iterator[Gtid]:
        """Yield every GTID. Use this only on small sets."""
        for source, intervals in self.parts:
            for first, last in intervals:
                for number in range(first, last + 1):
                    yield Gtid(source, number)

    def __or__(self, other: GtidSet) -> GtidSet:
        return self.of(
            {
                source: chain(self.intervals_of(source), other.intervals_of(source))
                for source in {*self.sources, *other.sources}
            }
        )

    def __sub__(self, other: GtidSet) -> GtidSet:
        return self.of(
            {source: _without(each, other.intervals_of(source)) for source, each in self.parts}
        )

    def __and__(self, other: GtidSet) -> GtidSet:
        return self - (self - other)

    def __le__(self, other: GtidSet) -> bool:
        """Whether this is a subset of `other`."""
        return not self - other

    @property
    def sources(self) -> tuple[str, ...]:
        return tuple(source for source, _ in self.parts)

    @property
    def count(self) -> int:
        return sum(last - first + 1 for _, each in self.parts for first, last in each)

    def intervals_of(self, source: str) -> Intervals:
        return next((each for name, each in self.parts if name == source), ())


class DomainPosition(NamedTuple):
    """The last transaction of one MariaDB replication domain."""

    domain: int
    server_id: int
    sequence: int

    def __str__(self) -> str:
        return f"{self.domain}-{self.server_id}-{self.sequence}"


def parse_mariadb(text: str) -> tuple[DomainPosition, ...]:
    """Parse a position such as `0-1-42,5-2-7`, and sort it. A domain may appear only once."""
    positions: dict[int, DomainPosition] = {}
    for column, item in _items(text):
        match = _POSITION.fullmatch(item)
        if match is None:
            raise _malformed(text, column, item, "expected domain-server-sequence, such as 0-1-42")
        domain, server_id, sequence = (int(each) for each in match.groups())
        if max(domain, server_id) >= 1 << 32 or not 1 <= sequence <= NUMBER_MAX:
            rule = f"domain and server are below 2^32, a sequence is 1 to {NUMBER_MAX}"
            raise _malformed(text, column, item, rule)
        if domain in positions:
            raise _malformed(text, column, item, f"domain {domain} appears twice")
        positions[domain] = DomainPosition(domain, server_id, sequence)
    return tuple(sorted(positions.values()))


def print_mariadb(positions: Iterable[DomainPosition]) -> str:
    return ",".join(str(each) for each in sorted(positions))


def set_of_mariadb(positions: Iterable[DomainPosition]) -> GtidSet:
    """Convert to a set. As in MariaDB, a sequence covers all earlier ones from any server."""
    return GtidSet.of({str(each.domain): [(1, each.sequence)] for each in positions})


# Interval arithmetic


def _merged(intervals: Iterable[Interval]) -> Intervals:
    """Sort the intervals, and join those that overlap or touch."""
    merged: list[Interval] = []
    for first, last in sorted(intervals):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = (merged[-1][0], max(merged[-1][1], last))
        else:
            merged.append((first, last))
    return tuple(merged)


def _without(intervals: Intervals, holes: Intervals) -> Iterator[Interval]:
    """Subtract `holes` from `intervals` in one pass. Both must be sorted and disjoint."""
    first_hole = 0
    for first, last in intervals:
        while first_hole < len(holes) and holes[first_hole][1] < first:
            first_hole += 1
        begin, hole_index = first, first_hole
        while hole_index < len(holes) and holes[hole_index][0] <= last:
            if begin < holes[hole_index][0]:
                yield begin, holes[hole_index][0] - 1
            begin = holes[hole_index][1] + 1
            hole_index += 1
        if begin <= last:
            yield begin, last


def _order(source: str) -> tuple[int, int, str]:
    """Sort `node@epoch` sources chronologically, followed by domains and then UUIDs."""
    name, at, epoch = source.partition("@")
    if at:
        return 0, int(epoch), name
    return (1, int(source), "") if source.isdigit() else (2, 0, source)


# Parsing and formatting


def _printed(interval: Interval) -> str:
    first, last = interval
    return str(first) if first == last else f"{first}-{last}"


def _read(text: str) -> dict[str, list[Interval]]:
    by_source: dict[str, list[Interval]] = {}
    for column, item in _items(text):
        source, colon, rest = item.partition(":")
        match = _SOURCE.fullmatch(source.strip())
        if match is None:
            rule = "expected a source: node@epoch, a UUID, or a domain's number"
            raise _malformed(text, column, item, rule)
        if not colon:
            raise _malformed(text, column, item, "expected a colon and intervals after the source")
        name = str(int(match.group())) if match["domain"] else match.group().lower()
        intervals = by_source.setdefault(name, [])
        at = column + len(source) + 1
        for part in rest.split(":"):
            intervals.append(_interval(text, at, part))
            at += len(part) + 1
    return by_source


def _interval(text: str, column: int, part: str) -> Interval:
    match = _INTERVAL.fullmatch(part)
    if match is None:
        raise _malformed(text, column, part, "expected a number or an interval, such as 7 or 1-5")
    # `NUMBER_MAX` has 19 digits. A longer number is refused before it is converted.
    if len(match[1]) > 19 or len(match[2] or "") > 19:
        raise _malformed(text, column, part, f"a number is at most {NUMBER_MAX}")
    first = int(match[1])
    last = int(match[2]) if match[2] else first
    if not 1 <= first <= last <= NUMBER_MAX:
        rule = f"an interval begins at 1 or above, is not reversed, and ends by {NUMBER_MAX}"
        raise _malformed(text, column, part, rule)
    return first, last


def _items(text: str) -> Iterator[tuple[int, str]]:
    """Yield each comma-separated item with its 1-based column, ignoring MySQL's line breaks."""
    if len(text) > TEXT_CHARS_MAX:
        raise Rejected(
            f"a GTID set of {len(text)} characters exceeds the limit of {TEXT_CHARS_MAX}",
            hint="Check that this is a GTID set.",
        )
    if not text.strip():
        return
    # These are the offsets of the commas, with an imaginary one before and after the text.
    edges = [-1, *(place for place, letter in enumerate(text) if letter == ","), len(text)]
    for before, behind in pairwise(edges):
        item = text[before + 1 : behind]
        # `before` is the index of the preceding comma. Add 1 to pass it, and 1 to count from 1.
        yield before + 2 + len(item) - len(item.lstrip()), item.strip()


def _malformed(text: str, column: int, item: str, rule: str) -> Rejected:
    shown = item if len(item) <= 60 else f"{item[:57]}..."
    where = (
        f"column {column} of {len(text)}"
        if item.strip()
        else f"column {column}, the end of the text"
    )
    return Rejected(f"malformed GTIDs at {where}: {shown!r}", hint=f"There, {rule}.")
