"""Checks and merges the batches of records that the applier commits together. No I/O."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from operator import attrgetter

import msgspec

from primacy.engines.sqlite.storage.failures import RECLONE, NotInvertible
from primacy.engines.sqlite.storage.images import Published, Rows, Step
from primacy.errors import Conflict
from primacy.replication.log.record import Header, Kind, Point, run_of

Unit = tuple[Header, list[Step]]
"""A record's header and decoded steps."""


def name_of(header: Header) -> str:
    return f"{header.epoch}/{header.index}"


def joined(units: Iterable[Unit]) -> Iterator[Unit]:
    """Merge adjacent records that only change rows of the same tables.

    This is the common case, in which the overhead per record exceeds the cost of its rows.
    """
    for alike, neighbours in groupby(units, _schema_and_tables):
        if alike is None:
            yield from neighbours
            continue
        group = list(neighbours)
        rows = [row for _, steps in group if type(step := steps[0]) is Rows for row in step.rows]
        if len(group[0][1]) > 1:  # A linked site alternates between data and version tables.
            rows.sort(key=attrgetter("table"))
        yield group[-1][0], [Rows(alike[1], rows)]


def _schema_and_tables(unit: Unit) -> tuple[int, tuple[msgspec.Raw, ...]] | None:
    """The key by which records are merged, or None if this one does more than change rows."""
    header, steps = unit
    # A linked site's record also has a `Published` step, which replicas ignore.
    is_alone = len(steps) == 1 or (len(steps) == 2 and type(steps[1]) is Published)
    if is_alone and type(steps[0]) is Rows:
        return header.schema_hash, steps[0].tables
    return None


def check_order(records: Sequence[tuple[Header, bytes]], *, after: Point) -> None:
    """Raise `Conflict` unless records follow `after` consecutively and epochs never decrease."""
    indices = [header.index for header, _ in records]
    epochs = [after.epoch, *(header.epoch for header, _ in records)]
    first = after.index + 1
    if indices != list(range(first, first + len(records))) or epochs != sorted(epochs):
        raise Conflict(
            f"records {name_of(records[0][0])} to {name_of(records[-1][0])} do not follow "
            f"{after.position} one by one",
            hint="Read the log again from the position of the database.",
        )
    if any(header.kind is Kind.PART for header, _ in records):
        raise Conflict("a large transaction cannot be applied in a batch", hint="Use advance().")


def check_tail(records: Sequence[tuple[Header, bytes]], to: Point, end: Point) -> None:
    """Check that a rewind has exactly the records from `to` to `end`, and no large transaction."""
    indices = [header.index for header, _ in records]
    ends_here = bool(records) and records[-1][0].point == end
    if not ends_here or indices != list(range(to.index + 1, end.index + 1)):
        raise Conflict(
            f"{len(records)} records are not the tail of the log between {to} and {end}",
            hint="Read the log from the point to rewind to, up to the database's position.",
        )

    if any(h.kind is Kind.PART and h.index == run_of(h, data)[-1] for h, data in records):
        raise NotInvertible("a large transaction cannot be undone", hint=RECLONE)
