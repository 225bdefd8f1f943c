"""Gives every sequence one source of values.

On PostgreSQL and MariaDB, that is the sequence on the first shard, and nothing may draw from the
other shards' sequences. AUTO_INCREMENT and INTEGER PRIMARY KEY columns have a counter in the store.

On PostgreSQL, users who lack the privilege to use the sequence get such a counter too.
Before its first use, a sequence is therefore advanced past the counter, and the
counter is moved far ahead.

To *draw* is to take a sequence's next value. A sequence has been *adopted* once it has replaced its
column's counter. A `Run` is one execution of a plan, and its *coordinator* is the first shard.
"""

import re
from collections.abc import Sequence
from functools import partial

from primacy.driver.exceptions import ProgrammingError, StatementRefused
from primacy.sharding.map.model import Column
from primacy.sharding.query import ids
from primacy.sharding.query.analysis.code import reach
from primacy.sharding.query.api import Row
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.context import Context, Run
from primacy.sharding.query.copies import table_sql
from primacy.sharding.query.ids import SequenceState
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import top_level, without_comments, words
from primacy.sharding.query.writes.determinism import code_with_routines
from primacy.sharding.query.writes.insert_syntax import Insert, parse_insert
from primacy.sharding.sessions.qualified import qualified

COUNTER_LEAD_MAX = 2**40
"""How far the counter is put ahead of its sequence: this much, or half of the remaining values."""
DRAWN_VALUES_MAX = 100_000
"""A sequence is advanced by drawing up to this many values, which is safe beside other clients."""
DURABLY = "pg_catalog.pg_logical_emit_message(true, 'primacy', '')"
"""Makes the commit wait for replicas. After nextval() alone it may not, and a failover could then
repeat a value that another shard has stored."""

_DRAWS = re.compile(r"(?i)\b(?:(?:next|set|curr)val[\"`]?\s*\(|NEXT\s+VALUE\s+FOR\b)")
_DESCRIBE = qualified("""
SELECT seqrelid::regclass::text, seqincrement, seqstart, seqmax,
  has_sequence_privilege(seqrelid, 'USAGE, UPDATE'), has_sequence_privilege(seqrelid, 'SELECT'),
  has_sequence_privilege(seqrelid, 'UPDATE')
FROM pg_sequence WHERE seqrelid = {}::regclass::oid""")


def uses_sequence(context: Context, text: str) -> bool:
    """Whether the text, or a routine or view that it uses, uses a sequence."""
    if context.engine in ("sqlite", "mysql"):
        return False
    for code in code_with_routines(context.catalog, text):
        if _DRAWS.search(code):
            found = without_comments(code, context.engine)
            if _DRAWS.search(" ".join(each.text for each in found if each.kind != "string")):
                return True
    return False


def has_sequence(context: Context, column: Column) -> bool:
    return column.is_auto or uses_sequence(context, column.default or "")


def sequence_refusal(place: str) -> Exception:
    return refused(
        f"{place} would use a separate sequence on each shard",
        "Select the values first and pass them as parameters, or use them in INSERT ... VALUES.",
    )


def check_stored_code(context: Context, code: str, place: str) -> None:
    """Refuse code that runs on any shard if it needs a generated id."""
    if uses_sequence(context, code):
        raise sequence_refusal(place)
    for each in code_with_routines(context.catalog, code):
        for found in re.finditer(r"(?is)\b(?:INSERT|REPLACE|MERGE)\b[^;]*", each):
            for relation in reach(context.catalog, found[0]).writes.values():
                if column := _generated_column(context, relation, found[0]):
                    raise refused(
                        f"{place} inserts into {relation.name}, and each shard would generate its"
                        f" own values for {column}",
                        f"Give {column} a value there, or use a UUID.",
                    )


def _generated_column(context: Context, relation: Relation, text: str) -> str:
    """A column whose id the statement may leave to the server, or "" if there is none."""
    if not context.table_of(relation).is_sharded:
        return ""
    columns = [each.name for each in relation.columns if has_sequence(context, each)]
    if not columns or not text.upper().startswith(("INSERT", "REPLACE")):
        return "".join(columns[:1]) if "insert" in words(text, context.engine) else ""
    try:
        insert = parse_insert(text, top_level(text, context.engine), context.engine)
    except StatementRefused, IndexError:
        return ""  # It is a word in a string, or the name of a function.
    if insert.table.lower() != relation.name.rpartition(".")[2].lower():
        return ""
    return next((name for name in columns if not _gives_value(context, insert, relation, name)), "")


