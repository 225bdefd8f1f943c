"""The pieces of one SELECT, from which the statements for the shards are assembled.

A *split* divides a SELECT into a query for the shards and a last step over their rows. `rows.py`,
`aggregates.py` and `projection.py` each make one kind, and share these helpers. The pieces are cut
from the statement's own text, with the replacements that an `Editor` holds. A helper raises
`CannotSplit` if a piece would mean something else outside its place.

`names` resolves the statement's columns and aliases, and `placement` knows which shards hold its
tables. An `Output` is a result column, and a `Reference` is a pair of a source in FROM and a
column's name. A subquery is *local* if it needs only the shard of the current row. *Gathered* rows
are the shards' results, collected for the last step.
"""

import re
from collections.abc import Hashable
from dataclasses import replace

from sqlglot import exp

from primacy.sharding.query.analysis.names import Output, Reference
from primacy.sharding.query.analysis.placement import RESULT_CLAUSES, Placement
from primacy.sharding.query.context import Run
from primacy.sharding.query.intermediate import transport_of
from primacy.sharding.query.intermediate.base import ColumnType, column_names
from primacy.sharding.query.reads.inputs import CannotSplit, Input, Page
from primacy.sharding.query.sql.accounting import account_for
from primacy.sharding.query.sql.syntax import (
    Editor,
    Node,
    clauses,
    function_name,
    has_span,
    is_within,
    own_nodes,
    span,
    subqueries,
    unwrapped,
)
from primacy.sqlwire.lexer import tokens

_MYSQL_ALIAS_MAX = 255
_ALWAYS_PLACED = ("expressions", "from_", "joins", "where", "group", "order", "limit", "offset")
_WITHOUT_EFFECT = ("with_", "hint", "operation_modifiers")
"""A SELECT is split only if nothing refers to its WITH clause. The others advise the optimizer."""


