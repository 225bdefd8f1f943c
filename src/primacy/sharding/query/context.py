"""The state that plans share, and the state of one execution.

A `Context` has one version of the schema and of the shard map. A `Plan` is made once for a
statement's text, in which *markers* stand for the parameters. A `Run` has their values for one
execution. It first asks the plan whether one shard can run the statement unchanged, which is the
common case, and only otherwise lets the plan execute.
"""

import re
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Generator, Hashable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import copy
from dataclasses import dataclass, field
from functools import cached_property, partial
from sys import getsizeof
from typing import Any, NamedTuple

import apsw

from primacy.driver.exceptions import DataError
from primacy.errors import Rejected
from primacy.sharding.engines import DIALECTS, Dialect
from primacy.sharding.map.model import ShardMap, Table
from primacy.sharding.query.api import Description, Request, Result, Row, Shards, SideReads
from primacy.sharding.query.catalog.model import Catalog, Relation
from primacy.sharding.query.catalog.sqlite import empty_copy
from primacy.sharding.query.ids import IdAllocator
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import name_key, quote, top_level, words
from primacy.sharding.query.sql.parameters import Values, marker, render
from primacy.sharding.sessions.clock import ShardClock
from primacy.sharding.sessions.errors import explain, is_denied
from primacy.sharding.sessions.results import FOR_WRITE
from primacy.sqlwire.lexer import first_word

CACHED_CHARS_MAX = 200_000

_STRICT_WRITES = {
    engine: re.compile(rf"(?is)\s*(?:WITH\b.*\)\s*)?(?:{verbs})\b(?!.{{,20}}\bIGNORE\b)")
    for engine, verbs in (
        ("mariadb", "INSERT|REPLACE|UPDATE"),
        ("mysql", "INSERT|REPLACE|UPDATE|DELETE"),
    )
}
"""The statements that strict mode fails where a query only warns."""
_WRITES = ("INSERT", "REPLACE", "UPDATE", "DELETE", "MERGE")
_DATA_ACCESS = (*_WRITES, "SELECT", "VALUES", "TABLE", "WITH", "CALL", "")
"""The first words of statements that read or write rows. A parenthesis gives the empty one."""
_VIEW_REASON = "Across shards, reading a view also needs the privilege to read its tables."


class Cache[T]:
    """Keeps plans until their statements' total length reaches a limit; the oldest go first."""

    def __init__(self) -> None:
        self._items: dict[Hashable, T] = {}
        self._sizes: OrderedDict[Hashable, int] = OrderedDict()
        self._total = 0
        self.get = self._items.get

    def put(self, key: Hashable, item: T, size: int) -> T:
        if size <= CACHED_CHARS_MAX // 4:
            self._total += size - self._sizes.get(key, 0)
            self._items[key] = item
            self._sizes[key] = size
        while self._total > CACHED_CHARS_MAX:
            oldest, freed = self._sizes.popitem(last=False)
            self._total -= freed
            del self._items[oldest]
        return item


class Plan(ABC):
    """How to run one statement. It is valid as long as its `Context` is."""

    writes = False
    pin: tuple[Table, str] | None = None
    """A table and the marker of its key, if that value alone decides the shard."""
    names_unknown_table = False
    """Whether it uses a table that the catalog lacks, other than a system table."""
    is_checked = False
    """Whether a server first judges the statement as it was sent. See `checked_by_server`."""
    views: Sequence[Relation] = ()
    """The views that it names, for which the shards may be sent their tables."""
    secured_views: Sequence[Relation] = ()
    """The views whose owners decide which policies apply. Their tables cannot replace them."""

    clock_views: Sequence[str] = ()
    """The views that it uses and that read the clock, if only in the defaults of their tables."""
    expands_views = False
    """Whether `execute` replaces views with their queries, even if one shard has all the rows."""
    reaches_clock: bool | None = None
    """Filled by `Context.reads_clock`, which work on one shard never needs."""

    def is_one_request(self, *_executions: Values) -> bool:
        """Whether `execute` would evaluate all its expressions in a single request."""
        return False

    @cached_property
    def side_reads(self) -> SideReads | None:
        """What `execute` lets the shards read in turn, without a common snapshot or locks."""
        return None

    @abstractmethod
    def single_shard(self, values: Values, /) -> str | None:
        """The shard that can run the statement unchanged, if there is one."""

    def execute(self, run: Run) -> Result:
        """Run the statement when there is no such shard. A plan that always has one omits this."""
        raise NotImplementedError

    def explain(self, run: Run) -> list[Step]:
        """Describe what `execute` would do."""
        raise NotImplementedError


