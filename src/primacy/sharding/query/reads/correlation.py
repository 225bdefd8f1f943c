"""Indexes the gathered rows that a correlated subquery or a recursive CTE reads again and again.

Without an index, each row of the outer query would cause a scan of all gathered rows. MariaDB and
MySQL index them by themselves. The embedded SQLite gets ordinary indexes. On PostgreSQL, where the
last step is a read-only query, the rows become a hash table that the subquery looks up.

Take `SELECT (SELECT max(b.n) FROM b WHERE b.k = a.k) FROM a`, with `b` gathered. The equality is a
*link* from `b` to `a`. `HashTables` replaces `b` with a query for only those rows whose `k` has the
hash of `a.k` (`intermediate/hash_table.py`). A further table that is linked only to `b` is then
looked up *via* those rows of `b`.

To *gather* rows is to fetch them from the shards, and the *last step* is the query that then runs
over them. An `Input` is the query that gathers one table. A `Source` is an item of a FROM clause,
and a `Scope` is one SELECT with its sources.
"""

from collections.abc import Iterator
from typing import NamedTuple

from sqlglot import exp

from primacy.sharding.query.analysis.expansion import source_span
from primacy.sharding.query.analysis.names import Names, Scope, Source
from primacy.sharding.query.analysis.placement import Placement
from primacy.sharding.query.context import Run
from primacy.sharding.query.intermediate import transport_of
from primacy.sharding.query.intermediate.base import ColumnType
from primacy.sharding.query.intermediate.hash_table import Key, hash_table, key_type
from primacy.sharding.query.reads.conditions import equalities, is_filter
from primacy.sharding.query.reads.inputs import Input
from primacy.sharding.query.sql.syntax import (
    Editor,
    Node,
    clauses,
    conjuncts,
    is_within,
    unwrapped,
)

_COMPARISONS = (exp.EQ, exp.Is, exp.NullSafeEQ, exp.LT, exp.LTE, exp.GT, exp.GTE)
"""The three kinds of equality come first, and then the comparisons by order."""


def _is_recursive(source: Source) -> bool:
    """Whether a FROM item is the reference of a recursive CTE to itself."""
    return source.cte is not None and is_within(source.node, source.cte)


def index_columns(names: Names, conditions: list[Node], source: Source) -> list[list[str]]:
    """The columns of each index that SQLite could use to find the rows that meet the conditions."""
    equal: dict[str, None] = {}
    ordered: dict[str, None] = {}
    for condition in conditions:
        if isinstance(condition, _COMPARISONS) and not is_filter(names, condition, source):
            columns = ordered if isinstance(condition, _COMPARISONS[3:]) else equal
            for reference in map(names.resolve, (condition.this, condition.expression)):
                if reference and reference[0] is source and reference[1] in (source.columns or ()):
                    columns[names.context.quote(reference[1])] = None
    combined = list(equal | ordered)
    # One index has all columns, with the equalities first. The others each get their own too.
    return [[each] for each in combined[1:]] + ([combined] if combined else [])


def correlated_first(
    names: Names, scope: Scope, conditions: list[Node], source: Source, columns: list[str]
) -> list[str]:
    """Put the columns first that are equal to a value of an outer query.

    For such values MySQL builds one index, over all compared columns in the order of the table.
    """
    leading = set()
    for own, other in equalities(names, conditions):
        references = filter(None, map(names.resolve, other.find_all(exp.Column)))
        is_outer = not any(each[0] in scope.sources for each in references)
        if is_outer and (reference := names.resolve(own)) and reference[0] is source:
            leading.add(reference[1])
    return sorted(columns, key=lambda each: each not in leading)


class _Link(NamedTuple):
    """An equality whose side `own` reads the table to look up, and `other` reads `other_source`."""

    own: Node
    other: Node
    other_source: Source


