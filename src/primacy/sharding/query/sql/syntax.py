"""Parses SQL with sqlglot and records where each node is in the text.

SQL for the shards is cut from the application's text and never generated from the tree, because
sqlglot's generator changes some casts, literals and functions even within one dialect.

sqlglot knows the positions of tokens, but not those of most nodes. `_parser` therefore makes a
subclass of its parser, whose grammar rules note each node's *span*, its range of characters.
`_set_select_span` and `_complete_node` add spans that no rule gives. An `Editor` then rewrites a
statement by replacing spans.
"""

from collections.abc import Callable, Iterator
from functools import cache
from inspect import isfunction
from typing import Any

from sqlglot import Dialect, TokenType, exp
from sqlglot.errors import ParseError, SqlglotError

from primacy.sharding.engines import DIALECTS
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.corrections import corrected

Node = exp.Expr
Span = tuple[int, int]
QUERIES = (exp.Select, exp.SetOperation)

_RECORDED_RULES = (
    "expression assignment disjunction conjunction equality comparison bitwise term unary "
    "lambda column function primary table from join where group having named_window order ordered "
    "limit offset with returning update_assignment"
)
"""The rules of sqlglot's parser that record spans. Each is a method `_parse_NAME`."""
_CLAUSES = (
    "expressions",
    "from_",
    "joins",
    "where",
    "group",
    "having",
    "windows",
    "order",
    "limit",
    "offset",
)
_ORDINARY_CALLS = ("CEIL", "FLOOR", "DECODE", "INITCAP", "DATE_PART", "JSON_AGG", "IF", "IIF")
"""Functions for which sqlglot has a grammar of its own, but that are parsed as plain calls."""
_CALLS_WITH_UNIT = ("timestampadd", "timestampdiff", "get_format")


class Unparsable(Exception):
    """sqlglot does not understand the statement."""


