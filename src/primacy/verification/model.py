"""Tables, ranges and digests, and the interface through which an engine's copy is read.

Copies of a database are compared without moving their rows. Each table is divided into *ranges*,
and each node computes a *digest* of every range. Only where the digests differ are single rows
hashed and listed. A range is measured in *units*: pages on PostgreSQL, and rows on the other
engines. `comparison.py` has the steps.
"""

from collections.abc import Collection, Iterable, Sequence
from contextlib import AbstractContextManager
from enum import Enum
from typing import Protocol, runtime_checkable

import msgspec

from primacy.errors import Rejected, Unavailable

RANGE_BYTES = 1 << 20
"""The size at which ranges are aimed."""

LISTED_ROWS_MAX = 300
"""A range with more rows is not listed row by row."""

KEY_BYTES_MAX = 4096
"""A longer key is not used as the end of a range."""

SHOWN_KEY_MAX = 80

type Value = int | float | str | bytes

type Key = tuple[str, ...]
"""The values of a key, each as a letter for its type and its text, so that JSON preserves them."""

type RowHashes = frozenset[tuple[str, str]]
"""The displayed key and the hash of each row."""


class TableName(msgspec.Struct, frozen=True, order=True, array_like=True):
    """A table's full name. `database` is empty except on PostgreSQL: MySQL's count as schemas."""

    database: str
    schema: str
    name: str

    def __str__(self) -> str:
        parts = filter(None, (self.database, self.schema, self.name))
        return "the definitions" if self in ALL_DEFINITIONS else ".".join(parts)


DEFINITIONS = TableName("", "", "")
"""Stands for a table with one row for each definition. PostgreSQL has its catalogs instead."""


EXACT_OBJECTS = TableName("", "", "the definitions with their literals")
"""On MySQL and MariaDB, the same rows with a hash that ignores harmless spellings, and covers the
bytes of defaults and members. A range whose ends are equal has just that object."""

ALL_DEFINITIONS = (DEFINITIONS, EXACT_OBJECTS)


class Table(msgspec.Struct, frozen=True):
    """A table as `Reader.tables` lists it."""

    name: TableName
    size_bytes: int = 0
    """An estimate."""
    obstacle: str = ""
    """Why its rows cannot be compared, or an empty string."""
    is_sampled: bool = True
    """Whether a backup's sample may include it: not if a restore may change it, like statistics."""
    is_system: bool = False
    """Whether the server or primacy made it, rather than a user."""


class Range(msgspec.Struct, frozen=True, array_like=True):
    """The rows whose key is above `after` and at most `until`. None leaves that end open."""

    table: TableName
    after: Key | None = None
    until: Key | None = None


class Digest(msgspec.Struct, frozen=True, array_like=True):
    """The fingerprint of a range. Equal rows give equal digests on the same server version."""

    rows: int
    size_bytes: int
    hash: str


class TableGone(Unavailable):
    """The table does not exist in this copy."""

    def __init__(self, table: object) -> None:
        super().__init__(f"there is no table {table}", hint="Try again.")


class Withheld(Unavailable):
    """The table cannot be read with its owner's rights, which says nothing about its data."""


class Certainty(Enum):
    """How an engine tells a difference between copies from a write that is on its way."""

    VERSIONS = "a row's hash names its version, which never returns once it is replaced"
    PAUSE = "replicas pause, and then open a snapshot at the position of the primary's"
    LOCK = "the primary locks a range while all nodes open a snapshot"


