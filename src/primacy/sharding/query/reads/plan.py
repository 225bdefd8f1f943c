"""Chooses how to run a query: on one shard, as a merge of streams, or over gathered rows.

`ReadPlan` is the plan of a SELECT. If its parameters leave more than one shard, it needs a
*strategy*, and `_choose` lists those in order of cost. Each raises `CannotSplit` if it does not
apply. A query that locks rows, as with FOR UPDATE, counts as one that `writes`.

`Placement` knows which shards hold the query's rows. To *gather* is to fetch rows from the shards
and finish the query on one of them, the *coordinator*. `pin` is the table and the parameter that
alone decide the shard, if there are such.
"""

from collections.abc import Callable, Hashable
from contextlib import suppress
from decimal import Decimal
from functools import cached_property, partial

from sqlglot import exp

from primacy.sharding.query.analysis.names import Names
from primacy.sharding.query.analysis.placement import Placement
from primacy.sharding.query.analysis.side_reads import side_reads_among
from primacy.sharding.query.api import NO_TABLES, Result, SideReads
from primacy.sharding.query.context import Cache, Plan, Run, Step
from primacy.sharding.query.key_locks import key_locks, lock_keys
from primacy.sharding.query.reads.aggregates import AggregateSplit
from primacy.sharding.query.reads.gather import GATHERED_LOCK, Gather, SubqueriesFirst
from primacy.sharding.query.reads.inputs import CannotSplit, Input
from primacy.sharding.query.reads.merge import CannotSort, Merge
from primacy.sharding.query.reads.page_locks import PageLocks
from primacy.sharding.query.reads.preparation import (
    prepared,
)
from primacy.sharding.query.reads.rows import RowSplit
from primacy.sharding.query.reads.select import SelectParts
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.parameters import MARKER, Encoded, Values, marker
from primacy.sharding.query.sql.syntax import Node

LOCKING_READS_MAX = 3
"""How often a locking query with ORDER BY and LIMIT is repeated to get a stable result."""
_UNSORTABLE = (
    "Only the server can compare the values in its ORDER BY. Sort by numbers or times, or restrict"
    " the statement to one value of the shard key."
)

Strategy = Merge | SubqueriesFirst | Gather


