"""The blocking connection and cursor, with the interface of Python's sqlite3.

Most methods take a generator from `Session`, which has the logic, and give it to `_run_steps`,
which performs its I/O. What sqlite3 does on the file itself, such as backups and BLOB access, is
done with SQL here.

A connection is opened with a URL, a parsed `Target`, or a `Database`. The last comes from
`primacy.redirect`, or from a `factory` that was written for sqlite3 (see `bases.py`).

A *redirected* path is a file name that `sqlite3.connect` opens on the cluster instead. The *base*
is sqlite3's own class, from which these classes derive so that `isinstance` checks pass.
"""

import hashlib
import os
import secrets
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from types import TracebackType
from typing import Any, Literal, Self
lazy import sqlite3

from primacy.driver import bases, exceptions, stdlib
from primacy.driver.attributes import (
    LEGACY_TRANSACTION_CONTROL,
    ConnectionAttributes,
    CursorAttributes,
)
from primacy.driver.blob import Blob
from primacy.driver.callbacks import NestedUse
from primacy.driver.dump import dumped
from primacy.driver.effects import Steps
from primacy.driver.options import Options
from primacy.driver.parameters import Given
from primacy.driver.redirected_file import Database, RedirectedFile
from primacy.driver.results import Results
from primacy.driver.rows import Row as NamedRow
from primacy.driver.rows import RowFactory, dict_row
from primacy.driver.session import Session, checked_level
from primacy.driver.sockets import BlockingRunner
from primacy.driver.target import Target, target_of
from primacy.net.names import wait_for_first
from primacy.net.tunnels import routed
from primacy.sqlwire.protocol import NONCE_BYTES, Access, Cancel, Description, Row, frame_of
from primacy.sqlwire.quoting import quoted

_ERROR_CLASSES = (
    *("Warning", "Error", "InterfaceError", "DatabaseError", "DataError", "OperationalError"),
    *("IntegrityError", "InternalError", "ProgrammingError", "NotSupportedError"),
)


def monotonic_s() -> float:
    return time.monotonic()  # noqa: TID251 - the I/O layer uses real time.


def nonce() -> bytes:
    return secrets.token_bytes(NONCE_BYTES)


