"""What the conditions of a query say about one of its tables.

`Names` is the parsed statement, and a `Source` is an item of a FROM clause. A node for which
`has_span` is true has a known place in the text, so that it can be copied from there.
"""

from collections.abc import Iterable, Iterator

from sqlglot import exp

from primacy.sharding.query.analysis.names import Names, Source
from primacy.sharding.query.sql.syntax import Node, conjuncts, has_span, subqueries


def is_filter(names: Names, condition: Node, source: Source) -> bool:
    """Whether an expression involves only this table, so that it can be evaluated beforehand."""
    references = map(names.resolve, condition.find_all(exp.Column))
    return (
        has_span(condition)
        and all(each and each[0] is source for each in references)
        and not subqueries(condition)
        and not names.is_volatile(condition)
    )


def filter_sql(names: Names, conditions: Iterable[Node], source: Source) -> str:
    """A condition on this table alone that follows from all the conditions, or "".

    For example, `(a.x = 1 AND b.y = 2) OR (a.x = 3 AND b.y = 4)` implies `a.x = 1 OR a.x = 3`.
    """
    implied = []
    for condition in conditions:
        if is_filter(names, condition, source):
            implied.append(names.text_of(condition))
        elif isinstance(condition, exp.Or):
            arms = [filter_sql(names, each, source) for each in _alternatives(condition)]
            if all(arms):
                implied.append(" OR ".join(arms))
    return " AND ".join(f"({each})" for each in implied)


def equalities(names: Names, conditions: Iterable[Node]) -> Iterator[tuple[Node, Node]]:
    """The expressions that the conditions equate, in both orders.

    This includes an equality that every alternative of an OR repeats.
    """
    for condition in conditions:
        if isinstance(condition, exp.EQ):
            yield condition.this, condition.expression
            yield condition.expression, condition.this
        elif isinstance(condition, exp.Or):
            first, *others = (
                {names.text_of(each): each for each in arm if has_span(each)}
                for arm in _alternatives(condition)
            )
            common = (node for text, node in first.items() if all(text in e for e in others))
            yield from equalities(names, common)


def _alternatives(condition: exp.Or) -> list[list[Node]]:
    """Return the arms of an OR, each as the list of conditions that AND joins in it."""
    nodes = condition.dfs(prune=lambda each: not isinstance(each, exp.Or))
    return [conjuncts(each) for each in nodes if not isinstance(each, exp.Or)]
