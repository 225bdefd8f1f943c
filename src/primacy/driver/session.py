"""The transaction and cursor rules of Python's sqlite3, shared by both drivers and free of I/O.

A `Session` decides when a statement begins a transaction, follows savepoints and `with` blocks, and
fills each cursor's `Results`. Statements leave through `send`. They pass `ClientFunctions`,
`RedirectedFile` and `DeferredTransaction`, where those are in use, and end at `Core`.

`Core` speaks the wire protocol. A *deferred* transaction has not written yet and holds no write
lock, so it can survive a lost connection. An *aborted* one was rolled back against the caller's
will, and no statement may continue it until `core.forget_abort` is called.

Two things differ from a local file:

- The server keeps one cursor for each connection. Before another statement runs,
  `_drain_previous_cursor` fetches the remaining rows of the previous one into memory.
  `UnreadResults` stands in for the snapshot that a file would keep.
- A failover can abort a transaction. The transaction belongs to the `with` block in which it began,
  and entering or leaving an inner block does not clear the abort. Otherwise the rest of the outer
  block could commit alone.

Throughout, `word` is a statement's first keyword, and `key` an idempotency key or "".
"""

import warnings
import weakref
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from primacy.driver.channel import Clock
from primacy.driver.core import Core, RunRequest, rows_lost
from primacy.driver.deferred import DeferredTransaction, Sender
from primacy.driver.effects import Steps
from primacy.driver.exceptions import (
    DatabaseError,
    DataError,
    Error,
    IntegrityError,
    InvalidIsolationLevel,
    NotSupportedError,
    ProgrammingError,
    TransactionStateError,
    Unavailable,
    at_line,
    misused,
)
from primacy.driver.functions import ClientFunctions
from primacy.driver.local_reads import LocalReads
from primacy.driver.parameters import Given, parameters_of
from primacy.driver.pending_rows import PendingRows
from primacy.driver.read_set import may_change_nothing, may_write, reads_data
from primacy.driver.received_rows import ReceivedRows
from primacy.driver.results import Results
from primacy.driver.scope import current_scope
from primacy.driver.scripts import bound, numbered_statements
from primacy.driver.statements import checked_sql, classify, sqlite_error, text_to_send
from primacy.driver.target import Target, Wanted
from primacy.errors import Rejected
from primacy.sqlwire.commands import Control
from primacy.sqlwire.keywords import CHANGES_ROWS, first_word, is_blank, is_query
from primacy.sqlwire.protocol import (
    CURSOR_CLOSED,
    EXECUTIONS_MAX,
    SMALLER_PARTS,
    Access,
    CloseCursor,
    Description,
    Done,
    Parameters,
    Row,
    ServerRole,
    Statement,
    Value,
    affects_queries,
    frame_of,
)
from primacy.sqlwire.tokens import created_ms_of

ISOLATION_LEVELS = ("", "DEFERRED", "IMMEDIATE", "EXCLUSIVE")
_NO_BEGIN = Access.NONE
_PARTS = "executemany_in_parts"
"""The name of the savepoint of `_execute_in_parts`."""