class Connection(ConnectionAttributes, bases.ConnectionBase):
    """A connection to the cluster, for one thread at a time (except for `interrupt`).

    As a context manager it commits, or rolls back after an error, and stays open, as in sqlite3.
    """

    # A subclass that was written for sqlite3 shares this namespace without knowing it. So private
    # names here and in `Cursor` have several words, and methods call no public method via `self`.

    Warning = exceptions.Warning
    Error = exceptions.Error
    InterfaceError = exceptions.InterfaceError
    DatabaseError = exceptions.DatabaseError
    DataError = exceptions.DataError
    OperationalError = exceptions.OperationalError
    IntegrityError = exceptions.IntegrityError
    InternalError = exceptions.InternalError
    ProgrammingError = exceptions.ProgrammingError
    NotSupportedError = exceptions.NotSupportedError

    _is_open_once = False
    """Whether `__init__` has completed once, so that a second call must not connect again."""
    derives_from_sqlite3 = False
    """True in a subclass that was written for sqlite3."""
    has_base = True
    """False while a subclass's constructor runs, which may initialize sqlite3's class itself."""

    def __init__(self, target: Target | Database | str, *arguments: Any, **options: Any) -> None:
        """Connect, or raise `Unavailable` if no suitable server answers in time.

        The other arguments are those of `sqlite3.connect` and the options of the URL.
        """
        # This can run twice for a `factory` with a constructor of its own. `bases.made_by` calls it
        # first, since that constructor may never do so. If it does, through `super()`, the second
        # call keeps the session and only applies the arguments that the subclass passes on.
        options = dict(zip(Database.ARGUMENTS, arguments, strict=False)) | options
        sqlite3_options = {
            name: options.pop(name) for name in Database.ARGUMENTS if name in options
        }
        redirected_file = target if isinstance(target, Database) and target.is_redirected else None
        is_like_sqlite3 = redirected_file is not None
        # Reduce the three kinds of `target` to a `Target`.
        if isinstance(target, Database):
            if options:
                raise TypeError(f"{next(iter(options))!r} is not an argument of sqlite3.connect()")
            target = target.target
        # This is a second call, and the subclass has applied `os.fspath` to the `Database`, which
        # gives ":memory:". It still means the cluster, so keep the first call's target.
        elif target == ":memory:" and not self.has_base:
            target = self._sql_session.core.target
        elif not isinstance(target, Target):
            target = target_of(str(target), **options)
        checks_thread = sqlite3_options.get("check_same_thread", is_like_sqlite3)
        self._owner_thread_id = threading.get_ident() if checks_thread else None
        self._waits_for_threads = is_like_sqlite3
        if is_like_sqlite3:  # Programs compare these with the module's.
            vars(self).update({name: getattr(stdlib.sqlite3, name) for name in _ERROR_CLASSES})
        is_new = not self._is_open_once
        if is_new:
            self._set_up(target, redirected_file)
        self._sql_session.isolation_level = checked_level(
            sqlite3_options.get("isolation_level", "")
        )
        self.detect_types = sqlite3_options.get("detect_types", 0)
        self.autocommit = sqlite3_options.get("autocommit", LEGACY_TRANSACTION_CONTROL)
        self.explicit_settings = frozenset()
        try:
            if is_new:
                wait_for_first(routed(each).host for each in target.hosts)
                self._run_steps(self._sql_session.open())
        except BaseException:
            self._step_runner.close()
            raise
        self._is_open_once = True

    def _set_up(self, target: Target, file: Database | None) -> None:
        if self.has_base:
            bases.close_base(self)
        self._step_runner = BlockingRunner()
        self._sql_session = Session(
            target,
            isolation_level="",
            now_s=monotonic_s,
            nonce=nonce,
            send_nowait=self._step_runner.send_nowait,
        )
        self._call_lock = threading.RLock()
        self._config_options = Options(self._sql_session)
        if file is not None:
            session = self._sql_session
            session.keeps_earlier_rows = True
            # Programs open a file anew for each task. So if the response to a write is lost, all
            # connections to the file must wait for that write, and not only the one that sent it.
            if file.is_redirected:
                session.core.abandoned.join_pool()
            session.send = RedirectedFile(session.core, session.send, file).run

    # PEP 249 methods

    def cursor(self, factory: Callable[[Self], Cursor] | None = None) -> Cursor:
        self._check_usable()
        if factory is None:
            return Cursor(self, self._sql_session)
        cursor: Any
        make: Any = factory
        if isinstance(factory, type) and issubclass(factory, bases.CursorBase):
            cursor = bases.new_cursor(factory, Cursor, self)
        else:
            cursor = make(self)
            if bases.CursorBase in type(cursor).__mro__ and Cursor not in type(cursor).__mro__:
                bases.adopt_cursor(cursor, self, Cursor)
        if not isinstance(cursor, Cursor):
            raise TypeError(f"factory must return a cursor, not {type(cursor).__name__}")
        return cursor

    def _implicit_cursor(self) -> Cursor:
        """sqlite3's `execute` ignores a subclass's `cursor`. The driver's own subclasses get it."""
        return Connection.cursor(self) if self.derives_from_sqlite3 else self.cursor()

    def _check_usable(self) -> None:
        self._sql_session.core.check_open()
        if self._owner_thread_id is not None:
            self._check_thread()

    def _check_thread(self) -> None:
        if self._owner_thread_id != threading.get_ident():
            raise exceptions.ProgrammingError(
                "the connection was opened in another thread", hint="Use check_same_thread=False."
            )

    def commit(self) -> None:
        """Commit the open transaction, if any. Raises `OutcomeUnknown` if the response is lost."""
        self._run_steps(self._sql_session.commit())

    def rollback(self) -> None:
        if self._sql_session.has_block_lost_transaction:
            # pandas rolls back after any error. That is not the application restarting its block.
            caller = sys._getframe(1).f_globals.get("__name__", "")  # noqa: SLF001 - documented.
            if caller.startswith("pandas."):
                return
        self._run_steps(self._sql_session.rollback())

    def close(self) -> None:
        """Close the connection and roll back any open transaction."""
        self._run_steps(self._sql_session.close())

    # Extensions that sqlite3 also has

    def execute(self, sql: str, parameters: Given = (), *, idempotency_key: str = "") -> Cursor:
        return self._implicit_cursor().execute(sql, parameters, idempotency_key=idempotency_key)

    def executemany(self, sql: str, rows: Iterable[Given], *, idempotency_key: str = "") -> Cursor:
        return self._implicit_cursor().executemany(sql, rows, idempotency_key=idempotency_key)

    def executescript(self, script: str) -> Cursor:
        return self._implicit_cursor().executescript(script)

    def getconfig(self, op: int, /) -> bool:
        """Return an option such as `sqlite3.SQLITE_DBCONFIG_ENABLE_FKEY`."""
        return self._run_steps(self._config_options.get(op))

    def setconfig(self, op: int, enable: object = True, /) -> None:  # noqa: FBT002 - as in sqlite3.
        """Set an option such as `sqlite3.SQLITE_DBCONFIG_ENABLE_FKEY` for this connection."""
        self._run_steps(self._config_options.set(op, is_enabled=bool(enable)))

    def iterdump(self, *, table: str = "") -> Iterator[str]:
        """The SQL that recreates the database, or one table, as of one moment.

        Outside a transaction the connection is read-only until the iterator ends or is closed.
        """
        self._sql_session.core.check_open()
        self._sql_session.core.check_not_aborted()
        if self._sql_session.is_in_transaction or self._sql_session.is_manual:
            yield from dumped(self._plain_rows, only=table)
            return
        Connection.begin(self, read_only=True)
        try:
            yield from dumped(self._plain_rows, only=table)
        finally:
            core = self._sql_session.core
            if not core.is_closed and core.access is Access.READ and not core.is_deferred:
                self._run_steps(self._sql_session.end(is_commit=False))

    def backup(self, target: Any, **options: Any) -> None:
        """Replace the contents of a `sqlite3.Connection` with a snapshot of the database.

        The snapshot is first loaded into a temporary file. The options are those of sqlite3.
        """
        with self._local_copy(options.get("name", "main")) as copy:
            copy.backup(target, **options)

    def serialize(self, *, name: str = "main") -> bytes:
        """Return a snapshot as the contents of a SQLite file."""
        with self._local_copy(name) as copy:
            return bytes(copy.serialize(name=name))

    @contextmanager
    def _local_copy(self, name: str = "main") -> Iterator[Any]:
        if str(name).lower() == "temp":
            raise exceptions.NotSupportedError(
                "the temporary database cannot be copied", hint="Read its tables with SELECT."
            )
        with closing(sqlite3.connect("", isolation_level=None)) as copy:
            copy.execute("PRAGMA user_version = 0")  # Gives an empty database its first page.
            for statement in Connection.iterdump(self):
                copy.execute(statement)
            yield copy

    def blobopen(
        self, table: str, column: str, row: int, /, *, readonly: bool = False, name: str = "main"
    ) -> Blob:
        """Open the BLOB in the row with this rowid."""
        self._check_usable()
        table = f"{quoted(name)}.{quoted(table)}"
        column = quoted(column)
        value = f"CAST({table}.{column} AS BLOB)"
        where = f"WHERE _rowid_ = {row:d}"
        (content,) = next(self._plain_rows(f"SELECT {value} FROM {table} {where}"), (None,))
        if not isinstance(content, bytes):
            raise exceptions.StatementRefused(f"no such rowid or value: {row}", hint="Insert it.")

        changes_seen = self.total_changes

        def store(old: bytes, new: bytes) -> None:
            nonlocal changes_seen
            if readonly:
                raise exceptions.StatementRefused("the blob is readonly", hint="Open it again.")
            update = f"UPDATE {table} SET {column} = ? {where} AND sha256({value}) = ?"
            if not Connection.batch(
                self, [(update, (new, hashlib.sha256(old).hexdigest()))]
            ).rowcount:
                raise exceptions.Conflict("the blob has changed", hint="Open it again.")
            changes_seen = self.total_changes

        def check_current(expected: bytes) -> None:
            """Raise if the BLOB has changed. As on a file, look only after our own writes."""
            nonlocal changes_seen
            if self.total_changes != changes_seen:
                digests = list(self._plain_rows(f"SELECT sha256({value}) FROM {table} {where}"))
                if [each for (each,) in digests] != [hashlib.sha256(expected).hexdigest()]:
                    raise exceptions.Conflict("the blob has changed", hint="Open it again.")
                changes_seen = self.total_changes

        return Blob(content, store, self._check_usable, check_current)

    def _plain_rows(self, sql: str) -> Iterator[Row]:
        """The rows of a query, untouched by the connection's factories."""
        results = Results()
        self._run_steps(self._sql_session.execute(results, sql, ()))
        while (row := self._run_steps(self._sql_session.row(results))) is not None:
            yield row

    def _commit_now(self) -> None:
        self._run_steps(self._sql_session.end(is_commit=True))

    @property
    def isolation_level(self) -> str | None:
        """Controls implicit transactions, as in sqlite3.

        With None, each statement commits by itself. With any other level, INSERT, UPDATE, DELETE
        and REPLACE begin a transaction that holds the write lock until `commit`.
        """
        self._sql_session.core.check_open()
        return self._sql_session.isolation_level

    @isolation_level.setter
    def isolation_level(self, level: str | None) -> None:
        level = checked_level(level)
        if level is None:
            Connection.commit(self)
        self._sql_session.isolation_level = level
        self.explicit_settings |= {"isolation_level"}

    def interrupt(self) -> None:
        """Cancel the queued or running request. Call this from another thread."""
        self._sql_session.core.check_open()
        number = self._sql_session.core.outstanding
        if number:
            self._step_runner.send_urgent(frame_of(Cancel(number)))

    def __enter__(self) -> Self:
        self._check_usable()
        self._sql_session.enter_block()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> Literal[False]:
        self._run_steps(self._sql_session.leave_block(is_success=kind is None))
        return False

    # Extensions specific to primacy

    def begin(self, *, read_only: bool = False) -> None:
        """Begin a transaction that holds the write lock or, with `read_only`, a snapshot."""
        self._run_steps(self._sql_session.begin(Access.READ if read_only else Access.WRITE))

    def describe(self, sql: str) -> Description:
        """The parameters, result columns and declared types of a statement, without running it."""
        return self._run_steps(self._sql_session.describe(sql))

    def batch(
        self, statements: Sequence[tuple[str, Given]], *, idempotency_key: str = ""
    ) -> Cursor:
        """Run statements atomically in one round trip. The cursor has the last one's rows."""
        cursor = self._implicit_cursor()
        cursor.take_batch(statements, idempotency_key)
        return cursor

    def _run_steps[T](self, steps: Steps[T]) -> T:
        """Execute the steps of one call, for cursors.

        This is reentrant, because a call may read its parameters from another cursor.
        """
        if self._owner_thread_id is not None:
            self._check_thread()
        # A redirected connection waits for another thread's call, as sqlite3 does. Others fail.
        if not self._call_lock.acquire(self._waits_for_threads):
            steps.close()
            raise self._sql_session.core.busy("thread")
        try:
            # A callback of the running statement is trying to use the connection.
            if self._sql_session.core.callbacks.is_running:
                raise NestedUse
            return self._step_runner.run(steps)
        finally:
            self._call_lock.release()

    run = _run_steps
    # sqlite3's own `execute` prepares a statement by calling the connection. If a subclass uses
    # that method by name, it would bypass the cluster, so the call is refused. Only the driver's
    # own probe of the base is let through.
    __call__ = bases.prepare_on_base


