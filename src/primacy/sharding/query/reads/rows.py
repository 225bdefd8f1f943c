"""Splits a SELECT whose rows the shards compute, leaving DISTINCT, ORDER BY and LIMIT.

This applies if each row of the result comes from a single shard. For `SELECT name FROM t ORDER BY
age LIMIT 10 OFFSET 5`, each shard returns its first 15 rows, with `age` as a *hidden* column that
serves only for sorting. `merge` then finishes the query in Python, and `gather` writes SQL that
does.

An `Input` is the query that the shards run. The *page* is LIMIT and OFFSET, and `pushed` is the
LIMIT that each shard gets. `account_for` refuses a statement that has clauses besides the usual
ones and those that it names. `CannotSplit` means that the statement needs another kind of plan.
"""

from functools import cached_property

from sqlglot import exp

from primacy.sharding.query.analysis.names import Output
from primacy.sharding.query.analysis.usage import ignores_duplicates, is_existence_test
from primacy.sharding.query.intermediate.base import ColumnType
from primacy.sharding.query.reads.inputs import (
    CannotSplit,
    Input,
    Page,
    require_named_types,
)
from primacy.sharding.query.reads.merge import Merge, SortTerm, completed, order_by
from primacy.sharding.query.reads.select import SelectParts
from primacy.sharding.query.sql.syntax import Editor, clauses, unwrapped


class RowSplit:
    def __init__(self, select: SelectParts) -> None:
        if not select.placement.has_partitioned_result(select.node):
            raise CannotSplit
        self._select = select
        self._editor = Editor(select.names.text)
        self._page = Page.of(select.names, select.node)
        self._is_distinct = select.placement.has_duplicates_across_shards(select.node)
        """Whether DISTINCT must be applied again to the rows of all shards together."""
        self._hidden: list[str] = []
        self._terms = [self._sort_term(each) for each in select.order]
        self._merged_terms = list(map(self._by_instant, self._terms, select.order, strict=True))
        """The same order, for the rows that the shards return."""
        items = ", ".join([*self._items(), *self._hidden])
        rest = select.clauses(self._editor, "from_", "joins", "where", "group", "having", "windows")
        self._body = f"{select.head(self._editor)} {items}{rest}"
        """The shards' query, without ORDER BY, LIMIT and locking clauses."""

    def _items(self) -> list[str]:
        """Stars are written out, so that a column being added does not shift the positions."""
        names = self._select.names
        node = self._select.node
        if (outputs := names.outputs(node)) is None:
            return [self._editor.of(each) for each in node.expressions]
        items = []
        for each in outputs:
            if each.node:
                items.append(self._editor.of(each.node))
            elif each.reference:
                items.append(names.sql_of(each.reference))
        return items

    def _sort_term(self, ordered: exp.Ordered) -> SortTerm:
        """Return an ORDER BY item as a column's position, adding a hidden column if necessary."""
        select = self._select
        if (column := select.position(ordered.this)) is None:
            # A hidden column would change which rows a plain DISTINCT takes for equal.
            if any(not each.args.get("on") for each in clauses(select.node, "distinct")):
                raise CannotSplit
            column = len(select.outputs) + len(self._hidden)
            self._hidden.append(f"{select.standalone(ordered.this)} AS _sort{column}")
        return SortTerm(column, bool(ordered.args.get("desc")), ordered.args["nulls_first"])

    def _by_instant(self, term: SortTerm, ordered: exp.Ordered) -> SortTerm:
        """A TIMESTAMP of MySQL is returned in local time, which repeats when summer time ends."""
        select = self._select
        names = select.names
        if not names.context.catalog.has_summer_time or self._is_distinct:
            return term
        outputs = select.outputs
        is_output = term.column < len(outputs)
        reference = outputs[term.column].reference if is_output else names.resolve(ordered.this)
        column = names.stored_column(reference)
        if not (reference and column and column.type.startswith("timestamp")):
            return term
        position = len(outputs) + len(self._hidden)
        self._hidden.append(f"UNIX_TIMESTAMP({names.sql_of(reference)}) AS _sort{position}")
        return term._replace(column=position)

    @cached_property
    def _types(self) -> list[ColumnType]:
        select = self._select
        width = len(select.outputs) + len(self._hidden)
        types = select.transport.probe(select.run, self._body, width)
        select.require_all_digits(types)
        return types

    def merge(self, *, locks: bool) -> Merge:
        """Plan the whole statement as a merge of streams."""
        select = self._select
        select.account_for("distinct", "having", "windows", "locks")
        terms = self._terms
        if self._is_distinct:
            # Sort by all columns, so that equal rows become adjacent.
            terms = completed(terms, len(select.outputs), select.engine)
        locking = select.clauses(self._editor, "locks")
        text = self._body + order_by(terms, select.engine) + self._page.pushed + locking
        source = select.input(text, self._types if terms else [], self._page)
        width = len(select.outputs) if self._hidden else None
        terms = terms if self._is_distinct else self._merged_terms
        return Merge(source, terms, width, self._is_distinct, locks=locks)

    def gather(self) -> tuple[Input, str]:
        """Return the shards' query, and the one that finishes the SELECT."""
        require_named_types(self._types)
        select = self._select
        select.account_for("distinct", "having", "windows")
        source = select.input(self._gathered_query(), self._types, self._page)
        source.outputs = list(range(len(select.outputs)))
        items = list(
            map(self._item, select.named_outputs(), source.names, self._types, strict=False)
        )
        page = select.clauses(self._editor, "limit", "offset")
        if select.engine == "sqlite" and isinstance(select.node.parent, exp.Subquery):
            page = page or " LIMIT -1 OFFSET 0"  # Stores the rows, so that a join can index them.
        order = ", ".join(
            each.sql(source.names[each.column], select.engine) for each in self._merged_terms
        )
        return source, (
            f"SELECT {'DISTINCT ' if self._is_distinct else ''}{', '.join(items)} "
            f"FROM ({source.placeholder}) AS _input"
            f"{order and ' ORDER BY ' + order}{page}"
        )

    def _gathered_query(self) -> str:
        """Return the shards' query, cut short if only the existence or the set of rows matters."""
        select = self._select
        body = self._body
        if not clauses(select.node, "distinct", "group", "order", "limit", "offset"):
            if is_existence_test(select.node):
                return f"{body} LIMIT 1"
            if ignores_duplicates(select.node) and all(each.is_exact for each in self._types):
                return f"SELECT DISTINCT{body.removeprefix(select.head(self._editor))}"
        return body + order_by(self._terms, select.engine) + self._page.pushed

    def _item(self, output: Output, column: str, kind: ColumnType) -> str:
        """Return the finishing query's select item for one gathered column."""
        select = self._select
        value = output.node and unwrapped(output.node)
        # A literal takes its type from where it is used, for example from the rest of a UNION.
        if isinstance(value, exp.Literal | exp.Null) and not self._is_distinct:
            return select.named(self._editor.of(value), output)
        return select.named(select.restored(column, value or output.reference, kind), output)
