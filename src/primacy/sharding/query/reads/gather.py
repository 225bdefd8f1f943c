"""Rewrites a statement to read gathered rows, leaving as much work as possible to the shards.

This is the last resort for a query whose shards' results cannot just be merged, such as a join on
something other than the shard key. To *gather* is to fetch rows from the shards into the client. An
`Input` is one query that does so, and the *last step* is the original statement with placeholders
for its inputs.

1. A SELECT that the shards can compute in parts is *split*, so that only its rows or partial
   aggregates are gathered.
2. In any other SELECT, each table that is not complete where the last step runs becomes an input,
   with only the needed columns and with the conditions that concern it alone.
3. The inputs are gathered, and the transport of the engine (`intermediate/`) runs the last step.

Sorting by a `FLOAT` of MariaDB or MySQL needs gathering, as sorting by their text does. A `LIMIT`
on ungrouped rows is still applied by each shard first.

`Gather` is the plan that takes these steps, and `Rewriter` does the first two. `SubqueriesFirst` is
a plan that gathers only for one-row subqueries. A table's *scheme* says whether it is sharded,
unsharded, or a reference table, which every shard has in full. A `Placement` knows where the rows
of a statement's tables are, a `Run` is one execution with its parameter values, and an `Editor`
collects replacements in the statement's text.
"""

import re
from contextlib import suppress
from dataclasses import replace

from sqlglot import exp

from primacy.sharding.query.analysis import usage
from primacy.sharding.query.analysis.expansion import replace_source, source_span
from primacy.sharding.query.analysis.locks import locked_sources
from primacy.sharding.query.analysis.names import Scope, Source, is_star
from primacy.sharding.query.analysis.placement import Placement
from primacy.sharding.query.analysis.whole_rows import keep_row_type
from primacy.sharding.query.api import Description, Result
from primacy.sharding.query.context import Run, Step
from primacy.sharding.query.intermediate import transport_of
from primacy.sharding.query.reads.aggregates import AggregateSplit
from primacy.sharding.query.reads.conditions import filter_sql, is_filter
from primacy.sharding.query.reads.correlation import HashTables, correlated_first, index_columns
from primacy.sharding.query.reads.enumerations import check_enumerations
from primacy.sharding.query.reads.inputs import NO_LIMIT, CannotSplit, Input
from primacy.sharding.query.reads.present import PresentKeys
from primacy.sharding.query.reads.projection import ProjectionSplit
from primacy.sharding.query.reads.rows import RowSplit
from primacy.sharding.query.reads.select import SelectParts
from primacy.sharding.query.reads.semijoin import GatheredTable, SemiJoins
from primacy.sharding.query.reads.shown import simplify_shown_columns
from primacy.sharding.query.reads.unlike_types import check_unlike_types
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import words
from primacy.sharding.query.sql.syntax import (
    Editor,
    Node,
    clauses,
    has_span,
    has_varying_scale,
    is_within,
    span,
    subqueries,
    unwrapped,
)

GATHERED_LOCK = "rows cannot be locked by a query that gathers them from several shards"


