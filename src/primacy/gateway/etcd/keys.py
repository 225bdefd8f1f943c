"""etcd's ranges of binary keys, and the store operations that delete them."""

from collections.abc import Iterator
from typing import NamedTuple

from primacy.coordination.api import KEY_BYTES_MAX, Delete
from primacy.coordination.embedded.access import CLUSTER_PREFIX, SHARDING_PREFIX
from primacy.coordination.embedded.binary_keys import to_bytes, to_text
from primacy.gateway.etcd.failures import invalid

OWN_PREFIX = "etcd-api/"
LEASES_PREFIX = OWN_PREFIX + "leases/"
COMPACTED_KEY = OWN_PREFIX + "compacted"
RESERVED = (CLUSTER_PREFIX, OWN_PREFIX, SHARDING_PREFIX)
"""Prefixes that etcd clients can neither see nor write."""

_BEYOND_ALL_KEYS = b"\xff" * (KEY_BYTES_MAX + 1)


class Span(NamedTuple):
    """The keys from `start` up to, but not including, `end`."""

    start: bytes
    end: bytes

    @classmethod
    def of(cls, key: bytes, range_end: bytes = b"") -> Span:
        """Read etcd's notation: no end means one key, and a zero byte means no upper bound."""
        if max(len(key), len(range_end)) > KEY_BYTES_MAX + 1:
            raise invalid(f"a key can have at most {KEY_BYTES_MAX} bytes")
        return cls(key, _BEYOND_ALL_KEYS if range_end == b"\0" else range_end or key + b"\0")

    @classmethod
    def of_prefix(cls, prefix: str) -> Span:
        start = to_bytes(prefix)
        stem = start.rstrip(b"\xff")
        return cls(start, stem[:-1] + bytes([stem[-1] + 1]) if stem else _BEYOND_ALL_KEYS)

    @property
    def is_one_key(self) -> bool:
        return self.end == self.start + b"\0"

    def has(self, key: bytes) -> bool:
        return self.start <= key < self.end

    def covers(self, other: Span) -> bool:
        return self.start <= other.start and other.end <= self.end


def deletes_for(span: Span) -> Iterator[Delete]:
    """Yield the operations that delete whatever keys `span` has, except the reserved ones."""
    start = span.start
    for reserved in sorted(map(Span.of_prefix, RESERVED)):
        if start < (end := min(span.end, reserved.start)):
            yield _delete(Span(start, end))
        start = max(start, reserved.end)
    if start < span.end:
        yield _delete(Span(start, span.end))


def _delete(span: Span) -> Delete:
    """Prefer a key or a prefix, which every feature level can delete."""
    key = to_text(span.start)
    if span.is_one_key:
        return Delete(key)
    # An escaped byte is no prefix of the characters that begin with that byte.
    if key.encode() == span.start and span == Span.of_prefix(key):
        return Delete(key, is_prefix=True)
    return Delete(key, end=span.end)