def _recording(rule: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Wrap a rule of the parser, so that its node gets the span of the tokens that it consumed."""

    def parse_rule(self: Any, *arguments: Any, **options: Any) -> Any:
        first = self._curr
        node = rule(self, *arguments, **options)
        if isinstance(node, Node) and self._curr is not first:
            consumed_span = (first.start, self._prev.end + 1)
            node.meta.setdefault("span", consumed_span)
            if name == "function":
                node.meta.setdefault("function", first.text.lower())
            elif name == "table":
                node.meta["span"] = consumed_span
        return node

    return parse_rule


@cache
def _parser(engine: str) -> tuple[Dialect, Any]:
    """Return an engine's sqlglot dialect, and a parser class for it that records spans."""
    dialect = Dialect.get_or_raise(DIALECTS[engine].sqlglot)
    base: Any = dialect.parser_class
    if not isfunction(base.parse):
        raise refused(
            "the compiled build of sqlglot cannot be extended", "Run `pip uninstall sqlglotc`."
        )

    def parse_plus(self: Any) -> Node:
        """sqlglot drops a unary plus, which changes comparisons in SQLite."""
        return exp.Unary(this=self._parse_unary())

    def parse_locks(self: Any) -> list[exp.Lock]:
        """The locking clauses of a query stand together, and the first has the span of them all."""
        first = self._curr
        locks: list[exp.Lock] = base._parse_locks(self)  # noqa: SLF001 - it is overridden.
        if locks:
            locks[0].meta["span"] = (first.start, self._prev.end + 1)
        return locks

    ordinary = {*_ORDINARY_CALLS, "CONNECT_BY_ROOT"}
    if engine != "postgresql":
        ordinary |= {"JSON_OBJECT", "JSON_OBJECTAGG"}
    if engine == "sqlite":
        ordinary.add("ANY")
    members = {
        "FUNCTIONS": {},  # Calls keep their names and arguments as written.
        "FUNCTION_PARSERS": _without(base.FUNCTION_PARSERS, ordinary),
        "NO_PAREN_FUNCTION_PARSERS": _without(base.NO_PAREN_FUNCTION_PARSERS, ordinary),
        "LAMBDAS": _without(base.LAMBDAS, {TokenType.ARROW}),  # In `f(x -> 'a')`, x is a column.
        "UNARY_PARSERS": base.UNARY_PARSERS | {TokenType.PLUS: parse_plus},
        "ADD_JOIN_ON_TRUE": False,
        "_parse_locks": parse_locks,
        "_warn_unsupported": lambda _: None,
    }
    for name in _RECORDED_RULES.split():
        members[f"_parse_{name}"] = _recording(getattr(base, f"_parse_{name}"), name)
    return dialect, type("RecordingParser", (base,), members)


def _without(rules: dict[Any, Any], keys: set[Any]) -> dict[Any, Any]:
    return {key: rule for key, rule in rules.items() if key not in keys}


def parse(text: str, engine: str) -> Node:
    """Parse a query or a write into a tree with spans. Raises `Unparsable` for anything else."""
    dialect, parser = _parser(engine)
    try:
        tokens = corrected(text, dialect.tokenize(text), engine)
        tree: Node = parser(dialect=dialect).parse(tokens, text)[0]
    except ParseError as error:
        near = error.errors[0].get("highlight") if error.errors else ""
        raise Unparsable(f"unexpected text near {near!r}") from None
    except SqlglotError:
        raise Unparsable("a string or name is not terminated") from None
    if not isinstance(tree, exp.Query | exp.Values | exp.DML):
        raise Unparsable("its form is unknown")
    if isinstance(tree, exp.DML) and not tree.this:
        raise Unparsable("it names no table to change")
    keywords = [token.start for token in tokens if token.token_type == TokenType.SELECT]
    for select in tree.find_all(exp.Select):
        _set_select_span(select, keywords)
    for node in list(tree.find_all(exp.Column, exp.Paren, exp.Anonymous)):
        _complete_node(node, engine)
    return tree


def _complete_node(node: Node, engine: str) -> None:
    """Give a node the span that no rule has recorded, or mark MySQL's time unit as a keyword."""
    if isinstance(node, exp.Column):  # No recorded rule returns the operand of :: or ->.
        parts = [each.meta for each in node.parts]
        if parts and all("start" in each for each in parts):
            node.meta.setdefault("span", (parts[0]["start"], parts[-1]["end"] + 1))
    elif isinstance(node, exp.Paren) and has_span(node):  # sqlglot adds them around `!x`.
        node.this.meta.setdefault("span", span(node))
    elif DIALECTS[engine].is_mysql and function_name(node) in _CALLS_WITH_UNIT:
        for unit in node.expressions[:1]:
            unit.replace(exp.Var(this=unit.name))


def _set_select_span(select: exp.Select, keywords: list[int]) -> None:
    """Set a SELECT's span, from its keyword to its LIMIT, without WITH and FOR UPDATE.

    `keywords` has the offset of each SELECT keyword in the text.
    """
    select.meta.pop("span", None)
    if not select.expressions or not has_span(select.expressions[0]):
        return
    first = span(select.expressions[0])[0]
    if distinct := select.args.get("distinct"):
        first = min([first, *(span(each)[0] for each in distinct.walk() if has_span(each))])
    end = max(span(each)[1] for each in clauses(select, *_CLAUSES) if has_span(each))
    select.meta["span"] = (max(each for each in keywords if each < first), end)


def clauses(node: Node, *names: str) -> list[Node]:
    """The children under the given argument names, as one list."""
    children: list[Node] = []
    for name in names:
        if child := node.args.get(name):
            children += child if isinstance(child, list) else [child]
    return children


def has_span(node: Node) -> bool:
    return "span" in node.meta


def span(node: Node) -> Span:
    if not has_span(node):
        raise refused(f"this form of {node.key.upper()} is not supported across shards")
    start, end = node.meta["span"]
    return start, end


def function_name(node: Node) -> str:
    """The name of a call, on the node that includes its FILTER and OVER clauses."""
    if isinstance(node, exp.Anonymous) and isinstance(node.parent, exp.Dot):
        return node.name.lower()
    return str(node.meta.get("function", ""))


def has_varying_scale(node: Node) -> bool:
    """Whether a decimal from it can have fewer digits on MariaDB and MySQL than its type shows."""
    functions = ("coalesce", "ifnull", "if", "greatest", "least", "time_to_sec", "unix_timestamp")
    return isinstance(node, exp.Case) or function_name(node) in functions


def unwrapped(node: Node) -> Node:
    """The expression without its alias and enclosing parentheses."""
    while isinstance(node, exp.Paren | exp.Alias):
        node = node.this
    return node


def conjuncts(node: Node | None) -> list[Node]:
    """The conditions that AND combines."""
    if node is None:
        return []
    joining = (exp.And, exp.Paren, exp.Where)
    nodes = node.dfs(prune=lambda each: not isinstance(each, joining))
    return [each for each in nodes if not isinstance(each, joining)]


def own_nodes(*roots: Node) -> Iterator[Node]:
    """Walk expressions. Subqueries are yielded but not entered."""
    for root in roots:
        yield from root.dfs(prune=lambda each: isinstance(each, QUERIES))


def subqueries(*roots: Node) -> list[Node]:
    return [each for each in own_nodes(*roots) if isinstance(each, QUERIES)]


def is_within(node: Node | None, ancestor: Node) -> bool:
    while node is not None and node is not ancestor:
        node = node.parent
    return node is not None


class Editor:
    """A text with replacements. A replacement hides those that lie inside it."""

    def __init__(self, text: str) -> None:
        self.source = text
        self.edits: dict[Span, str] = {}

    def replace(self, node: Node, text: str) -> None:
        self.edits[span(node)] = text

    def hides(self, node: Node) -> bool:
        """Whether the node lies within a replacement."""
        start, end = span(node)
        return any(first <= start and end <= last for first, last in self.edits)

    def of(self, *nodes: Node) -> str:
        """The text of the nodes, with the replacements inside them."""
        return " ".join(self.between(*span(node)) for node in nodes)

    def between(self, start: int, end: int) -> str:
        """Return a range of the original text, with the replacements inside it."""
        parts = []
        for first, last in sorted(self.edits, key=lambda each: (each[0], -each[1])):
            if start <= first and last <= end:
                parts += [self.source[start:first], self.edits[first, last]]
                start = last
        return "".join(parts) + self.source[start:end]

    def __str__(self) -> str:
        return self.between(0, len(self.source))
