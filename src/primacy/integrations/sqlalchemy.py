"""The SQLAlchemy dialect for `sqlite+primacy://` and `primacy://` URLs, blocking and asyncio.

It keeps the name `sqlite`, so `sqlite_*` options, type variants and Alembic's batch mode apply
unchanged. The driver reconnects by itself, so pooled connections stay valid after a failover.
"""

import functools
import inspect
import sys
from collections import deque
from collections.abc import Callable
from typing import Any, cast

from sqlalchemy import URL, event, pool, util
from sqlalchemy.dialects.sqlite.base import SQLiteCompiler, SQLiteDialect, SQLiteExecutionContext
from sqlalchemy.dialects.sqlite.pysqlite import SQLiteDialect_pysqlite
from sqlalchemy.engine import AdaptedConnection, Connection
from sqlalchemy.exc import PendingRollbackError
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only

from primacy import driver
from primacy.driver.aio import AsyncConnection, AsyncCursor, connect_async
from primacy.driver.connection import ConnectionAsSqlite3
from primacy.driver.dump import OWN_PREFIX
from primacy.driver.exceptions import NOT_APPLIED, ConnectionClosed, TemporaryObjectLost
from primacy.driver.retry import TIMEOUT_S, Attempts, claim, claim_async, unless_aborted


class _Compiler(SQLiteCompiler):
    """Makes `floor` return an integer, as the function does that `sqlite://` registers."""

    def visit_floor_func(self, function: Any, **options: Any) -> str:
        return f"CAST(floor{self.function_argspec(function, **options)} AS INTEGER)"

    def visit_floordiv_binary(self, binary: Any, operator: Any, **options: Any) -> str:
        text: str = super().visit_floordiv_binary(binary, operator, **options)
        return f"CAST({text} AS INTEGER)" if text.startswith("FLOOR(") else text


class PrimacyDialect(SQLiteDialect):
    """As with `sqlite://`, foreign keys are off unless the URL says `foreign_keys=on`."""

    driver = "blocking"
    default_paramstyle = "qmark"
    supports_statement_cache = True
    returns_native_bytes = True
    colspecs = SQLiteDialect_pysqlite.colspecs
    statement_compiler = _Compiler

    @classmethod
    def import_dbapi(cls) -> Any:
        return driver

    @classmethod
    def get_async_dialect_cls(cls, url: URL) -> Any:
        return AsyncPrimacyDialect

    def _get_server_version_info(self, connection: Connection) -> tuple[int, ...]:
        version = connection.exec_driver_sql("SELECT sqlite_version()").scalar_one()
        return tuple(map(int, version.split(".")))

    def create_connect_args(self, url: URL) -> Any:
        address = URL.create("primacy", host=url.host, port=url.port, database=url.database)
        options = {name: ",".join(values) for name, values in url.normalized_query.items()}
        login = {"user": url.username or "", "password": url.password or ""}
        util.coerce_kw_type(options, "detect_types", int)
        return [str(address)], login | options

    def connect(
        self, *args: Any, foreign_keys: Any = False, time_limit_s: Any = 0, **options: Any
    ) -> Any:
        pragma = f"PRAGMA foreign_keys = {util.asbool(foreign_keys):d}"
        connection = self._open(*args, **options)
        connection.execute(pragma)
        if time_limit_s:
            connection.execute(f"PRAGMA time_limit_s = {int(time_limit_s)}")
        return connection

    def _open(self, url: str, **options: Any) -> Any:
        return driver.connect(url, **{"factory": ConnectionAsSqlite3, **options})

    def on_connect(self) -> Callable[[Any], None]:
        """Let the pool's connections share their record of writes whose response was lost.

        A read on any of them then waits until the outcome of such a write is certain.
        """

        def join_pool(dbapi_connection: Any) -> None:
            connection = self.get_driver_connection(dbapi_connection)
            connection._sql_session.core.abandoned.join_pool()  # noqa: SLF001 - our driver.

        return join_pool

    def is_disconnect(self, e: Any, connection: Any, cursor: Any) -> bool:
        return isinstance(e, ConnectionClosed | TemporaryObjectLost)

    def get_isolation_level_values(self, dbapi_connection: Any) -> Any:
        # As on a file without a shared cache, READ UNCOMMITTED is serializable too.
        return ["READ UNCOMMITTED", "SERIALIZABLE", "AUTOCOMMIT"]

    def get_isolation_level(self, dbapi_connection: Any) -> Any:
        return "SERIALIZABLE"

    def set_isolation_level(self, dbapi_connection: Any, level: str) -> None:
        connection = self.get_driver_connection(dbapi_connection)
        # The other levels use the driver's default, in which a write begins a transaction.
        connection.autocommit = level == "AUTOCOMMIT" or driver.LEGACY_TRANSACTION_CONTROL

    def detect_autocommit_setting(self, dbapi_conn: Any) -> bool:
        return self.get_driver_connection(dbapi_conn).autocommit is True

    def do_rollback(self, dbapi_connection: Any) -> None:
        dbapi_connection.rollback()
        if dbapi_connection.in_transaction:  # Begun by SQL in autocommit mode.
            dbapi_connection.execute("ROLLBACK")

    def do_commit(self, dbapi_connection: Any) -> None:
        try:
            dbapi_connection.commit()
            if dbapi_connection.in_transaction:
                dbapi_connection.execute("COMMIT")
        except driver.DatabaseError:
            dbapi_connection.rollback()  # SQLAlchemy assumes that the transaction is over.
            raise

    def do_savepoint(self, connection: Connection, name: str) -> None:
        raw = connection.connection
        if not raw.in_transaction:  # Otherwise its RELEASE would commit.
            connection.exec_driver_sql("BEGIN")
        super().do_savepoint(connection, name)

    def get_table_names(self, connection: Connection, *args: Any, **kwargs: Any) -> list[str]:
        names = super().get_table_names(connection, *args, **kwargs)
        return [name for name in names if not name.startswith(OWN_PREFIX)]