@dataclass(frozen=True)
class Step:
    """One line of an explained plan."""

    action: str
    shards: list[str] = field(default_factory=list)
    """Empty if the step runs in the client."""
    sql: str = ""


class ClockRules(NamedTuple):
    """The functions of the same names, from the packages that depend on this module."""

    reaches_clock: Callable[[Catalog, str], bool]
    names_time: Callable[[object], str]
    with_shared_time: Callable[[Catalog, str, Values, ShardClock], str]


@dataclass
class Context:
    catalog: Catalog
    map: ShardMap
    memory_bytes: int
    ids: IdAllocator
    planner: Callable[[Context, str], Plan]
    """Makes the plan for a statement's text. `plan` caches the result."""
    clock_rules: ClockRules
    is_outdated: bool = False
    """Set when the catalog is found to lack a table, so that it is read again."""
    checked: set[object] = field(default_factory=set)
    """The stored code that has been found safe. See `routines/safety.py`."""
    _plans: Cache[Plan] = field(default_factory=Cache)

    @property
    def engine(self) -> str:
        return self.catalog.engine

    @property
    def dialect(self) -> Dialect:
        return DIALECTS[self.engine]

    @property
    def is_mysql(self) -> bool:
        return self.dialect.is_mysql

    @cached_property
    def empty_sqlite(self) -> apsw.Connection:
        """A local SQLite database with the same schema and no rows."""
        return empty_copy(self.catalog)

    def plan(self, text: str) -> Plan:
        return self._plans.get(text) or self._plans.put(text, self.planner(self, text), len(text))

    def reads_clock(self, text: str, plan: Plan, *executions: Values) -> bool:
        """Whether a statement that reads or writes rows may depend on the current time."""
        reaches_clock, names_time, _ = self.clock_rules
        if plan.reaches_clock is None:
            text = text[analyzed_start(text, self.engine) :]
            is_data_access = first_word(text, self.engine) in _DATA_ACCESS
            plan.reaches_clock = is_data_access and reaches_clock(self.catalog, text)
        given = (value for each in executions for value in each.values())
        return plan.reaches_clock or (not self.is_mysql and any(map(names_time, given)))

    def quote(self, name: str) -> str:
        return quote(name, self.engine)

    def column_key(self, name: str) -> str:
        """A value that is equal for two names of the same column."""
        return name_key(name, self.engine)

    def table_of(self, relation: Relation | None) -> Table:
        """System tables and unknown ones count as unsharded."""
        return (relation and self.map.table(relation.parent or relation.name)) or Table(name="")

    def mentioned(self, text: str) -> list[Table]:
        """The tables whose names occur in the text, or in the views and routines that it names."""
        relations = [
            (r.name.rpartition(".")[2].lower(), r) for r in self.catalog.relations.values()
        ]
        code = self.catalog.routines | {name: each.view for name, each in relations if each.view}
        seen: set[str] = set()
        pending = words(text, self.engine)
        while pending:
            seen |= pending
            pending = {w for name in pending for w in words(code.get(name, ""), self.engine)} - seen
        return [self.table_of(each) for name, each in relations if name in seen and not each.view]


