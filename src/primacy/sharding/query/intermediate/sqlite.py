"""Intermediate results on SQLite. They are combined by an embedded SQLite in the client.

`combine` loads the shards' rows into tables there, and runs the rest of the query. For a statement
that has to run on the shards, `inline` writes the rows as a VALUES list instead.

In both cases, a column needs its original affinity and collation. `probe` finds them by experiment,
in an empty copy of the schema: a table that is created from the query shows the affinity, and the
number of `_SAMPLES` that a UNION keeps apart shows the collation.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from itertools import islice
from typing import Any

import apsw

from primacy.driver.exceptions import StatementRefused
from primacy.driver.parameters import parameters_of
from primacy.sharding.query.api import Result, Row
from primacy.sharding.query.catalog.sqlite import open_embedded
from primacy.sharding.query.context import Run
from primacy.sharding.query.intermediate.base import ColumnType, Gathered, Transport, column_names
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.parameters import Sql, render

STEPS_MAX = 2_000_000_000
"""The instructions after which the embedded engine gives up, which takes about a minute."""
INLINED_VALUES_MAX = 32_000
"""SQLite allows 32,766 parameters in a statement."""
_FIRST_ROWS = 1000
_SAMPLES = "VALUES ('a'), ('A'), ('b'), ('b '), ('b  ')"
_COLLATIONS: dict[int, tuple[str, Callable[[str], Any]]] = {  # By the number of distinct samples.
    5: ("BINARY", str),
    4: ("NOCASE", lambda text: text.encode().lower()),
    3: ("RTRIM", lambda text: text.rstrip(" ")),
}
_UNCHANGED_BY_CAST: dict[str, set[type]] = {
    "TEXT": {str},
    "INT": {int},
    "REAL": {float},
    "NUM": {int, float},
}
"""By affinity, the Python types of the values that a CAST to it leaves as they are."""


class SqliteTransport(Transport):
    sum_for_average = "total({})"

    def probe(self, run: Run, query: str, width: int) -> list[ColumnType]:
        database = run.context.empty_sqlite
        names = column_names(width)
        sql, given = render(query, run.values, "sqlite")
        head = f"WITH _q({', '.join(names)}) AS ({sql})"
        nulls = (None,) * len(given or ())
        with _translated(run):
            database.execute(f"CREATE TEMP TABLE _probe AS {head} SELECT * FROM _q LIMIT 0", nulls)
            affinities = [row[2] for row in database.execute("PRAGMA temp.table_info(_probe)")]
            database.execute("DROP TABLE temp._probe")
            types = []
            for name, affinity in zip(names, affinities, strict=True):
                distinct = database.execute(
                    f"{head} SELECT {name} FROM _q WHERE 0 UNION {_SAMPLES}", nulls
                )
                collation, fold = _COLLATIONS[len(distinct.fetchall())]
                types.append(
                    ColumnType(affinity, collation, partial(_sort_key, fold), is_number=True)
                )
        return types

    def inline(self, run: Run, gathered: Gathered) -> str:
        rows = list(gathered.rows)
        items = []
        bound = sum(type(each) is not int for row in rows for each in row)
        if len(run.values) + bound > INLINED_VALUES_MAX:
            raise refused(
                f"the statement would send more than {INLINED_VALUES_MAX} values between shards",
                "Change the rows in smaller parts, or join on the shard key.",
            )
        for index, (name, kind) in enumerate(zip(gathered.names, gathered.types, strict=True)):
            column = f"column{index + 1}"
            stored = {type(row[index]) for row in rows if row[index] is not None}
            if kind.name in _UNCHANGED_BY_CAST and stored <= _UNCHANGED_BY_CAST[kind.name]:
                column = f"CAST({column} AS {kind.name})"  # Restores the affinity.
            elif kind.name or stored & {int, float}:  # BLOB keeps numbers from becoming text.
                # A subquery has the value of its first row, and the affinity of its last SELECT.
                column = f"(SELECT {column} UNION ALL SELECT CAST(NULL AS {kind.name or 'BLOB'}))"
            items.append(f"{column} COLLATE {kind.collation} AS {name}")
        tuples = (
            f"({', '.join(str(each) if type(each) is int else run.bind(each) for each in row)})"
            # VALUES needs at least one row, which LIMIT 0 then removes.
            for row in rows or [(None,) * len(items)]
        )
        return f"{', '.join(items)} FROM (VALUES {', '.join(tuples)}) LIMIT {len(rows)}"

    def combine(self, run: Run, query: str, inputs: Iterable[Gathered]) -> Result:
        result = Result()
        result.rows = rows = _evaluate(run, query, inputs, result)
        next(rows)  # Errors are raised now, and the description is set.
        return result

    def average(self, total: Any, count: int, _scale: int | None) -> Any:
        return total / count


def _evaluate(run: Run, query: str, inputs: Iterable[Gathered], result: Result) -> Iterator[Row]:
    """Load the inputs and run the query. Yields an empty row once it has begun, then the result."""

    def describe(cursor: apsw.Cursor, *_: object) -> bool:
        result.description = tuple((name, *[None] * 6) for name, _ in cursor.get_description())
        return True

    with closing(open_embedded(run.context.catalog)) as database, _translated(run):
        database.execute("PRAGMA temp_store = FILE; BEGIN")
        database.limit(apsw.SQLITE_LIMIT_LENGTH, min(run.context.memory_bytes, 10**9))
        for each in inputs:
            table = f"_primacy_{each.marker}"
            columns = [
                f"{name} {kind.name} COLLATE {kind.collation}"
                for name, kind in zip(each.names, each.types, strict=True)
            ]
            database.execute(f"CREATE TABLE {table} ({', '.join(columns)})")
            database.executemany(
                f"INSERT INTO {table} VALUES ({', '.join('?' * len(columns))})", each.rows
            )
            for number, index in enumerate(each.indexes):
                database.execute(f"CREATE INDEX {table}_{number} ON {table} ({', '.join(index)})")
            if len(each.indexes) > 1:
                database.execute(f"ANALYZE {table}")
            run.values[each.marker] = Sql(f"* FROM {table}")
        database.set_progress_handler(_step_limit(), STEPS_MAX // 1000)
        sql, parameters = render(query, run.values, "sqlite")
        cursor = database.cursor()
        cursor.exec_trace = describe
        first = list(islice(cursor.execute(sql, parameters_of(parameters or ())), _FIRST_ROWS))
        yield ()
        yield from first
        yield from cursor


def _step_limit() -> Callable[[], bool]:
    """Return a progress handler that stops the query after its thousandth call.

    Returning to Python regularly also lets Ctrl+C through.
    """
    calls = iter(range(1000))
    return lambda: next(calls, None) is None


@contextmanager
def _translated(run: Run) -> Iterator[None]:
    try:
        yield
    except apsw.TooBigError:
        raise run.over_budget() from None
    except apsw.InterruptError:
        raise StatementRefused(
            "combining the rows of the shards took too many steps",
            hint="Check the join conditions.",
        ) from None
    except apsw.Error as error:
        raise StatementRefused(str(error), hint="Check the statement.") from None


def _sort_key(fold: Callable[[str], Any], value: Any) -> tuple[int, Any]:
    """Order values as SQLite does: numbers, then text under its collation, then blobs."""
    kind = type(value)
    return (1, fold(value)) if kind is str else (2 if kind is bytes else 0, value)