@event.listens_for(Session, "after_rollback")
def _report_lost_flush(session: Session) -> None:
    """Make `with session.begin()` raise after a flush whose error the application has caught.

    SQLAlchemy would close the inactive transaction silently. If the cluster caused the error, the
    transaction passes for active instead, so the block tries to commit it, which raises.
    """
    cause = getattr(sys.exception(), "orig", None)
    # `NOT_APPLIED` is the hint of the errors that a SQLite file would have given too.
    if isinstance(cause, driver.Error) and cause.hint != NOT_APPLIED:
        transaction: Any = session.get_nested_transaction() or session.get_transaction()
        transaction._transaction_is_active = lambda: not transaction._transaction_is_closed()  # noqa: SLF001 - there is no public hook.


class _StreamingCursor:
    """Gives an asyncio cursor the blocking interface, inside SQLAlchemy's greenlet."""

    def __init__(self, cursor: AsyncCursor) -> None:
        self._cursor = cursor

    def __getattr__(self, name: str) -> Any:
        return _blocking(getattr(self._cursor, name))

    async def _async_soft_close(self) -> None:
        """SQLAlchemy calls this after buffering a result. The server has nothing left to free."""


class _BufferedCursor(_StreamingCursor):
    """Fetches all rows at once, because they are read outside the greenlet."""

    def __init__(self, cursor: AsyncCursor) -> None:
        super().__init__(cursor)
        self._rows: deque[Any] = deque()

    def execute(self, sql: str, parameters: Any = ()) -> _BufferedCursor:
        await_only(self._cursor.execute(sql, parameters))
        self._rows = deque(await_only(self._cursor.fetchall()))
        return self

    def fetchone(self) -> Any:
        return self._rows.popleft() if self._rows else None

    def fetchmany(self, size: int = 1) -> list[Any]:
        return [self._rows.popleft() for _ in range(min(size, len(self._rows)))]

    def fetchall(self) -> list[Any]:
        return self.fetchmany(len(self._rows))

    def close(self) -> None:
        self._rows.clear()


class AsyncAdapter(AdaptedConnection):
    """Gives an asyncio connection the blocking interface, inside SQLAlchemy's greenlet."""

    def __init__(self, connection: AsyncConnection) -> None:
        self._connection = cast(Any, connection)

    def __getattr__(self, name: str) -> Any:
        return _blocking(getattr(self._connection, name))

    def __setattr__(self, name: str, value: Any) -> None:
        """Handlers of the `connect` event set these on what they take for a sqlite3 connection."""
        if name in ("autocommit", "isolation_level", "row_factory", "text_factory"):
            setattr(self._connection, name, value)
        else:
            super().__setattr__(name, value)

    def cursor(self, *, server_side: bool = False, **options: Any) -> Any:
        kind = _StreamingCursor if server_side else _BufferedCursor
        return kind(self.driver_connection.cursor(**options))

    def execute(self, sql: str, parameters: Any = ()) -> Any:
        return self.cursor().execute(sql, parameters)


