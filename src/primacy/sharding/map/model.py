"""The shard map, an immutable value that says which shard holds which rows.

Every scheme turns a key into a *position*, a byte string. A *keyspace* divides all positions into
ranges, each owned by one shard. Tables of one keyspace are split and moved together.

A table's *scheme* says how it is distributed. `range` and `time` keep the order of the keys, while
`hash`, `region` and `tenant` hash them. A `reference` table has a full copy on every shard, and an
`unsharded` one has its rows on the first.
"""

from bisect import bisect_right
from functools import cached_property
from hashlib import blake2b
from typing import Literal

import msgspec

from primacy.errors import NotFound
from primacy.sharding.engines import DIALECTS
from primacy.sharding.map.keys import InvalidKey, KeyType

Scheme = Literal["hash", "range", "time", "region", "tenant", "reference", "unsharded"]

FORMAT = 1
HASH_BYTES = 8
ORDERED_SCHEMES = ("range", "time")
INTERNAL_PREFIX = "_primacy_shard_"
"""Tables whose names start with this belong to primacy and are never in the map."""


class Shard(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    url: str
    """The cluster's URL without a password. `ShardedUrl.shard_url` completes it."""
    sealed_password: bytes = b""
    """The password, encrypted with the key in the sharded database's URL."""
    is_single_node: bool = False
    """The cluster has no replica, so no failover can lose a commit."""

    @property
    def short_url(self) -> str:
        """The URL for display, with only those options that name addresses."""
        place, _, query = self.url.partition("?")
        kept = [each for each in query.split("&") if each.startswith(("host=", "hosts=", "port="))]
        return f"{place}?{'&'.join(kept)}" if kept else place


class Column(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    name: str
    type: str
    """As the engine prints it, such as "numeric(10,2)"."""
    collation: str = ""
    is_nullable: bool = True
    default: str | None = None
    is_generated: bool = False
    """Computed from other columns."""
    is_auto: bool = False
    """A serial, identity, AUTO_INCREMENT or INTEGER PRIMARY KEY column."""


class Table(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A table. It exists on every shard; an unsharded one has rows only on the first."""

    name: str
    scheme: Scheme = "unsharded"
    key: str = ""
    keyspace: str = ""
    key_type: KeyType | None = None
    columns: tuple[Column, ...] = ()
    """Empty if the table has been declared but not created."""
    primary_key: tuple[str, ...] = ()
    is_blocked: bool = False
    """An interrupted schema change has moved its rows on only some shards."""

    @property
    def is_sharded(self) -> bool:
        return bool(self.keyspace)

    def position(self, value: object) -> bytes:
        """Return a key's position: its encoding, after its hash unless the scheme is ordered."""
        if self.key_type is None:
            raise NotFound(f"the table {self.name} has not been created", hint="Create it first.")
        encoded = self.key_type.encode(value)
        if self.scheme in ORDERED_SCHEMES:
            return encoded
        # The key follows its hash so that a range can hold exactly one tenant.
        return blake2b(encoded, digest_size=HASH_BYTES).digest() + encoded

    def positions(self, encoded: list[bytes]) -> list[bytes]:
        """`position` for many keys that are already encoded."""
        if self.scheme in ORDERED_SCHEMES:
            return encoded
        return [blake2b(each, digest_size=HASH_BYTES).digest() + each for each in encoded]

    def is_colocated_with(self, other: Table) -> bool:
        """Whether rows of the two tables with equal keys are always on the same shard."""
        ours = self.key_type
        theirs = other.key_type
        if ours is None or theirs is None or self.keyspace != other.keyspace:
            return False
        return (ours.kind, ours.folding) == (theirs.kind, theirs.folding)


class KeyRange(msgspec.Struct, frozen=True, array_like=True):
    """The positions from `start` up to the start of the next range."""

    start: bytes
    shard: str
    label: str = ""
    """The key at `start`, for display."""


class Keyspace(msgspec.Struct, frozen=True, dict=True):
    ranges: tuple[KeyRange, ...]
    """In ascending order. The first starts at the empty string."""
    pending: tuple[tuple[str, str], ...] = ()
    """Keys and their shards, declared before a table existed to give the keys a type."""

    @cached_property
    def starts(self) -> list[bytes]:
        return [each.start for each in self.ranges]

    @cached_property
    def shards(self) -> tuple[str, ...]:
        return tuple(sorted({each.shard for each in self.ranges}))

    def index(self, position: bytes) -> int:
        """Return the index of the range that contains a position."""
        return bisect_right(self.starts, position) - 1

    def owner(self, position: bytes) -> str:
        return self.ranges[bisect_right(self.starts, position) - 1].shard


class ShardMap(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    format: int = FORMAT
    id: str
    """Random and permanent. It tells sharded databases apart."""
    engine: str
    version: int = 0
    """Raised with every change. Shards refuse statements that were routed with too old a one."""
    schema_version: int = 0
    """Raised when a table or its declaration changes."""
    shards: dict[str, Shard] = {}
    tables: dict[str, Table] = {}
    keyspaces: dict[str, Keyspace] = {}
    hidden: dict[str, dict[str, str]] = {}
    """By shard and table, the result of `hidden_keys`."""
    job: str = ""
    """The job that is moving rows. The schema must not change until it has finished."""
    cutovers: int = 0
    """How many of that job's moves this map contains."""

    @property
    def first_shard(self) -> str:
        """The shard that holds the rows of unsharded tables."""
        return next(iter(self.shards))

    @cached_property
    def blocked(self) -> list[str]:
        """The tables that are blocked by an interrupted schema change."""
        return [name for name, table in self.tables.items() if table.is_blocked]

    def shard(self, name: str) -> Shard:
        if name not in self.shards:
            hint = f"The shards are {', '.join(self.shards)}."
            raise NotFound(f"there is no shard {name!r}", hint=hint)
        return self.shards[name]

    def table(self, name: str) -> Table | None:
        """Look up a table by its name in the catalog. SQLite ignores letter case."""
        if name in self.tables or not DIALECTS[self.engine].ignores_table_name_case:
            return self.tables.get(name)
        return self._by_folded_name.get(name.encode().lower())

    @cached_property
    def _by_folded_name(self) -> dict[bytes, Table]:
        """SQLite folds only ASCII letters."""
        return {table.name.encode().lower(): table for table in reversed(self.tables.values())}

    def shards_of(self, table: Table) -> tuple[str, ...]:
        """The shards that own rows of the table."""
        if table.is_sharded:
            return self.keyspaces[table.keyspace].shards
        return tuple(self.shards) if table.scheme == "reference" else (self.first_shard,)

    def shard_for(self, table: Table, value: object) -> str:
        """The shard that stores a row with this key. Raises `InvalidKey`."""
        return self.keyspaces[table.keyspace].owner(table.position(value))

    def shards_equal(self, table: Table, value: object) -> tuple[str, ...]:
        """The shards on which `key = value` can be true."""
        if DIALECTS[self.engine].is_mysql and not isinstance(value, str):
            # These engines compare text with a number numerically, so 42 also matches '042'.
            kind = table.key_type and table.key_type.kind
            if kind == "text":
                return self.shards_of(table)
        try:
            return (self.shard_for(table, value),)
        except InvalidKey:
            return self.shards_of(table)

    def shards_between(
        self, table: Table, low: object, high: object, *, excludes_high: bool = False
    ) -> tuple[str, ...]:
        """The shards on which `key BETWEEN low AND high` can be true. None means no bound."""
        keyspace = self.keyspaces[table.keyspace]
        if not self._is_in_key_order(table):
            return keyspace.shards
        try:
            first = 0 if low is None else keyspace.index(table.position(low))
            last = len(keyspace.ranges) if high is None else keyspace.index(table.position(high))
            if high is not None and excludes_high and keyspace.starts[last] == table.position(high):
                last -= 1
        except InvalidKey:
            return keyspace.shards
        return tuple(sorted({each.shard for each in keyspace.ranges[first : max(first, last) + 1]}))

    def hidden_keys(self, shard: str, table: Table) -> str | None:
        """During a move, the table whose column `k` lists keys that the shard does not own.

        A statement that is not restricted to keys of this shard must skip the rows of those keys.
        """
        return self.hidden.get(shard, {}).get(table.name)

    def _is_in_key_order(self, table: Table) -> bool:
        """Whether the database orders the table's keys as their positions are ordered."""
        if table.scheme not in ORDERED_SCHEMES or table.key_type is None:
            return False
        if not DIALECTS[self.engine].has_dynamic_types:
            return table.key_type.kind in ("number", "date", "time", "instant")
        declared = next(each.type for each in table.columns if each.name == table.key).lower()
        # In SQLite, such a column converts nothing, so '7' sorts as text but is placed as a number.
        return declared not in ("", "any") and "blob" not in declared
