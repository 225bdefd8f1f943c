"""The blocking DB-API connection and cursor of a sharded database, the same for all engines.

The connection passes statements to an executor, which routes them by the shard map. `Control`
handles those that concern the connection itself, such as BEGIN and SET. The executor's `open_query`
is a query whose rows are still arriving, and its `batches` an `executemany` that is reading its
rows.
"""

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import IO, Any, Self

from primacy.driver import exceptions, rows
from primacy.driver.session import checked_level
from primacy.errors import PrimacyError
from primacy.sharding.client.consistent import ConsistentExecutor
from primacy.sharding.client.control import CONTROL_WORDS, Control, script_statements
from primacy.sharding.client.executor import as_database_error
from primacy.sharding.client.maps import Subscription, subscribe
from primacy.sharding.client.options import options_of
from primacy.sharding.map.model import ShardMap
from primacy.sharding.sessions.results import (
    Description,
    Parameters,
    Result,
    Row,
    complete_or_failing,
)
from primacy.sqlwire.lexer import first_word
lazy from primacy.sharding.client.bulk_load import chunks_of, load

Source = IO[bytes] | IO[str] | Iterable[bytes | str]


class ShardedConnection:
    """Routes each statement to its shards. Not for several threads at once, except `interrupt`.

    As in sqlite3, the first write begins a transaction, unless `autocommit` is true or
    `isolation_level` is None. A `with` block commits or rolls back and leaves the connection open.
    """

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

    def __init__(
        self, url: str, *, isolation_level: str | None = "", autocommit: bool = False, **given: Any
    ) -> None:
        options = options_of(url, given)
        self.engine = options.url.engine
        self.row_factory: Callable[[Any, Row], Any] | None = None
        try:
            subscription = subscribe(options.url.store, options.connect_timeout_s)
            self._executor = ConsistentExecutor(options, subscription.watcher)
            self._check_url()
        except PrimacyError as error:
            raise as_database_error(error) from None
        # It keeps the shard map current, and is None once the connection has been closed.
        self._subscription: Subscription | None = subscription
        self._transaction = self._executor.transaction
        self._control = Control(self._executor)
        # Held during each call, so that use by a second thread is refused.
        self._calling = threading.RLock()
        self.autocommit = autocommit is True or checked_level(isolation_level) is None
        if options.time_limit_s:
            self.execute(f"PRAGMA time_limit_s = {options.time_limit_s}")

    def _check_url(self) -> None:
        """Report a wrong engine, key or option now, although shards are connected on demand."""
        if self.shard_map.engine != self.engine:
            raise exceptions.InterfaceError(
                f"the URL names {self.engine}, but the shards run {self.shard_map.engine}",
                hint="Use the URL that `primacy shard url` prints.",
            )
        # This only creates a session, which checks the URL's options without connecting.
        self._executor.sessions.open(self.shard_map.first_shard)

    def cursor(self, *, stream: bool = False) -> ShardedCursor:
        """With `stream`, the result of a single shard is also fetched in batches."""
        cursor = ShardedCursor(self)
        cursor.stream = stream
        return cursor

    def execute(self, sql: str, parameters: Parameters = None) -> ShardedCursor:
        return ShardedCursor(self, self.run_statement(sql, parameters))

    def executemany(self, sql: str, rows: Iterable[Parameters]) -> ShardedCursor:
        return ShardedCursor(self).executemany(sql, rows)

    def executescript(self, script: str) -> ShardedCursor:
        """Commit, then run each statement in autocommit mode. An error names its line."""
        was_autocommit, self.autocommit = self.autocommit, True
        line = 0
        try:
            for line, sql in script_statements(script, self.engine):  # noqa: B007 - the handler reads it.
                self.execute(sql).close()
        except exceptions.Error as error:
            exceptions.at_line(error, line)
            raise
        finally:
            self._executor.begins_at_write = not was_autocommit
        return ShardedCursor(self)

    def batch(self, statements: Sequence[tuple[str, Parameters]]) -> ShardedCursor:
        """Run all statements or none. The cursor has the result of the last one."""
        executor = self._executor
        if not statements or any(
            first_word(sql, self.engine) not in _BATCH_WORDS for sql, _ in statements
        ):
            raise exceptions.ProgrammingError(
                "a batch needs one or more queries or row changes", hint="Run the others singly."
            )

        def run() -> Result:
            with executor.atomic():
                return [executor.execute(*each, stream=False) for each in statements][-1]

        return ShardedCursor(self, self._run(run))

    def copy_from(self, sql: str, source: Source) -> int:
        """On PostgreSQL, run `COPY table FROM STDIN` in text or CSV format, all or nothing.

        `source` is an open file, or an iterable of `bytes` or `str` that may be divided anywhere.
        Returns the number of rows.
        """
        return self._call(load, self._executor, sql, partial(chunks_of, source))

    def begin(self, *, read_only: bool = False) -> None:
        """Begin a transaction now, so that it also covers the reads before its first write."""
        self._call(self._control.begin, "READ ONLY" if read_only else "")

    @contextmanager
    def snapshot(self) -> Iterator[Self]:
        """Run the queries of a `with` block on one snapshot of all shards, taken on entry.

        The block sees each transaction wholly or not at all, and cannot write. It cannot begin
        inside a transaction. After `Unavailable` or `Conflict`, run the whole block again.
        """
        self.begin_snapshot()
        try:
            yield self
        except BaseException:
            self.end_snapshot(check=False)
            raise
        self.end_snapshot()

    def begin_snapshot(self) -> None:
        """Enter `snapshot` without a `with` block. `end_snapshot` must follow."""
        self._call(self._executor.begin_snapshot)

    def end_snapshot(self, *, check: bool = True) -> None:
        """With `check`, raises `Conflict` if a table that was read has been rewritten meanwhile."""
        if self._subscription is not None:
            self._call(partial(self._executor.end_snapshot, check=check))

    def commit(self) -> None:
        """Commit on all shards or on none. Only `OutcomeUnknown` leaves open which it was."""
        self._call(self._transaction.commit)

    def rollback(self) -> None:
        self._call(self._transaction.rollback)

    def close(self) -> None:
        """Roll back what is not committed, and close the connections to the shards."""
        if self._subscription is not None:
            self._executor.open_query = None  # Its remaining rows are lost.
            self._call(self._executor.sessions.close)
            # The connections of the commit barrier close when nothing refers to their pool.
            self._executor.snapshots.pool = None
            self._transaction.rollback()
            self._subscription = None

    def interrupt(self) -> None:
        """From another thread, stop the running statement."""
        self._executor.snapshots.interrupted.set()
        self._executor.sessions.interrupt()

    def next_id(self) -> int:
        """Return an integer that is unique across all shards and connections."""
        return self._run(lambda: self._executor.router.next_id(self._executor))

    def explain(self, sql: str, parameters: Parameters = None) -> Any:
        """Return the plan of a statement without running it."""
        executor = self._executor
        return self._run(lambda: executor.router.explain(sql, parameters, self.shard_map, executor))

    @property
    def shard_map(self) -> ShardMap:
        """The map with which the latest statement was routed."""
        return self._executor.sessions.map

    @property
    def server(self) -> str:
        return f"the shards {', '.join(self.shard_map.shards)}"

    @property
    def in_transaction(self) -> bool:
        return self._transaction.is_open

    @property
    def is_aborted(self) -> bool:
        """Whether an error has rolled the transaction back, so that `rollback` must be called."""
        return self._transaction.is_aborted

    @property
    def autocommit(self) -> bool:
        """Setting it to True commits the open transaction."""
        return not self._executor.begins_at_write

    @autocommit.setter
    def autocommit(self, value: bool) -> None:
        if value is True:
            self.commit()
        self._executor.begins_at_write = value is not True

    @property
    def isolation_level(self) -> str | None:
        return None if self.autocommit else ""

    @isolation_level.setter
    def isolation_level(self, level: str | None) -> None:
        self.autocommit = checked_level(level) is None

    def __enter__(self) -> Self:
        if self.is_aborted:
            self.rollback()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        try:
            if kind is None:
                self.commit()
        finally:
            self._transaction.rollback()

    # For cursors and `primacy.transactional`.

    def abort(self) -> None:
        if self.in_transaction:
            self._transaction.abort()

    def claim_receipt(self, receipt: str) -> bool:
        # A receipt identifies a transaction across attempts. The result is True if an earlier
        # attempt, whose outcome was unknown, has committed.
        return self._call(self._transaction.claim_receipt, receipt)

    def run_statement(self, sql: str, parameters: Parameters, *, stream: bool = False) -> Result:
        if not isinstance(sql, str):
            raise exceptions.ProgrammingError(
                f"the statement is of type {type(sql).__name__}", hint="Pass the SQL as str."
            )
        # The iterator of an `executemany` is running this statement, which must see its rows.
        if (batches := self._executor.batches) is not None:
            self._call(batches.flush)
        if first_word(sql, self.engine) in CONTROL_WORDS:
            result = self._call(self._control.execute, sql, parameters)
            if result is not None:
                result.lastrowid = self._executor.last_rowid
                return result
        # The rest is `_run`, written out because every statement passes here.
        if self._subscription is None or not self._calling.acquire(False):  # noqa: FBT003 - as in `_call`.
            raise self._unusable()
        try:
            executor = self._executor
            if executor.open_query is not None:
                executor.end_query()
            return executor.run(lambda: executor.execute(sql, parameters, stream=stream))
        finally:
            self._calling.release()

    def run_many(self, sql: str, rows: Iterable[Parameters]) -> Result:
        return self._call(self._executor.run_many, sql, rows)

    def _run[T](self, statement: Callable[[], T]) -> T:
        """Like `_call`, but repeat `statement` if that is safe and a newer map may help."""
        return self._call(lambda: self._executor.run(statement))

    def discard(self, result: Result) -> None:
        # Close a cursor's result, and free the shards' connections unless another thread uses them.
        result.close()
        if self._calling.acquire(blocking=False):
            try:
                if (query := self._executor.open_query) is not None and query.rows() is result.rows:
                    self._executor.end_query()
                for session in self._executor.sessions.values():
                    session.discard_unwanted_rows()
            finally:
                self._calling.release()

    def _unusable(self) -> exceptions.Error:
        if self._subscription is None:
            return exceptions.ConnectionClosed("the connection is closed", hint="Open another one.")
        return exceptions.InterfaceError(
            "another thread is using this connection", hint="Open one for each thread."
        )

    def _call[T](self, work: Callable[..., T], *arguments: Any) -> T:
        """Run `work` unless the connection is closed or in use by another thread.

        An earlier query whose rows are still arriving gives up its snapshot first.
        """
        if self._subscription is None or not self._calling.acquire(False):  # noqa: FBT003 - a keyword is slower.
            raise self._unusable()
        try:
            if self._executor.open_query is not None:
                self._executor.end_query()
            return work(*arguments)
        finally:
            self._calling.release()