class Run:
    """One execution of a statement: its values, and the memory that it may still use."""

    def __init__(self, context: Context, shards: Shards, values: Values) -> None:
        self.context = context
        self.shards = shards
        self.values = values
        self.coordinator = context.map.first_shard
        """The shard that describes intermediate results and combines them."""
        self._bytes_left = context.memory_bytes
        self._is_strict = False
        """Whether a warning of one of its queries would have failed the statement on one server."""

    def bind(self, value: Any) -> str:
        """Return a new marker for the value."""
        self.values[name := f"v{len(self.values)}"] = value
        return marker(name)

    def request(self, shard: str, text: str) -> Request:
        if self._is_strict and first_word(text, self.context.engine) in ("SELECT", "WITH"):
            text += FOR_WRITE
        if self.shards.clock.overrides(shard):
            text = self._with_shared_time(shard, text)
        return Request(shard, *render(text, self.values, self.context.engine))

    def _with_shared_time(self, shard: str, text: str) -> str:
        catalog, times = self.context.catalog, partial(self.shards.clock.times, shard)
        start = analyzed_start(text, catalog.engine)
        if self.context.is_mysql:
            times()  # The sessions send it from now on.
        elif first_word(text[start:], catalog.engine) in _DATA_ACCESS:
            clock = ShardClock(times, partial(self._check_no_time, shard))
            rewrite = self.context.clock_rules.with_shared_time
            return text[:start] + rewrite(catalog, text[start:], self.values, clock)
        return text

    def _check_no_time(self, shard: str, text: str) -> None:
        refusal = refused(
            "on several shards, a string with now, today, tomorrow or yesterday needs a type here",
            "Write now() or current_date for a time, and cast any other value to its type.",
        )
        if first_word(text, "postgresql") == "CALL":  # It cannot be explained.
            raise refusal
        request = Request(shard, *render(f"EXPLAIN {text}", self.values, "postgresql"))
        try:
            with self.shards.bookkeeping():
                self.shards.read([request])
        except DataError as error:
            raise refusal from error.__cause__

    def with_one_time(
        self, text: str, plan: Plan, *executions: Values
    ) -> AbstractContextManager[None]:
        """Enclose the work of a plan, so that its requests share a time if they need one."""
        if plan.is_one_request(*executions) or not self.context.reads_clock(
            text, plan, *executions
        ):
            return nullcontext()
        return self.shards.clock.sharing()

    def on_coordinator(self, text: str, *, stream: bool = False) -> Result:
        return self.shards.read([self.request(self.coordinator, text)], stream=stream)[0]

    def describe(self, query: str) -> Description:
        """Return the description of a query's result columns, without fetching rows."""
        with self.shards.bookkeeping():
            return self.on_coordinator(f"SELECT * FROM ({query}) _q LIMIT 0").description or ()

    def execute(self, text: str, plan: Plan | None = None) -> Result:
        """Run a statement wherever it belongs.

        If one shard can run it, it is sent there unchanged. Otherwise the plan executes, after the
        checks of privileges that a single server would have made.
        """
        plan = plan or self.context.plan(text)
        shard = plan.single_shard(self.values)
        if shard is None or self.needs_views_expanded(plan, shard, can_expand=plan.expands_views):
            if strict := _STRICT_WRITES.get(self.context.engine):
                self._is_strict |= bool(strict.match(text))
            with self.with_one_time(text, plan, self.values):
                return self._execute_checked(text, plan)
        requests = [self.request(shard, text)]
        return (
            self.shards.write(requests) if plan.writes else self.shards.read(requests, stream=True)
        )[0]

    def needs_views_expanded(self, plan: Plan, shard: str, *, can_expand: bool) -> bool:
        """Whether a view would read the shard's own clock, although it must not.

        That is refused unless the caller `can_expand` it.
        """
        if not plan.clock_views or self.context.is_mysql or not self.shards.clock.overrides(shard):
            return False
        if not can_expand:
            raise refused(
                f"on several shards, this statement cannot give the view {plan.clock_views[0]},"
                " which reads the clock, the time of its transaction",
                "Use the view's tables, or read it in a query of its own.",
            )
        return True

    def _execute_checked(self, text: str, plan: Plan) -> Result:
        if plan.secured_views:
            self._check_owner(plan.secured_views)
        if plan.is_checked:
            with self.checked_by_server(text, _VIEW_REASON if plan.views else ""):
                return self._execute_plan(plan)
        # The shards will get the views' tables, so check the privilege for each view itself.
        for view in plan.views if self.context.is_mysql else ():
            self.on_coordinator(f"SELECT 1 FROM {self.context.quote(view.name)} LIMIT 0")
        return self._execute_plan(plan)

    def _execute_plan(self, plan: Plan) -> Result:
        """Execute a plan. If the shards also read other tables, they must all see one version."""
        if (reads := plan.side_reads) is None:
            return plan.execute(self)
        return self.shards.on_one_version(reads, lambda: plan.execute(self.attempt()))

    def attempt(self) -> Run:
        """A copy for work that may be repeated, with its own values and memory budget."""
        attempt = copy(self)
        attempt.values = dict(self.values)
        return attempt

    @contextmanager
    def checked_by_server(self, text: str, reason: str) -> Iterator[None]:
        """Have a server check the privileges and types of a statement that a block replaces.

        `reason` says why the block can need privileges that the statement does not.
        """
        context = self.context
        if context.engine != "sqlite":
            # Unsharded tables exist on the first shard. Otherwise prefer one that is in use.
            is_anywhere = all(each.scheme != "unsharded" for each in context.mentioned(text))
            joined = list(self.shards.joined()) if is_anywhere else []
            shard = min(joined, default=context.map.first_shard)
            with self.shards.bookkeeping():
                self.shards.read([self.request(shard, f"EXPLAIN {text}")])
        try:
            yield
        except Rejected as error:
            if reason and is_denied(error):
                explain(error, f"{reason} One unsharded database would not ask for that.")
            raise

    def _check_owner(self, views: Sequence[Relation]) -> None:
        """Refuse the views unless the current role owns them, so that the same policies apply."""
        [(role,)] = self.on_coordinator("SELECT current_user::pg_catalog.text").rows
        if view := next((each for each in views if each.view_owner != role), None):
            raise refused(
                f"the view {view.name} applies the row security of {view.view_owner}, which a"
                " statement on several shards cannot do for another role",
                "Restrict it to one value of the shard key, or give the view security_invoker.",
            )

    def explain(self, text: str) -> list[Step]:
        plan = self.context.plan(text)
        shard = plan.single_shard(self.values)
        if shard:
            return [Step("pass through", [shard], text)]
        if plan.secured_views:
            self._check_owner(plan.secured_views)
        return plan.explain(self)

    def collect(self, results: list[Result]) -> Iterator[Row]:
        """Yield all rows, and charge them to the memory budget."""
        try:
            for result in results:
                for row in result.rows:
                    self._bytes_left -= sum(map(getsizeof, row), getsizeof(row))
                    if self._bytes_left < 0:
                        raise self.over_budget()
                    yield row
        finally:
            close_all(results)

    def over_budget(self) -> Exception:
        return refused(
            "the rows that this statement gathers from the shards exceed the memory budget of "
            f"{self.context.memory_bytes / 2**20:g} MB",
            "Add a filter, join on the shard key, or raise query_memory_mb.",
        )


def analyzed_start(text: str, engine: str) -> int:
    """Where the statement begins that EXPLAIN ANALYZE runs, or 0 for any other text."""
    if first_word(text, engine) != "EXPLAIN":
        return 0
    tokens = top_level(text, engine)
    starts = (each.start for each in tokens if each.keyword and each.keyword in _DATA_ACCESS)
    start = next(starts, 0)
    return start if words(text[:start], engine) & {"analyze", "analyse"} else 0


def close_all(results: Iterable[Result]) -> None:
    for result in results:
        if isinstance(result.rows, Generator):
            result.rows.close()
