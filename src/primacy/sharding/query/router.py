"""The entry point of the query layer: plans statements for one connection and caches the plans.

`Router.plan` turns the SQL into a `Template`, whose placeholders have one common form, and finds
its `Plan`. The caller then asks `Statement.route` for a shard that can run the statement unchanged,
and otherwise calls `Statement.run`. If one parameter alone decides the shard, it is the plan's
*pin*, and routing is a single look-up. The cache ends when the schema or a table's placement
changes.

A template is *native* if it has the engine's own placeholders, `?` on SQLite and `%s` on the
others. These are slightly faster than the other styles, which have to be rewritten.

This `Router` is unrelated to the proxy of that name. A `Context` has the catalog and the shard map
on which plans are based. `Shards` is the connection's interface for sending requests, and a `Run`
is one execution of a statement with its values.
"""

import re
from collections.abc import Iterable
from dataclasses import replace
from functools import cached_property
from itertools import islice
from typing import Any

from primacy.driver.exceptions import Unavailable
from primacy.sharding.map.keys import InvalidKey
from primacy.sharding.map.model import ShardMap
from primacy.sharding.query.api import Description, Parameters, Request, Result, Row, Shards
from primacy.sharding.query.catalog import Catalog, load_catalog
from primacy.sharding.query.catalog.settings import foreign_syntax, zone_with_summer_time
from primacy.sharding.query.catalog.sqlite import result_names
from primacy.sharding.query.context import Cache, Context, Plan, Run, Step
from primacy.sharding.query.ids import IdAllocator
from primacy.sharding.query.planner import CLOCK_RULES, plan_statement
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.parameters import Template, Values, displayed, marker, template_of
from primacy.sharding.query.writes.insert import InsertPlan
from primacy.sqlwire.lexer import first_word

MEMORY_BYTES = 64 << 20
STATEMENT_CHARS_MAX = 16_000_000
_BATCH_ROWS = 2000
_COMPARED_LITERAL = re.compile(
    r"""=\s*(?:([0-9]{1,18})|'(?![\W\d]*(?i:now|today|tomorrow|yesterday))([^']*)')"""
    r"""(?=\s*(?:[,);]|$)|\s+(?i:AND|OR|WHERE|ORDER|GROUP|LIMIT|FOR)\b)"""
    r"""|'[^']*'|"[^"]*"|`[^`]*`"""
)
"""An integer or a string that is the whole right side of `=`, as in `id = 7 AND ...`.

A string that can stand for a time is left in the text. The last line matches other strings and
quoted names, only to skip their contents.
"""
_SIMPLE_STATEMENT = re.compile(
    r"\s*(?i:SELECT|UPDATE|DELETE)\b(?:[^-/\\#$\[\0]++|-(?!-)|/(?!\*))*+"
)
"""A SELECT, UPDATE or DELETE in which `_COMPARED_LITERAL` can be trusted.

It has no comment, backslash, dollar sign, square bracket or parameter.
"""


class Statement:
    """An application's statement with its plan."""

    def __init__(
        self, context: Context, template: Template, plan: Plan, literals: Values | None = None
    ) -> None:
        self.context = context
        self.template = template
        self.plan = plan
        self.writes = plan.writes
        self._literals = literals
        """The values that `generalized` has taken out of the text before it was planned."""
        self._pin = None
        """The table, the key's index or name in the parameters, and whether it may be any type."""
        if plan.pin and template.is_native and not literals:
            table, name = plan.pin
            # MySQL compares text with a number numerically, so that many keys are equal to it.
            takes_any_type = not (
                context.is_mysql and table.key_type and table.key_type.kind == "text"
            )
            self._pin = table, template.slots[name], takes_any_type

    def route(self, parameters: Any) -> str | None:
        """The shard that can run the statement unchanged. If there is none, call `run`."""
        if self._pin:
            table, slot, takes_any_type = self._pin
            try:
                key = parameters[slot]
                if takes_any_type or type(key) is str:
                    return self.context.map.shard_for(table, key)
            except LookupError, TypeError, InvalidKey:
                pass  # The general path handles or reports it.
        if not self.template.is_native:
            return None
        return self.plan.single_shard(self._literals or self.template.values(parameters))

    def reads_clock(self, parameters: Parameters) -> bool:
        values = self.template.values(parameters)
        return self.context.reads_clock(self.template.text, self.plan, values)

    def run(self, parameters: Parameters, shards: Shards) -> Result:
        """Run the statement on whichever shards it needs."""
        run = Run(self.context, shards, self.template.values(parameters))
        try:
            # A plan for the generalized text serves only for routing, so plan the real text.
            result = run.execute(self.template.text, None if self._literals else self.plan)
        except RecursionError:
            raise refused("the statement is nested too deeply", "Simplify it.") from None
        if result.description and self._description:
            result.description = self._description
        return result

    @cached_property
    def _description(self) -> Description:
        """On SQLite, the result columns of the original statement, and otherwise nothing.

        SQLite names a column after its text, which the plan may have rewritten.
        """
        sql = self.template.original
        if self.context.engine != "sqlite" or first_word(sql, "sqlite") in ("EXPLAIN", "PRAGMA"):
            return ()
        # PEP 249 describes a column by seven fields, of which only the name is known.
        return tuple((name, *[None] * 6) for name in result_names(self.context.empty_sqlite, sql))


