"""Walks through the primary's tables, and hashes the next batch of ranges.

A *range* is a span of one table's keys. A batch becomes one order to the replicas, which hash the
same ranges, so it is limited in time, in bytes and in the size of that order.
"""

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field

from primacy.clock import Clock
from primacy.errors import Corrupt, PrimacyError, Unavailable
from primacy.verification.comparison import ATTEMPTS, HASHED_AT_ONCE
from primacy.verification.model import ALL_DEFINITIONS, Digest, Range, Reader, Table, TableGone
from primacy.verification.orders import Outcome, failed
from primacy.verification.ranges import empty_tables, scan
from primacy.verification.records import Unchecked

BATCH_BYTES = 16 << 20
BATCH_S = 0.5
"""The longer a batch takes, the more of its ranges change before the replicas read them."""
WHOLE_TABLES_PER_RANGE = 16
"""A whole table takes less room in an order than a range with its keys. This matters with many
tables, because SQLite reads all their definitions for each order."""
LOOK_AHEAD = 50
TINY_BYTES_MAX = 256 << 10
"""Among the next `LOOK_AHEAD` tables, those up to this size are checked for rows together."""
SHORT_NAME_MAX = 256
"""A table with a name this long counts as a range with keys."""


@dataclass(slots=True, kw_only=True)
class Batch:
    """Some hashed ranges, and where the next batch begins."""

    cursor: Range | None
    """None after the last table."""
    units: int
    """The size of the next range, in rows or pages. 0 lets `scan` choose it."""
    hashed: list[tuple[Range, Outcome]] = field(default_factory=list)
    unchecked: list[Unchecked] = field(default_factory=list)
    size_bytes: int = 0
    room_used: float = 0
    """The size of the order, counted in ranges with keys."""
    until_s: float = math.inf
    """When the batch ends. It counts from the first range, since connecting can take long."""
    table_count: int = 0
    """How many of the users' tables ended in this batch."""


def next_batch(
    reader: Reader, tables: Sequence[Table], cursor: Range, units: int, clock: Clock
) -> Batch:
    """Hash from `cursor` on, blocking. Raises `Unavailable` if the server cannot be reached."""
    batch = Batch(cursor=cursor, units=units)
    at = bisect_left(tables, cursor.table, key=lambda each: each.name)
    empty: dict[Range, Digest] = {}
    for count, table in enumerate(tables[at:]):
        if count % LOOK_AHEAD == 0:
            ahead = tables[at + count :][:LOOK_AHEAD]
            empty = empty_tables(reader, (Range(each.name) for each in ahead if _is_tiny(each)))
        if batch.cursor is None or batch.cursor.table != table.name:
            batch.cursor = Range(table.name)
            batch.units = 0
        if table.obstacle:
            entry = Unchecked(table=str(table.name), reason=table.obstacle, is_lasting=True)
            batch.unchecked.append(entry)
        elif not _add_table(reader, batch, batch.cursor, clock, empty.get(batch.cursor)):
            return batch
        elif table.name.name and table.name not in ALL_DEFINITIONS and not table.is_system:
            batch.table_count += 1
    batch.cursor = None
    return batch


def _is_tiny(table: Table) -> bool:
    return table.size_bytes <= TINY_BYTES_MAX and not table.obstacle


def _add_table(
    reader: Reader, batch: Batch, rest: Range, clock: Clock, known: Digest | None = None
) -> bool:
    """Add the parts of `rest`, and return whether it has ended before the batch was full.

    `known` is its digest, if that has just been read.

    A failed read is repeated. If it keeps failing, damage is recorded as the outcome of the range,
    and any other error leaves the table unchecked.
    """

    def is_full() -> bool:
        """After a failure there is no time limit, or a table that fails slowly would never end."""
        is_late = failure is None and known is None and clock.now_s() >= batch.until_s
        return is_late or batch.room_used >= HASHED_AT_ONCE or batch.size_bytes >= BATCH_BYTES

    failure: PrimacyError | None = None
    for _ in range(ATTEMPTS):
        if is_full():
            return False
        try:
            parts = [(rest, known, 0)] if known else scan(reader, rest, batch.units)
            for part, digest, batch.units in parts:
                batch.hashed.append((part, Outcome(digest=digest)))
                batch.until_s = min(batch.until_s, clock.now_s() + BATCH_S)
                batch.size_bytes += digest.size_bytes
                is_short = part == Range(part.table) and len(str(part.table)) < SHORT_NAME_MAX
                batch.room_used += 1 / WHOLE_TABLES_PER_RANGE if is_short else 1
                batch.cursor = rest = Range(part.table, part.until)
                if part.until is not None and is_full():
                    return False
        except TableGone:
            pass  # It has been dropped since the tables were listed.
        except (Corrupt, Unavailable) as error:
            failure = error
            reader.close()
            # This reconnects, and raises if the server itself cannot be reached.
            reader.version()
            continue
        return True
    if isinstance(failure, Corrupt):
        batch.hashed.append((rest, failed(failure)))
        batch.room_used += 1
    elif failure is not None:
        batch.unchecked.append(Unchecked(table=str(rest.table), reason=failure.what))
    return True
