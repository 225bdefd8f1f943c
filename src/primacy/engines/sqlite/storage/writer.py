"""Runs client transactions on the primary's database and returns their changes.

    begin -> (transaction: execute ..., then change)* -> commit(position) or rollback

Several client transactions form a group with one SQLite COMMIT, which the caller may run only after
their records are durable. A failed statement or transaction is undone alone, unless SQLite rolls
back the whole group (`GroupLost`). Other SQLite errors are raised as `apsw.Error`.

Savepoints make that possible: one for each client's transaction, one inside it for a request with
several statements, and one for each writing statement, which is called a *part*. Each is paired
with a `Mark` of the recorder, so that a rollback also forgets the captured changes.

A *simple* statement only writes ordinary tables, returns no rows and uses neither time nor
randomness, so it can take a fast path. `Caller.OWN` lifts the authorizer's rules for primacy's own
SQL.
"""

import random
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Self

import apsw

from primacy.clock import Clock
from primacy.engines.sqlite.storage import external_writes, maintenance, position
from primacy.engines.sqlite.storage.authorizer import Authorizer, Caller
from primacy.engines.sqlite.storage.connection import (
    VALUE_BYTES_MAX,
    StorageSettings,
    commit,
    open_writer,
    set_flag,
)
from primacy.engines.sqlite.storage.determinism import Determinism
from primacy.engines.sqlite.storage.failures import (
    ChangedByOthers,
    GroupLost,
    KeysViolated,
    TooLarge,
)
from primacy.engines.sqlite.storage.images import Params
from primacy.engines.sqlite.storage.prepare import describe
from primacy.engines.sqlite.storage.recorder import Change, ChangeRecorder, Mark
from primacy.engines.sqlite.storage.replay import ShardStorage
from primacy.engines.sqlite.storage.results import ROWS_MAX, Result
from primacy.engines.sqlite.storage.site_runner import SiteRunner
from primacy.engines.sqlite.storage.spool import SizeLimit
from primacy.engines.sqlite.storage.statements import Form, Plan
from primacy.engines.sqlite.storage.temporary import EMPTY, Image
from primacy.engines.sqlite.storage.wal_sync import Checkpointer
from primacy.errors import NotFound, Rejected, Unavailable
from primacy.replication.log.record import Point
from primacy.sqlwire.protocol import ConnectionState, Description

_OPEN = "SAVEPOINT _primacy_t"
_RELEASE = "RELEASE _primacy_t"
_UNDO = "ROLLBACK TO _primacy_t"
_OPEN_PART = "SAVEPOINT _primacy_s"
_RELEASE_PART = "RELEASE _primacy_s"
_UNDO_PART = "ROLLBACK TO _primacy_s"
_REQUEST = "_primacy_r"
"""The savepoint of `request()`. Clients cannot use this name."""

_BEGINS, _RELEASES = "BEGIN", "RELEASE"
"""The authorizer's names for savepoint operations. The third is ROLLBACK."""


class Transaction:
    """A context manager for one client's transaction in the group. An exception undoes it."""

    def __init__(
        self, open_it: Callable[[], None], close: Callable[[], None], undo: Callable[[], None]
    ) -> None:
        self._open = open_it
        self._close = close
        self._undo = undo

    def __enter__(self) -> Self:
        self._open()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if kind is None:
            self._close()
        else:
            self._undo()


