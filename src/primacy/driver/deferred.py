"""A transaction that has not written yet, as after a plain BEGIN or with `autocommit = False`.

Such a transaction has no changes to lose, so it can survive a failover or the loss of its snapshot.
The application sees one transaction, while the server may run several for it in turn:

1. Each query runs in the server's current transaction, and is noted in a `ReadSet`.
2. If that transaction is lost, or a write needs a lock that it lacks, `_acquire` begins another and
   checks that the queries still give the same results.
3. If they do, the application continues as if it had begun just now. Otherwise the transaction is
   *outdated*, and a write fails with SQLite's "database is locked".

After its first write it is an ordinary transaction of `Core`.

`Core` is the protocol's state machine. Methods that return `Steps` are generators, which yield
their I/O to the caller. `Access` is the kind of a transaction on the server: READ has a snapshot,
WRITE has the write lock, and NONE means no transaction. `core.generation` rises with each new
connection, and `core.is_in_transaction` refers to the server's transaction.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from msgspec.structs import replace

from primacy.driver.channel import Clock
from primacy.driver.core import FROM_THE_BEGINNING, Core, RunRequest, is_refusal
from primacy.driver.effects import Steps
from primacy.driver.exceptions import (
    NOT_APPLIED,
    Conflict,
    DataError,
    Error,
    IntegrityError,
    OperationalError,
    StatementRefused,
    Unavailable,
)
from primacy.driver.read_set import ReadSet, may_change_nothing, may_write
from primacy.driver.script_run import ScriptRun
from primacy.sqlwire.protocol import (
    FOREIGN_KEYS,
    LOCK_RELEASED,
    SLOW_FUNCTION,
    Access,
    Done,
    Statement,
    raised_limit_s,
)
from primacy.sqlwire.quoting import quoted

ATTEMPTS_MAX = 4
"""How often a statement is tried if the server's transaction keeps getting lost."""

CHECK_S = 0.5
"""For how long a check of the reads may hold the write lock."""

_BUSY_SNAPSHOT = 517
"""The result code SQLITE_BUSY_SNAPSHOT."""
_OBJECTS = RunRequest(
    [Statement("SELECT group_concat(type || ' ' || name) FROM sqlite_schema", [[]])], is_read=True
)