class SelectParts:
    """Cuts pieces of SQL out of the SELECT `node`."""

    def __init__(self, run: Run, placement: Placement, node: Node) -> None:
        self.run = run
        self.placement = placement
        self.node = node
        self.names = placement.names
        self.engine = placement.names.engine
        self.scope = self.names.scope(node)
        self.transport = transport_of(self.engine)

    @property
    def outputs(self) -> list[Output]:
        if (found := self.names.outputs(self.node)) is None:
            raise CannotSplit
        return found

    def named_outputs(self) -> list[Output]:
        """The outputs of a self-contained query, with the names that PostgreSQL makes up.

        The server is asked for those names only if this SELECT is nested in a larger statement,
        which may refer to its columns by name.
        """
        outputs = self.outputs
        is_outermost = self.node.parent is None
        if self.engine != "postgresql" or is_outermost or all(e.name for e in outputs):
            return outputs
        described = self.run.describe(self.names.text_of(self.node))
        return [replace(each, name=d[0]) for each, d in zip(outputs, described, strict=True)]

    @property
    def order(self) -> list[exp.Ordered]:
        return [each for order in clauses(self.node, "order") for each in order.expressions]

    def account_for(self, *placed: str) -> None:
        """Refuse the statement if it has clauses besides these and those that every split keeps."""
        account_for(self.node, *_ALWAYS_PLACED, *_WITHOUT_EFFECT, *placed)

    def head(self, editor: Editor) -> str:
        """The text before the select list."""
        return editor.between(span(self.node)[0], span(self.node.expressions[0])[0]).rstrip()

    def clauses(self, editor: Editor, *names: str) -> str:
        """Return the text of these clauses in their original order, with a space before each."""
        found = sorted(filter(has_span, clauses(self.node, *names)), key=span)
        windows = clauses(self.node, "windows")
        # The span of a named window has neither the keyword nor the comma before it.
        prefixes = {id(each): "," if index else " WINDOW" for index, each in enumerate(windows)}
        return "".join(f"{prefixes.get(id(each), '')} {editor.of(each)}" for each in found)

    def standalone(self, *nodes: Node) -> str:
        """The text of expressions, with aliases of the select list written out.

        Raises `CannotSplit` if a name may or may not be an alias, or if the aliased expression is
        volatile or has a subquery that is not local.
        """
        editor = Editor(self.names.text)
        for column in (each for node in nodes for each in node.find_all(exp.Column)):
            if self.names.may_be_alias_of(self.node, column):
                raise CannotSplit
            if (target := self.names.alias_target(column)) and target.parent is self.node:
                is_local = all(
                    self.placement.is_local(each, self.scope.sources) for each in subqueries(target)
                )
                if not is_local or self.names.is_volatile(target):
                    raise CannotSplit
                editor.replace(column, f"({self.names.text_of(unwrapped(target))})")
        return editor.of(*nodes)

    def rows_sql(self) -> str:
        """The FROM, JOIN and WHERE clauses, which choose the rows."""
        return self.standalone(*clauses(self.node, "from_", "joins", "where"))

    def signature(self, node: Node) -> Hashable:
        """A value that is equal for two spellings of the same expression."""
        node = unwrapped(self.names.alias_target(unwrapped(node)) or node)
        if reference := self.names.resolve(node):
            return reference
        if not has_span(node):
            return id(node)
        editor = Editor(self.names.text)
        for column in node.find_all(exp.Column):
            if has_span(column) and (reference := self.names.resolve(column)):
                editor.replace(column, self.names.sql_of(reference))
        return tuple(each.keyword or each.text for each in tokens(editor.of(node), self.engine))

    def position(self, term: Node) -> int | None:
        """The result column that an ORDER BY term denotes, if any."""
        term = unwrapped(term)
        outputs = self.outputs
        if term.is_int and 0 < int(term.to_py()) <= len(outputs):
            return int(term.to_py()) - 1
        # Any other literal is refused, because it cannot be treated as an expression to sort by.
        # SQLite takes `+1` and `1 COLLATE NOCASE` for positions, and a position out of range is an
        # error. Copied into the shards' select list, each would be a mere constant.
        operand = term
        while isinstance(operand, exp.Collate | exp.Unary):  # Parentheses count as unary.
            operand = operand.this
        if isinstance(operand, exp.Literal):
            raise CannotSplit
        wanted = self.signature(term)
        found = (self.signature(each.node) if each.node else each.reference for each in outputs)
        return next((index for index, each in enumerate(found) if each == wanted), None)

    def named(self, sql: str, output: Output) -> str:
        """Give an expression the name of a result column."""
        name = output.name[:_MYSQL_ALIAS_MAX] if self.names.context.is_mysql else output.name
        return f"{sql} AS {self.names.context.quote(name)}" if name else sql

    def restored(self, sql: str, origin: Node | Reference | None, kind: ColumnType) -> str:
        """Make a gathered column compare as the expression did that it was computed from.

        In SQLite every column has an affinity and a collation, but most expressions have neither.
        Other engines get `sql` back unchanged. `kind` is the type of `origin`, and `kind.name` its
        affinity, if any. For a gathered column `c`, the results are:

        | `origin`                                  | Result                            |
        | ----------------------------------------- | --------------------------------- |
        | A stored column `a`, or `CAST(a AS TEXT)` | `c`                               |
        | `+a`, or a derived table's column `a + 1` | `(+c)`                            |
        | `lower(a)`                                | `coalesce(c, NULL)`               |
        | `CAST(lower(a) AS TEXT)`                  | `CAST(coalesce(c, NULL) AS TEXT)` |
        | `a COLLATE NOCASE`, if `a` is TEXT        | `(c COLLATE NOCASE)`              |
        """
        if self.engine != "sqlite":
            return sql
        if not isinstance(origin, Node):
            # A unary plus removes a column's affinity, and keeps its collation.
            return sql if kind.name or self.names.stored_column(origin) else f"(+{sql})"
        operand = origin = unwrapped(origin)
        while type(operand) in (exp.Cast, exp.Collate, exp.Paren, exp.Unary):
            operand = operand.this
        if isinstance(operand, exp.Column):
            # A column keeps its collation inside these wrappers, so `operand` decides that the
            # collation stays. The affinity depends on the whole of `origin`: a wrapped column such
            # as `+a` resolves to None, and so does not count as a stored column.
            sql = self.restored(sql, self.names.resolve(origin), kind)
        elif not kind.name:
            # A function's result has neither an affinity nor a collation.
            sql = f"coalesce({sql}, NULL)"
        elif isinstance(origin, exp.Cast):
            sql = f"CAST(coalesce({sql}, NULL) AS {kind.name})"
        is_explicit = any(isinstance(each, exp.Collate) for each in own_nodes(origin))
        return f"({sql} COLLATE {kind.collation})" if is_explicit else sql

    def dependent_columns(self) -> list[Reference]:
        """The ungrouped columns of tables that are grouped by their primary key.

        Gathered rows have no primary key, so these columns must be added to GROUP BY.
        """
        names = self.names
        parts = clauses(self.node, *RESULT_CLAUSES)
        grouped = set(map(names.resolve, self.placement.group_terms(self.node) or ()))
        determined = [
            source
            for source in self.scope.sources
            if source.relation
            and source.relation.primary_key
            and all((source, name) in grouped for name in source.relation.primary_key)
        ]
        calls = names.aggregates(*parts)
        used = [each.reference for each in names.outputs(self.node) or ()] + [
            names.resolve(column)
            for part in parts
            for column in part.find_all(exp.Column)
            if not column.is_star and not any(is_within(column, call) for call in calls)
        ]
        return [
            each
            for each in dict.fromkeys(used)
            if each and each[0] in determined and each not in grouped
        ]

    def require_all_digits(self, types: list[ColumnType]) -> None:
        """Raise `CannotSplit` if a computed DOUBLE(m, d) may have more digits than it shows.

        A shard would round it. Another query may compare it exactly, and otherwise only a quotient
        or a product of two fractions matters.
        """
        if not any(each.has_fixed_digits for each in types):
            return

        def is_integer(node: Node) -> bool:
            column = self.names.stored_column(self.names.resolve(unwrapped(node)))
            return node.is_int or bool(column and re.match(r"\w*int\b", column.type))

        for node in own_nodes(*clauses(self.node, *RESULT_CLAUSES)):
            is_fraction = isinstance(node, exp.Mul) and not any(
                map(is_integer, node.iter_expressions())
            )
            is_call = function_name(node) not in ("", *self.names.context.catalog.aggregates)
            is_computed = is_call or isinstance(
                node, exp.Neg | exp.Add | exp.Sub | exp.Mul | exp.Mod
            )
            if is_fraction or isinstance(node, exp.Div) or (is_computed and self.node.parent):
                raise CannotSplit

    def input(self, text: str, types: list[ColumnType], page: Page | None = None) -> Input:
        """Describe the query `text` for the shards, with its column types and any LIMIT."""
        sources = [table for each in self.scope.sources for table in self.placement.tables_of(each)]
        return Input(self.placement, sources, text, column_names(len(types)), types, page or Page())
