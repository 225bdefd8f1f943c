"""Checks and adjustments that a statement needs before it runs on several shards.

Some expressions have a meaning only on one server, such as `ctid` or `nextval()`, and are refused.

Others depend on what the server knows about a stored table. Rows that were *gathered* from the
shards are plain values: they have no primary key, an ENUM is only text, and MariaDB no longer knows
what is JSON. Each rewrite here spells one such fact out in the statement, so that it gives the same
result over gathered rows. The text is parsed again after each rewrite.

`Names` is a parsed statement with its names resolved, and `Placement` adds which shards have its
rows. A `Reference` is a column, as the pair of its source and its name. The source has a `relation`
if it is a stored table, and a `query` if it is a subquery. An `Editor` collects replacements of
ranges of the text, and `Run` is the statement's execution, through which a shard can be asked.
"""

from contextlib import suppress

from sqlglot import exp

from primacy.sharding.query.analysis.names import Names, Reference
from primacy.sharding.query.analysis.placement import RESULT_CLAUSES, Placement
from primacy.sharding.query.analysis.usage import is_sorted_by_outputs
from primacy.sharding.query.context import Run
from primacy.sharding.query.intermediate import transport_of
from primacy.sharding.query.reads.inputs import CannotSplit
from primacy.sharding.query.reads.select import SelectParts
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.syntax import (
    QUERIES,
    Editor,
    Node,
    clauses,
    function_name,
    has_span,
    is_within,
    span,
    subqueries,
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


JSON_BUILDERS = (
    "json_array",
    "json_object",
    "json_arrayagg",
    "json_objectagg",
    "json_set",
    "json_insert",
    "json_replace",
    "json_array_append",
    "json_array_insert",
)
_JSON_RESULTS = (*JSON_BUILDERS, "json_extract", "json_query", "json_remove", "json_merge_patch")
_KEEP_TYPE = ("coalesce", "ifnull", "first_value", "last_value", "lag", "lead", "max", "min")


def prepared(run: Run, placement: Placement) -> Placement:
    """Rewrite a query into an equivalent one that keeps its meaning when it is divided."""
    check_distributable(placement.names)
    if (names := with_explicit_types(placement.names)) is not placement.names:
        placement = Placement(names)
    for step in (_number_repeated_subqueries, _make_columns_groupable, _sort_outside_union):
        step(run, placement, editor := Editor(placement.names.text))
        if editor.edits:
            placement = Placement(Names(run.context, str(editor)))
    return placement


def check_distributable(names: Names) -> None:
    """Refuse a statement with an expression that has a meaning only on one server."""
    for node in names.tree.walk():
        if (name := function_name(node)) in _PER_SERVER_FUNCTIONS:
            raise refused(f"{name}() would have a separate state on each shard")
        # `PropertyEQ` is the assignment `:=`. A full-text match is allowed as a mere filter.
        if names.context.is_mysql and isinstance(node, exp.PropertyEQ | exp.MatchAgainst):
            is_filter = isinstance(node.parent, exp.Where | exp.And | exp.Or)
            if isinstance(node, exp.PropertyEQ) or not is_filter:
                raise refused(
                    "variables and full-text scores are computed separately on each shard"
                )
        if isinstance(node, exp.Column) and not names.alias_target(node):
            _check_column(names, node)


def _check_column(names: Names, column: exp.Column) -> None:
    """Refuse a system column such as `ctid`, or the `rank` of SQLite's full-text search."""
    name = column.name.lower()
    is_score = name == "rank" and any(
        each.relation and name in each.relation.invisible for each in names.sources
    )
    is_in_select_or_write = column.parent_select or isinstance(names.tree, exp.DML)
    if not (is_score or name in _PHYSICAL_COLUMNS) or not is_in_select_or_write:
        return
    reference = names.resolve(column)
    if reference is None or (reference[0].relation and not names.stored_column(reference)):
        raise refused(f"{name} has a meaning only within one shard", "Use the table's own columns.")


def _number_repeated_subqueries(run: Run, placement: Placement, editor: Editor) -> None:
    """In GROUP BY and ORDER BY, replace a subquery of the select list with its position.

    Once their tables are gathered, a server no longer sees that two subqueries are the same.
    """
    for scope in placement.names.scopes:
        select = SelectParts(run, placement, scope.node)
        grouped = [each for group in clauses(scope.node, "group") for each in group.expressions]
        for term in filter(subqueries, [*grouped, *(each.this for each in select.order)]):
            with suppress(CannotSplit):
                if (position := select.position(term)) is not None:
                    editor.replace(term, f" {position + 1} ")


def _sort_outside_union(run: Run, placement: Placement, editor: Editor) -> None:
    """Make a UNION ALL a derived table, so that the shards can apply its ORDER BY and LIMIT."""
    names = placement.names
    tree = placement.names.tree
    tail = clauses(tree, "order", "limit", "offset")
    if not (isinstance(tree, exp.Union) and tail and placement.is_partitioned_before_sorting(tree)):
        return
    outputs = [each.name.lower() for each in names.outputs(tree) or ()]
    if not outputs or len(set(outputs)) < len(outputs) or not is_sorted_by_outputs(names, tree):
        return
    if names.engine == "sqlite":  # A derived table has one affinity and collation for each column.
        if tree.find(exp.With):
            return
        arms = tree.dfs(prune=lambda each: not isinstance(each, exp.Union))
        texts = (names.text_of(each) for each in arms if isinstance(each, exp.Select))
        probed = (transport_of(names.engine).probe(run, each, len(outputs)) for each in texts)
        if len({tuple((kind.name, kind.collation) for kind in each) for each in probed}) > 1:
            return
    end = min(map(span, filter(has_span, tail)))[0]
    editor.edits[0, end] = f"SELECT * FROM ({names.text[:end]}) AS _union "


def _make_columns_groupable(run: Run, placement: Placement, editor: Editor) -> None:
    """Aggregate the columns that depend on a grouped primary key but cannot be added to GROUP BY.

    PostgreSQL has no equality for `json` and a few other types.
    """
    names = placement.names
    for scope in names.scopes if names.engine == "postgresql" else ():
        if scope.node.args.get("group") and names.outputs(scope.node):
            _aggregate_ungroupable(SelectParts(run, placement, scope.node), editor)


def _aggregate_ungroupable(select: SelectParts, editor: Editor) -> None:
    names = select.names
    node = select.node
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


def with_explicit_types(names: Names) -> Names:
    """Write out what MySQL and MariaDB know from a column's type and a gathered value lacks."""
    editor = Editor(names.text)
    if names.context.is_mysql:
        _sort_enums_by_position(names, editor)
    if names.engine == "mariadb":
        _mark_json_arguments(names, editor)
    return Names(names.context, str(editor)) if editor.edits else names


def _sort_enums_by_position(names: Names, editor: Editor) -> None:
    """`enumerations.py` refuses any order that is left out here, such as that of a SET."""
    for ordered in names.tree.find_all(exp.Ordered):
        if position := _enum_position(names, ordered.this):
            editor.replace(ordered.this, position)
    # Without ORDER BY, MariaDB sorts by the groups.
    for group in names.tree.find_all(exp.Group) if names.engine == "mariadb" else ():
        if not group.args.get("rollup") and group.parent and not clauses(group.parent, "order"):
            for term in group.expressions:
                if position := _enum_position(names, term):
                    editor.replace(term, f"{position}, {names.text_of(term)}")
                elif clauses(group.parent, "limit") and _is_enumerated(names, term):
                    raise refused(
                        "this ENUM or SET cannot be sorted across shards", "Add an ORDER BY."
                    )


def _is_enumerated(names: Names, term: Node) -> bool:
    column = names.stored_column(names.resolve(unwrapped(names.alias_target(term) or term)))
    return bool(column and column.type.startswith(("set(", "enum(")))


def _enum_position(names: Names, term: Node) -> str:
    """Return the SQL for the position of an ENUM that a sort term denotes, or else ""."""
    term = unwrapped(term)
    reference = names.resolve(unwrapped(names.alias_target(term) or term))
    if term.is_int and term.parent_select and not _is_in_set_order(term):
        outputs = dict(enumerate(names.outputs(term.parent_select) or (), 1))
        reference = output.reference if (output := outputs.get(int(term.to_py()))) else None
    column = names.stored_column(reference)
    # The catalog shows a question mark for each character that takes four bytes.
    if not (reference and column and column.type.startswith("enum(")) or "?" in column.type:
        return ""
    sql = names.sql_of(reference)
    return f"FIELD({sql}, {column.type.removeprefix('enum(')} - ({sql} IS NULL)"


def _is_in_set_order(term: Node) -> bool:
    return isinstance(term.find_ancestor(*QUERIES), exp.SetOperation)


def _mark_json_arguments(names: Names, editor: Editor) -> None:
    """Make MariaDB's JSON functions take gathered JSON values as JSON again.

    Its JSON is text with a mark. Without the mark, a function would quote the value.
    """
    for call in reversed(list(names.tree.find_all(exp.Anonymous))):  # Inner calls first.
        if call.name.lower() not in JSON_BUILDERS:
            continue
        for argument in call.expressions:
            while isinstance(argument, exp.Order | exp.Limit):
                argument = argument.this
            if function_name(argument) not in _JSON_RESULTS and _is_json(names, argument):
                sql = editor.of(argument)  # json_query keeps the spacing, but rejects scalars.
                editor.replace(
                    argument, f"coalesce(json_query({sql}, '$'), json_extract({sql}, '$'))"
                )


def _is_json(names: Names, value: Node | Reference | None) -> bool:
    """Whether a value is JSON, after following it through subqueries to a column or a function."""
    if isinstance(value, Node):
        node = unwrapped(value)
        if function_name(node) in _KEEP_TYPE and (call := node.find(exp.Anonymous)):
            is_choice = function_name(node) in ("coalesce", "ifnull")
            arguments = call.expressions if is_choice else call.expressions[:1]
            return all(_is_json(names, each) for each in arguments)
        if not isinstance(node, exp.Subquery):
            return function_name(node) in _JSON_RESULTS or _is_json(names, names.resolve(node))
        outputs = names.outputs(node)
    # Otherwise it is None, or a pair of a source and a column's name.
    elif value and value[0].query:
        outputs = [each for each in names.outputs(value[0].query) or () if each.name == value[1]]
    else:
        return bool(value and value[0].relation and value[1] in value[0].relation.json_columns)
    return bool(outputs and _is_json(names, outputs[0].node or outputs[0].reference))
