"""Refuses the uses of a gathered ENUM or SET that could depend on its number.

On MariaDB and MySQL, such a value is text and a number at once. `priority >= 2`, `avg(priority)`
and `ORDER BY priority` use the number. No expression can make an ENUM, so a value that has been
gathered from the shards is only text, and would count as 0.

The check reads the *last step*, the statement that runs over the gathered rows. What the shards
evaluate themselves is no longer in it, and is never refused. Each gathered ENUM or SET is followed
through subqueries, and must end in a place that is known to take its text.
"""

from enum import Enum, auto

from sqlglot import exp

from primacy.sharding.query.analysis.names import Names, Output, Reference
from primacy.sharding.query.context import Run
from primacy.sharding.query.reads.inputs import Input
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.parameters import MARKER, displayed
from primacy.sharding.query.sql.syntax import (
    QUERIES,
    Node,
    Unparsable,
    clauses,
    function_name,
    has_span,
    unwrapped,
)


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


_TEXT_TO_TEXT = _words(
    "concat concat_ws group_concat hex lcase lower ltrim md5 quote replace reverse rtrim sha1 trim"
    " ucase upper"
)
_TAKE_TEXT = _TEXT_TO_TEXT | _words(
    "ascii char_length character_length coalesce collation count ifnull instr"
    " json_array json_arrayagg json_object json_objectagg length octet_length strcmp"
)
_CUT_TEXT = _words("left lpad repeat right rpad substr substring substring_index")
"""The functions that take text as their first argument, and numbers in others."""
_CHOOSE_FIRST = _words("any_value first_value lag last_value lead max min nth_value nullif")
"""The functions that return a value of their first argument, perhaps still with its number."""
_COMPARISONS = (
    *(exp.EQ, exp.NEQ, exp.NullSafeEQ, exp.GT, exp.GTE, exp.LT, exp.LTE),
    *(exp.Between, exp.In),
)
_WRAPPERS = (exp.Paren, exp.Alias, exp.Any, exp.All, exp.Window, exp.Subquery)
_TEXT_PLACES = (
    exp.Like,
    exp.RegexpLike,
    exp.Collate,
    exp.Window,
    exp.CTE,
    exp.SetOperation,
    exp.Exists,
)
_TEXT_TYPES = ("char", "varchar", "tinytext", "text", "mediumtext", "longtext", "enum", "set")


class _Kind(Enum):
    ENUMERATED = auto()
    """A gathered ENUM or SET."""
    TEXT = auto()
    OTHER = auto()


def check_enumerations(run: Run, text: str, inputs: list[Input]) -> None:
    """Check a last step, which has a placeholder for each of the inputs."""
    if not any(kind.is_enumerated for each in inputs for kind in each.types):
        return
    for each in inputs:  # A call such as `_TEXT()` stands for each gathered column.
        kinds = (
            "ENUMERATED" if kind.is_enumerated else "TEXT" if kind.collation else "OTHER"
            for kind in each.types
        )
        items = (f"_{kind}() AS {name}" for kind, name in zip(kinds, each.names, strict=True))
        text = text.replace(each.placeholder, f"SELECT {', '.join(items)}")
    try:
        _LastStep(run, Names(run.context, text)).check()
    except Unparsable:
        raise _refusal("this statement") from None


def _refusal(place: str) -> Exception:
    return refused(
        f"an ENUM or SET that is gathered from several shards has no number, which {place} may use",
        "Compare it with its labels, cast it to CHAR, or select `column + 0` in a subquery that"
        " reads only its table.",
    )