class DeferredTransaction:
    """Runs the statements of one transaction for as long as `core.is_deferred` is set."""

    def __init__(
        self, core: Core, now_s: Clock, savepoints: list[bytes], *, access: Access
    ) -> None:
        """`access` is what BEGIN has asked for, or NONE if a query begins the transaction.

        `savepoints` is the session's list of open savepoints, which the first write creates.
        """
        self.is_outdated = False
        """Something that it has read has changed, so it cannot write any more."""
        self.is_implicit = access is Access.NONE
        self.reads = ReadSet()
        self._core = core
        self._now_s = now_s
        self._savepoints = savepoints
        self._access = access
        self._held = Access.NONE
        """The kind of the server's transaction, once the reads are known to hold in it."""
        self._generation = core.generation
        self._commit_count: int | None = None
        """The server's count of commits when the reads last held."""
        self._spent_before_s = core.callbacks.spent_s
        core.is_deferred = True
        core.trace_sql("BEGIN")

    def run(self, request: RunRequest) -> Steps[Done]:
        """Run a request as a read if possible, and otherwise as the transaction's first write."""
        core = self._core
        if core.trace is not None and not request.is_internal:
            core.trace(request.statements)
        trace, core.trace = core.trace, None
        try:
            if self._access is Access.READ or not may_write(request):
                return (yield from self._read(request))
            if may_change_nothing(request) and (done := (yield from self._skip_if_idle(request))):
                return done
            return (yield from self._write(request))
        finally:
            core.trace = trace

    def end(self, *, is_commit: bool) -> Steps[None]:
        """End the transaction. That succeeds whatever has become of the one on the server."""
        self._core.check_open()
        if not self._core.is_in_transaction:
            self._core.trace_sql("COMMIT" if is_commit else "ROLLBACK")
        try:
            with suppress(OperationalError):
                yield from self._core.end(is_commit=is_commit)
        finally:
            self._core.is_deferred = False
            self._core.forget_abort()

    def _retry(self, attempt: Callable[[], Steps[Done]]) -> Steps[Done]:
        """Repeat `attempt` if the server has taken back the lock or lost its transaction."""
        core = self._core
        deadline_s = self._now_s() + raised_limit_s(core.state, core.target.timeout_s)
        attempts_left = ATTEMPTS_MAX
        while True:
            attempts_left -= 1
            loss_count = core.deferred_loss_count
            if not core.is_in_transaction:
                self._held = Access.NONE
            try:
                return (yield from attempt())
            except (Unavailable, Conflict) as error:
                if error.what == LOCK_RELEASED:
                    self._held = Access.NONE if self._held is Access.NONE else Access.READ
                # The transaction was not lost during this attempt, or the error is SQLite's own.
                elif core.deferred_loss_count == loss_count or error.sqlite_errorcode:
                    raise
                if not attempts_left or SLOW_FUNCTION in error.what or self._now_s() >= deadline_s:
                    raise

    def _read(self, request: RunRequest) -> Steps[Done]:
        return self._retry(partial(self._try_read, request))

    def _skip_if_idle(self, request: RunRequest) -> Steps[Done | None]:
        """Answer a statement such as CREATE TABLE IF NOT EXISTS as a read, if it has no effect.

        Its outcome then depends only on which objects exist, so that list joins the read set.
        Returns None if the statement has to run as a write.
        """
        core = self._core
        if core.state.temporary:  # The server replaces lost temporary tables.
            return None
        (statement,) = request.statements
        explain = Statement(f"EXPLAIN {statement.sql}", statement.rows)
        try:
            plan = yield from self._read(RunRequest([explain], is_read=True, is_internal=True))
        except StatementRefused, DataError:
            return None  # Running it gives the right error.
        # A Transaction opcode whose operand P2 is not 0 begins a write.
        if plan.cursor or any(row[1] == "Transaction" and row[3] for row in plan.rows):
            return None
        generation, count = self._generation, self._commit_count
        done = yield from self._read(_OBJECTS)
        # The plan and the list of objects must come from the same state of the database.
        is_same_data = (generation, count) == (self._generation, self._commit_count)
        return replace(done, columns=None, rows=[], types=None) if is_same_data else None

    def _try_read(self, request: RunRequest) -> Steps[Done]:
        """Run a query and add it to the read set, first beginning or replacing the transaction.

        Raises `Unavailable` if the snapshot was lost and the earlier reads do not hold any more.
        """
        core = self._core
        begin = Access.NONE
        if self.reads.is_empty and not core.is_in_transaction:
            # Taking the lock now ensures that a later write succeeds.
            locks = self._access is Access.WRITE and not core.state.pragmas.get("query_only")
            begin = self._held = Access.WRITE if locks else Access.READ
            self._commit_count = None
        elif self._held is Access.NONE and not (yield from self._acquire(Access.READ)):
            reason = "what it had read has changed"
            if self.reads.is_over_limit:
                reason = "it has run too many queries to check them again"
            raise Unavailable(
                f"the transaction has lost its snapshot, and {reason}", hint=FROM_THE_BEGINNING
            )
        core.callbacks.take_calls_digest()
        try:
            done = yield from core.run(replace(request, begin=begin, is_deferred=True))
        except StatementRefused as error:
            if error.is_from_sqlite and core.is_in_transaction:
                self.reads.add(request, error, core)
            raise
        self._generation, self._commit_count = core.generation, done.commit_count
        self.reads.add(request, done, core)
        return done

    def _write(self, request: RunRequest) -> Steps[Done]:
        core = self._core
        try:
            done = yield from self._retry(partial(self._try_write, request))
        except BaseException as error:
            if not self.is_outdated:
                yield from self._after_failed_write(error)
            raise
        core.is_deferred = False
        return done

    def _try_write(self, request: RunRequest) -> Steps[Done]:
        """Take the write lock, create the open savepoints, and run the first write."""
        core = self._core
        if self.reads.is_empty and not (core.is_in_transaction or self._savepoints):
            self._held = Access.WRITE
            return (yield from core.run(replace(request, begin=Access.WRITE)))
        if self._held is not Access.WRITE and not (yield from self._acquire(Access.WRITE)):
            raise self._locked()
        for name in self._savepoints:
            savepoint = Statement(f"SAVEPOINT {quoted(name.decode())}", [[]])
            yield from core.run(RunRequest([savepoint]))
        return (yield from core.run(request))

    def _after_failed_write(self, error: BaseException) -> Steps[None]:
        """Decide what becomes of the transaction after its first write has failed.

        If the lock is still held, a broken constraint keeps it, as in sqlite3. Another error of the
        database releases it if the transaction is implicit. Without the lock, an explicit
        transaction is aborted, unless the statement was merely invalid.
        """
        core = self._core
        if core.is_in_transaction and self._held is Access.WRITE:
            is_refused = isinstance(error, Error) and not isinstance(error, IntegrityError)
            if self.is_implicit and is_refused:
                yield from self._release_lock()
            elif self._savepoints or not is_refused:
                core.is_deferred = False
        elif not self.is_implicit and not is_refusal(error):
            if isinstance(error, Error):
                yield from self._end_on_server()
            core.abort_by(error)

    def _acquire(self, access: Access) -> Steps[bool]:
        """Begin a transaction on the server. Returns False if the reads do not hold in it."""
        core = self._core
        if self.is_outdated:
            return False
        keeps_snapshot = self._held is Access.READ and self._commit_count is not None
        if not keeps_snapshot:
            yield from self._end_on_server()
        # A request without statements only begins the transaction.
        done = yield from core.run(RunRequest((), access, is_read=True, is_deferred=True))
        self._held = Access.NONE
        # The count is exact only while the write lock is held.
        is_comparable = access is Access.WRITE and self._generation == core.generation
        is_unchanged = done.commit_count is not None and done.commit_count == self._commit_count
        if (is_comparable and is_unchanged) or (yield from self._check_reads(access)):
            self._held = access
            self._generation, self._commit_count = core.generation, done.commit_count
            return True
        self.is_outdated = True
        yield from self._release_lock() if keeps_snapshot else self._end_on_server()
        return False

    def _check_reads(self, access: Access) -> Steps[bool]:
        """Return whether the earlier queries still give the same results.

        Under the write lock, others wait, so the check fails after `CHECK_S`. The application's
        functions cannot be interrupted, so it fails at once if they took longer the first time.
        """
        core = self._core
        if access is not Access.WRITE:
            return (yield from self.reads.still_holds(core, None))
        if core.callbacks.spent_s - self._spent_before_s > CHECK_S:
            return False
        return (yield from self.reads.still_holds(core, self._now_s() + CHECK_S))

    def _release_lock(self) -> Steps[None]:
        """Continue on a snapshot, which is the earlier one if the server has kept that."""
        self._held = Access.NONE
        if self._core.is_in_transaction:
            try:
                yield from self._core.run(RunRequest((), Access.READ, is_deferred=True))
                self._held = Access.READ
            except OperationalError:
                yield from self._end_on_server()

    def _end_on_server(self) -> Steps[None]:
        self._held = Access.NONE
        yield from self._core.end(is_commit=False)

    def _locked(self) -> Error:
        """The error for an outdated write: `Conflict`, or `Unavailable` after a reconnection."""
        is_same_server = self._generation == self._core.generation
        kind, hint = (
            (Conflict, NOT_APPLIED) if is_same_server else (Unavailable, FROM_THE_BEGINNING)
        )
        return kind(
            "database is locked", hint=hint, code=_BUSY_SNAPSHOT, name="SQLITE_BUSY_SNAPSHOT"
        )


class Sender:
    """Passes each request to the deferred transaction if one is open, and otherwise to `Core`."""

    def __init__(self, core: Core) -> None:
        self.deferred: DeferredTransaction | None = None
        self._script: ScriptRun | None = None
        self._core = core

    def run(self, request: RunRequest) -> Steps[Done]:
        return self._route(request) if self._script is None else self._script.run(request)

    @contextmanager
    def script(self) -> Iterator[ScriptRun]:
        """Treat the block's requests as a script, or as part of the script that is running."""
        outer, script = self._script, ScriptRun(self._core, self._route)
        if outer is None and FOREIGN_KEYS not in self._core.state.pragmas:
            self._script = script
        try:
            yield script
        finally:
            self._script = outer

    def _route(self, request: RunRequest) -> Steps[Done]:
        if self._core.is_deferred and self.deferred is not None:
            return self.deferred.run(request)
        return self._core.run(request)
