"""Refuses the meetings of unlike types that MariaDB and MySQL decide by where the values lie.

For `IN` and `UNION`, these servers may store one side's values in a column of the other side's
type. Whether they do depends on their plan, and gathered rows lead to other plans than tables do.
`price NOT IN (SELECT quantity ...)` could then look up 0.1 as 0.

The types come from a shard, which describes each side in a query of its own.
"""

import re
from contextlib import suppress

from sqlglot import exp

from primacy.errors import Rejected
from primacy.sharding.query.analysis.expansion import source_span
from primacy.sharding.query.analysis.names import Names, Reference
from primacy.sharding.query.analysis.usage import outermost
from primacy.sharding.query.context import Run
from primacy.sharding.query.intermediate import transport_of
from primacy.sharding.query.intermediate.base import ColumnType
from primacy.sharding.query.reads.preparation import JSON_BUILDERS
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.syntax import (
    Node,
    clauses,
    conjuncts,
    function_name,
    has_span,
    is_within,
    own_nodes,
    unwrapped,
)

type _Operand = Node | Reference | None

_SIZES = re.compile(r"^(tiny|small|medium|big)?int(eger)?\b.*|(?<=char)\(\d+\)")
"""Removing these leaves one name for all integers, and one for all lengths of a text type."""
_TIMES = ("DATE", "TIME")
_STRINGS = ("TEXT", "BINARY")


def check_unlike_types(run: Run, names: Names, query: Node) -> None:
    """Check one query of a statement that gathers rows, without its subqueries."""
    if isinstance(query, exp.SetOperation) and not isinstance(query.parent, exp.SetOperation):
        _check_union(run, names, query)
    if not isinstance(query, exp.Select):
        return
    for left, right in compared_operands(names, query):
        if not are_same_type(names, left, right):
            _check_member(names, query, _type_of(run, names, left), _type_of(run, names, right))
    _check_json_arguments(run, names, query)


def compared_operands(names: Names, select: Node) -> list[tuple[_Operand, _Operand]]:
    """Pair the columns of a locking subquery, or one after IN, ANY or ALL, with the other side."""
    operand = outermost(select)
    if isinstance(operand.parent, exp.Any | exp.All):
        operand = operand.parent
    elif operand.arg_key != "query" and not select.args.get("locks"):
        return []
    if not isinstance(operand.parent, exp.In | exp.Binary):
        return []
    other = unwrapped(
        operand.parent.expression if operand.arg_key == "this" else operand.parent.this
    )
    lefts = other.expressions if isinstance(other, exp.Tuple) else [other]
    rights = [each.reference or each.node for each in names.outputs(select) or ()]
    return [
        (names.resolve(unwrapped(left)) or left, right)
        for left, right in zip(lefts, rights, strict=False)
    ]


def are_same_type(names: Names, *operands: _Operand) -> bool:
    """Whether they are stored columns, of integers or else of one type and collation."""
    columns = [None if isinstance(each, Node) else names.stored_column(each) for each in operands]
    kinds = {each and (_SIZES.sub("", each.type), each.collation) for each in columns}
    return len(kinds) == 1 and None not in kinds


def _type_of(run: Run, names: Names, operand: _Operand) -> ColumnType | None:
    """Return None for NULL, and for an expression that is invalid outside its query."""
    if isinstance(operand, tuple):
        sql, references = names.sql_of(operand), [operand]
    elif operand and has_span(node := unwrapped(operand)) and not isinstance(node, exp.Null):
        sql = names.text_of(node)
        found = filter(None, map(names.resolve, node.find_all(exp.Column)))
        references = [each for each in found if not is_within(each[0].node, node)]
    else:
        return None
    tables = ", ".join({names.text[slice(*source_span(each))]: 0 for each, _ in references})
    definitions = "".join(map(names.text_of, clauses(names.tree, "with_")))
    with suppress(Rejected), run.shards.bookkeeping():
        query = f"{definitions} SELECT {sql}{tables and ' FROM ' + tables}"
        return transport_of(names.engine).probe(run, query, 1)[0]
    return None


