"""Creates, changes and describes the ranges of a keyspace.

A *position* is the byte string that a key becomes, and a *keyspace* divides all positions among the
shards (`model.py`). It stores only where each range starts. A `Span` also has the end, and its
labels are the keys at both ends, for display. The next position after any other is that one with a
zero byte added, which allows a span for a single key, such as one large tenant.
"""

from collections.abc import Iterator, Sequence

import msgspec

from primacy.errors import Rejected
from primacy.sharding.map.model import HASH_BYTES, KeyRange, Keyspace, ShardMap

RANGES_MAX = 4096
HASHES = 1 << 8 * HASH_BYTES
"""The number of different hashes."""


class Span(msgspec.Struct, frozen=True):
    """The positions from `start` up to, but not including, `end`, and their shard."""

    start: bytes
    end: bytes | None
    shard: str
    label: str = ""
    end_label: str = ""

    @property
    def is_single_key(self) -> bool:
        return self.end == self.start + b"\0"

    def __contains__(self, position: bytes) -> bool:
        return self.start <= position and (self.end is None or position < self.end)

    def overlaps(self, other: Span) -> bool:
        return other.start in self or self.start in other

    def __str__(self) -> str:
        if self.is_single_key:
            return self.label
        start = self.label or self.start[:HASH_BYTES].hex() or "min"
        end = "max" if self.end is None else self.end_label or self.end[:HASH_BYTES].hex()
        return f"{start} .. {end}"


def single_key(position: bytes, shard: str, label: str) -> Span:
    return Span(position, position + b"\0", shard, label, f"after {label}")


def even_keyspace(shards: Sequence[str]) -> Keyspace:
    """Give each shard an equal share of the hashes."""
    starts = [(HASHES * n // len(shards)).to_bytes(HASH_BYTES) for n in range(1, len(shards))]
    return Keyspace(tuple(map(KeyRange, [b"", *starts], shards, strict=False)))


def spans(keyspace: Keyspace) -> Iterator[Span]:
    for each, after in zip(keyspace.ranges, keyspace.ranges[1:], strict=False):
        yield Span(each.start, after.start, each.shard, each.label, after.label)
    last = keyspace.ranges[-1]
    yield Span(last.start, None, last.shard, last.label)


def dedicated_shards(current: ShardMap) -> set[str]:
    """The shards that hold only individually placed keys of some keyspace.

    They take no share of other rows. If that would leave no shard, the set is empty.
    """
    dedicated: set[str] = set()
    for keyspace in current.keyspaces.values():
        dedicated |= set(keyspace.shards) - {
            s.shard for s in spans(keyspace) if not s.is_single_key
        }
    return dedicated if len(dedicated) < len(current.shards) else set()


def assign(keyspace: Keyspace, span: Span) -> Keyspace:
    """Make `span` one range of its shard."""
    ranges = [each for each in keyspace.ranges if each.start < span.start]
    ranges.append(KeyRange(span.start, span.shard, span.label))
    if span.end is not None:
        if span.end not in keyspace.starts:
            ranges.append(KeyRange(span.end, keyspace.owner(span.end), span.end_label))
        ranges += [each for each in keyspace.ranges if each.start >= span.end]
    if len(ranges) > RANGES_MAX:
        raise Rejected(f"a keyspace can have {RANGES_MAX} ranges", hint="Merge some first.")
    return Keyspace(tuple(ranges))


def coalesce(keyspace: Keyspace) -> Keyspace:
    """Join adjacent ranges of one shard, except those that place a single key."""
    kept: list[Span] = []
    for span in spans(keyspace):
        if not kept or kept[-1].shard != span.shard or kept[-1].is_single_key or span.is_single_key:
            kept.append(span)
    return Keyspace(tuple(KeyRange(each.start, each.shard, each.label) for each in kept))
