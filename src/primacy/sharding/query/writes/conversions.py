"""Fetches the values that a write will store, so that its columns convert them as on one server.

The values come back to the shards as constants. On PostgreSQL a cast restores each one's type, and
SQLite converts by the value alone. On MariaDB and MySQL, a constant cannot have every type. An ENUM
loses its number, and a ZEROFILL column its zeros. Such a value may go only to the columns that are
known to convert the constant in the same way.

A quotient also has more digits than a query shows, and a column stores those. The query is
therefore extended by a copy of the value that shows them, and by the condition of each `Loss`.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import date, time
from decimal import Decimal
from uuid import UUID

from pymysql.constants import FIELD_TYPE
from sqlglot import exp

from primacy.sharding.map.model import Column
from primacy.sharding.query.analysis.names import Names, Output
from primacy.sharding.query.api import Description, Row
from primacy.sharding.query.context import Run
from primacy.sharding.query.intermediate import transport_of
from primacy.sharding.query.intermediate.base import ColumnType, check_losses
from primacy.sharding.query.reads.values import Value, evaluate, fetch_values
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import words
from primacy.sharding.query.sql.syntax import (
    Unparsable,
    function_name,
    has_varying_scale,
    span,
    unwrapped,
)

_NUMBER = r"\w*int\b|decimal|float|double"
_TEXT = r"\w*char|\w*text|enum|set"
_BYTES = r"\w*binary|\w*blob"
_GEOMETRY = r"geom|(multi)?(point|linestring|polygon)"
_ANY = ""
_FOR_TIMES = "(?!year|float|double)"
_COLUMNS_FOR = {
    "BIGINT": _ANY,
    "DECIMAL": _ANY,
    "DOUBLE": _ANY,
    "DATE": _FOR_TIMES,
    "DATETIME": _FOR_TIMES,
    "TIME": _FOR_TIMES,
    "TEXT": _ANY,
    "BINARY": _ANY,
    "FLOAT": _NUMBER,
    "YEAR": f"{_NUMBER}|year",
    "BIT": "bit",
    "JSON": r"json|\w*char|\w*text",
    "GEOMETRY": _GEOMETRY,
    "UUID or INET": r"uuid|inet|\w*char|\w*text",
}
"""By a value's type, a pattern for the types of the columns in which it may be stored."""
_EXACT_VALUES = int | str | bytes | Decimal | date | time | UUID | None
_ALL_DIGITS = "0." + "0" * 30
_ROUNDING = ("round", "truncate", "floor", "ceil", "ceiling", "cast", "convert")


def fetch_for_columns(
    run: Run,
    query: str,
    columns: Sequence[Column],
    *,
    table: str = "",
    is_kept: bool = True,
    are_locked: bool = False,
) -> Iterator[list[Value]]:
    """Like `fetch_values`, for a query whose values will be stored in these columns.

    `table` is the target of an INSERT ... SELECT. If the query reads it too, one server passes the
    rows through a temporary table, which rounds the quotients.
    """
    width = len(columns)
    if not run.context.is_mysql:
        return fetch_values(run, query, width, is_kept=is_kept, are_locked=are_locked)
    with run.shards.bookkeeping():
        types = transport_of(run.context.engine).probe(run, query, width)
    for kind, column in zip(types, columns, strict=True):
        if not re.match(_columns_for(kind), column.type):
            raise _refusal("an ENUM or SET" if kind.is_enumerated else kind.declaration, column)
    query, positions, added = _extended(run, query, types, columns, table)
    losses = [each.loss for each in types if each.loss]
    rows = fetch_values(run, query, width + added, is_kept=is_kept, are_locked=are_locked)
    encodings = list(map(_encoding, types, columns, strict=True))

    def converted(row: list[Value]) -> list[Value]:
        check_losses(losses, (each.value for each in row[width:]))
        return [
            row[n]._replace(type=encoding) if encoding else row[n]
            for n, encoding in zip(positions, encodings, strict=True)
        ]

    return map(converted, rows)