def _gives_value(context: Context, insert: Insert, relation: Relation, column: str) -> bool:
    """Whether every row of the INSERT has a value of its own for the column."""
    names = [each.name for each in relation.visible_columns]
    names = list(map(context.column_key, names if insert.columns is None else insert.columns))
    if context.column_key(column) not in names:
        return False
    index = names.index(context.column_key(column))
    cells = ("".join(row[index : index + 1]).upper() for row in insert.rows or ())
    return not any(each in ("", "DEFAULT", "NULL", "0") for each in cells)


def take_ids(run: Run, relation: Relation, column: Column, count: int) -> Sequence[int]:
    """Generate values for a serial, identity, AUTO_INCREMENT or INTEGER PRIMARY KEY column.

    On PostgreSQL they come from the sequence if the user may use it, and in all other cases from
    the counter in the store.
    """
    context = run.context
    if not count:
        return ()
    if context.engine == "postgresql":
        state = adopt_sequence(run, relation, column)
        if state.may_use and (values := _draw(run, state, count)):
            return values
        # A serial column needs the privilege, and the gateway must not bypass it with a counter.
        if column.default and context.ids.is_for_other_user:
            raise StatementRefused(
                f"permission denied for sequence {state.name}", hint="Grant USAGE on it."
            )
    counter = counter_name(context, relation, column)
    largest = partial(_largest, run, relation, column)
    # A trigger may have inserted rows with ids that the counter has not given out.
    if context.table_of(relation).scheme == "reference" and _is_filled_by_trigger(
        context, relation
    ):
        context.ids.skip(counter, largest())
    # Whether an index can answer the query for the largest id.
    is_cheap = context.is_mysql or relation.primary_key[:1] == (column.name,)
    return context.ids.take(run.shards, counter, count, largest, is_cheap=is_cheap)


def check_assignable(run: Run, relation: Relation, column: Column) -> None:
    """Refuse a value for a GENERATED ALWAYS column before OVERRIDING SYSTEM VALUE hides it."""
    if run.context.engine != "postgresql" or not column.is_auto or column.default:
        return
    table = run.bind(table_sql(run.context, relation))
    where = f"attrelid = {table}::regclass::oid AND attname = {run.bind(column.name)}"
    if _ask(run, qualified(f"SELECT 1 FROM pg_attribute WHERE {where} AND attidentity = 'a'")):
        raise ProgrammingError(
            f"{column.name} is GENERATED ALWAYS and cannot be given a value",
            hint="Use DEFAULT, or INSERT with OVERRIDING SYSTEM VALUE.",
        )


def make_durable(run: Run) -> None:
    """Call it in the transaction in which the first shard has drawn from a sequence."""
    if run.context.engine == "postgresql":
        run.on_coordinator(f"SELECT {DURABLY}")


def counter_name(context: Context, relation: Relation, column: Column) -> str:
    return f"{context.table_of(relation).name}.{column.name}"


def _is_filled_by_trigger(context: Context, relation: Relation) -> bool:
    codes = (code for each in context.catalog.relations.values() for code in each.triggers.values())
    return any(relation.name.lower() in code.lower() for code in codes)


def _largest(run: Run, relation: Relation, column: Column) -> int:
    """The largest id in use, or the last one that the table's AUTO_INCREMENT option skips."""
    context = run.context
    name = table_sql(context, context.catalog.relations[context.table_of(relation).name])
    with run.shards.bookkeeping():
        [(largest,)] = run.execute(f"SELECT max({context.quote(column.name)}) FROM {name}").rows
    if not context.is_mysql:
        return int(largest or 0)
    [(_, definition)] = run.on_coordinator(f"SHOW CREATE TABLE {name}").rows
    option = re.search(r"(?m)^\) ENGINE=\w+ AUTO_INCREMENT=(\d+)", definition)
    return max(int(largest or 0), int(option[1]) - 1 if option else 0)


