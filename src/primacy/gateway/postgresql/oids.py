"""Translates the OIDs of the user's types between two shards, also inside binary values. No I/O.

Clients know only those of the first shard. Types correspond by their qualified names.

A binary value contains OIDs if it is a `regtype`, an array or a record. `_translate` walks these
layouts, in which a number takes four bytes and each nested value follows its length:

    array (a)       dimensions, flags, element OID, 8 bytes for each dimension, the elements
    record (c)      number of fields, then an OID and a value for each
    range (r)       one byte of flags, the bounds
    multirange (m)  number of ranges, the ranges
    domain (d)      as its base type
"""

import struct
from collections.abc import Iterable
from typing import Any, NamedTuple

from primacy.gateway.postgresql.errors import SqlError
from primacy.gateway.postgresql.values import TEXT
from primacy.sharding.sessions.qualified import qualified

FIRST_USER_OID = 16_384
RECORD, RECORD_ARRAY, REGTYPE = 2249, 2287, 2206
DEPTH_MAX = 50
QUERY = qualified(f"""
SELECT t.oid, pg_catalog.format('%I.%I', n.nspname, t.typname),
  CASE WHEN t.typtype = 'b' AND t.typcategory = 'A' THEN 'a'
    WHEN t.typtype = 'b' AND t.typname = 'citext' THEN 's' ELSE t.typtype::text END,
  coalesce(r.rngsubtype, m.rngtypid, CASE WHEN t.typbasetype <> 0 THEN t.typbasetype END, t.typelem)
FROM pg_catalog.pg_type t JOIN pg_catalog.pg_namespace n ON n.oid = t.typnamespace
  LEFT JOIN pg_catalog.pg_range r ON r.rngtypid = t.oid
  LEFT JOIN pg_catalog.pg_range m ON m.rngmultitypid = t.oid
WHERE t.oid >= {FIRST_USER_OID}""")
"""Lists the user's types on a shard, each as its OID and the fields of `UserType`."""

_INTEGER = struct.Struct("!i")
_OID = struct.Struct("!I")


class UserType(NamedTuple):
    name: str
    kind: str
    """As in `typtype`, or `a` for an array and `s` for a type that is encoded like text."""
    inner: int
    """The type of its elements or bounds, or its base type."""


# The built-in types whose values can contain a user's OID. The kind "oid" is just one OID.
_BUILT_IN = {
    RECORD: UserType("", "c", 0),
    RECORD_ARRAY: UserType("", "a", RECORD),
    REGTYPE: UserType("", "oid", 0),
}
_PLAIN = UserType("", "b", 0)


def may_differ(oid: int) -> bool:
    """Whether the type, or a binary value of it, can have other OIDs on another shard."""
    return oid >= FIRST_USER_OID or oid in _BUILT_IN


class UnknownType(SqlError):
    def __init__(self, name: object) -> None:
        hint = "Prepare the statement again, and see `primacy shard schema`."
        super().__init__("42704", f"type {name} does not exist on every shard", hint)


class Types:
    """The user's types on one shard."""

    def __init__(self, rows: Iterable[Any]) -> None:
        self._by_oid = {oid: UserType(*rest) for oid, *rest in rows}
        self.by_name: dict[str, int] = {each.name: oid for oid, each in self._by_oid.items()}

    def _find(self, oid: int) -> UserType:
        if oid < FIRST_USER_OID:
            return _BUILT_IN.get(oid, _PLAIN)
        if oid not in self._by_oid:
            raise UnknownType(oid)
        return self._by_oid[oid]

    def base_of(self, oid: int) -> int:
        """Return the type whose encoding a domain or citext shares. Others are returned as is."""
        while (found := self._find(oid)).kind == "d":
            oid = found.inner
        return TEXT if found.kind == "s" else oid

    def oid_in(self, other: Types, oid: int) -> int:
        """Return the OID that the shard with the types `other` has for this shard's `oid`."""
        if oid < FIRST_USER_OID:
            return oid
        if (name := self._find(oid).name) not in other.by_name:
            raise UnknownType(name)
        return other.by_name[name]

    def value_in(self, other: Types, oid: int, data: bytes) -> bytes:
        """Translate a binary value. Its length stays the same."""
        value = bytearray(data)
        try:
            self._translate(other, oid, memoryview(value), 0)
        except struct.error, IndexError:
            raise SqlError("22P03", "incorrect binary data format") from None
        return bytes(value)

    def _translate(self, other: Types, oid: int, data: memoryview, depth: int) -> None:
        """Rewrite in place the OIDs in `data`, a value of this shard's type `oid`."""

        def replace(offset: int) -> int:
            """Translate the OID at `offset`, and return the original one."""
            original: int = _OID.unpack_from(data, offset)[0]
            _OID.pack_into(data, offset, self.oid_in(other, original))
            return original

        def nested(inner: int, offset: int) -> int:
            """Translate the value whose length is at `offset`, and return where it ends."""
            length: int = _INTEGER.unpack_from(data, offset)[0]
            end = offset + 4 + max(length, 0)
            if length > 0 and may_differ(inner):
                self._translate(other, inner, data[offset + 4 : end], depth + 1)
            return end

        if depth > DEPTH_MAX:
            raise SqlError("54001", f"a binary value is nested more than {DEPTH_MAX} levels deep")
        _, kind, inner = self._find(oid)
        # Where the nested values start. A type without any skips the loop below.
        offset = {"c": 4, "m": 4, "r": 1}.get(kind, len(data))
        if kind == "oid":
            replace(0)
        elif kind == "d":
            self._translate(other, inner, data, depth + 1)
        elif kind == "a":
            # The elements follow a header of 12 bytes, and 8 more for each dimension.
            inner = replace(8)
            offset = 12 + 8 * _OID.unpack_from(data)[0]
        while offset < len(data):
            offset = nested(replace(offset), offset + 4) if kind == "c" else nested(inner, offset)