def evaluate_for_columns(run: Run, expressions: list[str], columns: list[Column]) -> list[Value]:
    """Evaluate the cells of a VALUES list. Only a subquery or a quotient needs their columns."""
    if not any(re.search(r"(?i)/|\bselect\b", each) for each in expressions):
        return evaluate(run, expressions)
    return evaluate(run, expressions, lambda sql, part: fetch_for_columns(run, sql, columns[part]))


def check_constants(run: Run, description: Description, rows: list[Row]) -> None:
    """Refuse the rows of a subquery unless its values mean the same as plain parameters."""
    kinds = filter(None, map(transport_of(run.context.engine).described, description))
    is_local_time = run.context.catalog.has_summer_time and any(
        each[1] == FIELD_TYPE.TIMESTAMP for each in description
    )
    if (
        is_local_time
        or any(_columns_for(each) not in (_ANY, _FOR_TIMES) for each in kinds)
        or not all(isinstance(value, _EXACT_VALUES) for row in rows for value in row)
    ):
        raise refused(
            "the values that this locking subquery returns cannot be sent to other shards",
            "Select the primary key in it.",
        )


def _columns_for(kind: ColumnType) -> str:
    if kind.is_enumerated:
        return _TEXT
    if kind.name != "YEAR" and re.search(r"ZEROFILL|DOUBLE\(", kind.declaration):
        return _NUMBER  # Its text has a fixed number of digits.
    return _COLUMNS_FOR.get(kind.name.partition("(")[0], "(?!)")


def _encoding(kind: ColumnType, column: Column) -> ColumnType | None:
    """Text needs its own character set if the column takes its bytes."""
    return kind if kind.collation and re.match(f"{_BYTES}|bit|{_GEOMETRY}", column.type) else None


def _refusal(value: str, column: Column) -> Exception:
    return refused(
        f"{value} cannot be converted for the column {column.name} on another shard",
        "Convert the value with CAST or ROUND.",
    )


def _extended(
    run: Run, query: str, types: list[ColumnType], columns: Sequence[Column], table: str
) -> tuple[str, list[int], int]:
    """Add the conditions of the types' losses to a query, and then its exact quotients.

    Returns the query, the position in it of each column's value, and the number of added items.
    """
    positions = list(range(len(columns)))
    losses = sum(bool(each.loss) for each in types)
    has_decimals = any(each.name.startswith("DECIMAL") for each in types)
    if not (losses or has_decimals):
        return query, positions, 0
    with suppress(Unparsable):  # Then it runs on one shard, or is refused.
        names = Names(run.context, query)
        select = names.tree.unnest()
        if isinstance(select, exp.Select) and (outputs := names.outputs(select)):
            added = [
                kind.loss.condition.format(f"({_sql_of(names, output)})")
                for kind, output in zip(types, outputs, strict=True)
                if kind.loss
            ]
            # UNION, DISTINCT and reading the target round the values on one server too.
            is_stored = select.args.get("distinct") or table.lower() in words(query, names.engine)
            for index, output in enumerate(() if is_stored else outputs):
                if types[index].name.startswith("DECIMAL") and _hides_digits(names, output):
                    if not re.match(_NUMBER, columns[index].type):
                        raise _refusal("a decimal that is not rounded", columns[index])
                    positions[index] = len(columns) + len(added)
                    added.append(f"({_sql_of(names, output)}) + {_ALL_DIGITS}")
            end = span(select.expressions[-1])[1]
            return ", ".join([query[:end], *added]) + query[end:], positions, len(added)
    return transport_of(run.context.engine).exported(query, types), positions, losses


def _hides_digits(names: Names, output: Output) -> bool:
    if output.reference:
        relation = output.reference[0].relation
        return bool(relation.view) if relation else not names.stored_column(output.reference)
    assert output.node is not None
    node = unwrapped(output.node)
    if function_name(node) in _ROUNDING:
        return False
    references = filter(None, map(names.resolve, node.find_all(exp.Column)))
    return (
        any(map(has_varying_scale, node.walk()))
        or any(isinstance(each, exp.Div) or function_name(each) == "avg" for each in node.walk())
        or any(_hides_digits(names, Output("", None, each)) for each in references)
    )


def _sql_of(names: Names, output: Output) -> str:
    if output.node:
        return names.text_of(unwrapped(output.node))
    assert output.reference is not None
    return names.sql_of(output.reference)