class Rewriter:
    """Replaces the parts of a statement that need several shards with placeholders for inputs."""

    def __init__(self, run: Run, placement: Placement, *, present: tuple[str, ...]) -> None:
        """`present` names the schemes whose tables are complete where the last step runs."""
        self._run = run
        self._placement = placement
        self._names = placement.names
        self._present = present
        self._replaced: dict[int, Input] = {}
        """The inputs, by the `id` of the syntax node that each replaces."""
        self._tables: list[GatheredTable] = []
        self._locked = list(locked_sources(self._names))

    @property
    def inputs(self) -> list[Input]:
        return list(self._replaced.values())

    def semi_joins(self, editor: Editor) -> SemiJoins:
        """Plan how each input can be limited by the keys of others. Call it after `rewrite`."""
        present = PresentKeys(self._run, self._placement, self._present, editor)
        return SemiJoins(self._names, self._replaced, self._tables, present.filters(self._tables))

    def _add(self, node: Node, source: Input) -> None:
        if self._names.context.is_mysql and usage.starts_recursion(self._names, node):
            source.types = [  # Later rows may have longer text.
                replace(each, name="LONGTEXT") if each.name == "TEXT" else each
                for each in source.types
            ]
        self._replaced[id(node)] = source

    def rewrite(self, node: Node, editor: Editor) -> None:
        """Record in `editor` the replacements for one query and its subqueries."""
        names = self._names
        is_distinct_grouping = node.args.get("distinct") and node.args.get("group")
        if (
            names.engine == "mariadb"
            and is_distinct_grouping
            and names.aggregates(*node.expressions)
        ):
            raise refused(
                "MariaDB can miscalculate SELECT DISTINCT with GROUP BY over gathered rows",
                "Apply DISTINCT in an outer query.",
            )
        for lock, source in self._locked:
            is_replaced = self._is_gathered(source) and is_within(source.node, node)
            if is_replaced and lock.parent and is_within(node, lock.parent):
                raise refused(GATHERED_LOCK, self._placement.key_hint(self._run.values))
        if names.context.is_mysql:
            check_unlike_types(self._run, names, node)
        self._replace_tables(node, editor)
        is_unlimited = isinstance(node, exp.Select) and not node.args.get("limit")
        if names.engine == "mysql" and is_unlimited and usage.is_member_list(node):
            # MySQL can lose the WHERE clause when NOT IN looks up a value in a derived table.
            editor.replace(node, f"SELECT * FROM ({editor.of(node)} LIMIT {NO_LIMIT}) _members")

    def _replace_tables(self, node: Node, editor: Editor) -> None:
        """Split a query as a whole (step 1), or else rewrite its subqueries and tables (step 2)."""
        if isinstance(node, exp.Select) and (split := self._split(node)):
            self._add(node, split[0])
            editor.replace(node, split[1])
            if definitions := node.args.get("with_"):  # Nothing refers to them.
                editor.replace(definitions, "")
            return
        scope = self._names.scope(node) if isinstance(node, exp.Select) else None
        for source in filter(self._is_gathered, scope.sources if scope else ()):
            keep_row_type(self._names, editor, source)  # Before the text of subqueries is copied.
        for query in subqueries(*node.iter_expressions()):
            self.rewrite(query, editor)
        if scope:
            for source in scope.sources:
                self.gather_table(scope, source, editor)
            if not self._names.is_self_contained(node):
                self._index(scope, editor)
            self._repair(SelectParts(self._run, self._placement, node), editor)

    def _is_gathered(self, source: Source) -> bool:
        return source.table is not None and source.table.scheme not in self._present

    def _index(self, scope: Scope, editor: Editor) -> None:
        """Index the gathered tables of a correlated subquery, which are read for each outer row."""
        tables = [each for each in self._tables if each.scope is scope]
        if self._names.engine == "sqlite":
            for each in tables:
                each.input.indexes = index_columns(self._names, each.conditions, each.source)
        elif self._names.engine == "postgresql":
            gathered: dict[Source, Input | None] = {
                each: None
                for each in scope.sources
                if any(map(self._is_gathered, self._placement.tables_of(each)))
            }
            gathered |= {each.source: each.input for each in tables}
            HashTables(self._run, self._placement, scope, editor).apply(gathered)

    def _split(self, node: exp.Select) -> tuple[Input, str] | None:
        """Return the shards' part of a SELECT and the SQL that completes it, if it can be split."""
        select = SelectParts(self._run, self._placement, node)
        if not has_span(node) or not self._names.is_self_contained(node):
            return None
        if not self._placement.has_partitioned_rows(select.scope):
            return None
        is_sqlite = select.engine == "sqlite"
        if is_sqlite and usage.is_matched_by_order(self._names, node):
            return None
        needs_last_step = is_sqlite and (usage.nests_json(node) or _casts_to_numeric(select))
        if not needs_last_step and not _has_coercible_text(select):
            with suppress(CannotSplit):
                if not _passes_on_other_digits(select):
                    return RowSplit(select).gather()
            with suppress(CannotSplit):
                return AggregateSplit(select).gather(self.rewrite)
        with suppress(CannotSplit):
            return ProjectionSplit(select).gather(self.rewrite)
        return None

    def _repair(self, select: SelectParts, editor: Editor) -> None:
        """Keep the column names and the grouping of a SELECT whose tables have been replaced."""
        for output in self._names.outputs(select.node) or ():
            item = output.node
            if item and not isinstance(item, exp.Alias) and subqueries(item):
                editor.replace(item, select.named(editor.of(item), output))
        if dependent := select.dependent_columns():
            group = select.node.args["group"]
            editor.replace(
                group, ", ".join([editor.of(group), *map(self._names.sql_of, dependent)])
            )

    def gather_table(self, scope: Scope, source: Source, editor: Editor) -> None:
        """Replace a table with an input, unless it is complete where the last step runs."""
        function = source.node.this
        if isinstance(function, exp.Anonymous) and function.name.lower().startswith("pragma_"):
            raise refused(
                f"{function.name} cannot be combined with gathered rows", "Query it separately."
            )
        if not self._is_gathered(source):
            return
        names = self._names
        table = names.text[slice(*source_span(source))]
        if source.columns is None:
            self._run.on_coordinator(f"SELECT 1 FROM {table} LIMIT 0")  # It may not exist at all.
            raise refused(f"{table} cannot be combined with sharded tables", "Query it separately.")
        conditions = [
            condition
            for condition, joined in self._placement.conditions(scope, source)
            # On the nullable side of an outer join, only its own ON clause may remove rows.
            if not source.is_nullable or joined is source
        ]
        # These concern this table alone, so the last step need not repeat them.
        applied = [each for each in conditions if is_filter(names, each, source)]
        if names.context.is_mysql:  # After `WHERE n = 1`, a grouped query may select `n`.
            applied = []
        needed = self._needed(scope, source, conditions, applied)
        columns = list(map(names.context.quote, needed))
        filters = filter_sql(names, conditions, source)
        rest = f"{', '.join(columns)} FROM {table}{filters and ' WHERE ' + filters}"
        types = transport_of(names.engine).probe(self._run, f"SELECT {rest}", len(columns))
        is_set = self._ignores_duplicate_rows(scope.node) and all(e.is_exact for e in types)
        text = f"SELECT {'DISTINCT ' if is_set else ''}{rest}"
        gathered = Input(self._placement, self._placement.tables_of(source), text, columns, types)
        # For each column of the table, its index in the input, or None if it is not fetched.
        gathered.outputs = [needed.index(e) if e in needed else None for e in source.columns]
        self._add(source.node, gathered)
        self._tables.append(GatheredTable(scope, source, gathered, conditions, bool(filters)))
        replace_source(names, editor, source, gathered.placeholder)
        # Repeated, a filter would make the server expect too few rows and choose nested loops.
        for condition in applied:
            editor.replace(condition, " 1 = 1 ")

    def _ignores_duplicate_rows(self, select: Node) -> bool:
        """Whether duplicate rows cannot affect the result, so that the shards may drop them.

        A function or cast could tell apart values that DISTINCT does not, such as 1 and 1.0.
        """
        parts = (each for each in select.walk() if not isinstance(each, exp.Connector))
        return usage.ignores_duplicates(select) and not any(
            isinstance(each, exp.Func | exp.DPipe | exp.Div) for each in parts
        )

    def _needed(
        self, scope: Scope, source: Source, conditions: list[Node], applied: list[Node]
    ) -> list[str]:
        """The columns that the statement uses outside the conditions that the shards apply."""
        names = self._names
        columns = source.columns or []
        # `t.*` uses all columns, and so does the bare alias `t`, which stands for the whole row.
        uses_all = any(
            names.same(each.table if is_star(each) else each.name, source.alias)
            for each in scope.node.find_all(exp.Column)
        )
        has_star = any(isinstance(each, exp.Star) for each in scope.node.expressions)
        has_star &= not usage.is_existence_test(scope.node) or bool(
            clauses(scope.node, "distinct", "group", "order")
        )
        if uses_all or has_star or scope.is_irregular or scope.node.args.get("returning"):
            return columns
        others = Editor(names.text)  # Any other word may name a column of this table.
        others.edits = dict.fromkeys(map(span, applied), " ")
        for column in names.tree.find_all(exp.Column):
            reference = names.resolve(column) if has_span(column) else None
            if reference and reference[0] is not source and names.column_in(*reference):
                others.replace(column, " ")
        used = words(str(others), names.engine)
        used |= {name.lower() for each in scope.sources for name in each.using}
        needed = [each for each in columns if each.lower() in used] or columns[:1]
        if names.engine == "mysql":
            return correlated_first(names, scope, conditions, source, needed)
        return needed