class ConnectionAsSqlite3(Connection):
    """For programs that recognize SQLite by the module of a connection's class."""


ConnectionAsSqlite3.__module__ = "sqlite3"
ConnectionAsSqlite3.__name__ = ConnectionAsSqlite3.__qualname__ = "Connection"


class Cursor(CursorAttributes, bases.CursorBase):
    """A cursor that fetches rows from the server in pages."""

    connection: Connection = None  # type: ignore[assignment]  # It hides sqlite3's attribute.

    def __init__(self, connection: Connection, session: Session | None = None) -> None:
        if session is None:
            if not isinstance(connection, Connection):
                raise TypeError(f"expected a Connection, not {type(connection).__name__}")
            session = connection._sql_session  # noqa: SLF001 - subclasses pass only the connection.
        super().__init__(session, connection.row_factory)
        self.connection = connection
        if connection.has_base:
            bases.attach_base(self, connection)

    def _stand_in_for(self, names: tuple[str, ...], factory: RowFactory) -> object:
        """Return the cursor to give to the row factory in place of this one, or None.

        `sqlite3.Row` reads the column names from the internals of a sqlite3 cursor, so it gets a
        stand-in that has them. An application's factory gets this cursor, but may pass it on to
        `sqlite3.Row`, so the names are then put into this cursor's base.
        """
        stand_in = super()._stand_in_for(names, factory)
        if stand_in is None and stdlib.IS_PRESENT and factory not in (NamedRow, dict_row):
            bases.describe_base(self, names, os.getpid())
        return stand_in

    def execute(self, sql: str, parameters: Given = (), *, idempotency_key: str = "") -> Self:
        """Run one statement.

        Calls with the same `idempotency_key` take effect once and return the same result.
        """
        session, results = self._sql_session, self._sql_results
        if not (session.local and session.read_locally(results, sql, parameters)):
            self._run_steps(session.execute(results, sql, parameters, key=idempotency_key))
        return self

    def executemany(self, sql: str, rows: Iterable[Given], *, idempotency_key: str = "") -> Self:
        """Run a statement once for each row of parameters. If one fails, all are undone.

        On a redirected path, the rows before one that breaks a constraint are kept, as on a file.
        """
        self._run_steps(
            self._sql_session.execute_many(self._sql_results, sql, rows, key=idempotency_key)
        )
        return self

    def executescript(self, script: str) -> Self:
        """Commit, as sqlite3 does, and then run a script.

        Each statement commits by itself unless the script begins a transaction.
        """
        self._run_steps(self._sql_session.execute_script(self._sql_results, script))
        return self

    # Runs the statements of `Connection.batch`, and takes the last one's result.
    def take_batch(self, statements: Sequence[tuple[str, Given]], key: str) -> None:
        done = self._run_steps(self._sql_session.batch(statements, key=key))
        self._sql_session.take(self._sql_results, done)
        self._sql_results.rowcount = done.rows_affected
        self._sql_results.lastrowid = self._sql_session.core.state.last_rowid

    def fetchone(self) -> Any:
        if (rows := self._sql_results.rows) and not self._sql_session.core.is_closed:
            return self._made_row(rows.popleft())
        row = self._run_steps(self._sql_session.row(self._sql_results))
        return None if row is None else self._made_row(row)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        """Return up to `size` rows, or all of them if it is negative."""
        return self._fetch_up_to(self.arraysize if size is None else size)

    def fetchall(self) -> list[Any]:
        return self._fetch_up_to(-1)

    def _fetch_up_to(self, size: int) -> list[Any]:
        rows: list[Any] = []
        while len(rows) != size:
            if (row := self._run_steps(self._sql_session.row(self._sql_results))) is None:
                break
            # This also takes the rows that have already arrived, up to `size`.
            self._take_rows(row, rows, size)
        return rows

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        if (rows := self._sql_results.rows) and not self._sql_session.core.is_closed:
            return self._made_row(rows.popleft())
        row = self._run_steps(self._sql_session.row(self._sql_results))
        if row is None:
            raise StopIteration
        return self._made_row(row)

    def close(self) -> None:
        """Discard the remaining rows. `rowcount`, `lastrowid` and `description` stay readable."""
        self._sql_session.core.check_open()
        if not self._sql_results.is_closed:
            self._run_steps(self._sql_session.discard(self._sql_results))
            self._sql_results.is_closed = True

    def setinputsizes(self, _sizes: object) -> None:
        """Does nothing. Required by PEP 249."""

    def setoutputsize(self, _size: object, _column: object = None) -> None:
        """Does nothing. Required by PEP 249."""

    def _run_steps[T](self, steps: Steps[T]) -> T:
        return self.connection._run_steps(steps)  # noqa: SLF001 - a subclass may replace `run`.


