"""Persistent server connections, each with its own thread.

PyMySQL blocks, so a `Session` runs statements in a thread and waits no longer than the caller's
deadline. After a missed deadline the connection is closed, which wakes the thread. With
`keeps_waiting` the connection is kept instead, and further calls are refused until the statement
ends, so that blocked commits do not pile up.
"""

import asyncio
import queue
import select
import socket
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, cast

import pymysql
import pymysql.cursors

from primacy.engines.mariadb.accounts import ADMIN, MAINTENANCE, Login, is_own_account
from primacy.engines.mariadb.errors import translated
from primacy.engines.mariadb.server_text import accept_any_text
from primacy.errors import PrimacyError, Unavailable
from primacy.model import Address
from primacy.net.keepalive import (
    PATIENT_SILENT_S,
    keepalive_within,
    set_keepalive,
)
from primacy.net.names import create_connection
from primacy.net.tls import Tls

Row = Mapping[str, object]
if TYPE_CHECKING:  # Generic in the stubs only.
    type Connection = pymysql.connections.Connection[pymysql.cursors.DictCursor]
else:
    Connection = pymysql.connections.Connection
# A query is any function that uses the connection. It may run several statements.
type Query[T] = Callable[[Connection], T]

LOCK_WAIT_S = 86400
"""A statement waits for a lock until its caller's deadline, so that it is seen to be waiting."""
_UNLIMITED = 2**64 - 1
_SESSION = (
    f"sql_mode = 'STRICT_TRANS_TABLES', sql_select_limit = {_UNLIMITED}, sql_big_selects = 1,"
    " autocommit = 1,"  # MySQL's greeting says that it is on even if the global default is off.
    " sql_safe_updates = 0, completion_type = 'NO_CHAIN', wait_timeout = 31536000,"
    f" lock_wait_timeout = {LOCK_WAIT_S}, innodb_lock_wait_timeout = 50"
)
"""The session variables that primacy's own connections set, whatever the global ones are."""
_MARIADB_SESSION = (
    f"max_statement_time = 0, max_session_mem_used = {_UNLIMITED // 2}, query_cache_type = OFF"
)
_MYSQL_SESSION = "max_execution_time = 0"


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """The address, credentials and timeouts of a connection."""

    login: Login
    where: Path | Address
    """The path of a Unix socket, or a TCP address."""
    connect_s: float
    read_s: float
    tls: Tls | None = None


def open_socket(target: Target) -> socket.socket:
    """Connect within `connect_s`. PyMySQL's own code leaks the socket if it is refused."""
    where = target.where
    try:
        with ExitStack() as on_failure:
            if isinstance(where, Path):
                sock = on_failure.enter_context(socket.socket(socket.AF_UNIX))
                sock.settimeout(target.connect_s)
                sock.connect(str(where))
            else:
                sock = create_connection(where.host, where.port, target.connect_s)
                on_failure.enter_context(sock)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                set_keepalive(sock, keepalive_within(PATIENT_SILENT_S, limits_sending=True))
            on_failure.pop_all()
    except OSError as error:
        raise Unavailable(
            f"no server answers at {where}: {error.strerror or error}", hint="Try again."
        ) from error
    return sock


def connect(target: Target, opened: socket.socket) -> Connection:
    """Log in, blocking. The read timeout covers the handshake, in case the server is frozen."""
    connection = pymysql.connect(
        user=target.login.user,
        password=target.login.password,
        autocommit=True,
        charset="utf8mb4",
        connect_timeout=target.connect_s,
        read_timeout=target.read_s,
        write_timeout=target.read_s,
        cursorclass=pymysql.cursors.DictCursor,
        host=target.where.host if isinstance(target.where, Address) else None,
        ssl=target.tls.context(is_server=False) if target.tls else None,
        ssl_disabled=target.tls is None,  # An unused TLS context costs 28 ms, the rest 0.4 ms.
        defer_connect=True,
    )
    # MySQL logs in differently on a Unix socket, which PyMySQL cannot tell that this is.
    vars(connection)["_secure"] = isinstance(target.where, Path)
    connection.connect(opened)
    accept_any_text(connection)
    # TLS takes the descriptor over from the plain socket. If that still has it, TLS is not in use.
    if target.tls is not None and opened.fileno() >= 0:
        connection.close()
        raise Unavailable(f"{target.where} does not offer TLS", hint="Restart that database.")
    if is_own_account(target.login.user):
        try:
            _ignore_global_defaults(connection, target.login.user)
        except BaseException:
            with suppress(pymysql.MySQLError):
                connection.close()
            raise
    return connection