def _casts_to_numeric(select: SelectParts) -> bool:
    """Whether SQLite's CAST gives a result NUMERIC affinity, under which 2.0 is gathered as 2."""
    items = map(unwrapped, select.node.expressions)
    types = (select.names.text_of(each) for each in items if isinstance(each, exp.Cast))
    other = r"(?i)(INT|CHAR|CLOB|TEXT|BLOB|REAL|FLOA|DOUB)(?!.*\bAS\b)"
    return any(not re.search(other, each) for each in types)


def _passes_on_other_digits(select: SelectParts) -> bool:
    """Whether MySQL would hand an outer query other digits than a shard returns.

    A quotient has more, and some functions have fewer, unless the subquery's rows are stored first.
    """
    node = select.node
    if not select.names.context.is_mysql or node.parent is None:
        return False
    is_stored = clauses(node, "distinct", "group", "limit")
    return not is_stored and any(
        each.find(exp.Div) or has_varying_scale(unwrapped(each)) for each in node.expressions
    )


def _has_coercible_text(select: SelectParts) -> bool:
    """Whether an operand returns text that takes its collation from the other side.

    In MySQL, text that is made from literals and numbers does so, but a gathered column does not.
    """
    names = select.names
    node = select.node
    if not names.context.is_mysql or not usage.is_operand(node):
        return False
    outputs = names.outputs(node) or []
    computed = {
        index: each.node
        for index, each in enumerate(outputs)
        if each.node and not isinstance(unwrapped(each.node), exp.Column | exp.Literal | exp.Null)
    }
    if not computed:
        return False
    types = select.transport.probe(select.run, names.text_of(node), len(outputs))
    for index, item in computed.items():
        stored = (names.stored_column(names.resolve(each)) for each in item.find_all(exp.Column))
        if types[index].collation not in ("", *(each.collation for each in stored if each)):
            return True
    return False


