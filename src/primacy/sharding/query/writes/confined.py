"""Writes that lock rows in a subquery, as a job queue does, or that write in a WITH clause.

`UPDATE jobs ... WHERE id IN (SELECT id ... LIMIT 1 FOR UPDATE SKIP LOCKED)` would take one job on
every shard if each ran it. `LockThenWrite` therefore runs the subquery as a query over all shards,
and puts its result into the write. Both are in one transaction, so the rows stay locked in between.

A write in a WITH clause cannot be taken apart in that way, and `OneShard` only checks that it can
run as it is.

A plan's `pin` is the table and the parameter that alone decide its shard, if there are such.
`side_reads` names the tables that the shards only read, and which need a common snapshot.
"""

from functools import cached_property

from sqlglot import exp

from primacy.driver.exceptions import StatementRefused
from primacy.sharding.map.model import Table
from primacy.sharding.query.analysis.constants import Constant, constant_of
from primacy.sharding.query.analysis.names import Names
from primacy.sharding.query.analysis.placement import Placement
from primacy.sharding.query.api import Result, Row, SideReads
from primacy.sharding.query.context import Plan, Run, Step
from primacy.sharding.query.intermediate import transport_of
from primacy.sharding.query.intermediate.base import Gathered
from primacy.sharding.query.reads.unlike_types import are_same_type, compared_operands
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.parameters import Sql, Values, marker
from primacy.sharding.query.sql.syntax import Editor, Unparsable, function_name, has_span, span
from primacy.sharding.query.writes.checks import check_writable
from primacy.sharding.query.writes.conversions import check_constants
from primacy.sharding.query.writes.kept_key import assigned_value, is_own_key
from primacy.sharding.query.writes.modify import ModifyPlan
from primacy.sqlwire.lexer import tokens

LOCKED_ROWS_MAX = 1000


def locking_subquery(names: Names) -> exp.Select | None:
    """The first subquery that locks rows and can run on its own."""
    for query in names.tree.find_all(exp.Select):
        parent = query.parent or query
        is_nested = isinstance(parent, exp.Subquery | exp.CTE) or function_name(parent) == "array"
        is_operand = is_nested and not query.args.get("with_")
        if (
            query.args.get("locks")
            and is_operand
            and has_span(query)
            and names.is_self_contained(query)
        ):
            return query if names.outputs(query) else None
    return None


