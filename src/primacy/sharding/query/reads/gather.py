"""Rewrites a statement to read gathered rows, leaving as much work as possible to the shards."""

from contextlib import suppress
from dataclasses import replace

from sqlglot import exp

from primacy.sharding.query.analysis.expansion import replace_source, source_span
from primacy.sharding.query.analysis.names import Scope, Source, is_star
from primacy.sharding.query.analysis.placement import Placement
from primacy.sharding.query.api import Description, Result
from primacy.sharding.query.context import Run, Step
from primacy.sharding.query.intermediate import TRANSPORTS
from primacy.sharding.query.reads.aggregates import AggregateSplit
from primacy.sharding.query.reads.inputs import NO_LIMIT, CannotSplit, Input
from primacy.sharding.query.reads.projection import ProjectionSplit
from primacy.sharding.query.reads.rows import RowSplit
from primacy.sharding.query.reads.select import SelectParts
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import words
from primacy.sharding.query.sql.syntax import (
    Editor,
    Node,
    clauses,
    function_name,
    has_span,
    is_within,
    own_nodes,
    subqueries,
)


class Rewriter:
    def __init__(self, run: Run, placement: Placement, *, present: tuple[str, ...]) -> None:
        """`present` names the schemes whose tables are complete where the last step runs."""
        self._run, self._placement, self._names = run, placement, placement.names
        self._present = present
        self.inputs: list[Input] = []

    def rewrite(self, node: Node, editor: Editor) -> None:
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
        self._replace_tables(node, editor)
        if names.engine == "mysql" and _is_member_list(node):
            # MySQL can lose the WHERE clause when NOT IN looks up a value in a derived table.
            editor.replace(node, f"SELECT * FROM ({editor.of(node)} LIMIT {NO_LIMIT}) _members")

    def _replace_tables(self, node: Node, editor: Editor) -> None:
        if isinstance(node, exp.Select) and (split := self._split(node)):
            self.inputs.append(split[0])
            editor.replace(node, split[1])
            if definitions := node.args.get("with_"):  # Nothing refers to them.
                editor.replace(definitions, "")
            return
        for query in subqueries(*node.iter_expressions()):
            self.rewrite(query, editor)
        if isinstance(node, exp.Select):
            scope = self._names.scope(node)
            for source in scope.sources:
                self.gather_table(scope, source, editor)
            self._repair(SelectParts(self._run, self._placement, node), editor)

    def _split(self, node: exp.Select) -> tuple[Input, str] | None:
        select = SelectParts(self._run, self._placement, node)
        if not has_span(node) or not self._names.is_self_contained(node):
            return None
        if not self._placement.has_partitioned_rows(select.scope):
            return None
        is_sqlite = select.engine == "sqlite"
        if is_sqlite and self._is_matched_by_order(node):
            return None
        if not (is_sqlite and _nests_json(node)):
            with suppress(CannotSplit):
                return RowSplit(select).gather()
            with suppress(CannotSplit):
                return AggregateSplit(select).gather(self.rewrite)
        with suppress(CannotSplit):
            return ProjectionSplit(select).gather(self.rewrite)
        return None

    def _is_matched_by_order(self, arm: Node) -> bool:
        """Whether the ORDER BY of a UNION repeats an expression, which must then stay as it is."""
        compound = arm
        while isinstance(compound.parent, exp.SetOperation):
            compound = compound.parent
        if compound is arm or not (order := compound.args.get("order")):
            return False
        outputs = [each.name for each in self._names.outputs(compound) or ()]
        return not all(
            term.is_int
            or (isinstance(term, exp.Column) and not term.table and term.name in outputs)
            for term in (each.this for each in order.expressions)
        )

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
        if source.table is None or source.table.scheme in self._present:
            return
        names = self._names
        table = names.text[slice(*source_span(source))]
        if source.columns is None:
            self._run.on_coordinator(f"SELECT 1 FROM {table} LIMIT 0")  # It may not exist at all.
            raise refused(f"{table} cannot be combined with sharded tables", "Query it separately.")
        columns = [names.context.quote(each) for each in self._needed(scope, source)]
        filters = " AND ".join(f"({names.text_of(each)})" for each in self._filters(scope, source))
        text = f"SELECT {', '.join(columns)} FROM {table}{filters and ' WHERE ' + filters}"
        types = TRANSPORTS[names.engine].probe(self._run, text, len(columns))
        self.inputs.append(
            Input(self._placement, self._placement.tables_of(source), text, columns, types)
        )
        replace_source(names, editor, source, self.inputs[-1].placeholder)

    def _needed(self, scope: Scope, source: Source) -> list[str]:
        names, columns = self._names, source.columns or []
        uses_all = any(
            names.same(each.table if is_star(each) else each.name, source.alias)
            for each in scope.node.find_all(exp.Column)
        )
        has_star = any(isinstance(each, exp.Star) for each in scope.node.expressions)
        if uses_all or has_star or scope.is_irregular or scope.node.args.get("returning"):
            return columns
        used = words(names.text, names.engine) | {
            name.lower() for s in scope.sources for name in s.using
        }
        return [each for each in columns if each.lower() in used] or columns[:1]

    def _filters(self, scope: Scope, source: Source) -> list[Node]:
        """The conditions that involve only this table and can be applied before the joins."""
        names, found = self._names, []
        for condition, joined in self._placement.conditions(scope, source):
            if (source.is_nullable and joined is not source) or not has_span(condition):
                continue
            references = map(names.resolve, condition.find_all(exp.Column))
            is_own = all(each and each[0] is source for each in references)
            if is_own and not subqueries(condition) and not names.is_volatile(condition):
                found.append(condition)
        return found


