"""Lets the filters on reference and undeclared tables limit what is gathered of the others.

The shard that combines the rows has these tables, so they are not gathered. For
`orders o JOIN items i ON i.id = o.item WHERE i.brand = 'x'`, it is first asked for the ids of that
brand, and the shards then get `o.item IN (...)`. The last step is restricted to the same ids:
otherwise an item that changed its brand in between would appear to have no orders.

Such a table is called *present*. The result is a list of `KeyFilter`s, which `semijoin.py` applies.

To *gather* a table is to fetch its relevant rows from the shards with a query, an `Input`. The
*last step* is the statement that combines the gathered rows. A `KeyFilter` stands for
`column IN (...)`, with the values of an earlier input. A `Source` is an item of a FROM clause, and
a `Reference` a pair of a source and a column's name.
"""

from sqlglot import exp

from primacy.sharding.query.analysis.expansion import source_span
from primacy.sharding.query.analysis.names import Reference, Source
from primacy.sharding.query.analysis.placement import Placement
from primacy.sharding.query.context import Run
from primacy.sharding.query.intermediate import transport_of
from primacy.sharding.query.intermediate.base import ColumnType
from primacy.sharding.query.reads.conditions import equalities, filter_sql
from primacy.sharding.query.reads.inputs import Input
from primacy.sharding.query.reads.semijoin import (
    KEYS_MAX,
    GatheredTable,
    InputColumn,
    KeyFilter,
    compare_alike,
)
from primacy.sharding.query.sql.parameters import marker
from primacy.sharding.query.sql.syntax import Editor, Node, has_span


class PresentKeys:
    def __init__(
        self, run: Run, placement: Placement, present: tuple[str, ...], editor: Editor
    ) -> None:
        """`present` names the kinds of table that the combining shard has.

        `editor` has the last step.
        """
        self._run = run
        self._placement = placement
        self._names = placement.names
        self._editor = editor
        self._conditions: dict[Source, list[Node]] = {
            source: [
                each
                for each, _ in placement.conditions(scope, source)
                if has_span(each) and not editor.hides(each) and self._mentions(each, source)
            ]
            for scope in self._names.scopes
            for source in scope.sources
            if source.relation and source.table and source.table.scheme in present
            if not source.is_nullable
        }
        """For each present table, the conditions that mention it and that its rows must meet."""
        self._keys: dict[Reference, InputColumn | None] = {}
        self._found: list[KeyFilter] = []

    def _mentions(self, condition: Node, source: Source) -> bool:
        references = map(self._names.resolve, condition.find_all(exp.Column))
        return any(each and each[0] is source for each in references)

    def filters(self, tables: list[GatheredTable]) -> list[KeyFilter]:
        """Return the filters for the gathered tables and for the last step, which is edited too."""
        sharded = (each.input for each in tables)
        if any(len(each.shards(self._run)) == 1 for each in sharded):
            return []  # The query starts from a shard key, and a scan for the keys could cost more.
        for table in tables:
            for (_, name), other in self._links(table.source, table.conditions):
                position = table.input.outputs[(table.source.columns or []).index(name)]
                # The position is None for a column that is not gathered.
                if position is not None:
                    self._limit(InputColumn(table.input, position), other)
        return self._found

    def _links(self, source: Source, conditions: list[Node]) -> list[tuple[Reference, Reference]]:
        """The columns of a table, each with a column of a present table that it must equal."""
        resolve = self._names.resolve
        pairs = ((resolve(a), resolve(b)) for a, b in equalities(self._names, conditions))
        return [
            (column, other)
            for column, other in pairs
            if column and other and column[0] is source and other[0] in self._conditions
            if self._names.stored_column(column) and self._names.stored_column(other)
        ]

    def _limit(self, column: InputColumn, other: Reference) -> None:
        """Restrict a gathered `column` to the values of the present column `other`, if possible.

        The first use of these values also adds their restriction to the last step.
        """
        if other not in self._keys:
            self._keys[other] = self._key_input(other)
        if (keys := self._keys[other]) is None or not compare_alike(column.type, keys.type):
            return
        if all(each.keys != keys for each in self._found):
            last = KeyFilter(self._names.sql_of(other), keys, None)
            self._found.append(last)
            place = self._conditions[other[0]][0]
            restriction = f"({marker(last.marker)} OR {last.column} IS NULL)"
            self._editor.replace(place, f"(({self._editor.of(place)}) AND {restriction})")
        self._found.append(KeyFilter(column.name, keys, column.input))

    def _key_input(self, reference: Reference) -> InputColumn | None:
        """The query for a present column's values, or None if nothing filters its table."""
        if not (rows := self._filtered(reference[0], set())):
            return None
        # Two more than the limit show that it is exceeded, even if one of them is NULL.
        text = f"SELECT DISTINCT {self._names.sql_of(reference)} FROM {rows} LIMIT {KEYS_MAX + 2}"
        name = self._names.context.quote(reference[1])
        return InputColumn(Input(self._placement, [], text, [name], [self._type(reference)]), 0)

    def _filtered(self, source: Source, seen: set[Source]) -> str:
        """FROM and WHERE for the rows that can matter, or "" if that is all of them.

        It also follows equalities to other filtered present tables. `seen` prevents a cycle.
        """
        names = self._names
        seen.add(source)
        conditions = self._conditions[source]
        parts = [filter_sql(names, conditions, source)]
        for column, other in self._links(source, conditions):
            is_sibling = other[0].node.parent_select is source.node.parent_select
            if other[0] in seen or not is_sibling or not (rows := self._filtered(other[0], seen)):
                continue
            if compare_alike(self._type(column), self._type(other)):
                parts.append(
                    f"{names.sql_of(column)} IN (SELECT {names.sql_of(other)} FROM {rows})"
                )
        where = " AND ".join(filter(None, parts))
        return where and f"{self._table(source)} WHERE {where}"

    def _table(self, source: Source) -> str:
        return self._names.text[slice(*source_span(source))]

    def _type(self, reference: Reference) -> ColumnType:
        """Ask a server for the column's type."""
        query = f"SELECT {self._names.sql_of(reference)} FROM {self._table(reference[0])}"
        return transport_of(self._names.engine).probe(self._run, query, 1)[0]