class LockThenWrite(Plan):
    """Runs the subquery once, and then the write with its rows as parameters."""

    writes = True

    def __init__(
        self, names: Names, query: exp.Select, inner: ModifyPlan, *, locks_copies: bool
    ) -> None:
        """`inner` is the plan of the whole write, which one shard may be able to run alone.

        `locks_copies` rules that out: the subquery locks rows of a reference table, which must be
        locked on every shard's copy.
        """
        self._names = names
        self._query = query
        self._inner = inner
        self._columns = [each.name for each in names.outputs(query) or ()]
        self._locks_copies = locks_copies
        self.pin = None if locks_copies else inner.pin
        start, end = span(query)  # This leaves out a locking clause that ends the subquery.
        closing = next(each for each in tokens(names.text[end:], names.engine) if each.text == ")")
        self._span = start, end + closing.start
        self._text = names.text[slice(*self._span)]

    def single_shard(self, values: Values) -> str | None:
        return None if self._locks_copies else self._inner.single_shard(values)

    @cached_property
    def side_reads(self) -> SideReads | None:
        """The subquery and the write must agree, also on the rows that each of them gathers."""
        return self._inner.other_tables()

    def execute(self, run: Run) -> Result:
        with run.shards.atomic():
            result = run.execute(self._text)
            rows = list(run.collect([result]))
            check_constants(run, result.description or (), rows)
            if len(rows) > LOCKED_ROWS_MAX:
                raise refused(
                    f"a subquery of a write to several shards can lock {LOCKED_ROWS_MAX} rows",
                    "Add a LIMIT.",
                )
            return run.execute(self._with_rows(run, rows))

    def explain(self, run: Run) -> list[Step]:
        locking = run.explain(self._text)
        run.explain(self._with_rows(run, [(None,) * len(self._columns)]))  # It may be refused.
        return [*locking, Step("write the locked rows, on their shards")]

    def _with_rows(self, run: Run, rows: list[Row]) -> str:
        """Return the write's text with `rows` in place of the subquery.

        After IN or `=`, they become plain parameters, by which the write can then be routed. Those
        take the type and collation of the other side, which must therefore be their own.
        """
        names = self._names
        comparison = self._query.parent and self._query.parent.parent
        if isinstance(comparison, exp.EQ) and len(rows) > 1:
            hint = "Use IN, or LIMIT 1."
            raise StatementRefused("a subquery returned more than one row", hint=hint)
        pairs = compared_operands(names, self._query)
        is_alike = all(are_same_type(names, *each) for each in pairs)
        if not is_alike and names.context.is_mysql:
            raise refused(
                "a locking subquery of a write to several shards must select columns of the same"
                " types as those with which they are compared",
                "Select the primary key in it.",
            )
        if rows and is_alike and isinstance(comparison, exp.In | exp.EQ):
            marks = [list(map(run.bind, row)) for row in rows]
            is_list = isinstance(comparison, exp.In) and len(self._columns) > 1
            text = ", ".join(f"({', '.join(row)})" if is_list else ", ".join(row) for row in marks)
        else:
            # Elsewhere, or without rows, the subquery is replaced by a query of constants.
            run.values["locked"] = Sql(self._select_list(run, rows))
            text = f"SELECT {marker('locked')}"
        editor = Editor(names.text)
        editor.edits[self._span] = text
        return str(editor)

    def _select_list(self, run: Run, rows: list[Row]) -> str:
        """Return what follows SELECT in a query that yields the rows with their original types."""
        names = self._names
        transport = transport_of(names.engine)
        labels = [names.context.quote(name or f"_c{n}") for n, name in enumerate(self._columns)]
        types = transport.probe(run, names.text_of(self._query), len(labels))
        if names.engine == "postgresql":  # Its transport takes the text of each value.
            rows = [
                tuple(
                    f"\\x{v.hex()}" if isinstance(v, bytes) else v if v is None else str(v)
                    for v in row
                )
                for row in rows
            ]
        return f"* FROM (SELECT {transport.inline(run, Gathered('', labels, types, rows))}) _locked"


class OneShard(Plan):
    """UPDATE and DELETE in a WITH clause, which run only if one shard has all their rows."""

    writes = True

    def __init__(self, names: Names) -> None:
        self._placement = Placement(names)
        self._context = names.context
        self._new_keys: list[tuple[Table, Constant]] = []
        """The constants that are assigned to shard keys, which must belong to the same shard."""
        for node in names.tree.find_all(exp.DML):
            if not isinstance(node, exp.Update | exp.Delete):
                raise Unparsable("it inserts rows in a WITH clause")
            target = names.scope(node).sources[0]
            assigned = (c for each in node.expressions for c in each.this.find_all(exp.Column))
            if not (target.relation and target.table) or target.table.scheme == "reference":
                raise Unparsable("it writes to a reference table or a view in a WITH clause")
            if any(each.name.lower() == target.table.key.lower() for each in assigned):
                value = assigned_value(names, node, target.table.key)
                if not is_own_key(names, value, target):
                    text = names.text_of(value) if value else ""
                    if (key := constant_of(text, names.engine, target.table.key_type)) is None:
                        raise Unparsable("it changes a shard key in a WITH clause")
                    self._new_keys.append((target.table, key))
            check_writable(names.context, target.relation)
        self.pin = None if self._new_keys else self._placement.pin()

    def single_shard(self, values: Values) -> str:
        """Return the one shard that has all the rows, or refuse the statement."""
        shard, *others = self._placement.shards(values)
        if others:
            raise refused("a statement that writes in a WITH clause must stay on one shard")
        for table, key in self._new_keys:
            value = key.value(values)
            if value is None or self._context.map.shards_equal(table, value) != (shard,):
                raise refused(
                    "a statement that writes in a WITH clause cannot move rows to another shard",
                    "Send the UPDATE as a statement of its own.",
                )
        return shard
