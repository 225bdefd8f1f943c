"""Runs a query and turns its values into constants for another statement."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from primacy.sharding.query.context import Run
from primacy.sharding.query.intermediate import TRANSPORTS
from primacy.sharding.query.intermediate.base import ColumnType
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import syntax_error

_EXPRESSIONS_PER_QUERY = 200


class Value(NamedTuple):
    value: Any
    type: ColumnType | None = None

    def sql(self, run: Run) -> str:
        bound = run.bind(self.value)
        # Text stays untyped, like the literal that it may have been.
        if self.type is None or self.type.name == "text":
            return bound
        return TRANSPORTS[run.context.engine].typed(bound, self.type)


def fetch_values(
    run: Run, query: str, width: int, *, is_kept: bool = True
) -> Iterator[list[Value]]:
    """With `is_kept`, the rows count against the memory budget."""
    transport = TRANSPORTS[run.context.engine]
    types: list[ColumnType | None] = [None] * width
    is_typed = run.context.engine == "postgresql"
    result = (
        run.on_coordinator(f"SELECT * FROM ({query}) _q LIMIT 0")
        if is_typed
        else run.execute(query)
    )
    if (actual := len(result.description or ())) != width:
        raise syntax_error(f"{actual} values for {width} columns")
    if is_typed:
        types[:] = found = transport.probe(run, query, width)
        result = run.execute(transport.exported(query, found))
    rows = run.collect([result]) if is_kept else result.rows
    return (list(map(Value, row, types)) for row in rows)


def evaluate(run: Run, expressions: list[str]) -> list[Value]:
    """Evaluate each expression once."""
    found = []
    for start in range(0, len(expressions), _EXPRESSIONS_PER_QUERY):
        part = expressions[start : start + _EXPRESSIONS_PER_QUERY]
        rows = list(fetch_values(run, f"SELECT {', '.join(part)}", len(part)))
        if len(rows) != 1:
            raise refused("a function in VALUES returns a set", "Use INSERT ... SELECT.")
        found += rows[0]
    return found
