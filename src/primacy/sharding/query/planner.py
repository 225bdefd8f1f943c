"""Chooses the kind of plan for a statement.

It looks no deeper into a statement than it must:

1. The first keywords identify unsupported commands, maintenance, schema changes and EXPLAIN.
2. For a statement that reads or writes rows, the routines that it can reach are checked.
3. An INSERT is taken apart from its tokens. A query, UPDATE or DELETE is parsed, with its views
   expanded, and gets the plan for its kind.

A statement that cannot be parsed goes to the first shard if it can use only unsharded tables, which
are all there. Otherwise it is refused, because one shard's answer would lack rows.

The shard map *declares* a table as sharded, or as a *reference* table with a copy on every shard.
`scan` finds the relations and functions that a text names itself, `named` adds those of its views,
and `reach` also those of routines, triggers and policies. `find` returns the index of the first
token with one of some keywords, or the number of tokens if there is none. A plan's `single_shard`
is the shard that can run the statement alone, or None if there is no such shard.
"""

import re
from dataclasses import dataclass

from sqlglot import exp

from primacy.driver.exceptions import ProgrammingError, StatementRefused
from primacy.sharding.query.analysis.clock import names_time, reaches_clock, reads_clock
from primacy.sharding.query.analysis.code import Uses, named, reach, scan
from primacy.sharding.query.analysis.expansion import expanded
from primacy.sharding.query.analysis.names import Names
from primacy.sharding.query.api import Result
from primacy.sharding.query.context import ClockRules, Context, Plan, Run, Step, analyzed_start
from primacy.sharding.query.ddl.plan import Broadcast, Maintenance, SchemaChange
from primacy.sharding.query.reads.copy_locks import CopyLocks, locked_copies, unlockable
from primacy.sharding.query.reads.plan import ReadPlan
from primacy.sharding.query.reads.preparation import with_explicit_types
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.routines.blocks import block_body, schema_statements
from primacy.sharding.query.routines.keyed import KeyedCalls
from primacy.sharding.query.routines.safety import check_block, check_statement
from primacy.sharding.query.sql.lexer import find, top_level, words
from primacy.sharding.query.sql.parameters import Values, displayed
from primacy.sharding.query.sql.syntax import Unparsable, is_within
from primacy.sharding.query.writes.clock_defaults import clock_defaults, with_shared_time
from primacy.sharding.query.writes.confined import LockThenWrite, OneShard, locking_subquery
from primacy.sharding.query.writes.insert import InsertPlan
from primacy.sharding.query.writes.insert_syntax import parse_insert
from primacy.sharding.query.writes.modify import ModifyPlan
from primacy.sqlwire.lexer import Token, without_data

PARSED_CHARS_MAX = 1_000_000
CLOCK_RULES = ClockRules(reaches_clock, names_time, with_shared_time)