def _nests_json(select: Node) -> bool:
    """Whether one JSON function uses the result of another.

    SQLite marks such a result as JSON. Once gathered, it would be quoted like any other text.
    """

    def is_json(node: Node) -> bool:
        return isinstance(node, exp.JSONExtract) or function_name(node).startswith("json")

    calls = list(filter(is_json, select.root().walk()))
    results = filter(is_json, own_nodes(*select.expressions))
    return any(is_within(each.parent, call) for each in results for call in calls)


def _is_member_list(select: Node) -> bool:
    if not isinstance(select, exp.Select) or select.args.get("limit"):
        return False
    operand: Node = select
    while isinstance(operand.parent, exp.Subquery | exp.SetOperation):
        operand = operand.parent
    return operand.arg_key == "query" or isinstance(operand.parent, exp.Any | exp.All)


def explain_inputs(
    run: Run, inputs: list[Input], later: list[Step], label: str = "input"
) -> list[Step]:
    steps = []
    for number, each in enumerate(inputs, 1):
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
        names, editor = placement.names, Editor(placement.names.text)
        self._inputs: list[Input] = []
        for query in subqueries(*clauses(names.tree, "where")):
            is_select = isinstance(query, exp.Select)
            if is_select and placement.is_grouped(query) and not names.is_volatile(query):
                rewriter, trial = (
                    Rewriter(run, placement, present=("reference",)),
                    Editor(names.text),
                )
                rewriter.rewrite(query, trial)
                if all(each.is_one_row for each in rewriter.inputs):
                    self._inputs += rewriter.inputs
                    editor.edits |= trial.edits
        if not self._inputs:
            raise CannotSplit
        self._text = str(editor)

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
        rewriter = Rewriter(
            run, placement, present=() if names.engine == "sqlite" else ("reference", "unsharded")
        )
        self._description: Description | None = None
        if names.engine == "postgresql":
            self._description = run.on_coordinator(
                f"SELECT * FROM ({names.text}) _q LIMIT 0"
            ).description
        rewriter.rewrite(names.tree, editor := Editor(names.text))
        self._inputs, self._text = rewriter.inputs, str(editor)

    def execute(self, run: Run) -> Result:
        gathered = (each.gather(run) for each in self._inputs)
        result = TRANSPORTS[run.context.engine].combine(run, self._text, gathered)
        return Result(self._description or result.description, result.rows)

    def explain(self, run: Run) -> list[Step]:
        budget = f"(memory budget {run.context.memory_bytes / 2**20:g} MB)"
        if run.context.engine == "sqlite":
            last = Step(f"combine in embedded SQLite {budget}", [], self._text)
        else:
            last = Step(f"combine {budget}", [run.coordinator], self._text)
        return explain_inputs(run, self._inputs, [last])
