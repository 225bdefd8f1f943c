"""Merges the sorted results of the shards, holding only a batch of rows from each.

Every shard runs the same query with the same ORDER BY. After the merge, equal rows are adjacent, so
DISTINCT keeps the first of them, and GROUP BY reduces them to one. OFFSET and LIMIT come last.

This is right only if Python orders the values exactly as the servers do. A column whose type or
collation has no such `sort_key` raises `CannotSort`, and a database then does the sorting.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, groupby, islice
from operator import itemgetter
from typing import Any, NamedTuple

from primacy.driver.exceptions import Conflict
from primacy.sharding.engines import DIALECTS
from primacy.sharding.query.api import Description, Result, Row
from primacy.sharding.query.context import Run, Step, close_all
from primacy.sharding.query.intermediate.base import ColumnType
from primacy.sharding.query.reads.inputs import CannotSplit, Input

Reducer = Callable[[list[Row]], Any]
"""Computes a column of the result from the rows that the shards returned for one group."""

UNSTREAMED_ROWS_MAX = 1000
"""With a LIMIT up to this, the shards' results are fetched whole instead of in batches."""


class CannotSort(CannotSplit):
    """Only the engine can compare the values of a sort column."""


class SortTerm(NamedTuple):
    column: int
    is_descending: bool
    nulls_first: bool

    def sql(self, expression: str, engine: str) -> str:
        text = f"{expression} DESC" if self.is_descending else expression
        # The engine's default needs no clause, which MariaDB and MySQL would not accept.
        if self.nulls_first == (self.is_descending == DIALECTS[engine].nulls_sort_last):
            return text
        return f"{text} NULLS {'FIRST' if self.nulls_first else 'LAST'}"


def completed(terms: list[SortTerm], width: int, engine: str) -> list[SortTerm]:
    """Extend an order to the first `width` columns, so that equal rows become adjacent."""
    missing = sorted(set(range(width)) - {each.column for each in terms})
    nulls_first = not DIALECTS[engine].nulls_sort_last
    return terms + [
        SortTerm(each, is_descending=False, nulls_first=nulls_first) for each in missing
    ]


def order_by(terms: list[SortTerm], engine: str) -> str:
    items = ", ".join(each.sql(str(each.column + 1), engine) for each in terms)
    return items and f" ORDER BY {items}"


@dataclass(slots=True)
class _Reversed:
    key: Any

    def __lt__(self, other: _Reversed) -> bool:
        return bool(other.key < self.key)


def _term_key(term: SortTerm, kind: ColumnType, *, is_reversed: bool) -> Callable[[Row], Any]:
    """Return the sort key for one term. Values get rank 1, and NULL gets rank 0 or 2.

    The merge runs in the direction of the first term, and a term with the other one `is_reversed`.
    """
    if (convert := kind.sort_key) is None:
        raise CannotSort
    column = term.column
    null_key = (0 if term.nulls_first != term.is_descending else 2,)

    def key(row: Row) -> Any:
        return null_key if (value := row[column]) is None else (1, convert(value))

    return (lambda row: _Reversed(key(row))) if is_reversed else key


@dataclass
class Merge:
    """The plan of a merge. Creating it raises `CannotSort` if Python cannot order the rows."""

    source: Input
    """The query that the shards run, with its columns' types and its LIMIT and OFFSET (`page`)."""
    terms: list[SortTerm]
    width: int | None = None
    """The number of result columns, if the shards return further ones for sorting."""
    is_distinct: bool = False
    reducers: Sequence[Reducer] = ()
    description: Description | None = None
    locks: bool = False
    """Whether the query locks rows, and so is sent like a write."""
    key: Callable[[Row], Any] = field(init=False)

    def __post_init__(self) -> None:
        keys = [
            _term_key(
                each,
                self.source.types[each.column],
                is_reversed=each.is_descending != self.terms[0].is_descending,
            )
            for each in self.terms
        ]
        self.key = keys[0] if len(keys) == 1 else lambda row: [key(row) for key in keys]

    def execute(self, run: Run) -> Result:
        start, stop = self.source.page.bind(run)
        requests = self.source.statement.requests(run, self.source.shards(run))
        # Aggregates without GROUP BY have no sort terms, and give one row from each shard.
        is_small = stop <= UNSTREAMED_ROWS_MAX or bool(self.reducers and not self.terms)
        if self.locks:
            with run.shards.atomic():
                results = run.shards.write(requests)
        else:
            results = run.shards.read(requests, stream=not is_small)
        return self.merged(results, start, stop, is_small=is_small)

    def merged(self, results: list[Result], start: int, stop: int, *, is_small: bool) -> Result:
        if len({len(each.description or ()) for each in results}) > 1:
            close_all(results)
            raise Conflict(
                "the shards returned different columns",
                hint="Try again, and check for drift with `primacy shard schema`.",
            )
        description = self.description or (results[0].description or ())[: self.width]
        rows = self._rows(results, start, stop)
        return Result(description, list(rows) if is_small else rows)

    def _rows(self, results: list[Result], start: int, stop: int) -> Iterator[Row]:
        streams = [each.rows for each in results]
        rows: Iterable[Row] = chain(*streams)
        if self.terms:
            rows = heapq.merge(*streams, key=self.key, reverse=self.terms[0].is_descending)
        if self.reducers:
            groups = (list(group) for _, group in groupby(rows, self.key))
            rows = (tuple([reduce(group) for reduce in self.reducers]) for group in groups)
        elif self.is_distinct:
            rows = (next(group) for _, group in groupby(rows, self.key))
        elif self.width is not None:
            rows = map(itemgetter(slice(self.width)), rows)
        try:
            yield from islice(rows, start, stop)
        finally:
            close_all(results)

    def explain(self, run: Run) -> list[Step]:
        page = self.source.page
        actions = {
            "merge sorted streams" if self.terms else "concatenate streams": True,
            "combine partial aggregates": self.reducers,
            "remove duplicates": self.is_distinct,
            "apply OFFSET and LIMIT": page.limit or page.offset,
        }
        return [
            self.source.explain(run, "scatter"),
            *(Step(name) for name, applies in actions.items() if applies),
        ]