_DML = ("SELECT", "VALUES", "INSERT", "REPLACE", "UPDATE", "DELETE", "MERGE", "TABLE")
_DDL = ("CREATE", "ALTER", "DROP", "RENAME", "COMMENT", "TRUNCATE")
_FIRST_SHARD_COMMANDS = re.compile(
    "CALL|DO|COPY|LOAD|DECLARE|FETCH|MOVE|CLOSE|(UN)?LISTEN|NOTIFY|HANDLER|CHECKSUM|ANALYZE|HELP"
    "|KILL|FLUSH|DEALLOCATE|UNLOCK|REPAIR"
)
"""Commands that are not parsed, and can run if they name no declared table."""
_MAINTENANCE = re.compile(
    r"(VACUUM|ANALYZE(?! (SELECT|UPDATE|DELETE|INSERT|FORMAT))"
    r"|REINDEX|OPTIMIZE|CHECK|CHECKPOINT|CLUSTER"
    r"|GRANT|REVOKE|(CREATE|ALTER|DROP)( OR REPLACE)? (USER|ROLE|GROUP)|SET PASSWORD"
    r"|PRAGMA (INTEGRITY|QUICK|FOREIGN_KEY)_CHECK)\b"
)
"""The first words of commands that every shard must run, such as VACUUM and GRANT."""
_UNSUPPORTED = re.compile(
    r"(CREATE( OR REPLACE| GLOBAL| LOCAL)? (TEMP(ORARY)?|MATERIALIZED VIEW"
    r"|RULE|EVENT|SERVER|SUBSCRIPTION)"
    r"|(CREATE|DROP) DATABASE|ALTER SYSTEM|USE|ATTACH|PREPARE|EXECUTE|XA|LOCK TABLES)\b"
)
_SIMPLIFY = "Check its syntax, or simplify it."
_INSTEAD = {
    "MERGE is": "Use INSERT ... ON CONFLICT, or UPDATE and INSERT in one transaction.",
    "it inserts rows": "Send the INSERT as a statement of its own, with RETURNING.",
    "it writes": "Send each write as a statement of its own, to a table.",
    "it changes a shard key": "Send the UPDATE as a statement of its own.",
    "WHERE CURRENT OF": "Select the row's primary key with the cursor, and name that instead.",
    "ORDER BY ... USING": "Use ASC, DESC, USING < or USING >.",
}
"""What to do about a valid statement, by the beginning of the reason for refusing it."""
_SESSION_FUNCTIONS = {
    "last_insert_rowid",
    "last_insert_id",
    "lastval",
    "changes",
    "total_changes",
    "row_count",
    "found_rows",
}


@dataclass
class FirstShard(Plan):
    """For statements that involve no sharded table."""

    context: Context
    writes: bool

    def single_shard(self, _values: Values, /) -> str:
        return self.context.map.first_shard


@dataclass
class PassThrough(Plan):
    """For a statement that a rewrite would change, and that one shard must run as it is."""

    inner: Plan
    loss: str
    """How the rewrite would differ. It is the reason for refusing several shards."""

    def __post_init__(self) -> None:
        self.writes = self.inner.writes
        self.pin = self.inner.pin

    def single_shard(self, values: Values, /) -> str:
        if (shard := self.inner.single_shard(values)) is None:
            raise refused(self.loss)
        return shard


@dataclass
class Explain(Plan):
    """EXPLAIN shows the engine's plan if one shard runs the statement, and otherwise ours."""

    inner: Plan

    def __post_init__(self) -> None:
        self.writes = self.inner.writes

    def single_shard(self, values: Values, /) -> str | None:
        return self.inner.single_shard(values)

    def execute(self, run: Run) -> Result:
        rows = [
            (each.action, ", ".join(each.shards), displayed(each.sql)) for each in self.explain(run)
        ]
        return Result([(name, *[None] * 6) for name in ("action", "shards", "sql")], rows)

    def explain(self, run: Run) -> list[Step]:
        return self.inner.explain(run)


def plan_statement(context: Context, text: str) -> Plan:
    """Return the plan for one statement, or raise an error if it cannot run on shards."""
    tokens = top_level(text, context.engine)
    _check_single(tokens)
    start = " ".join(each.keyword for each in tokens[:6])
    verb = start.partition(" ")[0]
    dml_index = find(tokens, *_DML)
    if unsupported := _UNSUPPORTED.match(start):
        raise refused(
            f"{unsupported[0]} is not supported on a sharded database",
            "See docs/reference/sharded-sql.md#what-is-refused.",
        )
    if _MAINTENANCE.match(start):
        return Maintenance(text)
    if context.engine == "postgresql" and verb in ("TRUNCATE", "LOCK", "DO", "REFRESH", "NOTIFY"):
        return _plan_postgresql_command(context, text, tokens)
    if verb in _DDL or (not tokens and text.strip()):  # MySQL executes some comments.
        return SchemaChange(text)
    _check_not_blocked(context, text)
    if verb == "EXPLAIN" and dml_index < len(tokens):
        return _plan_explain(context, text, tokens, dml_index)
    if not tokens or verb in ("SHOW", "PRAGMA", "DESC", "DESCRIBE", "EXPLAIN"):
        return FirstShard(context, writes=False)
    if verb == "TABLE":
        return context.plan(f"SELECT * FROM {text[tokens[0].end :]}")
    # The verb is empty if the text does not begin with a keyword, as with a parenthesis.
    if verb in ("WITH", ""):
        verb = tokens[dml_index].keyword if dml_index < len(tokens) else "SELECT"
    return _plan_data_access(context, text, tokens, verb)


