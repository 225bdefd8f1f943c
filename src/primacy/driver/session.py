"""The transaction and cursor rules of Python's sqlite3, shared by both drivers and free of I/O."""

import weakref
from collections.abc import Callable, Iterable, Sequence

from primacy.driver.channel import Clock
from primacy.driver.core import Asked, Core, rows_lost
from primacy.driver.effects import Steps
from primacy.driver.exceptions import (
    DatabaseError,
    Error,
    InterfaceError,
    NotSupportedError,
    ProgrammingError,
    StatementRefused,
    TransactionStateError,
    Unavailable,
    at_line,
    misused,
)
from primacy.driver.parameters import Given, parameters_of, rows_of
from primacy.driver.results import Results
from primacy.driver.scripts import bound, numbered_statements
from primacy.driver.target import Target, Wanted
from primacy.errors import Rejected
from primacy.sqlwire.commands import Control, SeveralStatements, control_of
from primacy.sqlwire.keywords import (
    CHANGES_ROWS,
    first_word,
    is_blank,
    is_query,
)
from primacy.sqlwire.protocol import (
    Access,
    CloseCursor,
    Description,
    Done,
    Parameters,
    Row,
    ServerRole,
    Statement,
    frame_of,
)
from primacy.sqlwire.tokens import created_ms_of

ISOLATION_LEVELS = ("", "DEFERRED", "IMMEDIATE", "EXCLUSIVE")


