"""Splits a grouped SELECT into partial aggregates on the shards and their combination.

For `SELECT city, avg(age) FROM people GROUP BY city`, each shard returns `city, sum(age),
count(age)`, and the result is the sum of the sums divided by the sum of the counts. Counts are
added, and the functions in `_SELF_COMBINING` are applied to their own results. For `count(DISTINCT
x)`, the shards also group by `x` and return it, since one value can occur on several of them.

`merge` combines the partial results in Python as they arrive, if each result column is a group or a
plain aggregate. Otherwise the inherited `gather` writes SQL that combines them. Anything else
raises `CannotSplit`, and the planner tries a more general strategy.

From `ProjectionSplit` come `columns`, the shards' select list, `add`, which extends it and returns
a position, and `name`, the SQL that reads that position from the gathered rows. A *signature* is
equal for two spellings of one expression.
"""

from dataclasses import dataclass, replace
from decimal import Decimal
from functools import cached_property, partial, reduce
from typing import Any

from sqlglot import exp

from primacy.driver.exceptions import StatementRefused
from primacy.sharding.query.analysis.names import Reference
from primacy.sharding.query.api import Row
from primacy.sharding.query.intermediate.base import EXACT, ColumnType, Transport
from primacy.sharding.query.reads.inputs import CannotSplit, Input, Page, require_named_types
from primacy.sharding.query.reads.merge import Merge, Reducer, SortTerm, completed, order_by
from primacy.sharding.query.reads.projection import ProjectionSplit
from primacy.sharding.query.reads.select import SelectParts
from primacy.sharding.query.sql.syntax import (
    Node,
    clauses,
    function_name,
    has_span,
    span,
    subqueries,
    unwrapped,
)

_SELF_COMBINING = (
    "sum",
    "total",
    "min",
    "max",
    "bool_and",
    "bool_or",
    "every",
    "bit_and",
    "bit_or",
    "bit_xor",
)


@dataclass
class _Call:
    """One aggregate of the statement, with positions in the shards' select list."""

    function: str
    column: int
    """Where the shards return the partial result, or the argument of a DISTINCT aggregate."""
    count_column: int = 0
    """For `avg()`, where they return the count."""
    is_distinct: bool = False