def _plan_explain(context: Context, text: str, tokens: list[Token], dml_index: int) -> Plan:
    if find(tokens[:dml_index], *_DDL, "DECLARE", "EXECUTE") < dml_index:
        raise refused("only a query or a change of rows can be explained", "Explain its query.")
    inner = context.plan(text[tokens[min(dml_index, find(tokens, "WITH"))].start :])
    if not analyzed_start(text, context.engine):
        return Explain(inner)
    analyzed = PassThrough(inner, "EXPLAIN ANALYZE needs a statement for one shard")
    analyzed.clock_views = inner.clock_views
    return analyzed


def _check_not_blocked(context: Context, text: str) -> None:
    for relation in reach(context.catalog, text).reads.values() if context.map.blocked else ():
        if context.table_of(relation).is_blocked:
            raise StatementRefused(
                f"the table {relation.name} is blocked, because an interrupted schema change may"
                " have changed its rows on only some shards",
                hint="`primacy shard schema` says how to finish that change.",
            )


def _check_single(found: list[Token]) -> None:
    """Refuse a second statement. Semicolons are allowed within CREATE ... BEGIN ... END."""
    ends = [index for index, each in enumerate(found) if each.text == ";"]
    if ends and not (
        found[0].keyword == "CREATE"
        and find(found, "BEGIN") < ends[0]
        and find(found[-2:], "END") < 2
    ):
        raise ProgrammingError(
            "the text has more than one statement", hint="Execute them one at a time."
        )


def _plan_postgresql_command(context: Context, text: str, found: list[Token]) -> Plan:
    """Plan DO, REFRESH, NOTIFY, TRUNCATE or LOCK.

    A DO block with schema statements, a LOCK, and a TRUNCATE of a declared table go to every shard.
    The others go to the first shard.
    """
    verb = found[0].keyword
    if verb == "DO":
        body = block_body(found)
        if statements := schema_statements(context, body):
            starts = (" ".join(each.upper().split()[:6]) for each in statements)
            changes = [
                s for s, x in zip(statements, starts, strict=True) if not _MAINTENANCE.match(x)
            ]
            return SchemaChange(text, changes) if changes else Maintenance(text)
        check_block(context, body, "the DO block")
    elif verb == "REFRESH":
        for name in words(text, context.engine) & context.catalog.materialized.keys():
            query = context.catalog.materialized[name]
            check_block(context, query, f"the materialized view {name}")
    elif verb != "NOTIFY":  # A channel may be named like a table.
        uses = scan(context.catalog, text)
        check_statement(context, uses)
        if verb == "TRUNCATE" and any(
            context.table_of(r).scheme != "unsharded" for r in uses.reads.values()
        ):
            return Broadcast(text)
        if verb == "LOCK":
            return Broadcast(text)
    return FirstShard(context, writes=True)