class _LastStep:
    def __init__(self, run: Run, names: Names) -> None:
        self._run = run
        self._names = names
        self._known: dict[int, _Kind] = {}

    def check(self) -> None:
        names = self._names
        for node in names.tree.walk():
            if self._kind(node) is _Kind.ENUMERATED and not self._is_taken_as_text(node):
                raise _refusal(self._place(node))
        for scope in names.scopes:
            for name in (name for source in scope.sources for name in source.using):
                merged = filter(None, (names.column_in(each, name) for each in scope.sources))
                if {*map(self._column_kind, merged)} >= {_Kind.ENUMERATED, _Kind.OTHER}:
                    raise _refusal(f"the join on {name}")

    def _place(self, node: Node) -> str:
        if isinstance(node.parent, exp.Ordered | exp.Group):
            return "the order"
        if node.parent and has_span(node.parent) and not node.parent.find(exp.Select):
            return f"`{displayed(self._names.text_of(node.parent))[:80]}`"
        return "this statement"

    def _kind(self, node: Node) -> _Kind:
        if id(node) not in self._known:
            self._known[id(node)] = _Kind.TEXT  # A recursive CTE leads back to this node.
            self._known[id(node)] = self._find_kind(node)
        return self._known[id(node)]

    def _find_kind(self, node: Node) -> _Kind:
        if isinstance(node, exp.Column):
            return self._name_kind(node)
        if isinstance(node, QUERIES):
            return self._output_kind(node, slice(None))
        if node.is_int and isinstance(node.parent, exp.Ordered | exp.Group) and node.parent_select:
            position = int(node.to_py())
            return self._output_kind(node.parent_select, slice(position - 1, position))
        if sources := _passed_on(node):
            return _common([self._kind(each) for each in sources])
        if (name := _called(node)).startswith("_") and name[1:].upper() in _Kind.__members__:
            return _Kind[name[1:].upper()]
        if name in ("coalesce", "ifnull"):
            return _Kind.TEXT if self._are_texts(node.expressions) else _Kind.OTHER
        return _Kind.TEXT if self._is_text(node) else _Kind.OTHER

    def _is_text(self, node: Node) -> bool:
        if node.is_string and (found := MARKER.fullmatch(f"'{node.name}'")):
            return isinstance(self._run.values.get(found[1], 0), str | None)
        if isinstance(node, exp.Cast):
            return node.to.is_type(*exp.DataType.TEXT_TYPES, "binary", "character_set")
        is_constant = node.is_string or isinstance(node, exp.Null | exp.Introducer)
        is_call = _called(node) in _TEXT_TO_TEXT | _CUT_TEXT
        return is_constant or is_call or isinstance(node, exp.Collate)

    def _name_kind(self, column: exp.Column) -> _Kind:
        names = self._names
        if column.is_star:
            return _Kind.OTHER
        if target := names.alias_target(column):
            return self._kind(target)
        if (reference := names.resolve(column)) and reference[1] in (reference[0].columns or ()):
            return self._column_kind(reference)
        # Its origin is uncertain, so it may be any column or alias of that name.
        aliases = (e for e in names.tree.find_all(exp.Alias) if names.same(e.alias, column.name))
        columns = filter(None, (names.column_in(each, column.name) for each in names.sources))
        kinds = [*map(self._kind, aliases), *map(self._column_kind, columns)]
        return _common(kinds) if kinds else _Kind.OTHER

    def _column_kind(self, reference: Reference) -> _Kind:
        source, name = reference
        if source.query and source.columns and name in source.columns:
            position = source.columns.index(name)
            kind = self._output_kind(source.query, slice(position, position + 1))
            # A UNION stores the text, except that a recursive one keeps the type of its first part.
            is_stored = isinstance(source.query, exp.SetOperation) and not source.cte
            return _Kind.TEXT if is_stored and kind is _Kind.ENUMERATED else kind
        column = self._names.stored_column(reference)
        is_text = column and column.type.partition("(")[0] in _TEXT_TYPES
        return _Kind.TEXT if is_text else _Kind.OTHER

    def _output_kind(self, query: Node, positions: slice) -> _Kind:
        while isinstance(query, exp.Subquery):
            query = query.this
        if isinstance(query, exp.SetOperation):
            return _common([self._output_kind(e, positions) for e in (query.left, query.right)])
        if (outputs := self._names.outputs(query)) is None:  # It may have any of its columns.
            has_one = any(_called(each) == "_enumerated" for each in query.root().walk())
            return _Kind.ENUMERATED if has_one else _Kind.OTHER
        return _common([self._item_kind(each) for each in outputs[positions]])

    def _item_kind(self, output: Output) -> _Kind:
        if output.node:
            return self._kind(output.node)
        return self._column_kind(output.reference) if output.reference else _Kind.OTHER

    def _are_texts(self, nodes: list[Node]) -> bool:
        return all(self._kind(each) is not _Kind.OTHER for each in nodes)

    def _is_taken_as_text(self, node: Node) -> bool:
        """Whether the node's parent uses only its text, or passes it on to be checked in turn."""
        parent = node.parent
        # These lie between an aggregate and its argument.
        while isinstance(parent, exp.Distinct | exp.Concat | exp.Order) and parent.parent:
            node, parent = parent, parent.parent
        if parent is None or isinstance(parent, exp.Select):
            return parent is None or node.arg_key == "expressions"
        name = _called(parent)
        if isinstance(parent, _COMPARISONS) or name in ("field", "nullif"):
            return self._are_texts(list(parent.iter_expressions()))
        if any(each is node for each in _passed_on(parent)):
            return True
        if name == "find_in_set":  # It returns a position in the type, and not in the value.
            return _is_condition(parent)
        if name in _TAKE_TEXT or (name in _CUT_TEXT and node is next(parent.iter_expressions())):
            return True
        return isinstance(parent, _TEXT_PLACES) or self._syntax_takes_text(parent, node)

    def _syntax_takes_text(self, parent: Node, node: Node) -> bool:
        match parent:
            case exp.Case() | exp.If(parent=exp.Case()):  # It is compared in `CASE x WHEN y`.
                case = parent if isinstance(parent, exp.Case) else parent.parent
                assert case is not None
                compared = [case.this, *(each.this for each in clauses(case, "ifs"))]
                return bool(case.this) and self._are_texts(compared)
            case exp.Ordered():
                return bool(parent.parent and isinstance(parent.parent.parent, exp.SetOperation))
            case exp.Group():  # The subtotals come in the order of the groups.
                return not parent.args.get("rollup")
            case exp.Is():
                return isinstance(parent.expression, exp.Null)
            case exp.Cast():
                return self._is_text(parent)
            case exp.From() | exp.Join() | exp.Lateral() | exp.Update() | exp.Delete():
                return isinstance(node, exp.Subquery) and bool(node.alias)
            case _:
                return False