class ReadPlan(Plan):
    expands_views = True

    def __init__(self, names: Names) -> None:
        self._names = names
        self._placement = Placement(names)
        self.writes = bool(names.tree.find(exp.Lock))
        self.pin = self._placement.pin()
        self._markers = MARKER.findall(names.text)
        groups = map(names.text_of, names.tree.find_all(exp.Group))
        self._group_markers = (
            [] if names.engine == "postgresql" else MARKER.findall("".join(groups))
        )
        self._strategies: Cache[Strategy] = Cache()
        self._has_variables = names.context.is_mysql and bool(names.tree.find(exp.Parameter))

    def single_shard(self, values: Values) -> str | None:
        """Return the shard that has all the rows, or None if several are needed."""
        shards = self._placement.shards(values)
        return shards[0] if len(shards) == 1 else None

    @cached_property
    def side_reads(self) -> SideReads | None:
        """For a locking query, the tables that `_lock` cannot check by reading them again."""
        names = self._names
        if not self.writes:
            return None
        if not self._may_miss_rows:
            return side_reads_among(names, names.sources)
        is_repeatable = not names.is_volatile(names.tree)
        return side_reads_among(names, names.sources, skips_locked=is_repeatable) or NO_TABLES

    @cached_property
    def _may_miss_rows(self) -> bool:
        """Whether a locking query can differ from one server's by finding rows that have arrived.

        One server's can find any of those under SKIP LOCKED, or at InnoDB's READ COMMITTED.
        """
        locks = self._names.tree.find_all(exp.Lock)
        skips = any(each.args.get("wait") is False for each in locks)
        return self._names.engine == "postgresql" and not skips

    def execute(self, run: Run) -> Result:
        if text := self._with_shared_markers(run.values):
            return run.execute(text)
        strategy = self._strategy(run)
        return self._lock(run, strategy) if self.writes else strategy.execute(run)

    def _lock(self, run: Run, strategy: Strategy) -> Result:
        """Run a query that locks rows, in one transaction on all its shards."""
        names = self._names
        tree = names.tree
        # In sqlglot's tree, `wait` is None unless the lock has an option such as NOWAIT.
        waits = all(each.args.get("wait") is None for each in tree.find_all(exp.Lock))
        with run.shards.atomic():
            if waits:
                # These advisory locks wait for an UPDATE that is moving rows to another shard.
                locks = key_locks(names.context, (each.relation for each in self._placement.tables))
                lock_keys(run, locks, self._placement.shards(run.values))
            settle = partial(self._settle, run, waits=waits)
            is_postgresql = names.engine == "postgresql"
            if is_postgresql and isinstance(strategy, Merge) and strategy.source.page.limit:
                return PageLocks(run, strategy, is_volatile=names.is_volatile(tree)).lock(settle)
            return settle(partial(strategy.execute, run))

    def _settle(self, run: Run, execute: Callable[[], Result], *, waits: bool) -> Result:
        """Run a locking query until its rows are those that one server could have found."""
        names, tree = self._names, self._names.tree
        result = execute()
        # PostgreSQL sorts before it waits, so a changed row can be out of order, which would
        # mislead the merge. The rows are locked now, and a second reading has them in order.
        is_page = tree.args.get("order") and tree.args.get("limit")
        if waits and is_page and names.engine == "postgresql" and not names.is_volatile(tree):
            for _ in range(LOCKING_READS_MAX):
                rows = list(result.rows)
                result = execute()
                result.rows = list(result.rows)
                if result.rows == rows:
                    break
        if self._may_miss_rows and not names.is_volatile(tree):
            result.rows = found = list(result.rows)
            run.shards.check_complete(lambda: list(execute().rows) == found)
        return result

    def explain(self, run: Run) -> list[Step]:
        if text := self._with_shared_markers(run.values):
            return run.explain(text)
        return self._strategy(run).explain(run)

    def _with_shared_markers(self, values: Values) -> str | None:
        """Return the text with one marker for equal parameters, or None if nothing changes.

        A *marker* is a named placeholder. The planner sees that `SELECT f(x, ?)` and
        `GROUP BY f(x, ?)` are the same expression only if both have the same marker.
        """
        if not self._group_markers:
            return None
        shared = {repr(values[name]): marker(name) for name in self._group_markers}
        text = MARKER.sub(lambda m: shared.get(repr(values[m[1]]), m[0]), self._names.text)
        return None if text == self._names.text else text

    def _strategy(self, run: Run) -> Strategy:
        """Return the strategy. It depends on the parameters' types, and is cached by those."""
        shards = self._placement.shards(run.values)
        first = run.context.map.first_shard
        run.coordinator = first if first in shards else shards[0]
        if self._has_variables:  # Every assignment can give a user variable another type.
            return self._choose(run)
        key = tuple([_type_signature(run.values[name]) for name in self._markers])
        # The cache is limited by size, and this nominal one lets it keep 20 strategies.
        return self._strategies.get(key) or self._strategies.put(key, self._choose(run), 10_000)

    def _choose(self, run: Run) -> Strategy:
        """Return the cheapest strategy that gives the result of a single server.

        1. Concatenate the shards' results.
        2. Merge their sorted rows.
        3. Merge their partial aggregates.
        4. Compute the subqueries that give one row, and plan the rest again.
        5. Gather the rows. This is refused for a query that locks them.
        """
        placement = prepared(run, self._placement)
        names = placement.names
        tree = placement.names.tree
        if _is_concatenation(placement, tree) and not self.writes:
            return Merge(Input(placement, placement.tables, names.text), [])
        hint = ""
        if isinstance(tree, exp.Select) and names.is_self_contained(tree):
            select = SelectParts(run, placement, tree)
            try:
                return RowSplit(select).merge(locks=self.writes)
            except CannotSplit as error:
                hint = _UNSORTABLE if isinstance(error, CannotSort) else ""
            if not self.writes and placement.has_partitioned_rows(select.scope):
                with suppress(CannotSplit):
                    return AggregateSplit(select).merge()
            with suppress(CannotSplit):
                return SubqueriesFirst(run, placement)
        if self.writes:
            raise refused(GATHERED_LOCK, hint or placement.key_hint(run.values))
        return Gather(run, placement)


def _is_concatenation(placement: Placement, query: Node) -> bool:
    """Whether the result is just the shards' own results, one after another."""
    return placement.is_partitioned(query) and all(
        each.table and each.table.is_sharded for each in placement.tables
    )


def _type_signature(value: object) -> Hashable:
    """Return a value that is equal for parameters to which the driver gives the same SQL type.

    Drivers choose that type by the class, and for numbers also by the size.
    """
    if type(value) is int:
        return value.bit_length() // 16
    if isinstance(value, Encoded):
        return Encoded, value.type
    if isinstance(value, Decimal):
        return Decimal, value.as_tuple().exponent
    if isinstance(value, list | tuple):
        return frozenset(map(_type_signature, value))
    kind: type = type(value)
    return kind, getattr(value, "tzinfo", None) is None
