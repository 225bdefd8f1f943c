"""Checks and adjustments that a statement needs before it runs on several shards."""

from sqlglot import exp

from primacy.sharding.query.analysis.names import Names
from primacy.sharding.query.analysis.placement import RESULT_CLAUSES, Placement
from primacy.sharding.query.context import Run
from primacy.sharding.query.reads.select import SelectParts
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.syntax import (
    Editor,
    clauses,
    function_name,
    is_within,
    span,
    unwrapped,
)

_PHYSICAL_COLUMNS = ("rowid", "_rowid_", "oid", "ctid", "xmin", "xmax", "cmin", "cmax", "tableoid")
_PER_SERVER_FUNCTIONS = ("nextval", "setval", "bm25", "rownum", "set_config", "get_lock")
_TYPES_WITHOUT_EQUALITY = (
    "json",
    "xml",
    "point",
    "line",
    "lseg",
    "box",
    "path",
    "polygon",
    "circle",
)


def check_distributable(names: Names) -> None:
    for node in names.tree.walk():
        if (name := function_name(node)) in _PER_SERVER_FUNCTIONS:
            raise refused(f"{name}() would have a separate state on each shard")
        if names.context.is_mysql and isinstance(node, exp.PropertyEQ | exp.MatchAgainst):
            is_filter = isinstance(node.parent, exp.Where | exp.And | exp.Or)
            if isinstance(node, exp.PropertyEQ) or not is_filter:
                raise refused(
                    "variables and full-text scores are computed separately on each shard"
                )
        if isinstance(node, exp.Column) and not names.alias_target(node):
            _check_column(names, node)


def _check_column(names: Names, column: exp.Column) -> None:
    name = column.name.lower()
    if name not in (*_PHYSICAL_COLUMNS, "rank") or (
        not column.parent_select and not isinstance(names.tree, exp.DML)
    ):
        return
    reference = names.resolve(column)
    if reference is None or (reference[0].relation and not names.stored_column(reference)):
        raise refused(f"{name} has a meaning only within one shard", "Use the table's own columns.")


def with_groupable_columns(run: Run, placement: Placement) -> Placement:
    """Aggregate the columns that depend on a grouped primary key but cannot be added to GROUP BY.

    PostgreSQL has no equality for `json` and a few other types.
    """
    names, editor = placement.names, Editor(placement.names.text)
    for scope in names.scopes if names.engine == "postgresql" else ():
        if scope.node.args.get("group") and names.outputs(scope.node):
            _aggregate_ungroupable(SelectParts(run, placement, scope.node), editor)
    return Placement(Names(names.context, str(editor))) if editor.edits else placement


def _aggregate_ungroupable(select: SelectParts, editor: Editor) -> None:
    names, node = select.names, select.node
    replacements = {
        each: f"(min({names.sql_of(each)}::text)::{stored.type})"
        for each in select.dependent_columns()
        if (stored := names.stored_column(each))
        and stored.type.removesuffix("[]") in _TYPES_WITHOUT_EQUALITY
    }
    if not replacements:
        return
    parts = clauses(node, *RESULT_CLAUSES)
    calls = names.aggregates(*parts)
    for column in (each for part in parts for each in part.find_all(exp.Column)):
        reference = names.resolve(column)
        if reference in replacements and not any(is_within(column, each) for each in calls):
            editor.replace(column, replacements[reference])
    items = []
    for output in select.outputs:
        if output.node:
            items.append(select.named(editor.of(unwrapped(output.node)), output))
        elif reference := output.reference:
            items.append(select.named(replacements.get(reference, names.sql_of(reference)), output))
    editor.edits[span(node.expressions[0])[0], span(node.expressions[-1])[1]] = ", ".join(items)


def with_enum_order(names: Names) -> Names:
    """MySQL sorts an ENUM by the position of its label, which its value does not show."""
    if not names.context.is_mysql:
        return names
    editor = Editor(names.text)
    for ordered in names.tree.find_all(exp.Ordered):
        term = unwrapped(ordered.this)
        reference = names.resolve(names.alias_target(term) or term)
        if term.is_int and ordered.parent_select:
            outputs = dict(enumerate(names.outputs(ordered.parent_select) or (), 1))
            reference = output.reference if (output := outputs.get(int(term.to_py()))) else None
        if reference and (column := names.stored_column(reference)):
            kind, _, labels = column.type.partition("(")
            if kind == "set":
                raise refused("a SET column cannot be sorted across shards", "Cast it to CHAR.")
            if kind == "enum":
                editor.replace(ordered.this, f"FIELD({names.sql_of(reference)}, {labels}")
    return Names(names.context, str(editor)) if editor.edits else names
