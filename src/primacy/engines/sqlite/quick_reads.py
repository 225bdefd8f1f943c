"""Answers short queries in the calling thread, within a budget of time and size.

The server uses it on its event loop, and the driver for local reads. A query that exceeds the
budget, fails, or depends on connection state gets no result here. The caller then runs it the
ordinary way, which also reports any error.

Each SQL text is inspected once, to learn its columns and that it is a single read-only statement.
While it runs, a progress handler enforces the time limit. An authorizer rejects the tables and
functions whose results could be wrong here, or whose time cannot be limited.
"""

import time
from contextlib import closing
from itertools import islice

import apsw
import msgspec

from primacy.errors import Rejected
from primacy.sqlwire.keywords import REMEMBERED_CHARS_MAX, first_word, is_blank, is_query
from primacy.sqlwire.protocol import PAGE_ROWS_MAX, Parameters, Row
from primacy.sqlwire.shards import FENCE_TABLE

QUERIES_MAX = 1000
STEPS_PER_CHECK = 500
SKIPS_AFTER_A_MISS = 50
"""A query that exceeded the budget is not tried again for this many executions."""

_POSITION = "SELECT epoch, place FROM _primacy_position"
_EXCLUDED_TABLES = ("_primacy_", "pragma_", "dbstat")
_EXCLUDED_FUNCTIONS = frozenset(
    {"changes", "total_changes", "last_insert_rowid", "format", "printf"}
)
"""The first three depend on the client's connection.

The last two may return NULL instead of failing when they reach the length limit.
"""


class Query(msgspec.Struct, gc=False):
    """What is known about one SQL text."""

    columns: list[str] = []
    types: list[str | None] = []
    rows_max: int = 0
    """A result must have fewer rows than this. It is 0 until the query has been inspected."""
    skips: int = 0
    """The number of executions to leave to the caller before the query is tried here again."""