bases.refuse_the_rest(Connection, bases.ConnectionBase)
bases.refuse_the_rest(Cursor, bases.CursorBase)


def _is_sqlite3_class(factory: object) -> bool:
    """Whether `factory` is a connection class that was written for sqlite3, not for this driver."""
    is_subclass = isinstance(factory, type) and issubclass(factory, bases.ConnectionBase)
    return is_subclass and Connection not in getattr(factory, "__mro__", ())


def connect(
    url: str, *, factory: Callable[..., Connection] = Connection, **options: Any
) -> Connection:
    """Connect to `primacy://USER:PASSWORD@HOST1,HOST2:PORT/DATABASE?option=value`.

    The options are those of the URL and the keyword arguments of `sqlite3.connect`.
    """
    # The URL's option `target`, the kind of server, is the field `wanted` of a `Target`.
    if "target" in options:
        options["wanted"] = options.pop("target")
    if _is_sqlite3_class(factory):
        if options.get("isolation_level") == "":  # The default, which the subclass may replace.
            del options["isolation_level"]
        fields = Target.__dataclass_fields__
        target = target_of(
            url, **{name: options.pop(name) for name in [*options] if name in fields}
        )
        database = Database(target, str(target))
        connection: Connection = bases.made_by(factory, Connection, database, options)
        return connection
    return factory(url, **options)
