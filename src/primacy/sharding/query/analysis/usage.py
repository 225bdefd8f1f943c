"""Tells how the rest of a statement uses the result of a subquery.

That decides how much of it must be fetched from the shards. Under EXISTS, one row from each is
enough, and under IN, duplicates can be left out. Other uses forbid a rewrite that would otherwise
be harmless. The functions look at the subquery's ancestors in sqlglot's tree.
"""

from sqlglot import exp

from primacy.sharding.query.analysis.names import Names
from primacy.sharding.query.sql.syntax import (
    Node,
    clauses,
    function_name,
    is_within,
    own_nodes,
    unwrapped,
)


def is_existence_test(select: Node) -> bool:
    return isinstance(select.parent, exp.Exists)


def is_member_list(select: Node) -> bool:
    """Whether its rows are on the right of IN, ANY or ALL."""
    operand = outermost(select)
    # sqlglot keeps the subquery of IN under the key "query".
    return operand.arg_key == "query" or isinstance(operand.parent, exp.Any | exp.All)


def is_operand(select: Node) -> bool:
    """Whether it is part of an expression or a set operation, and not a table or the statement."""
    parent = outermost(select).parent
    is_table = parent is None or isinstance(parent, exp.From | exp.Join | exp.CTE | exp.Lateral)
    return not is_table or isinstance(select.parent, exp.SetOperation)


def outermost(query: Node) -> Node:
    """Climb out of the parentheses and set operations around a query."""
    while isinstance(query.parent, exp.Subquery | exp.SetOperation):
        query = query.parent
    return query


def ignores_duplicates(query: Node) -> bool:
    """Whether it makes no difference how often the query returns a row."""
    parent = query.parent
    if parent is None or clauses(query, "limit", "offset"):
        return False
    if isinstance(parent, exp.SetOperation):
        return bool(parent.args.get("distinct"))
    if isinstance(parent, exp.Subquery):
        return ignores_duplicates(parent)
    return is_existence_test(query) or is_member_list(query)


def is_only_counted(query: Node) -> bool:
    """Whether it is the table of `SELECT count(*) FROM (query)`, so that its order is unused."""
    outer = query.parent_select
    if outer is None or not isinstance(outermost(query).parent, exp.From):
        return False
    items = map(unwrapped, outer.expressions)
    return all(function_name(e) == "count" and not isinstance(e, exp.Window) for e in items)


def starts_recursion(names: Names, select: Node) -> bool:
    """Whether it gives a recursive CTE its first rows, and with them the types of its columns."""
    cte = select.find_ancestor(exp.CTE)
    # `cte.this` is the CTE's query, and `cte.this.this` the left side of its UNION.
    if cte is None or not isinstance(cte.this, exp.Union) or not is_within(select, cte.this.this):
        return False
    # The CTE is recursive if it reads itself.
    return any(each.cte is cte and is_within(each.node, cte) for each in names.sources)


def nests_json(select: Node) -> bool:
    """Whether one JSON function uses the result of another.

    SQLite marks such a result as JSON. Once gathered, it would be quoted like any other text.
    """

    def is_json(node: Node) -> bool:
        return isinstance(node, exp.JSONExtract) or function_name(node).startswith("json")

    calls = list(filter(is_json, select.root().walk()))
    results = filter(is_json, own_nodes(*select.expressions))
    return any(is_within(each.parent, call) for each in results for call in calls)


def is_matched_by_order(names: Names, arm: Node) -> bool:
    """Whether `arm` is part of a UNION whose ORDER BY repeats an expression.

    The server matches that with an arm's select list, which must therefore stay as it is.
    """
    compound = arm
    while isinstance(compound.parent, exp.SetOperation):
        compound = compound.parent
    return compound is not arm and not is_sorted_by_outputs(names, compound)


def is_sorted_by_outputs(names: Names, compound: Node) -> bool:
    """Whether its ORDER BY has only the names and positions of result columns."""
    outputs = [each.name for each in names.outputs(compound) or ()]
    terms = (each.this for order in clauses(compound, "order") for each in order.expressions)
    return all(
        term.is_int or (isinstance(term, exp.Column) and not term.table and term.name in outputs)
        for term in terms
    )