_BATCH_WORDS = ("SELECT", "WITH", "INSERT", "UPDATE", "DELETE", "REPLACE")


def _cursor_closed() -> Any:
    raise exceptions.ProgrammingError("the cursor is closed", hint="Create a new cursor.")


_EMPTY = Result(iter(()))
_CLOSED: Iterator[Row] = iter(_cursor_closed, None)
"""The rows of a closed cursor. Every attempt to read one raises an error."""


class ShardedCursor:
    arraysize = 1
    stream = False
    # The last result whose description was computed, and that description.
    _described: tuple[Result, Description | None] = (_EMPTY, None)

    def __init__(self, connection: ShardedConnection, result: Result = _EMPTY) -> None:
        self.connection = connection
        self.row_factory = connection.row_factory
        self._result = result
        self._rows = complete_or_failing(result.rows)

    def execute(self, sql: str, parameters: Parameters = None) -> Self:
        self._reset()
        self._result = self.connection.run_statement(sql, parameters, stream=self.stream)
        self._rows = complete_or_failing(self._result.rows)
        return self

    def executemany(self, sql: str, rows: Iterable[Parameters]) -> Self:
        self._reset()
        self._result = self.connection.run_many(sql, rows)
        return self

    def executescript(self, script: str) -> Self:
        self._reset()
        self.connection.executescript(script)
        return self

    def _reset(self) -> None:
        if self._rows is _CLOSED:
            _cursor_closed()
        self._result = _EMPTY
        self._rows = _EMPTY.rows

    @property
    def description(self) -> Description | None:
        if self._described[0] is not self._result:
            self._described = self._result, self._result.description
        return self._described[1]

    @property
    def rowcount(self) -> int:
        return self._result.rowcount

    @property
    def lastrowid(self) -> int | None:
        return self._result.lastrowid

    def __iter__(self) -> Iterator[Any]:
        factory: Any = self.row_factory
        if factory is None:
            return self._rows
        if getattr(factory, "__module__", "") == "sqlite3":  # Its Row accepts only its own cursors.
            factory = rows.Row
        return (factory(self, row) for row in self._rows)

    def __next__(self) -> Any:
        return next(iter(self))

    def fetchone(self) -> Any:
        return next(self._rows if self.row_factory is None else iter(self), None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        return list(islice(self, self.arraysize if size is None else size))

    def fetchall(self) -> list[Any]:
        return list(self)

    def close(self) -> None:
        self._rows = _CLOSED
        self.connection.discard(self._result)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def setinputsizes(self, _sizes: object) -> None:
        """Required by PEP 249. It has no effect."""

    def setoutputsize(self, _size: object, _column: object = None) -> None:
        """Required by PEP 249. It has no effect."""