def is_mariadb(connection: Connection) -> bool:
    return "MariaDB" in vars(connection)["server_version"]


def _ignore_global_defaults(connection: Connection, user: str) -> None:
    """Override the session variables with which `SET GLOBAL` could break the agent's statements."""
    engine_variables = _MARIADB_SESSION if is_mariadb(connection) else _MYSQL_SESSION
    rows(connection, f"SET SESSION {_SESSION}, {engine_variables}")
    rows(connection, "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ WRITE")
    # The rest concerns only the two privileged accounts, and not those for replication.
    if user not in (ADMIN, MAINTENANCE):
        return
    if not is_mariadb(connection):  # With an active role, a REVOKE would reach this session.
        rows(connection, "SET ROLE NONE")
    else:  # Unlike MySQL, MariaDB would log the password in CHANGE MASTER.
        rows(connection, "SET SESSION sql_log_off = 1, SESSION slow_query_log = 0")
    # This statement only tests for the PROCESS privilege, and fails without it. The process list
    # would give no error, but silently leave out the replicas.
    rows(connection, "SHOW ENGINE CSV STATUS")


def rows(connection: Connection, sql: str, *arguments: object) -> list[Row]:
    """Run one statement. `%s` is substituted only if there are arguments."""
    with connection.cursor() as cursor:
        cursor.execute(sql, arguments or None)
        return cast(list[Row], list(cursor.fetchall()))  # The stubs do not know DictCursor's rows.


def changed_count(connection: Connection, sql: str) -> int:
    """Run one statement and return the number of rows that it changed."""
    with connection.cursor() as cursor:
        return cursor.execute(sql)


def value(connection: Connection, sql: str, *arguments: object) -> object:
    """Return the first column of the first row, or None if there is no row."""
    result = rows(connection, sql, *arguments)
    return next(iter(result[0].values())) if result else None


def integer(connection: Connection, sql: str, *arguments: object) -> int:
    """Like `value`, but return an integer. NULL and an empty result count as 0."""
    result = value(connection, sql, *arguments)
    return 0 if result is None else int(str(result))


class Session:
    """A persistent connection dedicated to one purpose. Use it from one event loop."""

    def __init__(self, purpose: str, target: Target, *, keeps_waiting: bool = False) -> None:
        self._purpose = purpose
        self._target = target
        self._keeps_waiting = keeps_waiting
        self._worker: _Worker | None = None
        self.left_behind_count = 0
        """Threads that were still blocked when their caller's deadline passed."""

    @property
    def is_busy(self) -> bool:
        """Whether a statement from an earlier call is still running."""
        return self._worker is not None and self._worker.is_busy

    async def run[T](self, query: Query[T], *, within_s: float) -> T:
        """Call `query` with the connection, in the session's thread.

        Raises `Unavailable` on a timeout. The statement may still have taken effect, so the caller
        must check.
        """
        return await self.end(self.begin(query), within_s=within_s)

    def begin[T](self, query: Query[T]) -> asyncio.Future[T]:
        """Start `query` without waiting for it. The returned future must be passed to `end`."""
        if self._keeps_waiting and self.is_busy:
            raise Unavailable(
                f"the {self._purpose} connection still waits for its last answer",
                hint="A commit waits for an acknowledgement, or the server hangs.",
            )
        worker = self._worker
        if worker is None or worker.is_busy:
            self.reset()
            worker = self._worker = _Worker(self._purpose, self._target)
        return worker.ask(query, asyncio.get_running_loop())

    async def end[T](self, answer: asyncio.Future[T], *, within_s: float) -> T:
        """Wait for the result of `begin`. Raises `Unavailable` on a timeout."""
        try:
            async with asyncio.timeout(within_s):
                return await answer
        except TimeoutError as error:
            if not self._keeps_waiting:
                self.reset()
            raise Unavailable(
                f"the server did not answer within {within_s:.1f} s",
                hint="The server is hung or overloaded.",
            ) from error
        except asyncio.CancelledError:
            if not self._keeps_waiting:
                self.reset()
            raise

    def reset(self) -> None:
        """Forget the connection; the next call makes a new one. The thread ends by itself."""
        if self._worker is None:
            return
        if self._worker.is_busy:
            self.left_behind_count += 1
        self._worker.retire()
        self._worker = None


