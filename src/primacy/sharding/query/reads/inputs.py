"""The part of a query that is sent to the shards.

An `Input` is a query whose rows from all shards are *gathered* in the client. The rest of the
statement has its `placeholder` where those rows belong, as in `SELECT ... FROM (placeholder) AS t`.
The placeholder contains a *marker*, which is a named parameter. At execution, the engine's
*transport* gives it the SQL that yields the gathered rows.
"""

import re
from dataclasses import dataclass, field
from functools import cached_property
from itertools import count

from sqlglot import exp

from primacy.driver.exceptions import DataError
from primacy.sharding.query.analysis.constants import Constant, constant_of
from primacy.sharding.query.analysis.names import Names, Source
from primacy.sharding.query.analysis.ownership import ShardStatement
from primacy.sharding.query.analysis.placement import Placement
from primacy.sharding.query.context import Run, Step
from primacy.sharding.query.intermediate import transport_of
from primacy.sharding.query.intermediate.base import ColumnType, Gathered, check_losses
from primacy.sharding.query.sql.accounting import account_for
from primacy.sharding.query.sql.parameters import Sql, marker
from primacy.sharding.query.sql.syntax import Node, has_span, unwrapped

NO_LIMIT = 2**63 - 1

_INTEGER_CAST = re.compile(r"::(big)?int(eger)?$", re.IGNORECASE)
_serials = count()


class CannotSplit(Exception):
    """This way of dividing the work does not apply, and a more general one must be tried."""


def require_named_types(types: list[ColumnType]) -> None:
    """PostgreSQL cannot read an anonymous record back, so its fields must be gathered instead."""
    if any(each.is_anonymous for each in types):
        raise CannotSplit


def new_marker() -> str:
    return f"m{next(_serials)}"


@dataclass
class Page:
    """LIMIT and OFFSET. Each shard must return as many rows as both together."""

    limit: Constant | str | None = None
    """A string is an expression, which a server evaluates."""
    offset: Constant | str | None = None
    marker: str = field(default_factory=new_marker)

    @classmethod
    def of(cls, names: Names, select: Node) -> Page:
        """Read the clauses of a SELECT. Raises `CannotSplit` for WITH TIES or a subquery."""
        found: dict[str, Constant | str] = {}
        for name in ("limit", "offset"):
            if (clause := select.args.get(name)) is None:
                continue
            value = clause.args.get("count") or clause.expression
            options = clause.find(exp.LimitOptions)
            if options and options.args.get("with_ties"):
                raise CannotSplit
            account_for(clause, "expression", "count", "direction", "limit_options")
            if options:
                account_for(options, "rows")
            found[name] = _page_value(names, unwrapped(value)) if value else Constant(literal=1)
        return cls(found.get("limit"), found.get("offset"))

    @property
    def pushed(self) -> str:
        """The LIMIT clause for the shards, whose value `bind` sets."""
        return f" LIMIT {marker(self.marker)}" if self.limit else ""

    def bind(self, run: Run) -> tuple[int, int]:
        """Set the shards' limit, and return the positions at which the result starts and stops."""
        start = _row_count(run, self.offset, 0)
        run.values[self.marker] = stop = min(
            start + _row_count(run, self.limit, NO_LIMIT), NO_LIMIT
        )
        return start, stop


def _page_value(names: Names, node: Node) -> Constant | str:
    """Return a LIMIT or OFFSET as a constant, or else as SQL for a server to evaluate."""
    if isinstance(node, exp.Var):  # LIMIT ALL
        return Constant()
    if not has_span(node) or node.find(exp.Query, exp.Column) or names.is_volatile(node):
        raise CannotSplit
    text = names.text_of(node)
    if constant := constant_of(_INTEGER_CAST.sub("", text), names.engine):
        return constant
    return f"CAST({text} AS bigint)" if names.engine == "postgresql" else text


def _row_count(run: Run, given: Constant | str | None, default: int) -> int:
    """Evaluate a LIMIT or OFFSET. If it is absent, NULL, or negative on SQLite, use `default`."""
    if isinstance(given, str):
        [(value,)] = run.on_coordinator(f"SELECT {given}").rows
    else:
        value = given and given.value(run.values)
    if value is None:
        return default
    text = str(int(value) if isinstance(value, bool) else value).strip().removesuffix(".0")
    if text.isdecimal():
        return min(int(text), NO_LIMIT)
    if run.context.engine == "sqlite" and text.removeprefix("-").isdecimal():
        return default
    raise DataError(
        f"{text[:40]!r} is not a valid LIMIT or OFFSET", hint="Use a whole number of rows."
    )


@dataclass(eq=False)
class Input:
    """A query for the shards that hold the tables `sources`, with its columns' names and types."""

    placement: Placement
    sources: list[Source]
    text: str
    names: list[str] = field(default_factory=list)
    types: list[ColumnType] = field(default_factory=list)
    page: Page = field(default_factory=Page)
    marker: str = field(default_factory=new_marker)
    is_one_row: bool = False
    """Whether each shard returns a single row."""
    outputs: list[int | None] = field(default_factory=list)
    """For each column of the table or subquery that it replaces, the column that has its values."""
    indexes: list[list[str]] = field(default_factory=list)
    """The columns of each index that the embedded SQLite should create on the rows."""

    @property
    def placeholder(self) -> str:
        """The query that represents the gathered rows in a later step."""
        return f"SELECT {marker(self.marker)}"

    @cached_property
    def statement(self) -> ShardStatement:
        return ShardStatement(self.text)

    @cached_property
    def _exported(self) -> ShardStatement:
        """The query in a form whose values arrive without loss."""
        return ShardStatement(
            transport_of(self.placement.names.engine).exported(self.text, self.types)
        )

    def shards(self, run: Run) -> list[str]:
        """Return the shards that have the rows. A query without tables goes to just one."""
        return (
            self.placement.shards(run.values, self.sources) if self.sources else [run.coordinator]
        )

    def gather(self, run: Run) -> Gathered:
        """Run the query on its shards, and return their rows."""
        self.page.bind(run)
        results = run.shards.read(self._exported.requests(run, self.shards(run)), stream=True)
        rows = run.collect(results)
        if losses := [each.loss for each in self.types if each.loss]:
            exported, width = list(rows), len(self.types)
            for row in exported:
                check_losses(losses, row[width:])
            rows = (row[:width] for row in exported)
        return Gathered(self.marker, self.names, self.types, rows, self.indexes)

    def inline(self, run: Run, *, is_dry_run: bool = False) -> None:
        """Make the placeholder usable in statements for the shards.

        With `is_dry_run`, no rows are fetched, and it stands for an empty result.
        """
        gathered = (
            Gathered(self.marker, self.names, self.types, ()) if is_dry_run else self.gather(run)
        )
        run.values[self.marker] = Sql(transport_of(run.context.engine).inline(run, gathered))

    def check_transport(self, run: Run) -> None:
        """Refuse the types that could not be gathered and sent on."""
        transport_of(run.context.engine).exported(self.text, self.types)
        if run.context.is_mysql:
            self.inline(run.attempt(), is_dry_run=True)

    def explain(self, run: Run, action: str) -> Step:
        limit = str(self.page.bind(run)[1])
        return Step(action, self.shards(run), self.text.replace(marker(self.page.marker), limit))
