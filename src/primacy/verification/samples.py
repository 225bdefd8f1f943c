"""Fingerprints a part of a copy at one log position, to check another copy at that position.

    sample = take_sample(reader_of_a_replica, within_s=10)
    ... restore a backup up to sample.position ...
    mismatches = check_sample(reader_of_the_restored_copy, sample)

Both functions block. A `Sample` can be stored as JSON
(`docs/contributors/formats/verification.md`).

A restored backup has no replication to wait for, so a sample hashes random ranges in one snapshot
whose log position is known exactly. SQLite and MariaDB report that position. MySQL has it whenever
no transaction is committing. A PostgreSQL standby has it whenever it has replayed all that it
received, or else it pauses for a moment.

A `Range` is the rows of a table whose keys lie after one key and up to another, where None leaves
an end open. The `Reader` gives with `seek` a key at some fraction of a table, with `boundary` the
key after so many rows or pages, and with `shape` a value that changes with the table's definition.
"""

import random
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress

import msgspec

from primacy.clock import Clock, SystemClock
from primacy.errors import Corrupt, Unavailable
from primacy.verification.model import (
    DEFINITIONS,
    Digest,
    Range,
    Reader,
    Table,
    TableName,
    Withheld,
)
from primacy.verification.ranges import scan

TABLES_MAX = 200
RANGES_MAX = 2000
# `DEFINITIONS` is a pseudo-table with a row for each object. At most this many are hashed.
DEFINITIONS_MAX = 200
UNSPLIT_BYTES_MAX = 256 << 20
"""A larger table is left out if it has no key, since its one range would take too long."""


class Sample(msgspec.Struct, frozen=True, kw_only=True):
    """The digests of some ranges in one snapshot."""

    position: str
    """`EPOCH/INDEX` on SQLite, an LSN on PostgreSQL, and GTIDs on MySQL and MariaDB."""
    version: str
    """The server's release series."""
    ranges: tuple[tuple[Range, Digest], ...]
    covered_bytes: int
    total_bytes: int
    """The estimated size of all tables, of which the ranges cover `covered_bytes`."""


class Mismatch(msgspec.Struct, frozen=True):
    """A range of a sample that the checked copy does not have in the same state."""

    table: str
    range: str
    reason: str
    is_withheld: bool = False
    """The range was not compared, so it may be equal."""

    def __str__(self) -> str:
        return f"{self.table}, {self.range}: {self.reason}"


def take_sample(
    reader: Reader,
    *,
    within_s: float = 10.0,
    rng: random.Random | None = None,
    clock: Clock | None = None,
) -> Sample:
    """Hash randomly chosen ranges for about `within_s`. A small database is covered in full.

    A PostgreSQL sample comes from one database, and must be taken on a standby. Raises
    `Unavailable` if no snapshot at a known position could be opened, and `Corrupt` on damage.
    """
    rng = rng or random.Random()
    clock = clock or SystemClock()
    with closing(reader):
        version = reader.version()
        listed = [
            Table(DEFINITIONS) if each.name == DEFINITIONS else each  # They are not data.
            for each in reader.tables()
            if not each.obstacle
        ]
        chosen = _choose([each for each in listed if each.is_sampled], rng)
        starts = _starts(reader, chosen, rng)
        shapes = _shapes(reader, list(starts.values()))
        position = reader.begin_at_position(chosen[0].name.database)
        deadline_s = clock.now_s() + within_s
        hashed: dict[TableName, list[tuple[Range, Digest]]] = {}
        covered: dict[TableName, int] = {}
        tables = [each for each in chosen if each.name in starts]
        for number, table in enumerate(tables):
            # Each table gets an equal share of the time and the ranges that remain.
            left = len(tables) - number
            until_s = clock.now_s() + (deadline_s - clock.now_s()) / left
            count_max = (RANGES_MAX - sum(map(len, hashed.values()))) // left
            with suppress(Unavailable):  # The table was dropped or changed.
                parts, is_whole = _hash(reader, starts[table.name], until_s, count_max, clock)
                read_bytes = sum(digest.size_bytes for _, digest in parts)
                hashed[table.name] = parts
                covered[table.name] = (
                    table.size_bytes if is_whole else min(read_bytes, table.size_bytes)
                )
        # End the snapshot, so that the present definitions can be read.
        reader.close()
        # DDL can show through the snapshot, so leave out the tables that it changed meanwhile.
        unchanged = shapes.items() & _shapes(reader, list(starts.values())).items()
    kept = sorted(name for name, _ in unchanged if name in hashed)
    return Sample(
        position=position,
        version=version,
        ranges=tuple(part for name in kept for part in hashed[name]),
        covered_bytes=sum(covered[name] for name in kept),
        total_bytes=sum(each.size_bytes for each in listed),
    )