@dataclass(frozen=True, slots=True)
class _Job:
    ask: Query[object]
    answer: asyncio.Future[object]
    loop: asyncio.AbstractEventLoop


class _Worker:
    """A thread that owns one connection and runs jobs on it in order."""

    def __init__(self, purpose: str, target: Target) -> None:
        self._target = target
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._connection: Connection | None = None
        self._socket: socket.socket | None = None
        self._is_retired = False
        # Each count is written by one thread only, so they need no lock.
        self._finished_count = 0
        self._queued_count = 0
        self._thread = threading.Thread(target=self._serve, name=f"mariadb-{purpose}", daemon=True)
        self._thread.start()

    @property
    def is_busy(self) -> bool:
        return self._finished_count < self._queued_count

    def ask[T](self, ask: Query[T], loop: asyncio.AbstractEventLoop) -> asyncio.Future[T]:
        answer: asyncio.Future[object] = loop.create_future()
        # This retrieves the exception, so that asyncio does not log it as unhandled. The caller of
        # `begin` may fail before it waits, for example because the server has died.
        answer.add_done_callback(lambda it: it.cancelled() or it.exception())
        self._queued_count += 1
        self._jobs.put(_Job(ask, answer, loop))
        return cast("asyncio.Future[T]", answer)  # `ask` returns T, and nothing else sets it.

    def retire(self) -> None:
        """Tell the thread to exit, shutting its socket down if it is blocked."""
        self._is_retired = True
        self._jobs.put(None)
        sock = self._socket
        if self.is_busy and sock is not None:
            try:
                sock.shutdown(socket.SHUT_RDWR)
            except OSError:
                return  # The socket is not connected, so it cannot block the thread.

    def _serve(self) -> None:
        while (job := self._jobs.get()) is not None:
            outcome, error = self._attempt(job.ask)
            self._finished_count += 1  # Before the result, so that the caller sees an idle worker.
            try:
                job.loop.call_soon_threadsafe(_settle, job.answer, outcome, error)
            except RuntimeError:
                break  # The event loop is closed, so no caller is waiting.
        self._disconnect()

    def _attempt(self, query: Query[object]) -> tuple[object, Exception | None]:
        """Run a query, and return its result and None, or None and the error to raise."""
        try:
            connection = self._connected()
            if self._is_retired:  # The socket may be newer than the one that `retire` shut down.
                return None, Unavailable("the connection was closed", hint="Try again.")
            return query(connection), None
        except pymysql.MySQLError as error:
            problem = translated(error)
            if not isinstance(error, pymysql.ProgrammingError | pymysql.IntegrityError):
                self._disconnect()  # The connection is lost or in an unknown state.
            return None, problem
        except PrimacyError as error:
            return None, error
        except Exception as error:  # noqa: BLE001 - raised again in the caller.
            self._disconnect()
            return None, error

    def _connected(self) -> Connection:
        if self._socket is not None and _has_ended(self._socket):
            self._disconnect()
        if self._connection is None:
            self._socket = open_socket(self._target)
            try:
                self._connection = connect(self._target, self._socket)
            except BaseException:
                self._socket.close()
                raise
        return self._connection

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None and connection.open:
            try:
                connection.close()
            except pymysql.MySQLError, OSError:
                return  # The connection was already lost.


def _has_ended(sock: socket.socket) -> bool:
    """Return whether the server has closed an idle connection, which makes it readable.

    The server does so after `wait_timeout`, usually eight hours, and that must not fail the first
    command of a failover.
    """
    if sock.fileno() < 0:
        return False  # Closed locally, so there is no connection to check.
    poller = select.poll()
    poller.register(sock, select.POLLIN)
    return bool(poller.poll(0))


def _settle(answer: asyncio.Future[object], outcome: object, error: Exception | None) -> None:
    """Pass a job's outcome to its caller. This runs on the event loop."""
    if answer.done():
        return  # The caller's deadline has passed.
    if error is None:
        answer.set_result(outcome)
    else:
        answer.set_exception(error)