def explain_inputs(
    run: Run, inputs: list[Input], later: list[Step], label: str = "input"
) -> list[Step]:
    """Return a step for each input, and then `later` with the inputs' names written in."""
    steps = []
    for number, each in enumerate(inputs, 1):
        each.check_transport(run)
        steps.append(each.explain(run, f"gather {label}{number}"))
        later = [
            replace(s, sql=s.sql.replace(f"({each.placeholder})", f"{label}{number}"))
            for s in later
        ]
    return steps + later


class SubqueriesFirst:
    """Sends the shards the partial results of subqueries like `WHERE n > (SELECT avg(n) ...)`.

    They can then apply the condition themselves.
    """

    def __init__(self, run: Run, placement: Placement) -> None:
        """Raises `CannotSplit` if no subquery can be computed beforehand in this way."""
        names = placement.names
        editor = Editor(placement.names.text)
        self._inputs: list[Input] = []
        # On MySQL, an item without an alias is named after its text, which must not change.
        items = [e for e in names.tree.expressions if e.alias or not names.context.is_mysql]
        parts = clauses(names.tree, "where")
        if names.tree.args.get("from_") and not names.tree.args.get("group"):
            parts += [*items, *clauses(names.tree, "joins")]
        for query in subqueries(*parts):
            is_select = isinstance(query, exp.Select)
            if is_select and placement.is_grouped(query) and not names.is_volatile(query):
                rewriter = Rewriter(run, placement, present=("reference",))
                trial = Editor(names.text)
                rewriter.rewrite(query, trial)
                if all(each.is_one_row for each in rewriter.inputs):
                    self._inputs += rewriter.inputs
                    editor.edits |= trial.edits
        if not self._inputs:
            raise CannotSplit
        self._text = str(editor)
        check_enumerations(run, self._text, self._inputs)

    def execute(self, run: Run) -> Result:
        for each in self._inputs:
            each.inline(run)
        return run.execute(self._text)

    def explain(self, run: Run) -> list[Step]:
        for each in self._inputs:
            each.inline(run, is_dry_run=True)
        return explain_inputs(run, self._inputs, run.explain(self._text), "subquery")


class Gather:
    """Collects rows from the shards, and runs the rest of the query over them in one place."""

    def __init__(self, run: Run, placement: Placement) -> None:
        names = placement.names
        present = () if names.context.dialect.combines_in_client else ("reference", "unsharded")
        rewriter = Rewriter(run, placement, present=present)
        self._description: Description | None = None
        if names.engine == "postgresql":
            self._description = run.describe(names.text)
        rewriter.rewrite(names.tree, editor := Editor(names.text))
        self._joins = rewriter.semi_joins(editor)
        self._text = str(editor)
        check_enumerations(run, self._text, rewriter.inputs)
        simplify_shown_columns(run, self._text, rewriter.inputs)

    def execute(self, run: Run) -> Result:
        gathered = self._joins.gather(run)
        result = transport_of(run.context.engine).combine(run, self._text, gathered)
        return Result(self._description or result.description, result.rows)

    def explain(self, run: Run) -> list[Step]:
        budget = f"(memory budget {run.context.memory_bytes / 2**20:g} MB)"
        if run.context.dialect.combines_in_client:
            last = Step(f"combine in embedded SQLite {budget}", [], self._text)
        else:
            last = Step(f"combine {budget}", [run.coordinator], self._text)
        return list(map(self._joins.explained, explain_inputs(run, self._joins.inputs, [last])))
