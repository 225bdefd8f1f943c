"""Splits a SELECT after FROM and WHERE: the shards join and filter, and return plain columns.

This is the most general split, and serves for window functions and for aggregates that have no
partial form. `SELECT rank() OVER (ORDER BY n) FROM t WHERE n > 0` becomes two queries:

    on the shards:    SELECT t.n FROM t WHERE n > 0
    over their rows:  SELECT rank() OVER (ORDER BY _input._c0) FROM (...) AS _input

`redirect` finds each column that the later clauses use, adds it to the first query, and puts its
new name into the second.

The shards' rows are *gathered* as the `Input` of the second query. A `Reference` is a pair of a
source in FROM and a column's name. `CannotSplit` means that this split does not apply.
"""

from collections.abc import Callable, Hashable

from sqlglot import exp

from primacy.sharding.query.analysis.names import Reference, is_star
from primacy.sharding.query.analysis.placement import RESULT_CLAUSES
from primacy.sharding.query.reads.inputs import CannotSplit, Input
from primacy.sharding.query.reads.select import SelectParts
from primacy.sharding.query.sql.syntax import Editor, Node, clauses, has_span, subqueries, unwrapped

Rewrite = Callable[[Node, Editor], None]
"""Replaces the tables of a subquery with gathered rows."""


class ProjectionSplit:
    def __init__(self, select: SelectParts) -> None:
        self.select = select
        self.editor = Editor(select.names.text)
        self.columns: list[str] = []
        """The select list for the shards."""
        # The index in `columns` of each key that `add` was given.
        self.positions: dict[Hashable, int] = {}
        self.alias = f"_input{select.node.depth or ''}"
        # The clauses that the second query evaluates, such as the select list and ORDER BY.
        self.parts = clauses(select.node, *RESULT_CLAUSES)

    def add(self, key: Hashable, sql: str) -> int:
        """Add `sql` to the shards' select list unless `key` is there, and return its position."""
        if key not in self.positions:
            self.positions[key] = len(self.columns)
            self.columns.append(sql)
        return self.positions[key]

    def name(self, position: int) -> str:
        return f"{self.alias}._c{position}"

    def column(self, reference: Reference) -> str:
        """Have the shards return a column, and return the SQL that reads it in the second query."""
        select = self.select
        sql = self.select.names.sql_of(reference)
        name = self.name(self.add(reference, sql))
        if select.engine != "sqlite" or select.names.stored_column(reference):
            return name
        # On SQLite, a computed column must not gain an affinity or a collation by being gathered.
        [kind] = select.transport.probe(select.run, f"SELECT {sql} {select.rows_sql()}", 1)
        return select.restored(name, reference, kind)

    def redirect(self, node: Node) -> None:
        """Make an expression read from the gathered rows.

        Aliases of the select list, a `*` in that list and columns of other queries are left alone.
        Raises `CannotSplit` for a name that cannot be traced to one column.
        """
        names = self.select.names
        if not isinstance(node, exp.Column):
            for child in node.iter_expressions():
                if not (isinstance(node, exp.Collate) and child is node.expression):
                    self.redirect(child)
        elif not names.alias_target(node) and not (
            is_star(node) and node.parent is self.select.node
        ):
            if (reference := names.resolve(node)) is None or not has_span(node):
                raise CannotSplit
            if names.is_uncertain(node):
                raise CannotSplit
            if reference[0] in self.select.scope.sources:
                if is_star(node) or not names.column_in(*reference):
                    raise CannotSplit
                self.editor.replace(node, self.column(reference))

    def input(self) -> Input:
        select = self.select
        # Without any column, the number of rows still matters.
        columns = self.columns or ["1"]
        text = f"SELECT {', '.join(columns)} {select.rows_sql()}"
        return select.input(text, select.transport.probe(select.run, text, len(columns)))

    def gather(self, rewrite: Rewrite) -> tuple[Input, str]:
        """Return the shards' query, and the one that finishes the SELECT."""
        select = self.select
        select.account_for("distinct", "having", "windows")
        editor = self.editor
        outputs = self.select.named_outputs()
        for part in self.parts:
            self.redirect(part)
        # A result column without a node comes from a `*`. The others get "" here.
        starred = [
            self.column(each.reference) if each.reference and not each.node else ""
            for each in outputs
        ]
        # These columns depend on a grouped primary key, and must now be grouped themselves.
        dependent = "".join(f", {self.column(each)}" for each in select.dependent_columns())
        source = self.input()
        source.outputs = [self.positions.get(each.reference) for each in outputs]
        for query in subqueries(*self.parts, *clauses(select.node, "limit", "offset")):
            # A subquery inside a replaced expression has already gone to the shards.
            if not (has_span(query) and editor.hides(query)):
                rewrite(query, editor)
        items = [
            select.named(editor.of(unwrapped(each.node)) if each.node else column, each)
            for each, column in zip(outputs, starred, strict=True)
        ]
        return source, (
            f"{select.head(editor)} {', '.join(items)} FROM ({source.placeholder}) AS {self.alias}"
            f"{select.clauses(editor, 'group')}{dependent}"
            f"{select.clauses(editor, 'having', 'windows', 'order', 'limit', 'offset')}"
        )
