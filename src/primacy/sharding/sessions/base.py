"""A blocking session with the primary of one shard, and what each engine has to supply for it.

A session reconnects after a failover, and repeats a statement only if it cannot have taken effect.

The fence is the lowest map version that a shard serves. A statement carries the version with which
it was routed, and the shard checks it in the same round trip. A transaction that has passed the
check keeps the fence from being raised until it ends, also while it is prepared.

The *schema fence* is a second such version, which schema changes raise. It is checked only when a
transaction starts to use the shard, so raising it waits for nothing.

A transaction on several shards commits in two phases. Its outcome is a *commit row* or an *abort
row* in one shard's table of decisions, as `transactions/commit.py` explains.
"""

import select
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, ClassVar, NamedTuple, Self

from primacy.driver.connection import monotonic_s
from primacy.driver.core import FROM_THE_BEGINNING
from primacy.driver.exceptions import (
    Conflict,
    Error,
    TransactionAborted,
)
from primacy.pauses import doubling
from primacy.runtime.features import NEWEST_LEVEL
from primacy.sharding.sessions.errors import (
    Disconnected,
    LocksLost,
    LockTimeout,
    consequence,
    transaction_lost,
)
from primacy.sharding.sessions.results import Parameters, Result, Row, Stream
from primacy.sqlwire import shards

RETRY_PAUSE_S = 0.05
RETRY_PAUSE_MAX_S = 0.4
CONNECT_TIMEOUT_S = 5
EVICT_AFTER_S = 2
"""Eviction spares transactions that are younger than this."""
FORGET_ROWS_MAX = 2000


class Branch(NamedTuple):
    """A shard's part of a transaction that spans several shards."""

    id: str
    """32 hexadecimal digits: 12 for the time in ms, 12 for the coordinator and 8 for a counter."""
    decider: str
    """The shard that holds the decision."""

    @property
    def started_s(self) -> float:
        return int(self.id[:12], 16) / 1000

    @property
    def coordinator(self) -> str:
        """The random name of the connection that runs the transaction."""
        return self.id[12:24]


ID_PATTERN = "[0-9a-f]{32}"


