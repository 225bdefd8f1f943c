"""Decides which shards a statement needs, and which parts each shard can compute alone.

A table *follows* another if its rows matter only where their keys are equal. It then inherits the
other's restrictions, and all rows that a row of the other needs are on that row's shard.

A query is *partitioned* if its result is the concatenation of its results on all shards.

A *restriction* is a condition that limits a table's shard key (`pruning.py`). In `customers c JOIN
orders o ON o.customer = c.id WHERE c.id = 7`, `o` follows `c`, so both need only the shard of key
7. The tables that one follows, directly or not, are its *leaders*. The relation has a direction,
because the left side of a LEFT JOIN keeps its rows without a match.

What cannot be proven is answered with False, or with more shards. That costs only time, whereas the
opposite mistake would silently leave rows out.

A `Scope` is one query level, and its *sources* are the items of its FROM clause. A `Reference` is a
pair of a source and a column's name. Two tables are *co-located* if rows with equal keys are always
on the same shard. A *reference table* has a full copy on every shard, and an *unsharded* one has
its rows only on the first shard. Sharded and unsharded tables are *partial*: a shard may lack rows.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import partial

from sqlglot import exp

from primacy.sharding.map.model import Table
from primacy.sharding.query.analysis.names import Names, Reference, Scope, Source
from primacy.sharding.query.analysis.pruning import Equal, KeyConditions, Restriction, matching
from primacy.sharding.query.analysis.usage import is_only_counted
from primacy.sharding.query.refusal import ONE_KEY
from primacy.sharding.query.sql.parameters import Values
from primacy.sharding.query.sql.syntax import (
    Node,
    clauses,
    conjuncts,
    is_within,
    own_nodes,
    subqueries,
    unwrapped,
)

RESULT_CLAUSES = ("distinct", "expressions", "group", "having", "windows", "order")
_GROUPING_SETS = (exp.Rollup, exp.Cube, exp.GroupingSets)


class Placement:
    """The analysis of one parsed statement, whose names have been resolved in `names`."""

    def __init__(self, names: Names) -> None:
        self.names = names
        self.tables = [each for each in names.sources if each.is_partial]
        """The sharded and unsharded tables. Reference tables are complete on every shard."""
        self._follows: dict[Source, set[Source]] = defaultdict(set)
        self._own: dict[Source, list[Restriction]] = defaultdict(list)
        """By table, its own restrictions, without those that it inherits from its leaders."""
        self._linked: set[Scope] = set()
        """The scopes whose conditions have been entered in `_follows` and `_own`."""
        self._partitioned: dict[int, bool] = {}
        self._link_within(names.tree)
        self._restrictions = {
            source: [
                restriction for each in self._leaders(source) for restriction in self._own[each]
            ]
            for source in self.tables
        }

    def shards(self, values: Values, sources: Iterable[Source] | None = None) -> list[str]:
        """The shards that hold relevant rows of the tables; any one shard if there is none."""
        shard_map = self.names.context.map
        needed: set[str] = set()
        for source in self.tables if sources is None else sources:
            if restrictions := self._restrictions.get(source):
                needed |= matching(restrictions, shard_map, values)
            elif source.table and source.is_partial:
                needed.update(shard_map.shards_of(source.table))
        return sorted(needed) or [shard_map.first_shard]

    def unrestricted(self, values: Values) -> list[Table]:
        """The sharded tables whose rows are needed from all their shards."""
        shard_map = self.names.context.map
        return [
            each.table
            for each in self.tables
            if each.table and each.table.is_sharded
            if len(self.shards(values, [each])) == len(shard_map.shards_of(each.table))
        ]

    def key_hint(self, values: Values) -> str:
        """How to confine the statement to one shard."""
        tables = self.unrestricted(values)
        hints = []
        # If only some of the sharded tables are unrestricted, the join lacks their keys.
        if (
            0
            < len(tables)
            < sum(bool(each.table and each.table.is_sharded) for each in self.tables)
        ):
            keys = " and ".join(sorted({f"{each.name}.{each.key}" for each in tables}))
            hints.append(f"Add {keys} to the join's condition, or compare it with the same value.")
        elif tables:
            hints.append(ONE_KEY)
        undeclared = {
            each.relation.name
            for each in self.tables
            if each.relation and each.table and not each.table.is_sharded
        }
        if undeclared:
            names = " and ".join(sorted(undeclared))
            hints.append(
                f"Declare {names}, or read it separately: only the first shard has its rows."
            )
        return " ".join(hints) or ONE_KEY

    def pin(self) -> tuple[Table, str] | None:
        """Return a table and a parameter's marker, if all keys must equal that parameter.

        A *marker* is the placeholder that stands for a parameter in the parsed text.
        """
        lists = list(self._restrictions.values())
        for each in lists[0] if lists else ():
            is_parameter = isinstance(each, Equal) and each.key.marker and not each.is_list
            if is_parameter and isinstance(each, Equal) and all(each in other for other in lists):
                return each.table, each.key.marker
        return None

    def is_pinned_to(self, marker: str) -> bool:
        """Whether the key of every table must be equal to that parameter."""
        return all(
            any(isinstance(e, Equal) and not e.is_list and e.key.marker == marker for e in required)
            for required in self._restrictions.values()
        )

    def conditions(self, scope: Scope, source: Source) -> Iterator[tuple[Node, Source | None]]:
        """The conditions that a row of `source` must meet to matter, each with its join.

        The join is given as the source that it adds, or None for a condition from WHERE.
        """
        for condition in conjuncts(scope.node.args.get("where")):
            yield condition, None
        for joined in self._filtering_joins(scope, source):
            for condition in conjuncts(joined.join and joined.join.args.get("on")):
                yield condition, joined

    def _filtering_joins(self, scope: Scope, source: Source) -> list[Source]:
        """Return the joins whose ON clause can remove rows of `source` from the result.

        These are the inner joins, whose `side` is "", and the outer joins that do not preserve
        `source`. Nothing is assumed if the joins are *irregular*, which means not a chain from left
        to right.
        """
        later = [] if scope.is_irregular else scope.sources[scope.sources.index(source) :]
        return [each for each in later if each.side in ("", "LEFT" if each is source else "RIGHT")]

    def _link_within(self, node: Node) -> None:
        """Analyse the conditions of each scope within `node` that has not been analysed yet."""
        for scope in reversed(self.names.scopes):
            if scope not in self._linked and is_within(scope.node, node):
                self._linked.add(scope)
                for source in scope.sources:
                    self._link(scope, source)
                self._link_membership(scope)

    def _link(self, scope: Scope, source: Source) -> None:
        """Record which tables `source` follows, and the restrictions on its key."""
        conditions = [condition for condition, _ in self.conditions(scope, source)]
        pairs = self._equalities(scope, conditions, self._filtering_joins(scope, source))
        for ours, theirs in pairs:
            if ours[0] is source:
                self._follow(ours, theirs)
        for name in source.columns or ():
            if (base := self.key_of((source, name))) and base.table:
                finder = KeyConditions(self.names, base.table, partial(self._is, (source, name)))
                self._own[base] += finder.restrictions(conditions)

    def _is(self, reference: Reference, node: Node) -> bool:
        return self.names.resolve(node) == reference

    def _link_membership(self, scope: Scope) -> None:
        """In `key IN (SELECT key ...)`, the inner table follows the outer one."""
        for node in own_nodes(*clauses(scope.node, "where")):
            if isinstance(node, exp.In) and (query := node.args.get("query")):
                if not isinstance(query.this, exp.Select) or clauses(query, "limit", "offset"):
                    continue
                outer = self.names.resolve(node.this)
                outputs = self.names.outputs(query)
                inner = outputs[0].reference if outputs else None
                if self._is_key(outer) and self._is_key(inner) and self.is_partitioned(query.this):
                    self._follow(inner, outer)

    def _follow(self, ours: Reference | None, theirs: Reference | None) -> None:
        if pair := self._colocated(ours, theirs):
            self._follows[pair[0]].add(pair[1])

    def _colocated(
        self, ours: Reference | None, theirs: Reference | None
    ) -> tuple[Source, Source] | None:
        """Return the stored tables if both columns are shard keys of co-located tables."""
        one = self.key_of(ours)
        other = self.key_of(theirs)
        if one and other and one.table and other.table and one.table.is_colocated_with(other.table):
            return one, other
        return None

    def _equalities(
        self, scope: Scope, conditions: list[Node], joined: list[Source]
    ) -> list[tuple[Reference, Reference]]:
        """The co-located keys that the conditions and USING clauses equate, in both orders."""
        names = self.names
        pairs = [
            (names.resolve(each.this), names.resolve(each.expression))
            for each in conditions
            if isinstance(each, exp.EQ)
        ]
        for source in joined:
            earlier = scope.sources[: scope.sources.index(source)]
            if all(each.side in ("", "LEFT") and each.columns for each in earlier):
                for name in source.using:
                    first = next(filter(None, (names.column_in(s, name) for s in earlier)), None)
                    pairs.append((first, names.column_in(source, name)))
        colocated = [(a, b) for a, b in pairs if a and b and self._colocated(a, b)]
        return colocated + [(b, a) for a, b in colocated]

    def _leaders(self, source: Source) -> set[Source]:
        """Return `source` itself and all tables that it follows, directly or not."""
        leaders = set[Source]()
        pending = {source}
        while pending:
            leaders |= pending
            pending = set().union(*(self._follows[each] for each in pending)) - leaders
        return leaders

    def key_of(self, reference: Reference | None) -> Source | None:
        """The stored table whose shard key the column is."""
        if reference is None:
            return None
        source, name = reference
        if source.table:
            column = self.names.stored_column(reference)
            return source if column and column.name == source.table.key else None
        if source.cte or not source.query or not source.columns or name not in source.columns:
            return None
        if not isinstance(source.query, exp.Select) or not self.is_partitioned(source.query):
            return None
        inner = (self.names.outputs(source.query) or [])[source.columns.index(name)].reference
        return self.key_of(inner) if self._is_key(inner) else None

    def _is_key(self, reference: Reference | None) -> bool:
        """Whether the column is a shard key that no outer join can replace with NULL."""
        return (
            reference is not None and not reference[0].is_nullable and bool(self.key_of(reference))
        )

    def includes_key(self, select: Node, terms: Iterable[Node]) -> bool:
        """Whether rows that agree in these expressions are on the same shard."""
        sources = self.names.scope(select).sources
        references = filter(None, map(self.names.resolve, terms))
        return any(each[0] in sources and self._is_key(each) for each in references)

    def tables_in(self, *nodes: Node) -> list[Source]:
        """The sharded and unsharded tables that the nodes read, also through CTEs."""
        sources: list[Source] = []
        pending = list(nodes)
        while pending:
            node = pending.pop()
            new = [s for s in self.names.sources if s not in sources and is_within(s.node, node)]
            sources += new
            pending += [each.cte for each in new if each.cte]
        return [each for each in sources if each.is_partial]

    def tables_of(self, source: Source) -> list[Source]:
        """The sharded and unsharded tables behind one item of a FROM clause."""
        if source.table:
            return [source] if source.is_partial else []
        return self.tables_in(source.query) if source.query else []

    def is_local(self, query: Node, sources: Iterable[Source]) -> bool:
        """Whether a subquery needs only the shard that holds the current row of the sources."""
        # The stored tables whose keys the current row has. Each table must follow one of them.
        anchors = {self.key_of((each, name)) for each in sources for name in each.columns or ()}
        tables = self.tables_in(query)
        if not tables:
            # Copies of a table may be stored in different orders.
            is_arbitrary = query.args.get("limit") and not query.args.get("order")
            return not is_arbitrary and not self.names.is_volatile(query)
        return all(self._leaders(each) & anchors for each in tables)

    def are_local(self, scope: Scope, *parts: str) -> bool:
        """Whether `is_local` holds for all subqueries in these clauses, except derived tables."""
        derived = [each.query for each in scope.sources if each.query]
        return all(
            self.is_local(query, scope.sources)
            for query in subqueries(*clauses(scope.node, *parts))
            if not any(is_within(query, each) for each in derived)
        )

    def has_partitioned_rows(self, scope: Scope) -> bool:
        """Whether each shard can evaluate FROM and WHERE alone.

        The sources whose rows are spread over the shards must all be tied together by equal keys.
        An outer join must not keep the rows of a table that every shard has in full, since each
        shard would report those that have no match there. Subqueries must need only the current
        row's shard.
        """
        self._link_within(scope.node)
        spread: list[Source] = []
        for index, source in enumerate(scope.sources):
            is_complete = (
                self.is_local(source.query, spread) if source.query else not source.is_partial
            )
            if is_complete and (isinstance(source.node, exp.Lateral) or not self.tables_of(source)):
                if spread and source.side in ("RIGHT", "FULL"):
                    return False
                continue
            if source.cte or (source.query and not self.is_partitioned(source.query)):
                return False
            if source.side and not (
                self._joins_by_key(scope, index) if spread else source.side == "RIGHT"
            ):
                return False
            spread.append(source)
        return (
            not scope.is_irregular
            and self._are_connected(scope, spread)
            and self.are_local(scope, "this", "using", "from_", "joins", "where")
        )

    def _joins_by_key(self, scope: Scope, index: int) -> bool:
        """Whether the join of the source at `index` equates its key with that of an earlier one."""
        source = scope.sources[index]
        conditions = conjuncts(source.join and source.join.args.get("on"))
        pairs = self._equalities(scope, conditions, [source])
        return any(
            ours[0] is source and theirs[0] in scope.sources[:index] for ours, theirs in pairs
        )

    def _are_connected(self, scope: Scope, spread: list[Source]) -> bool:
        """Whether equal keys tie all the sources together."""
        if len(spread) < 2:
            return bool(spread)
        if any(each.side in ("RIGHT", "FULL") for each in scope.sources):
            return all(self._joins_by_key(scope, scope.sources.index(each)) for each in spread[1:])
        inner = [each for each in spread if not each.side]
        conditions = [condition for condition, _ in self.conditions(scope, inner[0])]
        pairs = self._equalities(scope, conditions, inner)
        reached = {inner[0]}
        # Each round reaches at least one more table, if any can be reached.
        for _ in inner:
            reached |= {b[0] for a, b in pairs if a[0] in reached and b[0] in inner}
        return len(reached) == len(inner)

    def group_terms(self, select: Node) -> list[Node] | None:
        """The GROUP BY expressions, with aliases and positions resolved. None if not plain."""
        terms = []
        for group in clauses(select, "group"):
            if group.find(*_GROUPING_SETS) or not group.expressions:
                return None
            for term in map(unwrapped, group.expressions):
                target = self.names.alias_target(term) or term
                if term.is_int:
                    outputs = self.names.outputs(select) or []
                    position = int(term.to_py())
                    target = (0 < position <= len(outputs) and outputs[position - 1].node) or term
                if unwrapped(target).is_string and target is not term:
                    continue  # A constant in the select list does not divide the groups.
                if isinstance(target := unwrapped(target), exp.Literal | exp.Tuple):
                    return None
                terms.append(target)
            if not terms:
                return None
        return terms

    def is_grouped(self, select: Node) -> bool:
        parts = clauses(select, *RESULT_CLAUSES)
        if select.args.get("group") or select.args.get("having") or self.names.aggregates(*parts):
            return True
        return self.has_outer_aggregate(select)

    def has_outer_aggregate(self, select: Node) -> bool:
        """Whether a subquery aggregates this query's rows, as in `SELECT (SELECT sum(t.x))`."""
        sources = self.names.scope(select).sources
        for part in clauses(select, *RESULT_CLAUSES):
            for inner in part.find_all(exp.Select):
                for call in self.names.aggregates(*inner.iter_expressions()):
                    # It belongs to the innermost query, outside itself, whose columns it uses.
                    references = map(self.names.resolve, call.find_all(exp.Column))
                    used = [r[0] for r in references if r and not is_within(r[0].node, call)]
                    is_inner = any(is_within(each.node, part) for each in used)
                    if not is_inner and any(each in sources for each in used):
                        return True
        return False

    def has_partitioned_result(self, select: Node) -> bool:
        """Whether each shard can evaluate all but DISTINCT, ORDER BY and LIMIT alone."""
        scope = self.names.scope(select)
        if not self.has_partitioned_rows(scope) or not self.are_local(scope, *RESULT_CLAUSES):
            return False
        if self.is_grouped(select) and not self.includes_key(
            select, self.group_terms(select) or ()
        ):
            return False
        for node in own_nodes(*clauses(select, *RESULT_CLAUSES)):
            is_window = isinstance(node, exp.Window) and not node.args.get("alias")
            if is_window and not self.includes_key(select, clauses(node, "partition_by")):
                return False
        on = [each for distinct in clauses(select, "distinct") for each in clauses(distinct, "on")]
        return not on or self.includes_key(
            select, [self.names.alias_target(each) or each for each in on[0].expressions]
        )

    def has_duplicates_across_shards(self, select: Node) -> bool:
        """Whether a plain DISTINCT could leave equal rows on different shards."""
        distinct = select.args.get("distinct")
        return bool(
            distinct
            and not distinct.args.get("on")
            and not self.includes_key(select, select.expressions)
        )

    def is_partitioned(self, query: Node) -> bool:
        if id(query) not in self._partitioned:
            self._partitioned[id(query)] = False  # A query that refers to itself is not.
            self._partitioned[id(query)] = (
                not clauses(query, "limit", "offset")
                and (not query.args.get("order") or is_only_counted(query))
                and self.is_partitioned_before_sorting(query)
            )
        return self._partitioned[id(query)]

    def is_partitioned_before_sorting(self, query: Node) -> bool:
        """Whether the query would be partitioned without its ORDER BY, LIMIT and OFFSET."""
        if isinstance(query, exp.Union):
            return (
                not query.args.get("distinct")
                and all(map(self.is_partitioned, clauses(query, "this", "expression")))
                and all(each.table and each.table.is_sharded for each in self.tables_in(query))
            )
        return (
            isinstance(query, exp.Select)
            and self.has_partitioned_result(query)
            and not self.has_duplicates_across_shards(query)
        )