def _called(node: Node) -> str:
    """The name of the function that a node calls, without any OVER clause."""
    if isinstance(node, exp.Anonymous):
        return node.name.lower()
    return "" if isinstance(node, exp.Window) else function_name(node)


def _is_condition(node: Node) -> bool:
    """Whether it only matters if the node's value is zero."""
    while isinstance(parent := node.parent, exp.Paren):
        node = parent
    if isinstance(parent, exp.GT | exp.EQ | exp.NEQ):
        return bool(parent.expression.is_int and parent.expression.to_py() == 0)
    return isinstance(parent, exp.Where | exp.Having | exp.Join | exp.Connector | exp.Not)


def _passed_on(node: Node) -> list[Node]:
    """The children one of whose values the node returns unchanged."""
    if isinstance(node, _WRAPPERS):
        return [node.this]
    if isinstance(node, exp.Case):
        return clauses(node, "ifs", "default")
    if isinstance(node, exp.If):  # A WHEN clause.
        return clauses(node, "true")
    arguments: list[Node] = node.expressions
    if _called(node) == "if":
        return arguments[1:]
    if _called(node) in _CHOOSE_FIRST and arguments:
        is_distinct = isinstance(unwrapped(arguments[0]), exp.Distinct)
        return [arguments[0], *arguments[0].expressions] if is_distinct else arguments[:1]
    return []


def _common(kinds: list[_Kind]) -> _Kind:
    """The kind of a value that can come from any of these."""
    if _Kind.ENUMERATED in kinds:
        return _Kind.ENUMERATED
    return _Kind.OTHER if _Kind.OTHER in kinds or not kinds else _Kind.TEXT