def _plan_data_access(context: Context, text: str, found: list[Token], verb: str) -> Plan:
    """Plan a query or a write, and note what its routines and views require when it runs."""
    catalog = context.catalog
    if catalog.foreign_syntax and len(context.map.shards) > 1:
        raise refused(
            f"statements cannot be routed under {catalog.foreign_syntax}",
            "Remove it from the settings of the session, the role or the server.",
        )
    uses = scan(catalog, text)
    if used := uses.calls & _SESSION_FUNCTIONS:
        raise refused(
            f"{min(used)}() knows only about one shard",
            "Use RETURNING, cursor.lastrowid or cursor.rowcount.",
        )
    # These are the routines that the user has declared to run on the shard of an argument.
    keyed = check_statement(context, uses)
    plan, names = _route(context, text, found, verb, uses)
    if keyed:
        plan = KeyedCalls(context, text, plan, names, keyed)
    plan.names_unknown_table |= any(_may_be_new(context, *each) for each in _missing_tables(names))
    views = [each for each in uses.reads.values() if each.view]
    with_views = named(catalog, text) if views else uses
    if not plan.writes and (keyed or with_views.calls & catalog.routines.keys()):
        reached = reach(catalog, text)
        plan.writes = bool(reached.writes or reached.unknown)
    # `is_checked` makes a server first judge the statement as it was sent. That is done for INSERT
    # ... SELECT and for views.
    is_copying = isinstance(plan, InsertPlan) and bool(plan.query)
    plan.is_checked = is_copying and context.engine == "postgresql"
    if views:
        plan.clock_views = [
            name for name, it in with_views.reads.items() if reads_clock(it.view, context.engine)
        ]
        if words(text, context.engine) & {"insert", "merge", "default"} and any(
            clock_defaults(catalog, each) for each in with_views.writes.values() if not each.view
        ):
            plan.clock_views += [name for name, each in uses.writes.items() if each.view]
        plan.views = views
        plan.is_checked = context.engine == "postgresql" and verb in _DML
        # The views over tables with row security, whose owners decide which policies apply.
        plan.secured_views = [
            view
            for view in with_views.reads.values()
            if view.view_owner
            if any(each.has_row_security for each in named(catalog, view.view).reads.values())
        ]
    return plan


def _route(
    context: Context, text: str, found: list[Token], verb: str, uses: Uses
) -> tuple[Plan, Names | None]:
    """Return the plan, and the parsed statement if there is one. This is step 3."""
    is_query = verb in ("SELECT", "VALUES")
    try:
        if verb in ("INSERT", "REPLACE"):
            return _plan_insert(context, text, found), None
        if not is_query and verb not in ("UPDATE", "DELETE"):
            raise Unparsable(f"{verb} is not a supported command")
        if len(text) > PARSED_CHARS_MAX:
            raise Unparsable(f"it is longer than {PARSED_CHARS_MAX} characters")
        # `loss` says how expanding the views would change the statement, and is usually empty.
        names, loss = expanded(context, text)
        plan = _plan_parsed(names)
        return (PassThrough(plan, loss) if loss else plan), names
    except (Unparsable, RecursionError) as error:
        tables = context.mentioned(text)
        if verb == "CALL":  # The procedure has been checked, and only its arguments are left.
            tables = [context.table_of(each) for each in uses.reads.values()]
        elif is_query and context.engine == "postgresql":
            # Drivers' catalog queries use many aliases, and any of them may be a table's name.
            reached = reach(context.catalog, text)
            tables = tables if reached.unknown else [*map(context.table_of, reached.reads.values())]
        creates = is_query and context.engine == "postgresql" and find(found, "INTO") < len(found)
        is_known = verb in _DML or _FIRST_SHARD_COMMANDS.fullmatch(verb)
        if is_known and not creates and all(each.scheme == "unsharded" for each in tables):
            return FirstShard(context, writes=not is_query or found[0].keyword == "WITH"), None
        is_deep = isinstance(error, RecursionError)
        reason = "it is nested too deeply" if is_deep else displayed(str(error))
        reason = _unknown_clause(text, context.engine) or reason
        hint = next((h for start, h in _INSTEAD.items() if reason.startswith(start)), _SIMPLIFY)
        raise refused(f"the statement cannot be routed: {reason}", hint) from None