class _AdapterAsAiosqlite(AsyncAdapter):
    """For hooks that recognize SQLite by the module of a connection's class."""

    __module__ = "sqlalchemy.dialects.sqlite.aiosqlite"


def _blocking(attribute: Any) -> Any:
    """Wrap a coroutine function so that calling it waits for the result. Return others as is."""
    if not inspect.iscoroutinefunction(attribute):
        return attribute
    return lambda *args, **kwargs: await_only(attribute(*args, **kwargs))


class _AsyncContext(SQLiteExecutionContext):
    def create_server_side_cursor(self) -> Any:
        return self._dbapi_connection.cursor(server_side=True)


class AsyncPrimacyDialect(PrimacyDialect):
    """Chosen by `create_async_engine`, or by the scheme `primacy+asyncio`."""

    driver = "asyncio"
    is_async = True
    supports_statement_cache = True
    supports_server_side_cursors = True
    execution_ctx_cls = _AsyncContext
    poolclass = pool.AsyncAdaptedQueuePool

    def _open(self, url: str, **options: Any) -> Any:
        return _AdapterAsAiosqlite(await_only(connect_async(url, **options)))

    def get_driver_connection(self, connection: Any) -> Any:
        return connection.driver_connection


def transactional(
    source: Any, *, timeout_s: float = TIMEOUT_S
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Like `primacy.driver.transactional`, for an engine or session factory, blocking or asyncio.

    The function receives a new connection or session as its first argument. It should return plain
    values, not ORM objects.
    """

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        # The receipt identifies the transaction across all attempts. `claim` records it, and
        # returns True if an earlier attempt has committed, whose result is then returned. `unit` is
        # the connection or the session that the function receives.
        def attempt(attempts: Attempts, args: Any, kwargs: Any) -> Any:
            with source.begin() as unit:
                connection = unit if isinstance(unit, Connection) else unit.connection()
                if not claim(driver_connection := _begin(connection), attempts.receipt):
                    with unless_aborted(driver_connection):
                        attempts.result = function(unit, *args, **kwargs)
                    _check_active(unit)
            return attempts.result

        async def attempt_async(attempts: Attempts, args: Any, kwargs: Any) -> Any:
            async with source.begin() as unit:
                connection = await unit.connection() if hasattr(unit, "sync_session") else unit
                driver_connection = await connection.run_sync(_begin)
                if not await claim_async(driver_connection, attempts.receipt):
                    with unless_aborted(driver_connection):
                        attempts.result = await function(unit, *args, **kwargs)
                    _check_active(unit)
            return attempts.result

        def run(*args: Any, **kwargs: Any) -> Any:
            attempts = Attempts(timeout_s)
            return attempts.run(lambda: attempt(attempts, args, kwargs))

        async def run_async(*args: Any, **kwargs: Any) -> Any:
            attempts = Attempts(timeout_s)
            return await attempts.run_async(lambda: attempt_async(attempts, args, kwargs))

        wrapper: Any = run_async if inspect.iscoroutinefunction(function) else run
        signature = inspect.signature(function)
        functools.update_wrapper(wrapper, function)
        wrapper.__signature__ = signature.replace(parameters=[*signature.parameters.values()][1:])
        return cast(Callable[..., Any], wrapper)

    return decorate


def _check_active(session: Any) -> None:
    """Raise if a failed flush has rolled back the session, which would then commit nothing."""
    if not getattr(session, "is_active", True):
        raise PendingRollbackError(
            "The transaction was rolled back because a flush failed, and that error was caught."
            " To continue after an error, put the failing code in begin_nested()."
        )


def _begin(connection: Connection) -> Any:
    """Begin a transaction unless one is open, and return the driver's connection."""
    if not connection.connection.in_transaction:
        connection.exec_driver_sql("BEGIN")
    return connection.connection.driver_connection