class QuickReader:
    """Takes over a read-only connection. It holds no snapshot between calls."""

    def __init__(
        self, connection: apsw.Connection, *, budget_s: float, value_bytes_max: int, values_max: int
    ) -> None:
        """`value_bytes_max` limits one value's size, and `values_max` their number in a result."""
        self.query = Query()
        """The query of the latest result."""
        self._connection = connection
        self._cursor = connection.cursor()
        self._budget_s = budget_s
        self._values_max = values_max
        self._queries: dict[str, Query] = {}
        # When the running query's budget ends, or 0 until `_is_overdue` has started it.
        self._until_s = 0.0
        # The authorizer sets `_was_prepared`, because SQLite calls it only while it prepares.
        self._was_prepared = self._is_reading_position = False
        with closing(apsw.Connection(":memory:")) as plain:  # Added functions have no time bound.
            listing = "SELECT name, builtin FROM pragma_function_list"
            added = set(connection.execute(listing)) - set(plain.execute(listing))
            standard = {name for name, _ in plain.execute(listing)}
        # Whether the connection has a function of its own under one of SQLite's names.
        self.replaces_builtins = any(name in standard for name, _ in added)
        self._excluded_functions = _EXCLUDED_FUNCTIONS | {name for name, _ in added}
        connection.limit(apsw.SQLITE_LIMIT_LENGTH, value_bytes_max)  # Also bounds each function.
        connection.set_busy_timeout(0)
        connection.set_progress_handler(self._is_overdue, STEPS_PER_CHECK)
        self._rules = connection.authorizer
        connection.authorizer = self._authorize

    def close(self) -> None:
        self._connection.close(force=True)

    def position(self) -> tuple[int, int]:
        """The epoch and index of the last record in the file, or zeros if they cannot be read."""
        self._is_reading_position, self._until_s = True, 0.0
        try:
            epoch, index = self._connection.execute(_POSITION).get
        except apsw.Error, TypeError:
            return 0, 0
        finally:
            self._is_reading_position = False
        return epoch, index

    def rows(self, sql: str, parameters: Parameters | Row) -> list[Row] | None:
        """All rows of a query, or None if it has to run the ordinary way.

        After a failure or too large a result, the query is skipped `SKIPS_AFTER_A_MISS` times.
        """
        query = self._queries.get(sql) or self._new_query(sql)
        if query.skips:
            query.skips -= 1
            return None
        self._until_s = 0.0
        self._was_prepared = False
        try:
            if query.rows_max or self._inspect(query, sql, parameters):
                rows = list(islice(self._cursor.execute(sql, parameters), query.rows_max))
                # SQLite prepares a statement again after a schema change, which may rename columns.
                if len(rows) < query.rows_max and (
                    not self._was_prepared or self._inspect(query, sql, parameters)
                ):
                    self.query = query
                    return rows
        except apsw.Error, KeyError, TypeError, ValueError, OverflowError, Rejected:
            pass
        self._cursor.close(force=True)
        self._cursor = self._connection.cursor()
        query.rows_max = 0
        query.skips = SKIPS_AFTER_A_MISS
        return None

    def _new_query(self, sql: str) -> Query:
        if len(sql) > 4 * REMEMBERED_CHARS_MAX or not is_query(sql) or first_word(sql) == "EXPLAIN":
            # This entry is not kept, so such a text is skipped every time.
            return Query(skips=1)
        if len(self._queries) >= QUERIES_MAX:
            self._queries.clear()
        query = self._queries[sql] = Query()
        return query

    def _inspect(self, query: Query, sql: str, parameters: Parameters | Row) -> bool:
        """Learn the columns without running the query. Returns whether it may run here."""
        is_new = not query.rows_max
        query.rows_max = 0
        if not self._rules and self._connection.table_exists("main", FENCE_TABLE):
            return False  # Only the server's authorizer knows what a shard must refuse.

        def record_columns(cursor: apsw.Cursor, text: str, _bindings: object) -> bool:
            columns = cursor.get_description()
            if columns and cursor.is_readonly and is_blank(sql[len(text) :]):
                query.columns = [name for name, _ in columns]
                query.types = [declared for _, declared in columns]
                query.rows_max = min(PAGE_ROWS_MAX, self._values_max // len(columns))
            return False

        cursor = self._connection.cursor()
        # The tracer sees the prepared statement, and stops it from running by returning False.
        cursor.exec_trace = record_columns
        try:
            cursor.execute(sql, parameters)
        except apsw.ExecTraceAbort:
            pass
        finally:
            cursor.close(force=True)
        if is_new and query.rows_max:
            # Counting a whole table is a single step, which the budget could not interrupt.
            program = self._connection.execute(sql, parameters, explain=1, can_cache=False)
            return "Count" not in [opcode for _address, opcode, *_ in program]
        return query.rows_max > 0

    def _is_overdue(self) -> bool:
        """The progress handler. Its first call starts the budget, so tiny queries read no clock."""
        now_s = time.perf_counter()
        self._until_s = self._until_s or now_s + self._budget_s
        return now_s > self._until_s

    def _authorize(
        self, code: int, first: str | None, second: str | None, *rest: str | None
    ) -> int:
        """Deny excluded tables and functions, and reads that the original authorizer denies.

        For a read, `first` is the table. For a function call, `second` is the function. `rest` has
        the database, and the trigger or view.
        """
        if self._is_reading_position:
            return apsw.SQLITE_OK
        self._was_prepared = True
        reads = code in (apsw.SQLITE_SELECT, apsw.SQLITE_READ)
        # The connection's own authorizer returns 0, which is SQLITE_OK, if it has no objection.
        if reads and self._rules and self._rules(code, first, second, rest[0], rest[1]):
            return apsw.SQLITE_DENY
        is_excluded = (code == apsw.SQLITE_FUNCTION and second in self._excluded_functions) or (
            code == apsw.SQLITE_READ and (first or "").lower().startswith(_EXCLUDED_TABLES)
        )
        return apsw.SQLITE_DENY if is_excluded else apsw.SQLITE_OK