class Session:
    """The logic of one connection. Its methods return generators for a runner to execute."""

    def __init__(
        self,
        target: Target,
        *,
        isolation_level: str | None,
        now_s: Clock,
        nonce: Callable[[], bytes],
        send_nowait: Callable[[bytes], None],
    ) -> None:
        """`send_nowait` must send without blocking, since a cursor can be collected at any time."""
        self.core = Core(target, now_s=now_s, nonce=nonce)
        self.isolation_level = checked_level(isolation_level)
        self.is_autocommit = False
        """As `autocommit = True` in sqlite3: only SQL statements begin and end transactions."""
        self.is_manual = False
        """As `autocommit = False`: all reads and writes until `commit` are one transaction."""
        self.keeps_earlier_rows = False
        """As in sqlite3, a row of `execute_many` that breaks a constraint undoes only itself."""
        self._sender = Sender(self.core)
        self.script = self._sender.script
        self._savepoints: list[bytes] = []
        self._is_begun_by_savepoint = False
        self._is_implicit = False
        """The latest transaction was begun by a write, not by BEGIN or SAVEPOINT."""
        # `_depth_at_begin` is 0 if no open block owns the transaction.
        self._depth = self._depth_at_begin = 0
        """The number of open `with` blocks, now and when the latest transaction began."""
        self.local: LocalReads | None = None
        self._functions: ClientFunctions | None = None
        self.send: Callable[[RunRequest], Steps[Done]] = self._sender.run
        """Sends the application's statements."""
        self._now_s = now_s
        self._send_nowait = send_nowait
        self._pending: PendingRows | None = None
        """Unsent rows of `execute_many`. They go first if its iterator runs a statement too."""
        self._open: weakref.ref[Results] | None = None
        """The results for which the server still has rows. It keeps one cursor per connection."""

    @property
    def is_in_transaction(self) -> bool:
        return self.core.is_in_transaction or self.core.is_deferred

    @property
    def deferred(self) -> DeferredTransaction | None:
        """The open transaction, if it has not written."""
        return self._sender.deferred if self.core.is_deferred else None

    @property
    def is_only_reading(self) -> bool:
        """Whether a query has begun the open transaction, and only queries have followed."""
        deferred = self.deferred
        return deferred is not None and deferred.is_implicit and not self._savepoints

    def _defer(self, access: Access) -> None:
        """Open a deferred transaction. `access` is `_NO_BEGIN` if a query has begun it."""
        self.core.check_open()
        self._sender.deferred = DeferredTransaction(
            self.core, self._now_s, self._savepoints, access=access
        )

    def open(self) -> Steps[None]:
        yield from self.core.open()
        if self.core.target.local and (greeting := self.core.greeting) is not None:
            try:
                self.local = LocalReads(self.core, greeting)
            except Error:
                yield from self.core.close()
                raise

    def close(self) -> Steps[None]:
        local, self.local = self.local, None
        if local is not None:
            local.close()
        yield from self.core.close()

    @property
    def functions(self) -> ClientFunctions:
        """The functions and collations of the application."""
        if self._functions is None:
            self._functions = ClientFunctions(self.core, self.send, self._now_s)
            self.send = self._functions.run
        return self._functions

    def read_locally(self, results: Results, sql: str, given: Given) -> bool:
        """Try a query on this host's database file. If it returns False, call `execute`."""
        core, local = self.core, self.local
        if local is None or type(sql) is not str or results.cursor or results.is_closed:
            return False
        if core.is_in_transaction or core.is_aborted or core.outstanding or self._pending:
            return False
        # After a failed request or a write whose response was lost, the connection does not know
        # how recent the file has to be to show its own writes.
        if core.is_beyond_token or core.abandoned.must_settle or core.is_deferred or self.is_manual:
            return False
        if affects_queries(core.state) or core.callbacks.progress_handler is not None:
            return False
        if self._functions is not None and self._functions.needs_server(sql):
            return False
        if (scope := current_scope.get()) is not None:
            scope.join(core)
        parameters = parameters_of(given, sql)
        if not local.read(results, text_to_send(sql, parameters), parameters):
            return False
        if len(results.rows) > 1 and reads_data(sql):
            core.unread.add(results, core.token)
        if core.trace is not None:
            core.trace([Statement(sql, [parameters])])
        results.lastrowid = core.state.last_rowid
        return True

    def execute(self, results: Results, sql: str, given: Given, *, key: str = "") -> Steps[None]:
        """Run one statement, on the local file if possible, and put its first rows in `results`."""
        if self._pending:
            yield from self._pending.flush()
        if results.cursor or results.is_closed or self.core.is_closed:
            self.core.check_open()
            yield from self.discard(results)
        results.reset()
        word, is_read, control, schema_query = classify(sql)
        parameters = parameters_of(given, sql)
        if schema_query:
            sql = text_to_send(sql, parameters)
        if self.local is not None and not (self.is_in_transaction or self.is_manual):
            is_caught_up = yield from self.local.catch_up(is_read=is_read)
            if is_caught_up and self.read_locally(results, sql, given):
                return
        if control is not None:
            self._check_no_key(key, "a transaction statement")
            yield from self._control(*control, sql)
        elif word or not is_blank(sql):
            if self._open is not None:
                yield from self._drain_previous_cursor()
            request = self._build_request(sql, [parameters], word, key, is_read=is_read)
            done = yield from self.send(request)
            self.take(results, done, request)
            if not is_read and (word in CHANGES_ROWS or word == "WITH"):
                results.rowcount = done.rows_affected
        else:
            return
        results.lastrowid = self.core.state.last_rowid

    def execute_script(self, results: Results, script: str) -> Steps[None]:
        """Commit, then run each statement. An error names the statement's line.

        As in sqlite3, the cursor keeps the result of its previous statement.
        """
        results.check_open()
        checked_sql(script)
        yield from self._flush()
        self.core.check_open()
        self.core.report_abort()
        if self._depth_at_begin:
            self.core.check_not_aborted()
        if self.is_in_transaction and not self.is_manual:
            yield from self.commit()
        level, self.isolation_level = self.isolation_level, None
        line = 0
        ignored = Results()
        try:
            with self.script() as run:
                for line, sql in numbered_statements(script):  # noqa: B007 - the handler reads it.
                    yield from self.execute(ignored, *bound(sql))
                    while ignored.cursor:  # A later row may fail.
                        ignored.rows.clear()
                        yield from self._fetch(ignored)
        except Error as error:
            at_line(error, line)
            raise
        finally:
            self.isolation_level = level
        if warning := (yield from run.check()):
            warnings.warn(warning, stacklevel=1)

    def describe(self, sql: str) -> Steps[Description]:
        yield from self._drain_previous_cursor()
        request = RunRequest(
            statements=[Statement(checked_sql(sql), [])], is_read=True, describe=True
        )
        description = (yield from self.send(request)).description
        if description is None:
            raise NotSupportedError(
                "the server's release cannot describe statements", hint="Upgrade the cluster."
            )
        return description

    def read_pragma(self, name: str) -> Steps[Value]:
        """Ask for a setting without the application's seeing it."""
        yield from self._drain_previous_cursor()
        request = RunRequest([Statement(f"PRAGMA {name}", [[]])], is_read=True, is_internal=True)
        return (yield from self.send(request)).rows[0][0]

    def execute_many(
        self, results: Results, sql: str, given: Iterable[Given], *, key: str = ""
    ) -> Steps[None]:
        self.core.check_open()
        yield from self.discard(results)
        results.reset()
        word = first_word(checked_sql(sql))
        if word not in CHANGES_ROWS and word != "WITH":
            raise ProgrammingError(
                "executemany() runs INSERT, UPDATE, DELETE and REPLACE only",
                hint="Use execute().",
            )
        yield from self._flush()
        unread = self.core.unread
        words = iter([word])  # As in sqlite3, only the first rows can begin a transaction.
        pending = PendingRows(lambda rows: self._send_rows(sql, rows, next(words, ""), key))
        # A key covers one request, so rows with a key must not be sent early.
        outer, self._pending = self._pending, None if key else pending
        try:
            for row in given:
                if not pending.rows:  # A file would write now, before the iterator ends its cursor.
                    unread.held = unread.snapshots()
                pending.add(parameters_of(row, sql))
            self._pending = outer
            yield from pending.flush()
        finally:
            self._pending, unread.held = outer, []
        results.rowcount = pending.rowcount

    def _flush(self) -> Steps[None]:
        if self._pending:
            yield from self._pending.flush()

    def _send_rows(self, sql: str, rows: list[Parameters], word: str, key: str) -> Steps[int]:
        """Run the statement for all rows, and return the number of changes.

        A request is atomic. With `keeps_earlier_rows`, one that breaks a constraint is therefore
        halved repeatedly, until all rows before the offending one have been applied.
        """
        try:
            return (yield from self._send_atomically(sql, rows, word, key))
        except IntegrityError:
            if not self.keeps_earlier_rows or key or len(rows) < 2 or self.core.is_aborted:
                raise
        middle = len(rows) // 2
        count = yield from self._send_rows(sql, rows[:middle], word, key)
        return count + (yield from self._send_rows(sql, rows[middle:], word, key))

    def _send_atomically(self, sql: str, rows: list[Parameters], word: str, key: str) -> Steps[int]:
        try:
            return (yield from self._run(sql, rows, word=word, key=key)).rows_affected
        except DataError as error:
            if key or len(rows) == 1 or error.hint != SMALLER_PARTS:
                raise
            if self._build_request(sql, rows, word, "", is_read=False).begin is not _NO_BEGIN:
                self._defer(Access.WRITE)
            if not self.is_in_transaction:
                raise
            return (yield from self._execute_in_parts(sql, rows, word))

    def _execute_in_parts(self, sql: str, rows: list[Parameters], word: str) -> Steps[int]:
        """In a transaction, send rows that exceed one request in several, under a savepoint."""
        yield from self._open_savepoint(_PARTS.encode(), f"SAVEPOINT {_PARTS}")
        count = 0
        start = 0
        size = min(EXECUTIONS_MAX, len(rows) // 2)
        try:
            while part := rows[start : start + size]:
                try:
                    count += (yield from self._run(sql, part, word=word, key="")).rows_affected
                    start += size
                except DataError as error:
                    if size == 1 or error.hint != SMALLER_PARTS:
                        raise
                    size //= 2
        except Error:
            if self.is_in_transaction:
                yield from self._close_savepoint(_PARTS, f"ROLLBACK TO {_PARTS}", is_release=False)
                yield from self._close_savepoint(_PARTS, f"RELEASE {_PARTS}", is_release=True)
            raise
        yield from self._close_savepoint(_PARTS, f"RELEASE {_PARTS}", is_release=True)
        return count

    def batch(self, statements: Sequence[tuple[str, Given]], *, key: str = "") -> Steps[Done]:
        """Run statements atomically in one round trip, as part of any open transaction."""
        converted = ((sql, parameters_of(given, checked_sql(sql))) for sql, given in statements)
        prepared = [Statement(text_to_send(sql, row), [row]) for sql, row in converted]
        if not prepared:
            raise ProgrammingError("the batch is empty", hint="Pass at least one.")
        for each in prepared:
            if classify(each.sql).control is not None:
                raise ProgrammingError(
                    f"a batch is one transaction and cannot contain {first_word(each.sql)}",
                    hint="Leave it out.",
                )
        is_read = all(is_query(each.sql) for each in prepared)
        self._check_key(key)
        yield from self._drain_previous_cursor()
        begin = self._build_request(
            prepared[-1].sql if is_read else "", [], "", key, is_read=is_read
        ).begin
        return (yield from self.send(RunRequest(prepared, begin, is_read, key)))

    def begin(self, access: Access, *, is_deferred: bool = False) -> Steps[None]:
        """Begin a transaction, after ending one that a query began or that can no longer write."""
        yield from self._flush()
        if self.is_only_reading or (self.deferred is not None and self.deferred.is_outdated):
            yield from self.end(is_commit=False)
        if self.is_in_transaction:
            raise TransactionStateError(
                "cannot start a transaction within a transaction", hint="Use SAVEPOINT to nest."
            )
        if self._depth_at_begin and self._is_implicit:  # This BEGIN is not a retry.
            self.core.check_not_aborted()
        yield from self._drain_previous_cursor()
        self.core.forget_abort()
        self._note_begin(is_implicit=False)
        if is_deferred:
            self._defer(access)
        else:
            yield from self.core.run(RunRequest(statements=(), begin=access))

    def _note_begin(self, *, is_implicit: bool) -> None:
        self.core.unread.transaction += 1
        self._savepoints = []
        self._is_begun_by_savepoint = False
        self._is_implicit = is_implicit
        self._depth_at_begin = self._depth

    def commit(self) -> Steps[None]:
        self.core.check_open()
        if not self.is_autocommit:
            yield from self.end(is_commit=True)

    def rollback(self) -> Steps[None]:
        if not (self.is_autocommit and self.is_in_transaction):
            yield from self.end(is_commit=False)

    def end(self, *, is_commit: bool) -> Steps[None]:
        """Commit or roll back, whatever `is_autocommit` says."""
        try:
            yield from self._drain_previous_cursor()
        except Unavailable:
            if is_commit:
                raise
        if self.core.is_aborted or (self.deferred is not None and self.deferred.is_outdated):
            self.core.unread.forget_transaction()
        transaction = self.deferred or self.core
        self._sender.deferred = None
        yield from transaction.end(is_commit=is_commit)

    @property
    def has_block_lost_transaction(self) -> bool:
        return bool(self._depth_at_begin) and self.core.is_aborted

    def enter_block(self) -> None:
        """A `with` block starts afresh, unless an enclosing block has lost its transaction."""
        self.core.check_open()
        self.core.report_abort()
        if not self._depth_at_begin:
            self.core.forget_abort()
        self._depth += 1

    def leave_block(self, *, is_success: bool) -> Steps[None]:
        """End the transaction. One that an enclosing block has lost stays aborted for it."""
        owns_transaction = self._depth_at_begin in (0, self._depth)
        self._depth = max(0, self._depth - 1)
        try:
            if is_success:
                yield from self.commit()
                self.core.check_not_aborted()  # With `autocommit = True`, commit() does nothing.
            elif owns_transaction or not self.core.is_aborted:
                yield from self.rollback()
        finally:
            if owns_transaction:
                self._depth_at_begin = 0
                self.core.forget_abort()

    def row(self, results: Results) -> Steps[Row | None]:
        """Return the next row, or None after the last."""
        results.check_open()
        self.core.check_open()
        while not results.rows and results.cursor:
            yield from self._fetch(results)
        if not results.rows and results.deferred_error is not None:
            raise results.deferred_error
        return results.rows.popleft() if results.rows else None

    def discard(self, results: Results) -> Steps[None]:
        """Discard the remaining rows of the cursor's last statement. Its attributes stay."""
        results.check_open()
        if results.cursor:
            self._forget_open_results(results)
            yield from self.core.forget_cursor(results.cursor, generation=results.generation)
        results.cursor = 0
        results.deferred_error = None
        results.rows.clear()

    def take(self, results: Results, done: Done, request: RunRequest | None = None) -> None:
        """Store a response in `results`, and track its server cursor if more rows remain.

        If `request` is given and is a query, it may be sent again to continue the result.
        """
        results.take(done, generation=self.core.generation)
        self._open = None
        # A file's cursor gives up its snapshot as soon as its only row is fetched.
        is_unfinished = done.cursor or len(done.rows) > 1
        if is_unfinished and request is not None and reads_data(request.statements[0].sql):
            self.core.unread.add(results, done.token)
        if not done.cursor:
            return
        self._open = self._close_cursor_when_collected(results, done.cursor)
        # Losing a transaction that has written aborts it, so its queries cannot be continued.
        survives_loss = self.core.is_deferred or not done.is_in_transaction
        if request is not None and request.is_read and survives_loss:
            received = ReceivedRows(done.columns)
            received.add(done.rows, is_last=False)
            results.resumable = request, received

    def _close_cursor_when_collected(self, results: Results, cursor: int) -> weakref.ref[Results]:
        """Close the server's cursor when `results` is garbage-collected.

        Applications often drop a cursor after its first row, and the server has few readers.
        """
        send_nowait = self._send_nowait
        frame = frame_of(CloseCursor(cursor))
        return weakref.ref(results, lambda _: send_nowait(frame))

    def _forget_open_results(self, results: Results) -> None:
        """Forget that the server has a cursor for `results`."""
        if self._open is not None and self._open() is results:
            self._open = None

    def _fetch(self, results: Results) -> Steps[None]:
        """Add the next page of rows to `results`. After a failure, every later fetch fails too."""
        cursor, results.cursor = results.cursor, 0  # The server's cursor is gone after an error.
        # This error stays in place only if the generator is abandoned during the fetch.
        results.deferred_error = rows_lost("a call that would have fetched them was interrupted")
        try:
            done = yield from self._fetch_or_resume(results, cursor)
        except Error as error:
            results.deferred_error = error
            raise
        if results.resumable is not None and done.cursor:
            # Record the rows received so far, with which a repeated query is compared.
            results.resumable[1].add(done.rows, is_last=False)
        results.cursor = done.cursor
        results.deferred_error = None
        if not done.cursor:
            self._forget_open_results(results)
        results.rows.extend(done.rows)

    def _fetch_page(self, results: Results, cursor: int) -> Steps[Done]:
        done = yield from self.core.fetch(cursor, generation=results.generation)
        if self.deferred is not None:
            self.deferred.reads.add_page(done, self.core)
        return done

    def _fetch_or_resume(self, results: Results, cursor: int) -> Steps[Done]:
        """A query continues on a new snapshot if it begins with the same rows there."""
        core = self.core
        try:
            return (yield from self._fetch_page(results, cursor))
        except Unavailable as error:
            # Without a greeting, there is no connection to a server.
            is_lost = core.greeting is None or (core.is_deferred and error.hint == CURSOR_CLOSED)
            # After a reconnection, later statements have run.
            if results.resumable is None or not is_lost or results.generation != core.generation:
                raise
        request, received = results.resumable
        trace, core.trace = core.trace, None
        try:
            first = yield from self.send(request)
        finally:
            core.trace = trace
        results.generation = core.generation
        rest, is_same = yield from received.skip(first, partial(self._fetch_page, results))
        self._open = None
        if is_same:
            self._open = self._close_cursor_when_collected(results, rest.cursor)
            return rest
        if rest.cursor:
            yield from core.forget_cursor(rest.cursor, generation=core.generation)
        raise rows_lost("its snapshot was lost, and the rows that it had read have changed")

    def _drain_previous_cursor(self) -> Steps[None]:
        """Fetch the remaining rows of an earlier cursor before running another statement.

        A failure is raised when that cursor is read, and also here if it ended the transaction. A
        cursor that has been garbage-collected is skipped.
        """
        yield from self._flush()
        earlier = self._open() if self._open is not None else None
        self._open = None
        if earlier is None or earlier.generation != self.core.generation:
            return
        was_in_transaction = self.is_in_transaction
        while earlier.cursor:
            try:
                yield from self._fetch(earlier)
            except DatabaseError:  # Kept in `earlier.deferred_error`.
                if was_in_transaction and not self.is_in_transaction:
                    raise

    def _run(self, sql: str, rows: list[Parameters], *, word: str, key: str) -> Steps[Done]:
        yield from self._drain_previous_cursor()
        return (
            yield from self.send(self._build_request(sql, rows, word, key, is_read=is_query(sql)))
        )

    def _build_request(
        self, sql: str, rows: list[Parameters], word: str, key: str, *, is_read: bool
    ) -> RunRequest:
        """Make the request, and begin an implicit transaction if sqlite3 would begin one here."""
        if key:
            self._check_key(key)
        request = RunRequest([Statement(sql, rows)], _NO_BEGIN, is_read, key)
        if self.is_manual:
            would_begin = word != "VACUUM" and (may_write(request) or reads_data(sql))
            if self.is_only_reading:  # The block of its first write owns the transaction.
                self._depth_at_begin = self._depth if may_write(request) else 0
        else:
            would_begin = self.isolation_level is not None and word in CHANGES_ROWS
        # A request with a key commits by itself, and an aborted transaction still counts as open.
        if (
            not would_begin
            or key
            or self.is_autocommit
            or self.core.is_aborted
            or self.is_in_transaction
        ):
            return request
        self._note_begin(is_implicit=True)
        if self.is_manual and (may_change_nothing(request) or not may_write(request)):
            self._defer(_NO_BEGIN)
            return request
        return RunRequest(request.statements, Access.WRITE, is_read, key)

    def _control(self, control: Control, name: str, sql: str) -> Steps[None]:
        match control:
            case Control.BEGIN:
                is_immediate = "IMMEDIATE" in sql.upper() or "EXCLUSIVE" in sql.upper()
                yield from self.begin(self._access_for_begin, is_deferred=not is_immediate)
            case Control.COMMIT | Control.ROLLBACK:
                if not (self.is_in_transaction or self.core.is_aborted or self.is_manual):
                    raise TransactionStateError(
                        f"cannot {control.value}: no transaction is active", hint="Run BEGIN first."
                    )
                yield from self.end(is_commit=control is Control.COMMIT)
            case Control.SAVEPOINT:
                yield from self._open_savepoint(name.encode().lower(), sql)
            case Control.RELEASE | Control.ROLLBACK_TO:
                yield from self._close_savepoint(name, sql, is_release=control is Control.RELEASE)

    def _open_savepoint(self, name: bytes, sql: str) -> Steps[None]:
        """Outside a transaction it begins one, which the savepoint's RELEASE commits."""
        if not self.is_in_transaction:
            # Repeating the savepoint that began an aborted transaction is a retry of all of it.
            if not (self._is_begun_by_savepoint and self._savepoints[:1] == [name]):
                self.core.check_not_aborted()
            yield from self.begin(self._access_for_begin, is_deferred=True)
            self._is_begun_by_savepoint = not self.is_manual
        try:
            yield from self._send_savepoint(sql)
        except Error:
            if self._is_begun_by_savepoint and not self._savepoints:
                yield from self.end(is_commit=False)
            raise
        self._savepoints.append(name)

    def _close_savepoint(self, name: str, sql: str, *, is_release: bool) -> Steps[None]:
        """Run RELEASE or ROLLBACK TO. Releasing the savepoint that began a transaction commits."""
        self.core.check_not_aborted()
        folded = name.encode().lower()  # SQLite ignores the case of ASCII letters only.
        places = [place for place, each in enumerate(self._savepoints) if each == folded]
        if not places or not self.is_in_transaction:
            raise sqlite_error(f"no such savepoint: {name}", "Create it with SAVEPOINT first.")
        if is_release and places[-1] == 0 and self._is_begun_by_savepoint:
            yield from self.end(is_commit=True)
        else:
            yield from self._send_savepoint(sql)
            first_closed = places[-1] if is_release else places[-1] + 1
            del self._savepoints[first_closed:]

    def _send_savepoint(self, sql: str) -> Steps[None]:
        if self.core.is_deferred:
            # Nothing is sent yet: the first write creates the savepoints that are open by then.
            self.core.trace_sql(sql)
        elif self.core.access is Access.WRITE:  # A read-only transaction has nothing to undo.
            yield from self._run(sql, [[]], word="", key="")

    @property
    def _access_for_begin(self) -> Access:
        """The kind of transaction that BEGIN starts: writable only on the primary."""
        greeting = self.core.greeting
        if greeting is None:
            is_writer = self.core.target.wanted is Wanted.PRIMARY
        else:
            is_writer = greeting.role is ServerRole.PRIMARY
        return Access.WRITE if is_writer else Access.READ

    def _check_key(self, key: str) -> None:
        if not key:
            return
        try:
            created_ms_of(key)
        except Rejected as error:
            raise misused(error) from None
        if self.is_in_transaction:
            self._check_no_key(key, "a statement inside a transaction")

    def _check_no_key(self, key: str, what: str) -> None:
        if key:
            raise ProgrammingError(
                f"an idempotency key cannot be used with {what}",
                hint="Commit first, or use batch().",
            )


def checked_level(level: str | None) -> str | None:
    if level is not None and str(level).upper() not in ISOLATION_LEVELS:
        raise InvalidIsolationLevel(
            f"isolation_level = {level!r}",
            hint="Use None, '', 'DEFERRED', 'IMMEDIATE' or 'EXCLUSIVE'.",
        )
    return None if level is None else level.upper()
