"""Fetches the values that a write will store, so that its columns convert them as on one server.

The values come back to the shards as constants. On PostgreSQL a cast restores each one's type, and
SQLite converts by the value alone. On MariaDB and MySQL, a constant cannot have every type. An ENUM
loses its number, and a ZEROFILL column its zeros. Such a value may go only to the columns that are
known to convert the constant in the same way.

A quotient also has more digits than a query shows, and a column stores those. The query is
therefore extended by a copy of the value that shows them.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import date, time
from decimal import Decimal
from uuid import UUID

from sqlglot import exp

from primacy.sharding.map.model import Column
from primacy.sharding.query.analysis.names import Names, Output
from primacy.sharding.query.api import Description, Row
from primacy.sharding.query.context import Run
from primacy.sharding.query.intermediate import transport_of
from primacy.sharding.query.intermediate.base import ColumnType
from primacy.sharding.query.reads.values import Value, evaluate, fetch_values
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import words
from primacy.sharding.query.sql.syntax import Unparsable, function_name, span, unwrapped

_NUMBER = r"\w*int\b|decimal|float|double"
_TEXT = r"\w*char|\w*text|enum|set"
_BYTES = r"\w*binary|\w*blob"
_GEOMETRY = r"geom|(multi)?(point|linestring|polygon)"
_ANY = ""
_COLUMNS_FOR = {
    "BIGINT": _ANY,
    "DECIMAL": _ANY,
    "DOUBLE": _ANY,
    "DATE": _ANY,
    "DATETIME": _ANY,
    "TIME": _ANY,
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
    positions = list(range(width))
    if table.lower() not in words(query, run.context.engine):
        query, positions = _with_exact_quotients(run, query, types, columns)
    rows = fetch_values(
        run, query, max(width, max(positions) + 1), is_kept=is_kept, are_locked=are_locked
    )
    encodings = list(map(_encoding, types, columns, strict=True))
    return (
        [
            row[n]._replace(type=encoding) if encoding else row[n]
            for n, encoding in zip(positions, encodings, strict=True)
        ]
        for row in rows
    )


def evaluate_for_columns(run: Run, expressions: list[str], columns: list[Column]) -> list[Value]:
    """Evaluate the cells of a VALUES list. Only a subquery or a quotient needs their columns."""
    if not any(re.search(r"(?i)/|\bselect\b", each) for each in expressions):
        return evaluate(run, expressions)
    return evaluate(run, expressions, lambda sql, part: fetch_for_columns(run, sql, columns[part]))


def check_constants(run: Run, description: Description, rows: list[Row]) -> None:
    """Refuse the rows of a subquery unless its values mean the same as plain parameters."""
    kinds = filter(None, map(transport_of(run.context.engine).described, description))
    if any(map(_columns_for, kinds)) or not all(
        isinstance(value, _EXACT_VALUES) for row in rows for value in row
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


def _with_exact_quotients(
    run: Run, query: str, types: list[ColumnType], columns: Sequence[Column]
) -> tuple[str, list[int]]:
    """Return the extended query, and the position in it of each column's value."""
    positions = list(range(len(columns)))
    if not re.search(r"(?i)/|\bavg\b", query) and not run.context.plan(query).views:
        return query, positions
    with suppress(Unparsable):  # Then it runs on one shard, or is refused.
        names = Names(run.context, query)
        select = names.tree.unnest()
        # A UNION or DISTINCT rounds the values on one server too.
        if not isinstance(select, exp.Select) or select.args.get("distinct"):
            return query, positions
        added: list[str] = []
        for index, output in enumerate(names.outputs(select) or ()):
            if types[index].name.startswith("DECIMAL") and _may_be_quotient(names, output):
                if not re.match(_NUMBER, columns[index].type):
                    raise _refusal("a quotient", columns[index])
                positions[index] = len(columns) + len(added)
                added.append(f", ({_sql_of(names, output)}) + {_ALL_DIGITS}")
        end = span(select.expressions[-1])[1]
        query = query[:end] + "".join(added) + query[end:]
    return query, positions


def _may_be_quotient(names: Names, output: Output) -> bool:
    if output.reference:
        relation = output.reference[0].relation
        return bool(relation.view) if relation else not names.stored_column(output.reference)
    assert output.node is not None
    node = unwrapped(output.node)
    if function_name(node) in _ROUNDING:
        return False
    references = filter(None, map(names.resolve, node.find_all(exp.Column)))
    return any(
        isinstance(each, exp.Div) or function_name(each) == "avg" for each in node.walk()
    ) or any(_may_be_quotient(names, Output("", None, each)) for each in references)


def _sql_of(names: Names, output: Output) -> str:
    if output.node:
        return names.text_of(unwrapped(output.node))
    assert output.reference is not None
    return names.sql_of(output.reference)