def _unknown_clause(text: str, engine: str) -> str:
    """The reason for refusing a valid statement that sqlglot cannot parse, if it is a known one."""
    code = without_data(text, engine)
    if re.search(r"(?i)\bWHERE\s+CURRENT\s+OF\b", code):
        return "WHERE CURRENT OF is not supported"
    is_sorted = re.search(r"(?i)\bUSING\s*(?:[<>~]|OPERATOR\b)", code)
    return "ORDER BY ... USING is not supported with this operator" if is_sorted else ""


def _missing_tables(names: Names | None) -> list[tuple[str, str]]:
    """The schemas and names of the tables that the catalog lacks."""
    if names is None:
        return []
    nodes = (each.node for each in names.sources if each.table and not each.relation)
    return [(names.name(each.args.get("db")), names.name(each.this)) for each in nodes]


def _may_be_new(context: Context, schema: str, name: str) -> bool:
    """Whether a schema change of which this router has not heard can have created the table."""
    if context.is_mysql:
        return schema in ("", context.catalog.database) and name.lower() != "dual"
    is_system = schema in ("pg_catalog", "information_schema") or name.startswith("pg_")
    if context.engine == "sqlite":
        is_system = name.lower().startswith(("sqlite_", "pragma_", "json", "dbstat", "_primacy"))
    return not is_system and f"relation {name}" not in context.catalog.definitions


def _check_is_known(context: Context, schema: str, name: str) -> None:
    """Refuse a declared table that the map has but the catalog lacks, and reload the catalog."""
    table = context.map.table(f"{schema}.{name}") or context.map.table(name)
    if (
        table
        and table.columns
        and table.scheme != "unsharded"
        and not context.catalog.candidates("", name)
    ):
        context.is_outdated = True
        raise StatementRefused(f"no such table: {name}", hint="It is being created. Try again.")


def _plan_insert(context: Context, text: str, found: list[Token]) -> Plan:
    insert = parse_insert(text, found, context.engine)
    relation = context.catalog.find(insert.schema, insert.table)
    if relation is None:
        _check_is_known(context, insert.schema, insert.table)
        missing = FirstShard(context, writes=True)  # It reports the missing table.
        missing.names_unknown_table = _may_be_new(context, insert.schema, insert.table)
        return missing
    if relation.view or words(insert.ctes, context.engine) & {"insert", "update", "delete"}:
        raise Unparsable("it writes to a view or in a WITH clause")
    plan = InsertPlan(context, insert, relation)
    if context.table_of(relation).scheme == "unsharded" and not any(
        each.is_sharded for each in context.mentioned(text)
    ):
        return FirstShard(context, writes=True)
    return plan


def _plan_parsed(names: Names) -> Plan:
    """Choose the plan for a parsed query, UPDATE or DELETE.

    - A query gets `ReadPlan`, or `CopyLocks` if it locks rows of reference tables.
    - A statement with a write in its WITH clause gets `OneShard`.
    - Any other write gets `ModifyPlan`, within `LockThenWrite` if it has a locking subquery.
    """
    for schema, name in _missing_tables(names):
        _check_is_known(names.context, schema, name)
    for node in names.tree.walk():
        if isinstance(node, exp.Into):
            raise Unparsable("it writes in an INTO clause")
        if isinstance(node, exp.In) and isinstance(node.args.get("field"), exp.Column):
            raise Unparsable("IN is followed by a table and not by a subquery")
    # The reference tables that FOR UPDATE applies to, which need a lock on every shard.
    copies = list(locked_copies(names))
    writes_in_with = any(each is not names.tree for each in names.tree.find_all(exp.DML))
    if not (writes_in_with or isinstance(names.tree, exp.DML)):
        return CopyLocks(names) if copies else ReadPlan(names)
    query = None if writes_in_with else locking_subquery(names)
    for lock, source in copies:
        if query is None or not is_within(lock, query):
            raise unlockable(source)
    if writes_in_with:
        return OneShard(names)
    typed = with_explicit_types(names) if names.tree.find(exp.Select) else names
    plan = ModifyPlan(typed)
    return LockThenWrite(names, query, plan, locks_copies=bool(copies)) if query else plan