class Router:
    """Plans the statements of one connection. It is not thread-safe."""

    def __init__(self, engine: str, *, memory_bytes: int = MEMORY_BYTES) -> None:
        self._engine = engine
        self._memory_bytes = memory_bytes
        self._ids = IdAllocator()
        self._context: Context | None = None
        self._statements: Cache[Statement] = Cache()

    def plan(
        self, sql: str, parameters: Parameters, shard_map: ShardMap, shards: Shards
    ) -> Statement:
        """Return the cached or newly planned statement. `shards` is asked only for the catalog."""
        context = self._context
        if context is None or context.map is not shard_map or context.is_outdated:
            context = self._refresh(shard_map, shards)
        # Which placeholders the text has depends on the parameters' type, and on having any.
        key: tuple[str, type, bool] = sql, type(parameters), not parameters
        return self._statements.get(key) or self._statements.put(
            key, _prepare(context, sql, parameters), len(sql)
        )

    def run_many(
        self, sql: str, rows: Iterable[Parameters], shard_map: ShardMap, shards: Shards
    ) -> Result:
        """Execute a statement once for each row, atomically. Plain INSERTs are sent in batches."""
        summary = Result(rowcount=0)
        remaining = iter(rows)
        with shards.atomic():
            while batch := list(islice(remaining, _BATCH_ROWS)):
                statement = self.plan(sql, batch[0], shard_map, shards)
                if isinstance(plan := statement.plan, InsertPlan) and plan.can_batch:
                    executions = list(map(statement.template.values, batch))
                    run = Run(statement.context, shards, {})
                    with run.with_one_time(statement.template.text, plan, *executions):
                        results = [plan.execute_many(run, executions)]
                else:
                    results = [statement.run(each, shards) for each in batch]
                for each in results:
                    if each.rowcount > 0:
                        summary.rowcount += each.rowcount
                        summary.lastrowid = each.lastrowid
        return summary

    def explain(
        self, sql: str, parameters: Parameters, shard_map: ShardMap, shards: Shards
    ) -> list[Step]:
        """Return the steps that would run the statement. A query is also checked by a shard."""
        statement = self.plan(sql, parameters, shard_map, shards)
        run = Run(statement.context, shards, statement.template.values(parameters))
        text = statement.template.text
        steps = run.explain(text)
        if not statement.writes and first_word(text, self._engine) in ("SELECT", "WITH"):
            shard = next(name for each in steps for name in each.shards)
            shards.read([run.request(shard, f"EXPLAIN {text}")])  # Reports a mistake in it.
        return [replace(each, sql=displayed(each.sql).strip()) for each in steps]

    def next_id(self, shards: Shards) -> int:
        """An integer that no other call returns, on any connection to this database."""
        return self._ids.take(shards, "global", 1)[0]

    def forget(self) -> None:
        """Read the schema again before the next statement."""
        self._context = None

    def _refresh(self, shard_map: ShardMap, shards: Shards) -> Context:
        """Give the context the new map, or replace it and its plans if their basis differs."""
        old = self._context
        if old and not old.is_outdated and basis_of(old.map) == basis_of(shard_map):
            old.map = shard_map
            return old
        catalog = self._load_catalog(shard_map, shards)
        self._context = Context(
            catalog, shard_map, self._memory_bytes, self._ids, plan_statement, CLOCK_RULES
        )
        self._statements = Cache()
        return self._context

    def _load_catalog(self, shard_map: ShardMap, shards: Shards) -> Catalog:
        """Read the catalog from the first shard, or from the second if that is down."""

        def load(shard: str) -> Catalog:
            def fetch(sql: str) -> list[Row]:
                return list(shards.read([Request(shard, sql)])[0].rows)

            catalog = load_catalog(self._engine, fetch)
            catalog.foreign_syntax = foreign_syntax(self._engine, fetch)
            catalog.has_summer_time = bool(zone_with_summer_time(self._engine, fetch))
            return catalog

        try:
            return load(shard_map.first_shard)
        except Unavailable:
            if len(shard_map.shards) == 1:
                raise
            return load(list(shard_map.shards)[1])


def basis_of(shard_map: ShardMap) -> object:
    """Return the parts of a map on which plans depend, to be compared with those of another.

    They include which keyspaces have left the first shard, because routines and triggers are
    refused less often while that shard has all the rows.
    """
    first = (shard_map.first_shard,)
    spread = {name for name, each in shard_map.keyspaces.items() if each.shards != first}
    return shard_map.schema_version, shard_map.tables, len(shard_map.shards) > 1, spread


def _prepare(context: Context, sql: str, parameters: Parameters) -> Statement:
    if len(sql) > STATEMENT_CHARS_MAX:
        raise refused(
            f"a statement can have {STATEMENT_CHARS_MAX} characters", "Use executemany()."
        )
    template = template_of(sql, parameters, context.engine)
    text, literals = generalized(template.text)
    return Statement(context, template, context.plan(text), literals)


def generalized(text: str) -> tuple[str, Values]:
    """Replace the literals after `=` with markers, and return the text and their values.

    `id = 7` and `id = 8` then share a plan. A *marker* is the planner's form of a placeholder.
    """
    literals: Values = {}

    def extract(match: re.Match[str]) -> str:
        if match.lastindex is None:
            return match[0]
        literals[name := f"l{len(literals)}"] = int(match[1]) if match[1] else match[2]
        return f"= {marker(name)}"

    is_simple = _SIMPLE_STATEMENT.fullmatch(text)
    return _COMPARED_LITERAL.sub(extract, text) if is_simple else text, literals
