"""The connection on which a MariaDB or MySQL copy is read for a comparison.

It fixes the settings on which results depend, and turns errors into `Corrupt` for damaged tables
and `Unavailable` for all else.

It has all privileges, so it must never open a user's view, which could run that user's functions.
`holding`, `holding_all` and `freezing` therefore lock a name while it is used, so that no view can
take a table's place. The last two use a second connection, the *freezer*.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property
from typing import Any

import pymysql
import pymysql.cursors

from primacy.engines.mariadb.base_tables import frozen_name, held_table, lock_names
from primacy.errors import Corrupt, Unavailable
from primacy.sqlwire.column_literals import Probe
from primacy.sqlwire.quoting import backquoted
from primacy.verification.model import TableGone, TableName

Connect = Callable[[], "pymysql.connections.Connection[Any]"]
"""Connects with all privileges."""

LOCK_WAIT_S = 1
TABLES_AT_ONCE = 50
"""A query can name at most 61 tables."""

_SETTINGS = (
    "SET NAMES utf8mb4, SESSION time_zone = '+00:00', sql_mode = '', autocommit = 1,"
    f" lock_wait_timeout = {LOCK_WAIT_S}, innodb_lock_wait_timeout = {LOCK_WAIT_S},"
    f" sql_select_limit = {2**64 - 1}, sql_big_selects = 1, wait_timeout = 600"
)
_DAMAGE = frozenset({1033, 1034, 1194, 1195, 1696, 1712, 1812, 1877, 1932})
"""A table's files are corrupt or missing."""
_DAMAGE_IN_ENGINE = re.compile(r"server error 1030: \D*(180|194)\b")
"""MariaDB passes on InnoDB's own numbers for a corrupt index and a missing tablespace."""


class Session:
    """Connects on first use.

    A lost connection is not reopened until `close`, because its snapshot is lost with it.
    """

    def __init__(self, connect: Connect) -> None:
        self._connect = connect
        self._connection: pymysql.connections.Connection[Any] | None = None
        self._freezer: Session | None = None
        self._columns: dict[str, list[str]] = {}

    def rows(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        """Run one statement. `%s` is substituted only if there are values."""
        return self._run(statement, values)[1]

    def named_rows(self, statement: str, *values: object) -> list[dict[str, Any]]:
        """Like `rows`, with the columns' names in upper case."""
        names, rows = self._run(statement, values)
        return [dict(zip(names, row, strict=True)) for row in rows]

    def value(self, statement: str, *values: object) -> Any:
        return self.rows(statement, *values)[0][0]

    @property
    def is_mariadb(self) -> bool:
        if self._connection is None:
            self.rows("DO 0")
        return "MariaDB" in vars(self._connection)["server_version"]

    @cached_property
    def ignores_case(self) -> bool:
        """Whether the server stores the names of tables in lower case."""
        return bool(self.value("SELECT @@lower_case_table_names") == 1)

    def columns_of(self, source: str) -> list[str]:
        """Return the names of a system view's columns, in upper case."""
        if source not in self._columns:
            self._columns[source], _ = self._run(f"SELECT * FROM {source} WHERE FALSE", ())
        return self._columns[source]

    def base_tables(self, schema: str, names: Sequence[str]) -> list[str]:
        """Return those of `names` that exist and are not views."""
        rows = self.rows(
            "SELECT TABLE_NAME FROM information_schema.TABLES"
            " WHERE TABLE_SCHEMA = %s AND TABLE_NAME IN %s AND TABLE_TYPE <> 'VIEW'",
            schema,
            tuple(names),
        )
        return [name for name in names if (name,) in rows]

    @contextmanager
    def holding_all(self, schema: str, names: Sequence[str]) -> Iterator[Session]:
        """Keep DDL away from tables, and yield a session that holds them, outside any snapshot.

        Raises `TableGone` if one is missing or is a view.
        """
        holder = self._freezer = self._freezer or Session(self._connect)
        full_names = [qualified(TableName("", schema, name)) for name in names]
        holder.rows("START TRANSACTION READ ONLY")
        try:
            with holder._connected() as connection:  # noqa: SLF001 - of this class.
                do_all_exist = all(
                    lock_names(connection, *full_names[start : start + TABLES_AT_ONCE])
                    for start in range(0, len(names), TABLES_AT_ONCE)
                )
            if not do_all_exist or len(holder.base_tables(schema, names)) < len(names):
                raise TableGone(f"among some of {schema}")
            yield holder
        finally:
            holder.rows("ROLLBACK")

    @contextmanager
    def holding(self, table: TableName) -> Iterator[None]:
        """Keep DDL off a table, as every statement on it requires.

        Raises `TableGone` if the name is a view's.
        """
        with self._connected() as connection, held_table(connection, qualified(table)) as is_table:
            if not is_table:
                raise TableGone(table)
            yield

    @contextmanager
    def freezing(self, table: TableName) -> Iterator[None]:
        """On MariaDB, keep a definition as it is. The freezer does so, to spare the snapshot."""
        freezer = self._freezer = self._freezer or Session(self._connect)
        with freezer._connected() as connection, frozen_name(connection, qualified(table)):  # noqa: SLF001 - of this class.
            yield

    def probed(self, table: TableName, probe: Probe) -> list[tuple[Any, ...]]:
        """Read a column's literals through the temporary table that `probe` creates and fills.

        It uses another connection, since a snapshot is read-only. A missing table gives no rows.
        """
        with closing(Session(self._connect)) as prober, suppress(TableGone):
            prober.rows("SET SESSION sql_log_bin = 0, autocommit = 0")
            prober.rows("START TRANSACTION")
            with prober.holding(table):
                # Run the three statements in turn. Only the last has rows.
                return [prober.rows(each) for each in (probe.create, probe.fill, probe.read)][-1]
        return []

    def close(self) -> None:
        if self._freezer is not None:
            self._freezer.close()
        self._columns.clear()  # The server may be upgraded.
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(pymysql.MySQLError, OSError):
                connection.close()

    def _run(
        self, statement: str, values: tuple[object, ...]
    ) -> tuple[list[str], list[tuple[Any, ...]]]:
        """Run one statement, and return the names of its columns in upper case, and its rows."""
        with self._connected() as connection, connection.cursor(pymysql.cursors.Cursor) as cursor:
            cursor.execute(statement, values or None)
            names = [column[0].upper() for column in cursor.description or ()]
            return names, list(cursor.fetchall())

    @contextmanager
    def _connected(self) -> Iterator[pymysql.connections.Connection[Any]]:
        try:
            if self._connection is None:
                with ExitStack() as on_failure:
                    self._connection = self._connect()
                    on_failure.callback(self.close)  # Without its settings, it would hash wrongly.
                    self.rows(_SETTINGS)
                    self.rows("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")
                    on_failure.pop_all()
            yield self._connection
        except (pymysql.MySQLError, OSError, UnicodeError) as error:
            what = f"server error {': '.join(map(str, error.args))}"
            if (error.args and error.args[0] in _DAMAGE) or _DAMAGE_IN_ENGINE.match(what):
                raise Corrupt(what, hint="See `primacy status`.") from error
            raise Unavailable(what, hint="Try again.") from error


def qualified(table: TableName) -> str:
    return f"{backquoted(table.schema)}.{backquoted(table.name)}"