class AggregateSplit(ProjectionSplit):
    def __init__(self, select: SelectParts) -> None:
        super().__init__(select)
        placement = select.placement
        node = select.node
        terms = placement.group_terms(node)
        calls = select.names.aggregates(*self.parts)
        if terms is None or not (terms or calls) or placement.has_outer_aggregate(node):
            raise CannotSplit
        is_local = all(placement.is_local(e, select.scope.sources) for e in subqueries(*calls))
        if not is_local or subqueries(*terms) or select.names.aggregates(*terms):
            raise CannotSplit
        for term in terms:
            self.add(select.signature(term), select.standalone(term))
        for reference in select.dependent_columns():
            super().column(reference)
        self._groups = dict(self.positions)
        """By the signature of each grouped expression, its position in the shards' select list."""
        self._probed: dict[int, str] = {}
        """By position, an expression from which to learn a column's type instead of its own."""
        self._counts_keys = all(self._is_key_count(c) for c in calls if c.find(exp.Distinct))
        self._calls = {id(each): self._split(each) for each in calls}

    def _is_key_count(self, call: Node) -> bool:
        """Whether the call counts distinct shard keys, so that the shards' counts can be added.

        Any other DISTINCT aggregate rules that out. The shards then also group by its argument,
        and one key can be in several of those groups.
        """
        arguments = next(call.find_all(exp.Distinct)).expressions
        return function_name(call) == "count" and self.select.placement.includes_key(
            self.select.node, arguments
        )

    def _split(self, node: Node) -> _Call:
        """Add an aggregate's partial results to the shards' select list, and say where they are."""
        select = self.select
        function = function_name(node)
        call = node.this if isinstance(node, exp.Filter) else node
        if function not in ("count", "avg", *_SELF_COMBINING) or not isinstance(
            call, exp.Anonymous
        ):
            raise CannotSplit
        arguments = call.expressions
        prefix = ""
        if arguments and isinstance(arguments[0], exp.Distinct):
            arguments = arguments[0].expressions
            prefix = "DISTINCT "
        # MySQL adds quotients with more digits than it returns.
        is_rounded = select.names.context.is_mysql and call.find(exp.Div)
        is_qualified = isinstance(node.parent, exp.Dot) or not has_span(node)
        if len(arguments) != 1 or is_qualified or call.find(exp.Order) or is_rounded:
            raise CannotSplit
        argument = select.standalone(arguments[0])
        condition = (
            "" if call is node else f" FILTER (WHERE {select.standalone(node.expression.this)})"
        )
        if prefix and not self._counts_keys:
            if condition or _is_tiny_blob_expression(select, arguments[0]):
                raise CannotSplit
            return _Call(
                function, self.add(select.signature(arguments[0]), argument), is_distinct=True
            )

        def add(pattern: str) -> int:
            sql = pattern.format(prefix + argument) + condition
            return self.add(sql, sql)

        if function == "avg":
            return _Call(function, add(select.transport.sum_for_average), add("count({})"))
        column = add(function + "({})")
        if function in ("min", "max") and select.engine == "sqlite":
            self._probed[column] = f"+({argument})"  # The result loses the argument's collation.
        return _Call(function, column)

    def _query(self, columns: list[str]) -> str:
        """Return the shards' query, grouped by the groups and by any DISTINCT arguments."""
        keys = {
            *self._groups.values(),
            *(each.column for each in self._calls.values() if each.is_distinct),
        }
        group = ", ".join(str(each + 1) for each in sorted(keys))
        return (
            f"SELECT {', '.join(columns)} {self.select.rows_sql()}{group and ' GROUP BY ' + group}"
        )

    @cached_property
    def _types(self) -> list[ColumnType]:
        columns = [self._probed.get(index, each) for index, each in enumerate(self.columns)]
        types = self.select.transport.probe(self.select.run, self._query(columns), len(columns))
        self.select.require_all_digits(types)
        return types

    def input(self) -> Input:
        """Describe the shards' query. Without groups, each shard returns exactly one row."""
        require_named_types(self._types)
        source = self.select.input(self._query(self.columns), self._types)
        source.is_one_row = not self._groups and not any(
            each.is_distinct for each in self._calls.values()
        )
        return source

    def column(self, reference: Reference) -> str:
        """Return the SQL that reads a column from the gathered rows. It must be grouped."""
        if reference not in self._groups:
            raise CannotSplit
        return self._group(self._groups[reference], reference)

    def _group(self, position: int, origin: Node | Reference) -> str:
        return self.select.restored(self.name(position), origin, self._types[position])

    def redirect(self, node: Node) -> None:
        """Rewrite an expression to read aggregates and groups from the gathered rows."""
        is_expression = has_span(node) and not isinstance(node, exp.Alias | exp.Paren | exp.Ordered)
        is_own = (
            is_expression
            and node.parent_select is self.select.node
            and node.parent
            and (node.parent is not self.select.node or node.arg_key == "expressions")
        )
        if call := self._calls.get(id(node)):
            sql = self._combination(call)
            if node.find(exp.Collate):
                sql = self.select.restored(sql, node, replace(self._types[call.column], name=""))
            self.editor.replace(node, sql)
        elif is_own and (position := self._groups.get(self.select.signature(node))) is not None:
            origin = self.select.names.alias_target(node) or node
            self.editor.replace(node, self._group(position, origin))
        else:
            super().redirect(node)

    def _combination(self, call: _Call) -> str:
        """Return the SQL that combines an aggregate's partial results."""
        column = self.name(call.column)
        transport = self.select.transport
        if call.is_distinct:
            return f"{call.function}(DISTINCT {column})"
        match call.function:
            case "count":
                return f"coalesce(CAST(sum({column}) AS {transport.count_type}), 0)"
            case "avg":
                return f"(sum({column}) / sum({self.name(call.count_column)}))"
            case "sum":
                return transport.typed(f"sum({column})", self._types[call.column])
            case _:
                return f"{call.function}({column})"

    def merge(self) -> Merge:
        """Plan the whole statement as a merge of streams that are sorted by group."""
        select = self.select
        outputs = self.select.outputs
        if clauses(select.node, "having", "distinct", "windows") or any(
            each.is_distinct for each in self._calls.values()
        ):
            raise CannotSplit
        select.account_for()
        # The original query, run for no rows, gives the names and types of the result.
        end = span(clauses(select.node, "from_", "joins", "where", "group")[-1])[1]
        original = select.names.text[span(select.node)[0] : end]
        description = select.run.on_coordinator(f"{original} LIMIT 0").description or ()
        scales = [each[5] if select.names.context.is_mysql else None for each in description]
        reducers = [self._reducer(e.node, scale) for e, scale in zip(outputs, scales, strict=True)]
        terms = []
        for ordered in select.order:
            position = select.position(ordered.this)
            column = self._group_of(ordered.this if position is None else outputs[position].node)
            terms.append(
                SortTerm(column, bool(ordered.args.get("desc")), ordered.args["nulls_first"])
            )
        # Sort by the remaining groups too, so that the rows of one group are adjacent.
        terms = completed(terms, len(self._groups), select.engine)
        page = Page.of(select.names, select.node)
        text = self._query(self.columns) + order_by(terms, select.engine) + page.pushed
        source = select.input(text, self._types, page)
        return Merge(source, terms, reducers=reducers, description=description)

    def _group_of(self, node: Node | None) -> int:
        if node is None or (column := self._groups.get(self.select.signature(node))) is None:
            raise CannotSplit
        return column

    def _reducer(self, item: Node | None, scale: int | None) -> Reducer:
        """Return the function that computes a result column from one group's partial rows."""
        if item is None or (call := self._calls.get(id(unwrapped(item)))) is None:
            column = self._group_of(item)
            return lambda rows: rows[0][column]
        kind = self._types[call.column]
        column = call.column
        if call.function in ("min", "max") and (key := kind.sort_key):
            choose = min if call.function == "min" else max
            return lambda rows: choose(_present(column, rows), key=key, default=None)
        if call.function in ("count", "sum", "total") and kind.is_number:
            return partial(_sum, column)
        # MySQL divides in words of nine digits, and does not round if it shows all of them.
        is_truncated = scale is not None and scale % 9 == 0
        if call.function == "avg" and kind.is_number and not is_truncated:
            return partial(_average, self.select.transport, call, scale)
        raise CannotSplit


def _is_tiny_blob_expression(select: SelectParts, node: Node) -> bool:
    """MariaDB's GROUP BY can take all values of such an expression for equal."""
    names = select.names
    columns = (names.stored_column(names.resolve(each)) for each in node.find_all(exp.Column))
    is_tiny = any(each and each.type in ("tinyblob", "tinytext") for each in columns)
    return select.engine == "mariadb" and is_tiny and not isinstance(node, exp.Column)


def _present(column: int, rows: list[Row]) -> list[Any]:
    return [row[column] for row in rows if row[column] is not None]


def _sum(column: int, rows: list[Row]) -> Any:
    if not (values := _present(column, rows)):
        return None
    total = reduce(EXACT.add, values) if isinstance(values[0], Decimal) else sum(values)
    if isinstance(total, int) and not -(2**63) <= total < 2**63:
        raise StatementRefused("integer overflow", hint="Cast the values to a wider type.")
    return total


def _average(transport: Transport, call: _Call, scale: int | None, rows: list[Row]) -> Any:
    total, count = _sum(call.column, rows), _sum(call.count_column, rows)
    return transport.average(total, count, scale) if count and total is not None else None
