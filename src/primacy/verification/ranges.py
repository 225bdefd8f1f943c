"""Cuts tables into ranges of about the same size.

A range has the rows whose key is above `after` and at most `until`, and None leaves an end open.
Sizes are in *units*, which are rows or, on PostgreSQL, pages. `reader.boundary` returns the key
that ends the first so many units. A *leaf* is a range small enough to list row by row.
"""

from collections.abc import Iterable, Iterator

from primacy.verification.model import RANGE_BYTES, Digest, FindsEmptyTables, Range, Reader

PARTS = 16
GROWTH_MAX = 8
"""A range has at most this many times the units of the one before."""
UNITS_MAX = 1 << 16


def scan(reader: Reader, within: Range, units: int = 0) -> Iterator[tuple[Range, Digest, int]]:
    """Yield consecutive ranges that cover `within`, each with its digest and the next one's units.

    The size of rows is not known in advance, so the first range is small unless `units` is given,
    and each range is sized by the one before it.
    """
    units = units or GROWTH_MAX * reader.leaf_units(within.table)
    while True:
        end = reader.boundary(within, units)
        is_last = end is None or end in (within.after, within.until)
        part = within if is_last else Range(within.table, within.after, end)
        digest = reader.digest(part)
        fitting_units = units * RANGE_BYTES // max(digest.size_bytes, 1)
        units = max(1, min(fitting_units, units * GROWTH_MAX, UNITS_MAX))
        yield part, digest, units
        if is_last:
            return
        within = Range(within.table, end, within.until)


def empty_tables(reader: Reader, parts: Iterable[Range]) -> dict[Range, Digest]:
    """Return the digests of those whole tables that the reader can quickly tell to be empty."""
    if not isinstance(reader, FindsEmptyTables):
        return {}
    digests = reader.empty_tables([part.table for part in parts if part == Range(part.table)])
    return {Range(table): digest for table, digest in digests.items()}


def split(reader: Reader, within: Range, row_count: int) -> list[Range]:
    """Cut a range into up to `PARTS` parts. One that is small enough to list stays whole."""
    # The double negation rounds the division up.
    units = max(reader.leaf_units(within.table), -(-reader.units(within, row_count) // PARTS))
    parts: list[Range] = []
    while len(parts) < PARTS - 1:
        end = reader.boundary(within, units)
        if end is None or end in (within.after, within.until):
            break
        parts.append(Range(within.table, within.after, end))
        within = Range(within.table, end, within.until)
    return [*parts, within]