class HashTables:
    """Replaces the gathered tables of one SELECT on PostgreSQL with lookups by key.

    A lookup returns at least the rows that match. The conditions stay in place and decide.
    """

    def __init__(self, run: Run, placement: Placement, scope: Scope, editor: Editor) -> None:
        self._run = run
        self._placement = placement
        self._names = placement.names
        self._scope = scope
        self._editor = editor
        self._matching: dict[Source, str] = {}
        """FROM and WHERE for the rows of a table that can match the current outer row."""

    def apply(self, gathered: dict[Source, Input | None]) -> None:
        """Record the lookups in the editor, for as many tables as have a usable link.

        `gathered` maps each gathered table to its input, and each subquery over gathered rows to
        None.
        """
        scope = self._scope
        if scope.is_irregular or any(each.side in ("RIGHT", "FULL") for each in scope.sources):
            return
        if any(map(_is_recursive, scope.sources)):
            self._look_up_recursively(gathered)
        elif not self._is_hashed_by_server():
            pending = [each for each in scope.sources if self._can_probe(each)]
            while found := next(filter(None, map(self._usable_links, pending)), None):
                source, links = found
                pending.remove(source)
                self._look_up(source, links, gathered)

    def _is_hashed_by_server(self) -> bool:
        """Whether the SELECT is a plain EXISTS, which PostgreSQL hashes without help.

        It turns one into a hash join, or into a hashed subplan.
        """
        names = self._names
        select = self._scope.node
        test = select.parent
        if not isinstance(test, exp.Exists) or self._placement.is_grouped(select):
            return False
        outer = test.find_ancestor(exp.Select, exp.Update, exp.Delete)
        if outer is None or clauses(select, "offset", "with_"):
            return False
        conditions = conjuncts(select.args.get("where"))
        correlated = []
        for column in select.find_all(exp.Column):
            reference = names.resolve(column)
            if reference and not is_within(reference[0].node, select):
                holder = next((each for each in conditions if is_within(column, each)), None)
                if holder is None or reference[0] not in names.scope(outer).sources:
                    return False
                correlated.append(holder)
        filters = conjuncts(outer.args.get("where"))
        is_join = any(e is test or (isinstance(e, exp.Not) and e.this is test) for e in filters)
        return is_join or all(isinstance(each, exp.EQ) for each in correlated)

    def _usable_links(self, source: Source) -> tuple[Source, list[_Link]] | None:
        """The links to outer queries, or else one to a table whose matching rows are known."""
        links = list(self._links(source))
        usable = [each for each in links if each.other_source not in self._scope.sources]
        usable = usable or [each for each in links if each.other_source in self._matching][:1]
        return (source, usable) if usable else None

    def _links(self, source: Source) -> Iterator[_Link]:
        conditions = [each for each, _ in self._placement.conditions(self._scope, source)]
        for own, other in equalities(self._names, conditions):
            other_source = self._source_of(other)
            if other_source and other_source is not source and self._source_of(own) is source:
                yield _Link(own, other, other_source)

    def _source_of(self, node: Node) -> Source | None:
        """The only table that an expression reads, if it is safe to evaluate for all its rows."""
        names = self._names
        columns = list(node.find_all(exp.Column))
        if not columns or not (reference := names.resolve(columns[0])):
            return None
        source = reference[0]
        if not is_filter(names, node, source) or names.aggregates(node):
            return None
        if any(each.db for each in columns) or not self._can_probe(source):
            return None
        # An expression might match the NULLs of an outer join, or fail on rows yet to be filtered.
        needs_column = source in self._scope.sources and (source.is_nullable or source.query)
        if needs_column and not _is_recursive(source):
            return source if isinstance(unwrapped(node), exp.Column) else None
        return source

    def _can_probe(self, source: Source) -> bool:
        """Whether a table can be read outside its query, which is how its types are found."""
        if source.cte:
            return source.cte.parent is self._names.tree.args.get("with_")
        if source.query:
            is_lateral = isinstance(source.node, exp.Lateral)
            return not is_lateral and self._names.is_self_contained(source.query)
        is_outermost = any(source in s.sources for s in self._names.scopes if not s.node.parent)
        return bool(source.relation) or (
            is_outermost and not source.node.find(exp.Column, exp.Query)
        )

    def _types(self, source: Source, items: list[str]) -> list[ColumnType]:
        names = self._names
        ctes = "".join(map(names.text_of, clauses(names.tree, "with_"))) if source.cte else ""
        query = f"{ctes} SELECT {', '.join(items)} FROM {names.text[slice(*source_span(source))]}"
        return transport_of(names.engine).probe(self._run, query, len(items))

    def _keys(self, source: Source, links: list[_Link]) -> list[Key]:
        """Return a hash key for each link whose two sides have a common type for hashing."""
        keys = []
        for link in links:
            [own_type] = self._types(source, [self._names.text_of(link.own)])
            [other_type] = self._types(link.other_source, [self._names.text_of(link.other)])
            if common := key_type(own_type, other_type):
                keys.append(Key(self._editor.of(link.own), self._editor.of(link.other), common))
        return keys

    def _text(self, source: Source) -> str:
        return self._editor.between(*source_span(source))

    def _look_up(
        self, source: Source, links: list[_Link], gathered: dict[Source, Input | None]
    ) -> None:
        """Replace a gathered table with a lookup if possible, and record which rows can match."""
        editor = self._editor
        via = self._matching.get(links[0].other_source, "")
        if source in gathered and (table := self._hash_table(source, links, gathered[source], via)):
            editor.edits[source_span(source)] = self._matching[source] = table
            return
        pairs = ((editor.of(each.own), editor.of(each.other)) for each in links)
        conditions = (
            f"({own}) IN (SELECT {other} FROM {via})" if via else f"({own}) = ({other})"
            for own, other in pairs
        )
        self._matching[source] = f"{self._text(source)} WHERE {' AND '.join(conditions)}"

    def _hash_table(
        self, source: Source, links: list[_Link], gathered: Input | None, via: str = ""
    ) -> str:
        """The FROM item that takes the table's place, or "" if there can be none."""
        quote = self._names.context.quote
        names = source.columns or []
        if not (names and source.alias) or len(set(filter(None, names))) < len(names):
            return ""
        if not (keys := self._keys(source, links)):
            return ""
        if gathered:
            columns = dict(zip(gathered.names, gathered.types, strict=True))
        else:
            quoted = list(map(quote, names))
            columns = dict(zip(quoted, self._types(source, quoted), strict=True))
        if any(each.is_anonymous for each in columns.values()):
            return ""
        return f"({hash_table(self._text(source), columns, keys, via)}) AS {quote(source.alias)} "

    def _look_up_recursively(self, gathered: dict[Source, Input | None]) -> None:
        """Each step of a recursion looks up the rows that match those of the step before.

        A lookup must follow the recursive reference in the FROM clause. If it comes first, the two
        change places, provided that this cannot change the result.
        """
        sources = self._scope.sources
        position = next(index for index, each in enumerate(sources) if _is_recursive(each))
        previous = sources[position]
        can_swap = (
            len(sources) == 2
            and not (previous.side or previous.using)
            and not any(isinstance(each, exp.Star) for each in self._scope.node.expressions)
        )
        for index, source in enumerate(sources):
            if source not in gathered or source is previous or not (index > position or can_swap):
                continue
            links = [each for each in self._links(source) if each.other_source is previous]
            if links and (table := self._hash_table(source, links, gathered[source])):
                if index < position:  # LATERAL sees only the tables before it.
                    self._editor.edits[source_span(source)] = f"{self._text(previous)} "
                place = source_span(previous if index < position else source)
                self._editor.edits[place] = f"LATERAL {table}"