class Session:
    """The logic of one connection. Its methods return generators for a runner to execute."""

    def __init__(
        self,
        target: Target,
        *,
        isolation_level: str | None,
        now_s: Clock,
        nonce: Callable[[], bytes],
        beside: Callable[[bytes], None],
    ) -> None:
        """`beside` sends without waiting, from wherever a cursor is dropped."""
        self.core = Core(target, now_s=now_s, nonce=nonce)
        self.isolation_level = checked_level(isolation_level)
        self.is_autocommit = False
        """As `autocommit = True` in sqlite3: only SQL statements begin and end transactions."""
        self._savepoints: list[bytes] = []
        self._is_begun_by_savepoint = False
        self._beside = beside
        self._open: weakref.ref[Results] | None = None
        """Whose rows the server still holds. It holds them for one cursor of a connection."""

    def execute(self, results: Results, sql: str, given: Given, *, key: str = "") -> Steps[None]:
        _check_sql(sql)
        yield from self.discard(results)
        self.core.check_open()
        word, parameters = first_word(sql), parameters_of(given, sql)
        if (control := _control_of(sql)) is not None:
            self._check_no_key(key, "a transaction statement")
            yield from self._control(*control, sql)
        elif word or not is_blank(sql):
            done = yield from self._run(sql, [parameters], word=word, key=key)
            self.take(results, done)
            if word in CHANGES_ROWS or (word == "WITH" and not is_query(sql)):
                results.rowcount = done.rows_affected
        results.lastrowid = self.core.state.last_rowid

    def execute_script(self, results: Results, script: str) -> Steps[None]:
        """Commit, then run each statement. An error names the statement's line."""
        _check_sql(script)
        if self.core.is_in_transaction:
            yield from self.commit()
        level, self.isolation_level = self.isolation_level, None
        line = 0
        try:
            for line, sql in numbered_statements(script):  # noqa: B007 - the handler reads it.
                yield from self.execute(results, *bound(sql))
        except Error as error:
            at_line(error, line)
            raise
        finally:
            self.isolation_level = level

    def describe(self, sql: str) -> Steps[Description]:
        yield from self._settle()
        asked = Asked(statements=[Statement(_check_sql(sql), [])], is_read=True, describe=True)
        description = (yield from self.core.run(asked)).description
        if description is None:
            raise NotSupportedError(
                "the server's release cannot describe statements", hint="Upgrade the cluster."
            )
        return description

    def execute_many(
        self, results: Results, sql: str, given: Iterable[Given], *, key: str = ""
    ) -> Steps[None]:
        _check_sql(sql)
        yield from self.discard(results)
        word = first_word(sql)
        if word not in CHANGES_ROWS and word != "WITH":
            raise ProgrammingError(
                "executemany() runs INSERT, UPDATE, DELETE and REPLACE only",
                hint="Use execute().",
            )
        rows = rows_of(given, sql)
        if not rows:
            results.rowcount = 0
            return
        done = yield from self._run(sql, rows, word=word, key=key)
        results.rowcount = done.rows_affected

    def batch(self, statements: Sequence[tuple[str, Given]], *, key: str = "") -> Steps[Done]:
        """All or none, in one round trip. Inside a transaction: part of it."""
        made = [
            Statement(_check_sql(sql), [parameters_of(given, sql)]) for sql, given in statements
        ]
        if not made:
            raise ProgrammingError("the batch is empty", hint="Pass at least one.")
        for each in made:
            if _control_of(each.sql) is not None:
                raise ProgrammingError(
                    f"a batch is one transaction and cannot contain {first_word(each.sql)}",
                    hint="Leave it out.",
                )
        is_read = all(is_query(each.sql) for each in made)
        self._check_key(key)
        yield from self._settle()
        return (yield from self.core.run(Asked(statements=made, is_read=is_read, key=key)))

    def begin(self, access: Access) -> Steps[None]:
        if self.core.is_in_transaction:
            raise TransactionStateError(
                "cannot start a transaction within a transaction", hint="Use SAVEPOINT to nest."
            )
        yield from self._settle()
        self.core.forget_abort()
        self._savepoints, self._is_begun_by_savepoint = [], False
        yield from self.core.run(Asked(statements=(), begin=access))

    def commit(self) -> Steps[None]:
        self.core.check_open()
        if not self.is_autocommit:
            yield from self.end(is_commit=True)

    def rollback(self) -> Steps[None]:
        if not (self.is_autocommit and self.core.is_in_transaction):
            yield from self.end(is_commit=False)

    def end(self, *, is_commit: bool) -> Steps[None]:
        try:
            yield from self._settle()
        except Unavailable:
            if is_commit:
                raise
        yield from self.core.end(is_commit=is_commit)

    def leave_block(self, *, is_success: bool) -> Steps[None]:
        """The end of a `with` block, after which its transaction is over in any case."""
        try:
            yield from self.commit() if is_success else self.rollback()
        finally:
            self.core.forget_abort()

    def row(self, results: Results) -> Steps[Row | None]:
        """The next one. None: there is none."""
        results.check_open()
        while not results.rows and results.cursor:
            yield from self._fetch(results)
        if not results.rows and results.trouble is not None:
            raise results.trouble
        return results.rows.popleft() if results.rows else None

    def discard(self, results: Results) -> Steps[None]:
        """Forget what is left of the last statement."""
        results.check_open()
        if results.cursor:
            self._is_done_with(results)
            yield from self.core.forget_cursor(results.cursor, generation=results.generation)
        results.reset()

    def take(self, results: Results, done: Done) -> None:
        """What a statement answered, and where the rest of it is."""
        results.take(done, generation=self.core.generation)
        self._open = self._watched(results) if results.cursor else None

    # ---- inside ----------------------------------------------------------------------------

    def _watched(self, results: Results) -> "weakref.ref[Results]":
        """Whoever wanted the first row only drops the cursor, and the server has few readers."""
        beside, frame = self._beside, frame_of(CloseCursor(results.cursor))
        return weakref.ref(results, lambda _: beside(frame))

    def _is_done_with(self, results: Results) -> None:
        if self._open is not None and self._open() is results:
            self._open = None

    def _fetch(self, results: Results) -> Steps[None]:
        cursor, results.cursor = results.cursor, 0  # After an error nothing is left to ask for.
        results.trouble = rows_lost("a call that would have fetched them was interrupted")
        try:
            done = yield from self.core.fetch(cursor, generation=results.generation)
        except Error as error:
            results.trouble = error
            raise
        results.cursor, results.trouble = done.cursor, None
        if not done.cursor:
            self._is_done_with(results)
        results.rows.extend(done.rows)

    def _settle(self) -> Steps[None]:
        """Before another statement: fetch what the server holds for an earlier cursor, whose caller
        may read on, and who alone hears where that fails, unless a transaction went with it. A
        cursor that nobody has any more is passed over."""
        earlier, self._open = self._open() if self._open is not None else None, None
        if earlier is None or earlier.generation != self.core.generation:
            return
        was_in_transaction = self.core.is_in_transaction
        while earlier.cursor:
            try:
                yield from self._fetch(earlier)
            except DatabaseError:  # Kept in `earlier.trouble`.
                if was_in_transaction and not self.core.is_in_transaction:
                    raise

    def _run(self, sql: str, rows: list[Parameters], *, word: str, key: str) -> Steps[Done]:
        self._check_key(key)
        yield from self._settle()
        is_read = is_query(sql)
        begin = Access.NONE
        if (
            self.isolation_level is not None
            and word in CHANGES_ROWS
            and not (key or self.is_autocommit or self.core.is_aborted)
            and not self.core.is_in_transaction
        ):
            begin = Access.WRITE
            self._savepoints, self._is_begun_by_savepoint = [], False
        asked = Asked(statements=[Statement(sql, rows)], begin=begin, is_read=is_read, key=key)
        return (yield from self.core.run(asked))

    def _control(self, control: Control, name: str, sql: str) -> Steps[None]:
        match control:
            case Control.BEGIN:
                yield from self.begin(self._access)
            case Control.COMMIT | Control.ROLLBACK:
                if not (self.core.is_in_transaction or self.core.is_aborted):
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
        if not self.core.is_in_transaction:
            if not (self._is_begun_by_savepoint and self._savepoints[:1] == [name]):
                self.core.check_not_aborted()
            yield from self.begin(self._access)
            self._is_begun_by_savepoint = True
        try:
            yield from self._send_savepoint(sql)
        except Error:
            if self._is_begun_by_savepoint and not self._savepoints:
                yield from self.end(is_commit=False)
            raise
        self._savepoints.append(name)

    def _close_savepoint(self, name: str, sql: str, *, is_release: bool) -> Steps[None]:
        self.core.check_not_aborted()
        folded = name.encode().lower()  # SQLite ignores the case of ASCII letters only.
        places = [place for place, each in enumerate(self._savepoints) if each == folded]
        if not places or not self.core.is_in_transaction:
            raise _sqlite_error(f"no such savepoint: {name}", "Create it with SAVEPOINT first.")
        if is_release and places[-1] == 0 and self._is_begun_by_savepoint:
            yield from self.end(is_commit=True)
        else:
            yield from self._send_savepoint(sql)
            del self._savepoints[places[-1] + (not is_release) :]

    def _send_savepoint(self, sql: str) -> Steps[None]:
        if self.core.access is Access.WRITE:  # A read-only transaction has nothing to undo.
            yield from self._run(sql, [[]], word="", key="")

    @property
    def _access(self) -> Access:
        """What BEGIN means here: a replica takes no writes, and a reader wants none."""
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
        if self.core.is_in_transaction:
            self._check_no_key(key, "a statement inside a transaction")

    def _check_no_key(self, key: str, what: str) -> None:
        if key:
            raise ProgrammingError(
                f"an idempotency key cannot be used with {what}",
                hint="Commit first, or use batch().",
            )


def _control_of(sql: str) -> tuple[Control, str] | None:
    try:
        return control_of(sql)
    except SeveralStatements as error:
        raise misused(error) from None
    except Rejected as error:
        raise _sqlite_error(error.what, error.hint) from None


def _sqlite_error(what: str, hint: str) -> StatementRefused:
    return StatementRefused(what, hint=hint, code=1, name="SQLITE_ERROR")


def checked_level(level: str | None) -> str | None:
    if level is not None and str(level).upper() not in ISOLATION_LEVELS:
        raise InterfaceError(
            f"isolation_level = {level!r}",
            hint="Use None, '', 'DEFERRED', 'IMMEDIATE' or 'EXCLUSIVE'.",
        )
    return level


def _check_sql(sql: object) -> str:
    if not isinstance(sql, str):
        raise ProgrammingError(
            f"the statement is of type {type(sql).__name__}", hint="Pass the SQL as str."
        )
    if "\0" in sql:
        raise ProgrammingError("the statement contains a null character", hint="Remove it.")
    return sql
