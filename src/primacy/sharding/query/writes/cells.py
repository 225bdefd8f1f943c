"""The rows of an INSERT on their way to the shards.

A row is a list of *cells*. An expression may contain *markers*, which are named placeholders whose
values are in `Values`.
"""

from collections.abc import Iterable, Iterator

from primacy.sharding.query.context import Run
from primacy.sharding.query.reads.values import Value
from primacy.sharding.query.sql.parameters import MARKER, Values
from primacy.sharding.sessions.results import size_bytes

Cell = str | Value
"""An expression, or the value that the router has computed for it."""

BATCH_VALUES = 10_000
BATCH_BYTES = 2 << 20


def cell_sql(run: Run, cell: Cell) -> str:
    return cell if isinstance(cell, str) else cell.sql(run)


def batches(rows: Iterable[list[Cell]], values: Values) -> Iterator[list[list[Cell]]]:
    """Divide rows so that no statement exceeds the servers' limits on parameters and size."""
    batch: list[list[Cell]] = []
    size = 0
    for row in rows:
        if size > BATCH_BYTES or len(batch) * len(row) > BATCH_VALUES:
            yield batch
            batch = []
            size = 0
        batch.append(row)
        for cell in row:
            parts = (
                [cell, *map(values.get, MARKER.findall(cell))]
                if isinstance(cell, str)
                else [cell.value]
            )
            size += sum(map(size_bytes, parts))
    yield batch
