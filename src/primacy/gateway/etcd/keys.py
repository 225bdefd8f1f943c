"""Converts between etcd's binary keys and ranges and the store's text keys and prefixes.

A UTF-8 key is the same in both. A byte that is not UTF-8 is stored as a private-use character.

etcd can delete any range, but the store only a key or a prefix. `deletes_for` therefore covers the
keys of a range with prefixes that lie inside it.
"""

from collections.abc import Iterable
from typing import NamedTuple

from primacy.coordination.api import KEY_BYTES_MAX, Delete
from primacy.coordination.embedded.access import CLUSTER_PREFIX, SHARDING_PREFIX
from primacy.gateway.etcd.failures import invalid

OWN_PREFIX = "etcd-api/"
LEASES_PREFIX = OWN_PREFIX + "leases/"
COMPACTED_KEY = OWN_PREFIX + "compacted"
RESERVED = (CLUSTER_PREFIX, OWN_PREFIX, SHARDING_PREFIX)
"""Prefixes that etcd clients can neither see nor write."""

_ESCAPES = {0xDC00 + byte: 0x10FE00 + byte for byte in range(128, 256)}
"""From the surrogate that Python decodes an invalid byte to, to its private-use character."""
_ENCODING = _ESCAPES | {
    code: "".join(chr(0x10FE00 + byte) for byte in chr(code).encode()) for code in _ESCAPES.values()
}
"""A key that really contains such a character has its bytes escaped, so that no two collide."""
_DECODING = {code: surrogate for surrogate, code in _ESCAPES.items()}
_BEYOND_ALL_KEYS = b"\xff" * (KEY_BYTES_MAX + 1)


def to_text(key: bytes) -> str:
    return key.decode(errors="surrogateescape").translate(_ENCODING)


def to_bytes(key: str) -> bytes:
    return key.translate(_DECODING).encode(errors="surrogateescape")


class Span(NamedTuple):
    """The keys from `start` up to, but not including, `end`."""

    start: bytes
    end: bytes

    @classmethod
    def of(cls, key: bytes, range_end: bytes = b"") -> "Span":
        """Read etcd's notation: no end means one key, and a zero byte means no upper bound."""
        if max(len(key), len(range_end)) > KEY_BYTES_MAX + 1:
            raise invalid(f"a key can have at most {KEY_BYTES_MAX} bytes")
        return cls(key, _BEYOND_ALL_KEYS if range_end == b"\0" else range_end or key + b"\0")

    @classmethod
    def of_prefix(cls, prefix: str) -> "Span":
        start = to_bytes(prefix)
        stem = start.rstrip(b"\xff")
        return cls(start, stem[:-1] + bytes([stem[-1] + 1]) if stem else _BEYOND_ALL_KEYS)

    def has(self, key: bytes) -> bool:
        return self.start <= key < self.end

    def covers(self, other: "Span") -> bool:
        return self.start <= other.start and other.end <= self.end


def is_deleted_by(op: Delete, key: str) -> bool:
    return key.startswith(op.key) if op.is_prefix else key == op.key


def deletes_for(span: Span, keys: Iterable[bytes]) -> list[Delete]:
    """Return few operations that delete these sorted keys of `span` and nothing outside it."""
    ops: list[Delete] = []
    for key in map(to_text, keys):
        if not ops or not is_deleted_by(ops[-1], key):
            ops.append(_widest_delete(span, key))
    return ops


def _widest_delete(span: Span, key: str) -> Delete:
    """Delete by the shortest prefix of `key` that stays in `span` and spares reserved keys."""
    if span.end != span.start + b"\0":
        for length in range(1, len(key) + 1):
            prefix = key[:length]
            has_reserved = any(each.startswith(prefix) for each in RESERVED)
            if not has_reserved and span.covers(Span.of_prefix(prefix)):
                return Delete(prefix, is_prefix=True)
    return Delete(key)