class Writer:
    """The only connection that writes to a primary's file. Use it from one thread at a time.

    Call `client.enter` before the statements of each client.
    """

    def __init__(
        self, path: Path, settings: StorageSettings, *, clock: Clock, seeds: random.Random
    ) -> None:
        self._determinism = Determinism(
            now_ms=lambda: int(clock.wall_s() * 1000),
            seeds=seeds,
            blob_bytes_max=VALUE_BYTES_MAX,
        )
        maintenance.scratch_of(path).unlink(missing_ok=True)  # Left by a crash.
        self._rules = Authorizer()
        self._connection = open_writer(
            path, settings, rules=self._rules, vfs=self._determinism.time.name
        )
        self._determinism.rng.register(self._connection)
        with self._rules.as_caller(Caller.OWN):
            position.prepare(self._connection)
            self._recording = ChangeRecorder(
                self._connection, images=settings.images, limit=SizeLimit(settings)
            )
            self.position: Point = position.read(self._connection)
        self._runner = SiteRunner(
            self._connection,
            self._recording,
            self._rules,
            settings=settings,
            determinism=self._determinism,
        )
        self._runner.start(clock.wall_s)
        self._execute = self._connection.cursor().execute
        self.client = self._runner.client
        self.temporary = self.client.temporary
        self.saved_temporary: Image | None = None
        """Set when a transaction that has changed its temporary database ends well."""
        self.shard = ShardStorage(self._connection, self._recording, self._determinism, self._rules)
        self.is_quick = self._runner.is_quick
        self.returns_own_rows = self._runner.returns_own_rows
        # Whether a deferred foreign key was violated at some point of the open transaction.
        self._had_violations = False
        self._simple = self._runner.simple
        self._start: Mark | None = None
        """Where the open client transaction began, or None if there is none."""
        self._savepoints: list[tuple[str, Mark]] = []
        """The name and mark of each savepoint of the client or of `request`, oldest first."""
        self._change: Change | None = None
        self._is_broken = False
        self._settings = settings
        self._wal_pages = 0
        """The size of the WAL after the last commit, or 0 if that is not known."""
        self._checkpointer = Checkpointer(self._connection, pages_min=settings.checkpoint_pages)
        self._connection.set_wal_hook(self._note_wal_size)

    @property
    def is_in_group(self) -> bool:
        return bool(self._connection.in_transaction)

    @property
    def schema_hash(self) -> int:
        return self._recording.schema.hash

    @property
    def commit_may_sync(self) -> bool:
        """Whether the next `commit` checkpoints or restarts the WAL, and so waits for the disk."""
        return not 0 < self._wal_pages < self._settings.checkpoint_pages

    def _note_wal_size(self, connection: apsw.Connection, name: str, pages: int) -> int:
        """Checkpoint one commit later than SQLite would, so that the caller knows beforehand."""
        if self.commit_may_sync:
            self._checkpointer.on_commit(connection, name, pages)
        self._wal_pages = pages
        return apsw.SQLITE_OK

    def close(self) -> None:
        self._connection.close()

    def interrupt(self) -> None:
        """Interrupt the running statement, from any thread. A write rolls back its whole group."""
        self._connection.interrupt()

    def load_temporary(self, image: Image) -> None:
        """Switch to a client's temporary database. Call it between groups."""
        self.client.enter(ConnectionState(), 0, is_in_transaction=False)
        self._runner.forget_plans()
        self.saved_temporary = None
        if not self.temporary.holds(image):
            self.temporary.load(image)

    # Groups

    def begin(self) -> None:
        """Open a group. Raises `ChangedByOthers` if another program has written to the file."""
        if self._is_broken:
            raise Unavailable(
                "a COMMIT failed after its record was logged, so the file's state is unknown",
                hint="Restart this server: it replays its log.",
            )
        self._execute("BEGIN IMMEDIATE")
        with self._rules.as_caller(Caller.OWN):
            if self._recording.sees_others():
                self._check_no_foreign_writes()
            self._recording.begin_group()

    def try_begin(self) -> bool:
        """Like `begin`, but returns False instead of waiting for another program's lock."""
        self._connection.set_busy_timeout(0)
        try:
            self.begin()
        except apsw.BusyError:
            return False
        finally:
            self._connection.set_busy_timeout(self._settings.busy_timeout_ms)
        return True

    def _check_no_foreign_writes(self) -> None:
        """Raise `ChangedByOthers` if another program has written to the file."""
        try:
            external_writes.check(self._connection, self.position)
        except ChangedByOthers:
            self._execute("ROLLBACK")
            self._is_broken = True
            raise

    def commit(self, position_reached: Point) -> None:
        """Commit the group. After an error the writer is unusable, as the log is ahead of it."""
        try:
            with self._rules.as_caller(Caller.OWN):
                position.write(self._execute, position_reached)
                commit(self._connection)
        except apsw.Error as error:
            self._is_broken = True
            raise Unavailable(
                f"the group up to {position_reached} is in the log, and its COMMIT failed: {error}",
                hint="Restart this server: it replays its log. Look for a full or broken disk.",
            ) from error
        # This is a notification: the recorder notes the commit as this connection's own.
        self._recording.is_committed()
        self.client.end_transaction()
        self.position = position_reached

    def rollback(self) -> None:
        """Roll back the whole group. Call it after `GroupLost` too."""
        is_intact = self.is_in_group
        if is_intact:
            self._execute("ROLLBACK")
        self._start = None
        self._change = None
        self._savepoints.clear()
        self._runner.rebuilds.roll_back_to(0)
        self.client.end_transaction()
        if is_intact and not self._recording.has_new_schema:
            self._recording.forget_rows()
            return
        self._runner.forget_plans()
        with self._rules.as_caller(Caller.OWN):
            self._recording.forget_all()

    # Client transactions

    def transaction(self) -> Transaction:
        return Transaction(self._open, self._close, self._undo)

    def run(self, sql: str, params: Params = (), *, rows_max: int = ROWS_MAX) -> Result:
        """Run one statement as a transaction, with one savepoint. Call `change()` afterwards."""
        # True for a known single-row insert, False for another simple statement, and else None.
        is_single_row = self._simple.get(sql)
        if is_single_row:
            return self._insert_single(sql, params)
        if is_single_row is not None:
            return self._run_simple(sql, params)
        plan = self._runner.plan(sql, params)
        if plan.form is Form.SAVEPOINT:
            raise Rejected("a savepoint requires an open transaction", hint="Open one first.")
        self._open()
        try:
            result = self._runner.carry_out(plan, sql, params, rows_max=rows_max)
            self._close()
        except BaseException as error:
            self._undo(error)
            raise
        return result

    def _run_simple(self, sql: str, params: Params) -> Result:
        """The fast path of `run` for simple statements, which are the most common."""
        connection = self._connection
        execute = self._execute
        recording = self._recording
        if self._start is not None or not connection.in_transaction:
            raise self._wrong_state_error()
        execute(_OPEN)
        try:
            result = self._runner.run_simple(sql, params)
            if recording.capture.problem is not None:
                self._runner.check_captured()
            if recording.schema.has_deferred_keys or self.client.overrides:
                self._check_deferred_keys()
            self._change = recording.take()
            execute(_RELEASE)
        except BaseException as error:
            self._check_in_group(error)
            execute(_UNDO)
            execute(_RELEASE)
            recording.capture.cut(0)
            raise
        return result

    def _insert_single(self, sql: str, params: Params) -> Result:
        """Insert one row without a savepoint, since SQLite undoes it if it fails."""
        connection, recording = self._connection, self._recording
        if self._start is not None or not connection.in_transaction:
            raise self._wrong_state_error()
        try:
            result = self._runner.run_simple(sql, params)
        except BaseException as error:
            self._check_in_group(error)
            recording.capture.cut(0)
            raise
        try:
            if recording.capture.problem is not None:
                self._runner.check_captured()
            self._change = recording.take()
        except BaseException as error:
            self._execute("ROLLBACK")  # A safeguard: `is_single_row` should rule this out.
            raise GroupLost(
                f"a row could not be logged after it was written: {error}",
                hint="Roll back, and run the others again.",
            ) from error
        return result

    def execute(self, sql: str, params: Params = (), *, rows_max: int = ROWS_MAX) -> Result:
        """Run a statement in the open transaction. A failure undoes only that statement."""
        if self._simple.get(sql) and self._start is not None:
            return self._insert_inside(sql, params)
        plan = self._runner.plan(sql, params)
        if plan.form is Form.SAVEPOINT:
            return self._run_savepoint_command(plan, sql)
        if plan.form in (Form.READ, Form.PRAGMA):
            return self._runner.carry_out(plan, sql, params, rows_max=rows_max)
        return self._run_in_savepoint(
            lambda: self._runner.carry_out(plan, sql, params, rows_max=rows_max)
        )

    def _insert_inside(self, sql: str, params: Params) -> Result:
        """Insert one row in the open transaction, without a savepoint, as in `_insert_single`."""
        capture = self._recording.capture
        mark = capture.count
        try:
            result = self._runner.run_simple(sql, params)
        except BaseException as error:
            self._check_in_group(error)
            capture.cut(mark)
            raise
        if capture.problem is not None:
            self._execute("ROLLBACK")
            self._check_in_group(capture.problem)
        return result

    def changes_database(self, sql: str, params: Params) -> bool:
        """Whether SQLite would take the file's write lock for a statement."""
        plan = self._runner.plan(sql, params)
        if plan.form is Form.DEFINE:  # It may be CREATE TABLE IF NOT EXISTS.
            program = self.execute(f"EXPLAIN {sql}", params).rows
            return any(row[1] == "Transaction" and row[3] for row in program)
        return not (plan.writes_temporary or plan.form in (Form.READ, Form.PRAGMA, Form.SAVEPOINT))

    def describe(self, sql: str) -> Description:
        """Describe a statement against the schema of the open transaction."""
        return describe(self._connection, self._rules, sql)

    def execute_own(self, sql: str, params: Params = ()) -> Result:
        """Like `execute`, but with access to primacy's internal tables."""
        with self._rules.as_caller(Caller.OWN):
            return self._run_in_savepoint(lambda: self._runner.carry_out_own(sql, params))

    def request(self) -> Transaction:
        """Make several statements of the open transaction atomic.

        Savepoints created inside survive, and earlier ones cannot be released or rolled back to.
        """
        return Transaction(self._open_request, self._close_request, self._undo_request)

    def write_blob(self, table: str, column: str, rowid: int, offset: int, data: bytes) -> None:
        """Overwrite part of a blob, without changing its size."""
        self._run_in_savepoint(lambda: self._runner.write_blob(table, column, rowid, offset, data))

    def change(self) -> Change | None:
        """Take the changes of the transaction that has just ended, or None if it made none."""
        change, self._change = self._change, None
        return change

    def withdraw(self) -> Change | None:
        """Undo the open transaction, and return what committing it would have logged."""
        try:
            self._check_deferred_keys()
            return self._recording.take()
        finally:
            self._undo()

    def vacuum(self) -> None:
        """Reclaim free space, keeping all rowids. Call it between groups."""
        self.load_temporary(EMPTY)
        with self._rules.as_caller(Caller.OWN):
            maintenance.vacuum(self._connection, self._recording, self._settings)
        self._wal_pages = 0

    def _open(self) -> None:
        if self._start is not None or not self._connection.in_transaction:
            raise self._wrong_state_error()
        self._execute(_OPEN)
        self._start = self._recording.mark()
        self._change = None

    def _wrong_state_error(self) -> Rejected:
        return Rejected(
            "no group is open" if self._start is None else "a transaction is open already",
            hint="begin(), then one transaction after the other.",
        )

    def _close(self) -> None:
        """End the open client transaction well, and keep its changes for `change`."""
        try:
            self._check_deferred_keys()
            if self._runner.rebuilds.drops:
                self._runner.rebuilds.check_commit(self._recording.schema)
            if self._had_violations:  # A negative count would hide the next client's violation.
                self._had_violations = False
                self.client.end_transaction()
                with self._rules.as_caller(Caller.OWN):
                    set_flag(self._connection, "defer_foreign_keys", 0)
            if self.temporary.is_changed:
                self.saved_temporary = self.temporary.save()
            self._change = self._recording.take()
            self._execute(_RELEASE)
        except BaseException:
            self._undo()
            raise
        self._start = None
        if self._savepoints:
            self._savepoints.clear()

    def _undo(self, error: BaseException | None = None) -> None:
        """Roll back the open transaction, if there still is one."""
        start, self._start = self._start, None
        if start is None:
            return
        self._savepoints.clear()
        self._check_in_group(error)
        self._execute(_UNDO)
        self._execute(_RELEASE)
        self._back_to(start)

    def _open_request(self) -> None:
        if self._start is None:
            raise Rejected("no transaction is open", hint="Enter transaction() first.")
        self._execute(f"SAVEPOINT {_REQUEST}")
        self._savepoints.append((_REQUEST, self._recording.mark()))

    def _close_request(self) -> None:
        index = self._request_index()
        # Otherwise RELEASE would also end the client's newer savepoints.
        if index == len(self._savepoints) - 1:
            self._execute(f"RELEASE {_REQUEST}")
        del self._savepoints[index]

    def _undo_request(self) -> None:
        if self._start is None:
            return  # The whole transaction has already been rolled back.
        index = self._request_index()
        self._execute(f"ROLLBACK TO {_REQUEST}")
        self._execute(f"RELEASE {_REQUEST}")
        self._back_to(self._savepoints[index][1])
        del self._savepoints[index:]

    def _request_index(self) -> int:
        """The position of the open request in the savepoint stack, or -1."""
        names = [name for name, _ in self._savepoints]
        return names.index(_REQUEST) if _REQUEST in names else -1

    def _run_in_savepoint(self, action: Callable[[], Result]) -> Result:
        """Run one writing statement in its own savepoint, and undo it if it fails."""
        if self._start is None:
            raise Rejected("no transaction is open", hint="Enter transaction() first.")
        mark = self._recording.mark()
        self._execute(_OPEN_PART)
        try:
            result = action()
        except BaseException as error:
            self._check_in_group(error)
            self._execute(_UNDO_PART)
            self._execute(_RELEASE_PART)
            self._back_to(mark)
            raise
        self._execute(_RELEASE_PART)
        self._had_violations |= self._runner.has_violations()
        return result

    def _back_to(self, mark: Mark) -> None:
        """Make the recorder and the cached plans forget what a rollback to `mark` has undone."""
        self._runner.rebuilds.roll_back_to(mark.events_count)
        with self._rules.as_caller(Caller.OWN):
            if self._recording.back_to(mark):
                self._runner.forget_plans()
        if self.temporary.is_changed:
            self._runner.forget_plans()
            self.temporary.refresh()

    def _check_in_group(self, error: BaseException | None = None) -> None:
        """Raise `GroupLost` if SQLite has rolled back the whole group."""
        if not self._connection.in_transaction:
            self._start = None
            if isinstance(self._recording.capture.problem, TooLarge):
                error = self._recording.capture.problem  # It caused the interruption.
            raise GroupLost(
                f"SQLite undid all transactions of the open group: {error}",
                hint="Roll back, and run the others again.",
            ) from error

    def _check_deferred_keys(self) -> None:
        """Raise `KeysViolated` if a deferred foreign key is violated.

        This is checked now, because the group's COMMIT would fail after its records are durable.
        """
        if self._runner.has_violations():
            raise KeysViolated(
                "FOREIGN KEY constraint failed at commit, and the transaction was rolled back",
                hint="Call rollback(), then run it again with the missing parent rows.",
            )

    def _run_savepoint_command(self, plan: Plan, sql: str) -> Result:
        """Run a client's SAVEPOINT, RELEASE or ROLLBACK TO, and keep the recorder in step."""
        action, spelling = plan.savepoint
        # Lower-case the bytes, since SQLite ignores the case of ASCII letters only.
        name = spelling.encode().lower().decode()
        # The index of the newest savepoint of that name, or None.
        at = max(
            (index for index, (each, _) in enumerate(self._savepoints) if each == name),
            default=None,
        )
        if self._start is None:
            raise Rejected("a savepoint requires an open transaction", hint="Open one first.")
        if action != _BEGINS and at is None:
            raise NotFound(f"no such savepoint: {name}", hint="Open it in this transaction.")
        if at is not None and action != _BEGINS and at < self._request_index():
            raise Rejected(
                f"the savepoint {name} is older than this request, which is undone as a whole",
                hint="Send RELEASE or ROLLBACK TO as a separate request.",
            )
        self._execute(sql)
        if at is None or action == _BEGINS:
            self._savepoints.append((name, self._recording.mark()))
        elif action == _RELEASES:
            del self._savepoints[at:]
        else:
            self._back_to(self._savepoints[at][1])
            del self._savepoints[at + 1 :]
        return Result((), [], 0, self.client.last_rowid)