def check_sample(reader: Reader, sample: Sample) -> list[Mismatch]:
    """Return the ranges in which a copy that stands at `sample.position` differs.

    Raises `Unavailable` if the copy cannot be reached or runs another release series.
    """
    mismatches = []
    with closing(reader):
        if (version := reader.version()) != sample.version:
            raise Unavailable(
                f"the sample was taken on version {sample.version}, and this copy runs {version}",
                hint="Use a newer sample.",
            )
        for part, expected in sample.ranges:
            where = (str(part.table), reader.describe(part))
            try:
                if reason := _difference(reader.digest(part), expected):
                    mismatches.append(Mismatch(*where, reason))
            except (Corrupt, Unavailable) as error:
                reader.version()  # A server that has gone away proves nothing about its data.
                reason = f"it cannot be read: {error.what}"
                mismatches.append(Mismatch(*where, reason, isinstance(error, Withheld)))
    return mismatches


def _difference(digest: Digest, expected: Digest) -> str:
    if digest.rows != expected.rows:
        return f"it has {digest.rows} rows instead of {expected.rows}"
    return "" if digest.hash == expected.hash else "its rows have other values"


def _choose(tables: Sequence[Table], rng: random.Random) -> list[Table]:
    """Draw tables of one database, by size. The smallest come first and leave time to the rest."""
    # These random keys give an order in which a table comes first in proportion to its size.
    drawn = sorted(tables, key=lambda each: rng.expovariate(1.0) / (each.size_bytes + 1))
    # Take the database of the first table that is a user's, and keep the definitions in any case.
    database = min(drawn, key=lambda each: each.is_system).name.database
    drawn.sort(key=lambda each: each.name != DEFINITIONS)
    chosen = [each for each in drawn if each.name.database == database][:TABLES_MAX]
    return sorted(chosen, key=lambda each: each.size_bytes)


def _starts(reader: Reader, tables: Sequence[Table], rng: random.Random) -> dict[TableName, Range]:
    """Choose where the hashing of each table begins.

    A table starts at a random key. Many definitions are limited to a random run of
    `DEFINITIONS_MAX`. A large table that cannot be split is left out.
    """
    starts = {}
    for table in tables:
        whole = Range(table.name)
        with suppress(Unavailable):
            if table.name == DEFINITIONS:
                if reader.boundary(whole, DEFINITIONS_MAX) is not None:
                    rest = Range(DEFINITIONS, reader.seek(DEFINITIONS, rng.random()))
                    whole = Range(DEFINITIONS, rest.after, reader.boundary(rest, DEFINITIONS_MAX))
                starts[DEFINITIONS] = whole
            elif table.size_bytes <= UNSPLIT_BYTES_MAX or reader.boundary(whole, 1) is not None:
                starts[table.name] = Range(table.name, reader.seek(table.name, rng.random()))
    return starts


def _shapes(reader: Reader, starts: Sequence[Range]) -> dict[TableName, str]:
    shapes = {}
    for start in starts:
        with suppress(Unavailable):
            shapes[start.table] = reader.shape(start)
    return shapes


def _hash(
    reader: Reader, start: Range, until_s: float, count_max: int, clock: Clock
) -> tuple[list[tuple[Range, Digest]], bool]:
    """Return the ranges that fit into the limits, and whether they are the whole table."""
    parts: list[tuple[Range, Digest]] = []
    for part, digest in _around(reader, start):
        if parts and (len(parts) >= count_max or clock.now_s() >= until_s):
            return parts, False
        parts.append((part, digest))
    return parts, True


def _around(reader: Reader, start: Range) -> Iterator[tuple[Range, Digest]]:
    """Go to the end of the table, and then from its beginning to where the scan started."""
    stretches = [start]
    if start.after is not None and start.table != DEFINITIONS:
        stretches.append(Range(start.table, None, start.after))
    for stretch in stretches:
        for part, digest, _ in scan(reader, stretch):
            yield part, digest