class ShardSession(ABC):
    """Autocommits unless `begin` was called. Use it from one thread at a time."""

    engine: ClassVar[str]
    """`sqlite`, `postgresql` or `mysql`, which includes MariaDB."""
    placeholder: ClassVar[str] = "%s"
    _quote_mark: ClassVar[str] = '"'
    _fence_table: ClassVar[str] = shards.FENCE_TABLE
    decisions_table: ClassVar[str] = shards.DECISIONS_TABLE
    _now: ClassVar[str]
    """SQL for the Unix time in seconds."""
    _pass_gate: ClassVar[str] = ""
    """SQL that waits for the commit barrier, and holds it off until the transaction has ended."""
    _reset: ClassVar[str]
    """SQL that resets the settings which a recorded schema change can have."""

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self.settings: list[tuple[str, Parameters]] = []
        """Statements to run on every new connection."""
        self.is_configured = False
        """Whether it is connected, and the connection has received the current `settings`."""
        self.lock_timeout_s = 0.0
        """The longest wait for a lock in this transaction, or 0 for the server's own limit."""
        self.in_transaction = False
        """The caller has begun a transaction, which the server may not know of yet."""
        self.has_begun = False
        """The server has the transaction. BEGIN is sent with the first statement."""
        self.last_rowid: int | None = None
        """On SQLite, the `lastrowid` of a write that inserts no row."""
        self.counts_matched_rows = True
        """On MySQL, whether `rowcount` includes rows that an UPDATE has left as they were."""
        self.feature_level: Callable[[], int] = lambda: NEWEST_LEVEL
        """That of the cluster which holds the map, and whose agents resolve transactions."""
        self.first_login: dict[str, Any] | None = None
        """What the first of an application's sessions has found, which the others then match."""
        self.fixed_time: Callable[[], str] = str
        """On MySQL, the Unix time for the next statement, or "" for the server's own."""
        self.holds_locks = False
        """The connection has the application's advisory locks, which end with it."""
        self.is_aborted = False
        """The transaction was rolled back by an error, and `rollback` has to follow."""
        self._branch: Branch | None = None
        self._modes = ""
        # `begin_snapshot` sets these two for its transaction.
        self._is_snapshot = self._is_disposable = False
        self._is_connected = False
        self._is_running = False
        """A request is under way. `interrupt` clears this, which also ends its retries."""
        self._stream: Stream | None = None
        """The last streamed result, whose rows may still occupy the connection."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. The session opens another one if it is used again."""
        self.is_aborted |= self.has_begun
        self.has_begun = self.holds_locks = False
        if self._stream is not None:
            self._stream.cut()
        if self._is_connected:
            self._is_connected = self.is_configured = False
            self._disconnect()
        self._stream = None

    def has_kept_locks(self) -> bool:
        """Whether `holds_locks` is still true, as far as can be told without a round trip."""
        is_idle = self._stream is None or not self._stream.is_arriving
        if self.holds_locks and is_idle and self._was_closed():
            self.close()
        return self.holds_locks

    def interrupt(self) -> None:
        """From another thread, try to stop the running statement."""
        if self._is_running:
            self._is_running = False
            self._interrupt()

    def discard_unwanted_rows(self) -> None:
        """Let the server finish a query whose result has been closed."""
        if self._stream is not None and not self._stream.is_wanted:
            with suppress(TransactionAborted):
                self._make_ready()

    def change_login(self, url: str) -> None:  # noqa: B027 - SQLite's users are changed elsewhere.
        """Take the password for later connections from `url`."""

    def limit_lock_waits(self, timeout_s: float) -> None:
        """Until the transaction ends, a longer wait for a lock raises `LockTimeout`.

        No setting of the application can prevent that. 0 removes the limit.
        """
        self.lock_timeout_s = timeout_s

    def quote(self, name: str) -> str:
        mark = self._quote_mark
        return f"{mark}{name.replace(mark, mark * 2)}{mark}"

    # Statements.

    def execute(
        self,
        sql: str,
        parameters: Parameters = None,
        *,
        version: int = 0,
        write: bool = True,
        stream: bool = False,
    ) -> Result:
        """Run a statement. Raises `StaleMap` if `version` is below the fence and not 0.

        `write=False` allows it to be repeated. With `stream`, rows arrive as they are read.
        """
        if self._is_snapshot:
            # The fence was checked when the snapshots of all shards were opened.
            version = 0
        return self._call(
            lambda: self._execute(sql, parameters, version, write=write, stream=stream),
            commits=write and not self.in_transaction,
        )

    def query(self, sql: str, parameters: Parameters = None) -> list[Row]:
        return list(self.execute(sql, parameters, write=False).rows)

    def executemany(self, sql: str, rows: Iterable[Parameters], *, version: int = 0) -> Result:
        """Run a statement once for each row of parameters, in one transaction."""
        if not (rows := list(rows)):
            return Result(iter(()), rowcount=0)
        with self.transaction():
            return self._call(partial(self._execute_many, sql, rows, version), commits=False)

    def _call[T](self, run: Callable[[], T], *, commits: bool) -> T:
        """Make a request, connecting first if necessary. `commits` says that it may commit.

        If the connection is lost, the first of these applies:

        1. A request that may have committed raises `OutcomeUnknown`.
        2. If a transaction had begun, that is lost, and it raises `Unavailable`.
        3. If the connection held advisory locks, it raises `LocksLost`.
        4. Otherwise the request is repeated, until `timeout_s` has passed or it is interrupted.
        """
        if self._stream is not None or self.is_aborted:
            self._make_ready()
        # The deadline is set at the first failure, so that a success need not read the clock.
        deadline_s = 0.0
        pauses = doubling(RETRY_PAUSE_S, RETRY_PAUSE_MAX_S)
        while True:
            had_begun = self.has_begun
            held_locks = self.holds_locks
            self._is_running = True
            try:
                if commits and self._is_connected and not had_begun and self._was_closed():
                    self.close()
                with self._watching_host():
                    if not self.is_configured:
                        self._open()
                    return run()
            except BaseException as cause:
                error = self._handle(cause)
                if not had_begun and not self.has_begun:
                    self.is_aborted = False  # Nothing is lost, so the next statement begins again.
                if error is cause and not isinstance(error, Disconnected):
                    raise
                deadline_s = deadline_s or monotonic_s() + self.timeout_s
                error = consequence(error, had_begun=had_begun, commits=commits)
                if held_locks and isinstance(error, Disconnected):
                    error = LocksLost()
                may_wait = self._is_running and monotonic_s() < deadline_s
                if not (may_wait and isinstance(error, Disconnected)):
                    raise error from (cause.__cause__ if error is cause else cause)
                pause(next(pauses))
                # After an interrupt during the pause, the next attempt is the last.
                deadline_s = deadline_s if self._is_running else -1.0
            finally:
                self._is_running = False

    def _watching_host(self) -> AbstractContextManager[None]:
        """Surrounds each wait for the server. SQLite's driver limits its own waits."""
        return nullcontext()

    def _make_ready(self) -> None:
        """Free the connection of unread rows, and raise if the transaction was rolled back."""
        if self._stream is not None:
            try:
                self._stream.free_connection()
            except Error, OSError:  # The reader of those rows gets an error of its own.
                self.close()
            self._stream = None
        if self.is_aborted:
            raise TransactionAborted(
                "the transaction was rolled back and cannot be continued", hint=FROM_THE_BEGINNING
            )

    def _open(self) -> None:
        """Connect if necessary, and run the `settings`."""
        if is_new := not self._is_connected:
            self._connect()
        self._is_connected = self.is_configured = True
        # Keep the settings from sending a BEGIN that is still due.
        in_transaction, self.in_transaction = self.in_transaction, self.has_begun
        try:
            if is_new and self.first_login is not None:
                self._match_login(self.first_login)
            for sql, parameters in self.settings:
                self._execute(sql, parameters, 0, write=False, stream=False)
        except BaseException:
            self.close()
            raise
        finally:
            self.in_transaction = in_transaction

    def _match_login(self, first: dict[str, Any]) -> None:  # noqa: B027 - SQLite has no defaults.
        """Give a new connection the defaults in `first`, or record its own there if it is empty."""

    @contextmanager
    def also_configured(self, statements: Sequence[tuple[str, Parameters]]) -> Iterator[None]:
        """Run `statements` as further settings for a block, also on a new connection.

        They may change only what `_reset` undoes, which runs afterwards.
        """
        previous, self.settings = self.settings, [*self.settings, *statements]
        self.is_configured = False
        try:
            yield
        finally:
            self.settings = previous
            try:
                self.query(self._reset)
            except Error:
                self.close()
            self.is_configured = False

    def _handle(self, cause: BaseException) -> BaseException:
        """Translate an error, and bring the connection into a known state.

        An unknown error or a lost connection closes it. A conflict rolls the transaction back.
        """
        error = self._translate(cause) if isinstance(cause, Exception) else cause
        if not isinstance(error, Error) or isinstance(error, Disconnected):
            self.close()
        elif isinstance(error, Conflict) and self.has_begun:
            self._undo()
            self.is_aborted = True
        return error

    def _streamed(self, first: Sequence[Row], fetch: Callable[[], Sequence[Row]]) -> Iterator[Row]:
        """Return all rows of a result, of which `fetch` delivers those after `first`."""

        def checked() -> Sequence[Row]:
            try:
                with self._watching_host():
                    return fetch()
            except BaseException as cause:
                if (error := self._handle(cause)) is cause:
                    raise
                raise error from cause

        self._stream = Stream(checked, partial(self._abandon, checked))
        return self._stream.rows(first)

    def _abandon(self, fetch: Callable[[], Sequence[Row]]) -> None:
        """Skip the rest of a result. If it is long, a new connection costs less."""
        batches = 0
        while fetch():
            batches += 1
            # Closing is allowed only if no lock or transaction that matters would be lost.
            if batches > 5 and not self.holds_locks and (self._is_disposable or not self.has_begun):
                self.close()
                return

    # Transactions.

    def begin(self, branch: Branch | None = None, modes: str = "") -> None:
        """Start a transaction. Only one with a `branch` can be prepared.

        `modes` is SQL, such as `ISOLATION LEVEL SERIALIZABLE`.
        """
        self.in_transaction = True
        self._branch = branch
        self._modes = modes

    def begin_snapshot(self, sql: str, *, is_disposable: bool) -> list[Row]:
        """Start a transaction with `sql`, which opens a snapshot, and return its first result.

        A transaction that `is_disposable` may be ended to skip the rest of a long result.
        """
        try:
            rows = self.query(sql)
        except BaseException:
            self.close()
            self.rollback()
            raise
        self.in_transaction = self.has_begun = self._is_snapshot = True
        self._is_disposable = is_disposable
        return rows

    def commit(self, decision: str = "", *, is_gated: bool = False) -> None:
        """Commit, together with the commit row for the transaction id `decision`.

        Raises `IntegrityError` if that id already has an abort row. A commit row waits for the
        commit barrier, and so does a commit that `is_gated`.
        """
        gate = self._pass_gate if is_gated else ""
        self._end(partial(self._commit, self._commit_row(decision) if decision else gate))

    def end_reading(self) -> None:
        """End a transaction that has written nothing. An error says that it had lost its locks."""
        self.commit()

    def insert_commit_row(self, decision: str) -> None:
        self.execute(self._commit_row(decision))

    def _commit_row(self, decision: str) -> str:
        return f"INSERT INTO {self.decisions_table} VALUES ('{decision}', 1, {self._now})"

    def prepare(self, branch: Branch | None = None) -> None:
        """End the transaction so that it survives a failover and `resolve` can still commit it.

        Only on PostgreSQL can `branch` differ from the one with which it was begun.
        """
        if (branch := branch or self._branch) is None:
            raise ValueError("the transaction was begun without a branch")
        self._end(partial(self._prepare, branch))

    def _end(self, end: Callable[[], Result]) -> None:
        """Run COMMIT or PREPARE if the server has the transaction, and leave it in any case."""
        try:
            if self.has_begun and self._stream is None and self._was_closed():
                self.close()
                raise transaction_lost("the server closed the connection")
            if self.has_begun or self.is_aborted:
                self.is_aborted |= self.is_failed
                self._call(end, commits=True)
                self.has_begun = False
        finally:
            self.rollback()

    def rollback(self) -> None:
        if self.has_begun:
            with suppress(TransactionAborted):
                self._make_ready()
            self._undo()
        self.in_transaction = self.is_aborted = self._is_snapshot = self._is_disposable = False
        self._branch = None
        self._modes = ""
        self.lock_timeout_s = 0.0
        self.limit_lock_waits(0.0)

    def _undo(self) -> None:
        try:
            if self.has_begun:
                with self._watching_host():
                    self._rollback()
        except Exception:  # noqa: BLE001 - closing the connection rolls back as well.
            self.close()
        self.has_begun = False

    @contextmanager
    def transaction(self, *, is_gated: bool = False) -> Iterator[None]:
        """Run a block as a transaction, or as part of the one that is open."""
        if self.in_transaction:
            yield
            return
        self.begin()
        try:
            yield
            self.commit(is_gated=is_gated)
        finally:
            self.rollback()

    @property
    def is_failed(self) -> bool:
        """Whether the transaction can continue only after ROLLBACK TO a savepoint."""
        return False

    # The fence and two-phase commit.

    def fence(self) -> int:
        """The lowest map version with which a transaction can start: that of the higher fence."""
        return int(self.query(f"SELECT version FROM {self._fence_table}")[0][0])

    def raise_schema_fence(self, version: int) -> None:
        """Refuse maps older than `version` from now on, except in transactions that have begun."""
        raise NotImplementedError

    def raise_fence(self, version: int, *, wait_s: float = 1.0, evict: bool = False) -> None:
        """Refuse maps older than `version`, once all transactions that use one have ended.

        Raises `LockTimeout` if that takes longer than `wait_s`. With `evict`, clients with long
        transactions are disconnected first. The fence is never lowered, and may have been raised
        even after an error. It takes one request, so a frozen caller holds no lock.
        """
        if evict:
            self._evict()
        self.lock_timeout_s = max(wait_s, 0.001)
        try:
            self._raise_fence(version)
        except LockTimeout as error:
            raise LockTimeout(f"open transactions did not end in {wait_s:g} s") from error
        finally:
            self.lock_timeout_s = 0.0

    def changing_schema(self) -> AbstractContextManager[None]:
        """Enclose a schema change. Where DDL commits by itself, keep other clients' DDL out."""
        return nullcontext()

    def may_raise_fence(self) -> bool:
        """Whether the user has the privileges for `raise_fence`, as far as the engine tells."""
        return True

    def refuses_reads(self) -> bool:
        """Whether the shard can refuse all reads of a guarded table. Some need its routers."""
        return True

    def obstacle_to_gateway(self) -> str:
        """Why the gateway, which passes on only a password, could not use this login, or ""."""
        return ""

    def identity(self) -> tuple[str, str]:
        """The user that has logged in, and on PostgreSQL the role with which statements run."""
        return "", ""

    def decision(self, transaction: str) -> bool | None:
        """Whether the transaction committed, or None if that is undecided. For display only."""
        sql = f"SELECT committed FROM {self.decisions_table} WHERE id = {self.placeholder}"
        return next((bool(row[0]) for row in self.query(sql, (transaction,))), None)

    def time_s(self) -> float:
        """The shard's time of day, by which its decisions are dated."""
        return float(self.query(f"SELECT {self._now}")[0][0])

    def old_commits(self, age_s: float) -> set[str]:
        """The ids of some commit rows that are at least `age_s` old."""
        where = f"committed = 1 AND decided_s <= {self._now} - {age_s:f}"
        return set(self._decision_ids(where, FORGET_ROWS_MAX))

    def aborts(self, limit: int) -> list[str]:
        """The ids of some abort rows."""
        return self._decision_ids("committed = 0", limit)

    def _decision_ids(self, where: str, limit: int) -> list[str]:
        sql = f"SELECT id FROM {self.decisions_table} WHERE {where} ORDER BY id LIMIT {limit:d}"
        return [row[0] for row in self.query(sql)]

    def forget(self, transactions: Collection[str]) -> None:
        """Delete the commit or abort rows of these transactions."""
        marks = ", ".join([self.placeholder] * len(transactions))
        with self.transaction():
            self.lock_timeout_s = 1.0
            self.execute(
                f"DELETE FROM {self.decisions_table} WHERE id IN ({marks})", list(transactions)
            )

    @abstractmethod
    def install(self) -> None:
        """Create the fence, at version 0, and the table of decisions. Safe to repeat."""

    @abstractmethod
    def is_synchronous(self) -> bool:
        """Whether commits currently wait for a replica."""

    @abstractmethod
    def prepared(self) -> list[Branch]:
        """The prepared transactions of this shard."""

    @abstractmethod
    def decide(self, transaction: str) -> bool:
        """Commit an abort row unless there is a decision. Return True if it was to commit."""

    @abstractmethod
    def resolve(self, branch: Branch, *, commit: bool) -> None:
        """Finish a prepared transaction. Does nothing if it is already finished."""

    # What else an engine implements. These methods may raise the errors of its driver.

    @abstractmethod
    def _connect(self) -> None: ...

    @abstractmethod
    def _interrupt(self) -> None: ...

    @abstractmethod
    def _disconnect(self) -> None: ...

    @abstractmethod
    def _was_closed(self) -> bool:
        """Whether the server has closed the idle connection, found without a round trip."""

    @abstractmethod
    def _translate(self, error: Exception) -> Exception: ...

    @abstractmethod
    def _execute(
        self, sql: str, parameters: Parameters, version: int, *, write: bool, stream: bool
    ) -> Result: ...

    @abstractmethod
    def _execute_many(self, sql: str, rows: list[Parameters], version: int) -> Result: ...

    @abstractmethod
    def _commit(self, last_statement: str) -> Result: ...

    @abstractmethod
    def _prepare(self, branch: Branch) -> Result: ...

    @abstractmethod
    def _rollback(self) -> None: ...

    @abstractmethod
    def _raise_fence(self, version: int) -> None: ...

    @abstractmethod
    def _evict(self) -> None: ...


def is_readable(descriptor: int) -> bool:
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(0))


def pause(duration_s: float) -> None:
    time.sleep(duration_s)  # noqa: TID251 - these sessions block, and are never simulated.
