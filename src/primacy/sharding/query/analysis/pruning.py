"""Turns conditions on a shard key into the set of shards on which they can be true.

A plan is reused with other parameters, so this has two stages. `KeyConditions` turns the WHERE
clause into *restrictions* once: `id = ? OR id < 10` becomes `AnyOf` an `Equal` and a `Between`. At
each execution, `matching` evaluates them with the parameters' values.

A condition that is not understood gives no restriction, and neither does an OR that contains one as
an alternative. The result can therefore have too many shards, but never too few.

A `Constant` is a literal or a parameter, whose value is known at execution. In sqlglot's nodes,
`this` is the left operand and `expression` the right one.
"""

from collections.abc import Callable
from dataclasses import dataclass

from sqlglot import exp

from primacy.sharding.map.model import ShardMap, Table
from primacy.sharding.query.analysis.constants import Constant, constant_of
from primacy.sharding.query.analysis.names import Names
from primacy.sharding.query.sql.parameters import Values
from primacy.sharding.query.sql.syntax import Node, clauses, conjuncts, has_span, unwrapped


@dataclass(eq=False)
class Equal:
    table: Table
    key: Constant
    is_list: bool = False
    """The parameter holds several keys, as in `= ANY(%s)`."""

    def shards(self, shard_map: ShardMap, values: Values) -> set[str]:
        keys = self.key.value(values) if self.is_list else [self.key.value(values)]
        # The parameter is no list after all, so nothing is known about the key.
        if not isinstance(keys, list | tuple):
            return set(shard_map.shards_of(self.table))
        return {shard for key in keys for shard in shard_map.shards_equal(self.table, key)}


@dataclass(eq=False)
class Between:
    """The key lies in an interval. A bound of None leaves that end open."""

    table: Table
    low: Constant | None
    high: Constant | None
    excludes_high: bool = False

    def shards(self, shard_map: ShardMap, values: Values) -> set[str]:
        low, high = (each and each.value(values) for each in (self.low, self.high))
        return set(
            shard_map.shards_between(self.table, low, high, excludes_high=self.excludes_high)
        )


@dataclass(eq=False)
class AnyOf:
    alternatives: list[list[Restriction]]
    """The arms of an OR, each with the restrictions that all hold in it."""

    def shards(self, shard_map: ShardMap, values: Values) -> set[str]:
        return set().union(*(matching(each, shard_map, values) for each in self.alternatives))


Restriction = Equal | Between | AnyOf


def matching(restrictions: list[Restriction], shard_map: ShardMap, values: Values) -> set[str]:
    """The shards on which all restrictions can hold. There must be at least one."""
    return set.intersection(*(each.shards(shard_map, values) for each in restrictions))


@dataclass
class KeyConditions:
    """Finds the restrictions that conditions put on the key of one table."""

    names: Names
    table: Table
    is_key: Callable[[Node], bool]
    """Tells whether an expression is the table's shard key."""

    def restrictions(self, conditions: list[Node]) -> list[Restriction]:
        understood = [each for node in conditions if (each := self._restriction(node))]
        # A shard may own ranges on both sides of an interval, so the bounds are used together.
        ranges = [each for each in understood if isinstance(each, Between)]
        low = next((each.low for each in ranges if each.low), None)
        for each in ranges:
            each.low = each.low or low
        return understood

    def _restriction(self, node: Node) -> Restriction | None:
        if node.args.get("negate") or node.args.get("symmetric"):
            return None
        match node:
            case exp.Or():
                return _any_of([self.restrictions(conjuncts(each)) for each in node.flatten()])
            case exp.EQ():
                return self._equal(node.this, node.expression) or self._equal(
                    node.expression, node.this
                )
            # IN with one parameter that holds the whole list, and no parentheses.
            case exp.In() if node.args.get("field"):
                return self._equal(node.this, node.args["field"], is_list=True)
            case exp.In():
                return self._one_of(node.this, node.expressions)
            case exp.Between() if self.is_key(node.this):
                low, high = map(self._constant, clauses(node, "low", "high"))
                return Between(self.table, low, high)
            case exp.LT() | exp.LTE():
                return self._less(node.this, node.expression, is_strict=isinstance(node, exp.LT))
            case exp.GT() | exp.GTE():
                return self._less(node.expression, node.this, is_strict=isinstance(node, exp.GT))
            case _:
                return None

    def _one_of(self, column: Node, items: list[Node]) -> Restriction | None:
        equalities = (self._equal(column, each) for each in items)
        return _any_of([[each] if each else [] for each in equalities])

    def _equal(self, column: Node, value: Node, *, is_list: bool = False) -> Restriction | None:
        """Return the restriction of `column = value`, or None unless it fixes the key.

        Both sides may be row values, and `value` may be `ANY(...)`.
        """
        if isinstance(column, exp.Tuple) and isinstance(value, exp.Tuple):
            pairs = zip(column.expressions, value.expressions, strict=False)
            return next((equality for pair in pairs if (equality := self._equal(*pair))), None)
        if isinstance(value, exp.Any):
            if isinstance(array := unwrapped(value.this), exp.Array):
                return self._one_of(column, array.expressions)
            return self._equal(column, array, is_list=True)
        constant = self._constant(value)
        return Equal(self.table, constant, is_list) if constant and self.is_key(column) else None

    def _less(self, smaller: Node, larger: Node, *, is_strict: bool) -> Restriction | None:
        if self.is_key(smaller):
            return Between(self.table, None, self._constant(larger), is_strict)
        return Between(self.table, self._constant(smaller), None) if self.is_key(larger) else None

    def _constant(self, node: Node) -> Constant | None:
        if not has_span(node := unwrapped(node)):
            return None
        return constant_of(self.names.text_of(node), self.names.engine, self.table.key_type)


def _any_of(alternatives: list[list[Restriction]]) -> AnyOf | None:
    return AnyOf(alternatives) if alternatives and all(alternatives) else None