def adopt_sequence(run: Run, relation: Relation, column: Column) -> SequenceState:
    """Describe a PostgreSQL column's sequence, and make it the column's source if it is not yet."""
    context = run.context
    counter = counter_name(context, relation, column)
    if state := context.ids.sequences.get(counter):
        return state
    if column.default:
        # What remains of `nextval('t_id_seq'::regclass)` is an expression for the sequence.
        sequence = column.default.removeprefix("nextval")
    else:
        table = table_sql(context, context.catalog.relations[context.table_of(relation).name])
        sequence = f"pg_catalog.pg_get_serial_sequence({run.bind(table)}, {run.bind(column.name)})"
    [(name, step, start, limit, may_use, may_read, may_set)] = _ask(run, _DESCRIBE.format(sequence))
    state = SequenceState(name, step, may_use=may_use, may_read=may_read)
    if may_use and (stored := run.shards.with_store(partial(ids.unadopted, counter=counter))):
        floor = max(stored.last, _largest(run, relation, column)) if step > 0 else 0
        if floor >= max(start, 1):
            _advance(run, state, floor, may_set=may_set)
        limit = min(limit, {"smallint": 2**15, "integer": 2**31}.get(column.type, 2**63))
        ahead = max(floor, start) + min((limit - max(floor, start)) // 2, COUNTER_LEAD_MAX)
        # The counter may have changed meanwhile, in which case this starts again.
        if not run.shards.with_store(partial(ids.adopt, counter=counter, seen=stored, last=ahead)):
            return adopt_sequence(run, relation, column)
    context.ids.sequences[counter] = state
    return state


def _advance(run: Run, state: SequenceState, floor: int, *, may_set: bool) -> None:
    """Move the sequence forward, so that its next value is above `floor`."""
    name = f"{run.bind(state.name)}::pg_catalog.regclass"
    last = f"coalesce(pg_catalog.pg_sequence_last_value({name}), pg_catalog.nextval({name}))"
    [(missing,)] = _ask(run, f"SELECT ({floor} - {last} + {state.step - 1}) / {state.step}")
    if missing > DRAWN_VALUES_MAX and may_set:
        _ask(run, f"SELECT pg_catalog.setval({name}, {floor}), {DURABLY} WHERE {last} < {floor}")
    else:
        series = f"pg_catalog.generate_series(1, {max(missing, 0)})"
        drawn = f"SELECT pg_catalog.count(pg_catalog.nextval({name})) FROM {series}"
        _ask(run, f"SELECT ({drawn}), {DURABLY}")


def _draw(run: Run, state: SequenceState, count: int) -> list[int]:
    """Take `count` values from the sequence, or none if the current role may not use it.

    The same query waits for replicas (`DURABLY`), unless all values lie within `state.durable`.
    """
    name = f"{run.bind(state.name)}::pg_catalog.regclass"
    is_joined = run.context.map.first_shard in run.shards.joined()
    logged = f"SELECT NULL::bigint WHERE {DURABLY} IS NOT NULL"
    if reads_log_count := state.may_read and state.step > 0 and not is_joined:
        # The server logs values ahead of their use, so that one wait covers several calls.
        end = f"least(last_value + log_cnt::numeric * {state.step}, {2**63 - 1})::bigint"
        logged = f"SELECT {end} FROM {state.name} WHERE {DURABLY} IS NOT NULL"
    drawn = (
        f"SELECT pg_catalog.nextval({name}) AS n"
        f" FROM pg_catalog.generate_series(1, {run.bind(count)}::int)"
        f" WHERE pg_catalog.has_sequence_privilege({name}, 'USAGE, UPDATE')"
    )
    # `durable` has the values that no failover can make the sequence return again.
    low = run.bind(state.durable.start)
    high = run.bind(state.durable.stop)
    sql = (
        f"SELECT pg_catalog.array_agg(n), CASE WHEN pg_catalog.min(n) < {low}::numeric"
        f" OR pg_catalog.max(n) >= {high}::numeric"
        f" THEN ({logged}) END FROM ({drawn}) _drawn"
    )
    try:
        [(values, end)] = _ask(run, sql)
    except ProgrammingError:
        if not reads_log_count:
            raise
        state.may_read = False  # The privilege has been revoked.
        return _draw(run, state, count)
    if values:
        state.durable = range(max(values) + 1, state.durable.stop if end is None else end + 1)
    return values or []


def _ask(run: Run, sql: str) -> list[Row]:
    """Run a query on the first shard, without making that shard join the transaction."""
    return list(run.shards.aside(run.request(run.context.map.first_shard, sql)).rows)