class Reader(Protocol):
    """Reads one copy of the data. All calls block, and only one may run at a time.

    Calls raise `Corrupt` if the engine reports damage, and `Unavailable` for any other failure,
    such as a table that was dropped.
    """

    certainty: Certainty

    def version(self) -> str:
        """Return the release series. Digests of different series cannot be compared."""
        ...

    def tables(self) -> list[Table]:
        """List what is replicated, definitions included, in the order of the names."""
        ...

    def boundary(self, within: Range, units: int) -> Key | None:
        """Return the key that ends the first `units` rows or pages, or None if none are left."""
        ...

    def leaf_units(self, table: TableName) -> int:
        """Return the size of a range that is small enough to list, in the units of `boundary`."""
        ...

    def units(self, within: Range, row_count: int) -> int:
        """Return the size of a range that has `row_count` rows, in the same units."""
        ...

    def seek(self, table: TableName, fraction: float) -> Key | None:
        """Return a key at about this fraction of the table, or None if that would be slow."""
        ...

    def digest(self, within: Range) -> Digest: ...

    def rows(self, within: Range) -> RowHashes | None:
        """Hash each row. Returns None if there are too many or they have no key."""
        ...

    def describe(self, within: Range) -> str:
        """Return the range in words, without the table's name."""
        ...

    def shape(self, within: Range) -> str:
        """Return a value that changes with DDL which shows through an older snapshot."""
        ...

    def begin(self, database: str = "") -> None:
        """Open a snapshot, which all reads use until `close`."""
        ...

    def begin_at_position(self, database: str = "") -> str:
        """Open a snapshot and return its exact log position, in the engine's notation."""
        ...

    def close(self) -> None:
        """End any snapshot and disconnect. The next call connects again."""
        ...

    # -- on a node of a running cluster

    def position(self, *, is_strict: bool) -> str:
        """On the primary, return a position that covers the writes which it has shown.

        Without `is_strict`, it may miss the latest. With it, the call also waits until the primary
        shows the commits that a replica may already have shown.
        """
        ...

    def reach(self, position: str, within_s: float) -> None:
        """Wait until this copy shows everything up to `position`."""
        ...

    def pause(self) -> str:
        """With `Certainty.PAUSE`, stop a replica's applier briefly and return its position."""
        ...

    def pin(self, within: Range, paused: Collection[str]) -> AbstractContextManager[str]:
        """On the primary, open a snapshot and yield the position for the replicas' `join`.

        With `Certainty.LOCK`, the range cannot change until the context exits. The snapshot
        outlasts the context. `paused` has the results of `pause`.
        """
        ...

    def join(self, within: Range, position: str) -> None:
        """On a replica, open a snapshot that has the pinned rows as the primary's has them."""
        ...


@runtime_checkable
class FindsEmptyTables(Protocol):
    """A reader for which each table costs several queries, even if it has no rows."""

    def empty_tables(self, tables: Sequence[TableName]) -> dict[TableName, Digest]:
        """Return the digests of some or all of the tables that are empty, outside any snapshot."""
        ...


def key_of(values: Iterable[Value]) -> Key:
    """Encode the values of a key."""
    letters = {int: "i", float: "f", str: "s"}
    return tuple(
        f"b{each.hex()}" if isinstance(each, bytes) else f"{letters[type(each)]}{each}"
        for each in values
    )


def values_of(key: Key) -> tuple[Value, ...]:
    """Decode a key. Raises `Rejected` if `key_of` did not make it."""
    try:
        return tuple(_decoded(each[:1], each[1:]) for each in key)
    except ValueError as error:
        what = f"the key of a range cannot be read: {error}"
        raise Rejected(what, hint="Compare the data again from the start.") from error


def _decoded(letter: str, text: str) -> Value:
    match letter:
        case "i":
            return int(text)
        case "f":
            return float(text)
        case "s":
            return text
        case "b":
            return bytes.fromhex(text)
        case _:
            raise ValueError(f"{letter!r} is not a type")


def show_key(values: Sequence[object]) -> str:
    """Format a key for a message, shortening it if it is long."""
    text = ", ".join(
        f"x'{each.hex()}'" if isinstance(each, bytes) else repr(each) for each in values
    )
    text = text if len(text) <= SHOWN_KEY_MAX else f"{text[:SHOWN_KEY_MAX]}..."
    return text if len(values) == 1 else f"({text})"


def describe_keys(within: Range) -> str:
    """Implements `Reader.describe` for ranges of keys."""
    ends = (("above", within.after), ("up to", within.until))
    limits = [f"{word} {show_key(values_of(key))}" for word, key in ends if key is not None]
    return f"keys {' and '.join(limits)}" if limits else "all rows"
