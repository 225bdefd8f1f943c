"""Runs a query on one PostgreSQL table, on a connection that has only its owner's rights.

The owner's functions run while the query is planned, and at no other time. These steps are
therefore sent one by one, in a read-only transaction that is rolled back:

1. The query is only parsed, which locks the table and runs no function. It names the table's row
   type, so it fails if anything else has taken the table's name.
2. A superuser's connection outside the snapshot checks that the table still has the same owner.
3. The query is planned as a cursor. An error counts as damage only if it does not come from a
   function.
4. All settings are reset, because a function may have changed how values are printed, and the rows
   are fetched.
"""

import math
import select
from collections.abc import Callable
from dataclasses import dataclass

import psycopg
from psycopg.pq.abc import PGresult

from primacy.clock import SystemClock
from primacy.engines.postgresql.connection import BlockingConnection
from primacy.engines.postgresql.text import encoded
from primacy.errors import Corrupt
from primacy.verification.model import TableGone, TableName, Withheld
from primacy.verification.postgresql.session import BEGIN, translated

PLAN_WITHIN_S = 10.0
"""The limit for planning. It is enforced here, as a function can catch the server's timeout."""
IS_EXPECTED_TABLE = "true OR array_eq(ARRAY[t.*], $1)"
"""An output that cannot be parsed if the name of `t` has passed to another table or a view.

$1 is declared as an array of the expected table's rows. Its value, NULL, is never used.
"""

_NO_SUCH_TABLE = ("42883", "42P01", "3F000")
"""No function fits the row type, or the table or its schema is missing."""
_FAILURES_OF_READING = ("XX", "58", "22")
"""The classes of internal, system and data errors."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TableQuery:
    table: TableName
    oid: int
    text: str
    """It contains `IS_EXPECTED_TABLE`."""
    array_type: int
    """The OID of the type of an array of the table's rows."""
    snapshot: str
    """An exported snapshot, or an empty string."""


def run(
    connection: BlockingConnection, query: TableQuery, has_same_owner: Callable[[], bool]
) -> list[tuple[str, ...]]:
    """Return the rows as text. After any error, the connection must be closed."""
    server = connection.pgconn
    snapshot = query.snapshot and f"; SET TRANSACTION SNAPSHOT '{query.snapshot}'"
    declare = encoded(f"DECLARE lines NO SCROLL CURSOR FOR {query.text}")
    is_parsed = is_planned = False
    try:
        _checked(server.exec_(f"RESET ALL; {BEGIN}{snapshot}".encode()))
        _checked(server.prepare(b"", declare, [query.array_type]))
        is_parsed = True
        if not has_same_owner():  # The lock of the parser now prevents a change.
            raise Withheld("its owner has changed", hint="Try again.")
        server.send_query_prepared(b"", [None])
        _results(connection, PLAN_WITHIN_S)
        is_planned = True
        server.send_query(b"RESET ALL; FETCH ALL lines; ROLLBACK")
        result = _results(connection, math.inf)[1]
    except psycopg.Error as error:
        is_replaced = error.sqlstate in _NO_SUCH_TABLE or error.diag.source_file == "lsyscache.c"
        if is_replaced and not is_parsed:
            raise TableGone(query.table) from error
        failure = translated(error)
        is_about_rows = is_planned and (error.sqlstate or "").startswith(_FAILURES_OF_READING)
        if isinstance(failure, Corrupt) or is_about_rows:
            raise failure from error
        raise Withheld(f"with its owner's rights: {failure.what}", hint=failure.hint) from error
    return [
        tuple(bytes(result.get_value(row, at) or b"").decode() for at in range(result.nfields))
        for row in range(result.ntuples)
    ]


def _results(connection: BlockingConnection, within_s: float) -> list[PGresult]:
    server, clock = connection.pgconn, SystemClock()
    deadline_s = clock.now_s() + within_s
    poller = select.poll()
    poller.register(server.socket, select.POLLIN)
    results: list[PGresult] = []
    while True:
        while server.is_busy():
            if (left_s := deadline_s - clock.now_s()) <= 0:
                what = f"a query of it was not planned within {within_s:.0f} s"
                raise Withheld(what, hint="Check the functions in its indexes and statistics.")
            poller.poll(1000 * min(left_s, PLAN_WITHIN_S))
            server.consume_input()
        if (result := server.get_result()) is None:
            return results
        results.append(_checked(result))


def _checked(result: PGresult) -> PGresult:
    if result.status == psycopg.pq.ExecStatus.FATAL_ERROR:
        raise psycopg.errors.error_from_result(result)
    return result
