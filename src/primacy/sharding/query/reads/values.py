"""Runs a query and turns its values into constants for another statement.

A write may need values before it can be sent: the keys of an INSERT ... SELECT decide where its
rows go, and `now()` must be the same on all shards. They are fetched in a form that loses nothing,
and `Value.sql` binds each as a parameter, with a cast to its type where that is needed.
"""

from collections.abc import Callable, Iterator
from datetime import date, timedelta
from typing import Any, NamedTuple

from primacy.sharding.query.api import Result
from primacy.sharding.query.context import Run, close_all
from primacy.sharding.query.intermediate import transport_of
from primacy.sharding.query.intermediate.base import ColumnType
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import syntax_error

EXPRESSIONS_PER_QUERY = 200


class Value(NamedTuple):
    value: Any
    type: ColumnType | None = None

    def sql(self, run: Run) -> str:
        bound = run.bind(self.value)
        # Text stays untyped, like the literal that it may have been.
        if self.type is None or self.type.name == "text":
            return bound
        # The driver would send it as a string, which compares and converts by other rules.
        if run.context.is_mysql and isinstance(self.value, date | timedelta):
            return f"CAST({bound} AS {self.type.name})"
        # It would send bytes as a hexadecimal literal, which is also a number.
        if run.context.is_mysql and isinstance(self.value, bytes):
            return f"CAST({bound} AS BINARY)"
        if run.context.is_mysql and self.type.collation:
            return f"CONVERT({bound} USING {self.type.character_set})"
        return transport_of(run.context.engine).typed(bound, self.type)


def on_one_snapshot(run: Run, read: Callable[[Run], Result]) -> Result:
    """Call `read` for a statement that writes. `run` keeps what the last attempt has bound."""
    attempt = run

    def query() -> Result:
        nonlocal attempt
        attempt = run.attempt()
        return read(attempt)

    result = run.shards.on_one_snapshot(query)
    run.values.update(attempt.values)
    return result


def read_consistently(run: Run, query: str) -> Result:
    """Run a query that is a step of another statement, on one snapshot if it needs one."""
    plan = run.context.plan(query)
    if plan.writes or plan.single_shard(run.values):
        return run.execute(query, plan)
    return on_one_snapshot(run, lambda attempt: attempt.execute(query, plan))


def fetch_values(
    run: Run, query: str, width: int, *, is_kept: bool = True, are_locked: bool = False
) -> Iterator[list[Value]]:
    """Run a query of `width` columns, and return its rows as `Value`s.

    With `is_kept`, the rows count against the memory budget. Locked rows need no snapshot. On
    PostgreSQL, and for a FLOAT of MySQL, the types are probed and the query runs in a lossless
    form.
    """

    def execute(text: str) -> Result:
        if are_locked:
            return run.execute(text)
        with run.shards.locking_reads():
            return read_consistently(run, text)

    transport = transport_of(run.context.engine)
    types: list[ColumnType | None] = [None] * width
    # None means that the query still has to be run in its lossless form.
    result = None if run.context.engine == "postgresql" else execute(query)
    described = (result.description or ()) if result else run.describe(query)
    if len(described) != width:
        raise syntax_error(f"{len(described)} values for {width} columns")
    if result:
        types[:] = map(transport.described, described)
        if any(each and each.name == "FLOAT" for each in types):
            close_all([result])
            result = None
    if result is None:  # The driver's own conversion would change the values.
        probed = transport.probe(run, query, width)
        types[:] = types if run.context.is_mysql else probed
        result = execute(transport.exported(query, probed))
    rows = run.collect([result]) if is_kept else result.rows
    return (list(map(Value, row, types, strict=False)) for row in rows)


def evaluate(
    run: Run,
    expressions: list[str],
    fetch: Callable[[str, slice], Iterator[list[Value]]] | None = None,
) -> list[Value]:
    """Evaluate each expression once. `fetch`, if given, runs the query for a part of them."""
    values = []
    for start in range(0, len(expressions), EXPRESSIONS_PER_QUERY):
        part = slice(start, start + EXPRESSIONS_PER_QUERY)
        query = f"SELECT {', '.join(expressions[part])}"
        rows = list(
            fetch(query, part) if fetch else fetch_values(run, query, len(expressions[part]))
        )
        if len(rows) != 1:
            raise refused("a function in VALUES returns a set", "Use INSERT ... SELECT.")
        values += rows[0]
    return values