def _check_member(
    names: Names, select: Node, left: ColumnType | None, right: ColumnType | None
) -> None:
    if left is None or right is None:
        return
    if left.has_fixed_digits or right.has_fixed_digits:  # `=` rounds these, but an index does not.
        raise _refusal(f"comparing {left.declaration} with a subquery of {right.declaration}")
    if left.name == right.name:
        return
    is_safe = left.name[:4] == right.name[:4] or not (
        right.name.startswith(_TIMES) or (left.name.startswith(_TIMES) and right.name != "TEXT")
    )
    is_safe &= left.name not in ("FLOAT", "DOUBLE") or right.name != "BIGINT"
    # MySQL runs IN as a join if it is a condition of WHERE. Elsewhere it looks the left value up.
    operand = outermost(select)
    is_in = operand.arg_key == "query" and not isinstance(select.parent, exp.SetOperation)
    is_condition = any(e is operand.parent for e in conjuncts(select.find_ancestor(exp.Where)))
    if names.engine == "mysql" and not (is_in and is_condition):
        is_safe &= _holds(right, left)
    if not is_safe:
        raise _refusal(f"comparing {left.name} with a subquery of {right.name}")


def _holds(wide: ColumnType, narrow: ColumnType) -> bool:
    """Whether the first type has a place for each value of the second, as they are compared."""
    if narrow.name in _STRINGS:
        return wide.name in _STRINGS
    if narrow.name == "BIGINT":
        return wide.name.startswith(("DECIMAL", "DOUBLE", "TEXT"))
    # The names end with the number of fractional digits.
    digits = [int((re.findall(r"\d+", each.name) or [-1])[-1]) for each in (wide, narrow)]
    return wide.name[:4] == narrow.name[:4] and digits[0] >= digits[1]


def _check_union(run: Run, names: Names, union: Node) -> None:
    """A value's text in a column of strings depends on its origin, and on that column's width."""
    nodes = union.dfs(prune=lambda each: not isinstance(each, exp.SetOperation | exp.Subquery))
    arms = [names.outputs(each) or [] for each in nodes if isinstance(each, exp.Select)]
    for outputs in zip(*arms, strict=False):
        operands = [each.reference or each.node for each in outputs]
        if are_same_type(names, *operands):
            continue
        gathered = [e for e in operands if not (isinstance(e, Node) and not e.find(exp.Column))]
        kinds = [(kind, each) for each in gathered if (kind := _type_of(run, names, each))]
        strings = {kind.name for kind, _ in kinds if kind.name in _STRINGS}
        for kind, operand in kinds if strings else ():
            is_plain = isinstance(operand, tuple) and not re.search(
                "ZEROFILL|FLOAT|DOUBLE", kind.declaration
            )
            if kind.name != min(strings) and not (is_plain and strings == {"TEXT"}):
                raise _refusal(f"combining {kind.declaration or kind.name} with {min(strings)}")


def _check_json_arguments(run: Run, names: Names, select: Node) -> None:
    """The JSON for bytes or ZEROFILL depends on the exact type and width of their column."""
    relations = filter(None, (each.relation for each in names.sources))
    if not any(
        re.search("binary|blob|zerofill", c.type)
        for each in relations
        for c in each.visible_columns
    ):
        return
    for call in own_nodes(*select.iter_expressions()):
        if function_name(call) in JSON_BUILDERS:
            for argument in call.expressions:
                kind = argument.find(exp.Column) and _type_of(run, names, argument)
                if kind and (kind.name == "BINARY" or "ZEROFILL" in kind.declaration):
                    raise refused(
                        f"gathered {kind.declaration} values cannot be put into JSON",
                        "Convert them with CAST, HEX or TO_BASE64.",
                    )


def _refusal(action: str) -> Exception:
    return refused(
        f"{action} can give another result on several shards than on one server",
        "Give both sides the same type with CAST.",
    )
