"""Runs a connection's statements on the shards, and again with a new map if a shard refuses them.

It implements the `Shards` interface of the query layer.

Each request carries the version of the map by which it was routed. A shard refuses it with
`StaleMap` if its *fence*, the lowest version that it serves, is higher. `run` then decides:

- If the transaction had done nothing before, it starts over with the new map. It does so after a
  deadlock too.
- A transaction that has begun goes on if its work so far is valid under the new map.
- Otherwise it is rolled back, and the application gets the error.

A transaction's `participants` are the shards that have *joined* it. It `is_explicit` if BEGIN or
SAVEPOINT opened it, and `is_snapshot` if it only reads, from matching snapshots of all shards. A
statement's *effects* are what it does to the session, such as changing settings or taking advisory
locks. The *mover* is the job that moves rows between shards and raises their fences.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from functools import partial
from itertools import islice
from typing import Any, cast
from weakref import WeakKeyDictionary

from primacy import errors
from primacy.driver import exceptions
from primacy.driver.connection import monotonic_s
from primacy.sharding.client.batches import RowBatches
from primacy.sharding.client.effects import run_with_effects
from primacy.sharding.client.found_rows import FoundRows
from primacy.sharding.client.maps import MapWatcher
from primacy.sharding.client.options import Options
from primacy.sharding.client.state import SessionState
from primacy.sharding.control import EVICT_AFTER_S, close_sessions
from primacy.sharding.engines import DIALECTS
from primacy.sharding.map.keys import SESSION_IS_IN_UTC
from primacy.sharding.map.model import ShardMap, Table
from primacy.sharding.query import api
from primacy.sharding.query.ddl.transaction import SchemaTransaction
from primacy.sharding.query.router import Router, Statement
from primacy.sharding.query.writes.effects import Effects, effects_of
from primacy.sharding.sessions import Result, ShardSession, StaleMap
from primacy.sharding.sessions.clock import SharedClock
from primacy.sharding.sessions.errors import (
    Deadlock,
    NotSchemaOwner,
    PartlyApplied,
    TransactionConflict,
    explain,
    fails_transaction,
)
from primacy.sharding.sessions.group import SessionGroup, name_shard
from primacy.sharding.sessions.results import BATCH_ROWS, Parameters, Row
from primacy.sharding.transactions.coordinator import Coordinator
lazy from primacy.sharding.admin.schema import publish_schema
lazy from primacy.sharding.admin.tables import distribute
lazy from primacy.sharding.sessions.postgresql import PostgresSession

CATALOG_LOCK_WAIT_S = 5.0
"""A second session that reads the catalog could be waiting for the transaction itself."""


class Executor:
    def __init__(self, options: Options, maps: MapWatcher) -> None:
        self.sessions = SessionGroup(options.url, maps.current, options.timeout_s)
        self.sessions.counts_matched_rows = options.found_rows
        self.sessions.first_login = {}
        self.sessions.feature_level = lambda: maps.feature_level
        self.transaction = Coordinator(self.sessions, options.deadlock_timeout_s)
        self.clock = SharedClock(options.url.engine, self.transaction, self._ask_for_time)
        self.sessions.fixed_time = self.clock.fixed_time
        self.router = Router(options.url.engine, memory_bytes=options.query_memory_bytes)
        self.begins_at_write = True
        """Whether a write opens a transaction, which is the opposite of autocommit mode."""
        self.last_rowid = 0 if options.url.engine == "sqlite" else None
        """On SQLite, `lastrowid` belongs to the connection and outlasts other statements."""
        self.batches: RowBatches | None = None
        """The `executemany` that is reading its iterator."""
        self.state = SessionState(self)
        self._maps = maps
        self._is_planning = False
        """While true, requests do not make their shard join the transaction."""
        self._context: object = None
        """The planner's context for the latest statement."""
        self._catalog_readers: dict[str, ShardSession] = {}
        """The sessions that the running planner has opened. See `_planning_session`."""
        self._changed_sessions: set[str] = set()
        """The shards for which a `setting` block is running."""
        self._effects = WeakKeyDictionary[Statement, Effects | None]()
        self._schema_version = maps.current.schema_version
        self._found_rows = FoundRows(self) if DIALECTS[options.url.engine].is_mysql else None

    def run[T](self, work: Callable[[], T]) -> T:
        """Call `work` as one statement, again if that is safe and a new map may help."""
        transaction = self.transaction
        sessions = self.sessions
        # It is set at the first failure, so that a successful statement need not read the clock.
        deadline_s = 0.0
        was_open = transaction.is_open
        had_started = bool(transaction.participants)
        transaction.check_not_failed()
        if had_started and not transaction.is_broken:
            work = partial(transaction.reporting_losses, work)
        while True:
            if self._maps.current is not sessions.map:
                self._adopt_map()
            try:
                if self.state.lock_holder is not None:
                    self.state.check_locks()
                return work()
            except PartlyApplied:  # SQLite's INSERT OR FAIL keeps the rows before the failure.
                raise
            except BaseException as error:
                self.state.note_error(error)
                deadline_s = deadline_s or monotonic_s() + sessions.timeout_s
                may_retry = self._recover(error, had_started=had_started, was_open=was_open)
                if not may_retry or monotonic_s() > deadline_s:
                    self.explain_eviction(error)
                    if (converted := as_database_error(error)) is error:
                        raise
                    raise converted from error
            finally:
                if not transaction.is_open:
                    transaction.time = ""

    def run_many(self, sql: str, rows: Iterable[Parameters]) -> Result:
        """Run a statement for each row, all or nothing. Each batch is retried as by `run`."""
        if (outer := self.batches) is not None:
            outer.flush()
        self.batches = RowBatches(
            self.transaction,
            lambda batch: self.run(partial(self.execute_many, sql, batch)),
            begins_transaction=self.begins_at_write,
        )
        try:
            return self.batches.run(rows)
        finally:
            self.batches = outer

    def explain_eviction(self, error: BaseException) -> None:
        """Add the likely cause to the error of a connection that an administrator has ended."""
        if isinstance(error, errors.Unavailable) and "administrator command" in error.what:
            job = self._maps.current.job
            cause = f"Job {job} moves rows, and" if job else "A `primacy shard` command"
            reason = f"{cause} ends transactions that delay it by {EVICT_AFTER_S:g} s."
            explain(error, f"{reason} Run the transaction again.")

    def _adopt_map(self) -> None:
        """Change to the latest map, unless the open transaction depends on the present one."""
        ours, latest = self.sessions.map, self._maps.current
        joined = self.transaction.participants
        if self.transaction.is_snapshot:
            return
        if not joined or can_follow(ours, latest, joined) or self._follows_moves(latest):
            self.sessions.adopt(latest)

    def _follows_moves(self, latest: ShardMap) -> bool:
        """Whether the open transaction can change to `latest`, although rows may have moved.

        It must see the latest rows. A shard that it has used cannot have lost any, since the fence
        there cannot be raised until the transaction ends.
        """
        ours = self.sessions.map.shards
        is_same = all(ours[n] == latest.shards.get(n) for n in self.transaction.participants)
        return is_same and self._sees_latest_rows()

    def _sees_latest_rows(self) -> bool:
        """Whether the transaction's next statement would see rows that have just moved.

        The safe answer is no. Subclasses that know the isolation level override it.
        """
        return False

    def _recover(self, error: BaseException, *, had_started: bool, was_open: bool) -> bool:
        """Handle the failure of a statement, and return whether to run it again."""
        transaction = self.transaction
        if had_started and transaction.is_open:
            may_retry = self._continue_transaction(error)
        else:
            may_retry = self._start_over(error, was_open=was_open)
        if transaction.is_open and self.sessions.url.engine == "postgresql":
            transaction.is_failed |= fails_transaction(error)
        return may_retry

    def _start_over(self, error: BaseException, *, was_open: bool) -> bool:
        """Handle the failure of a statement that had no work of its transaction before it.

        Returns whether to run the statement again.
        """
        transaction = self.transaction
        if transaction.is_aborted:
            return False
        transaction.restart()
        transaction.is_open &= was_open
        if isinstance(error, StaleMap):
            self._wait_for_map(error.shard)
        return isinstance(error, StaleMap | Deadlock)

    def _continue_transaction(self, error: BaseException) -> bool:
        """Handle a failure inside a transaction. Returns whether to run the statement again.

        A rejected statement leaves an intact transaction open. After `StaleMap`, the statement is
        repeated if the transaction can change to a map that the shard serves. In all other cases
        the transaction is rolled back.
        """
        transaction = self.transaction
        if isinstance(error, errors.Rejected) and not transaction.is_broken:
            return False
        if isinstance(error, StaleMap) and not transaction.is_broken:
            with suppress(errors.PrimacyError):
                self._maps.refresh(1.0)
                transaction.leave_unstarted()
                # On SQLite, the mover may need the lock of a shard that the transaction has used.
                locks_shards = DIALECTS[self.sessions.url.engine].locks_whole_shard
                if not locks_shards and self._sees_latest_rows():
                    self._maps.wait_for(self.sessions[error.shard].fence(), self.sessions.timeout_s)
                self._adopt_map()
                if self.sessions[error.shard].fence() <= self.sessions.map.version:
                    return True
        transaction.abort()  # Before waiting, because the mover may need its locks.
        if isinstance(error, StaleMap):
            self._wait_for_map(error.shard)
        return False

    def _wait_for_map(self, shard: str) -> None:
        try:
            if self._maps.current is self.sessions.map:
                self._maps.wait_for(self.sessions[shard].fence(), self.sessions.timeout_s)
        except errors.PrimacyError as error:
            raise as_database_error(error) from None

    # Statements. Call these through `run`.

    def execute(self, sql: str, parameters: Parameters, *, stream: bool) -> Result:
        if self._found_rows is not None:
            sql = self._found_rows.rewritten(sql, parameters)
        plan = self.plan(sql, parameters)
        if (effects := self._effects_of(plan)) is not None:
            return self._with_last_rowid(
                run_with_effects(self, self.state, plan, effects, parameters)
            )
        if plan.writes and self.begins_at_write:
            self.transaction.is_open = True
        if (shard := self.route(plan, parameters)) is None:
            result = self.run_plan(plan, parameters)
        else:
            result = self.on_shard(shard, sql, parameters, write=plan.writes, stream=stream)
        return self._with_last_rowid(result)

    def route(self, plan: Statement, parameters: Parameters) -> str | None:
        """The shard that can run the statement unchanged, and with its own clock."""
        shard = plan.route(parameters)
        has_other_time = shard is not None and self.clock.overrides(shard)
        return None if has_other_time and plan.reads_clock(parameters) else shard

    def _ask_for_time(self, shard: str, sql: str) -> Row:
        """Unlike `aside`, this takes no snapshot and is no use of the shard's rows."""
        was_planning = self._is_planning
        self._is_planning = shard not in self.transaction.participants
        version = self.sessions.map.version
        try:
            result = self._call(
                shard, lambda each: each.execute(sql, version=version, write=False), write=False
            )
            return next(result.rows)
        finally:
            self._is_planning = was_planning

    def run_plan(self, plan: Statement, parameters: Parameters) -> Result:
        """Run a statement that cannot be sent to one shard as it is."""
        result = from_query_layer(plan.run(parameters, self))
        # SQLite's drivers do not count the rows of a query, and nor does any while they arrive.
        if result.rowcount < 0 and result.description and self.last_rowid is None:
            first = list(islice(result.rows, BATCH_ROWS))
            if len(first) < BATCH_ROWS:
                result.rows, result.rowcount = iter(first), len(first)
            else:
                result.rows = _continued(first, Result(result.rows))
                next(result.rows)  # A generator that has not started would not close its source.
        return result

    def _with_last_rowid(self, result: Result) -> Result:
        if self.last_rowid is not None:
            if result.rowcount > 0 and result.lastrowid is not None:
                self.last_rowid = result.lastrowid
            result.lastrowid = self.last_rowid
        return result

    def plan(self, sql: str, parameters: Parameters) -> Statement:
        plan = self._plan(sql, parameters)
        if plan.plan.names_unknown_table and self.transaction.participants:
            # An open transaction has passed the schema fence, and the table may be newer.
            self._maps.refresh(self.sessions.timeout_s)
            self._adopt_map()
            return self._plan(sql, parameters)
        return plan

    def _plan(self, sql: str, parameters: Parameters) -> Statement:
        """Plan a statement. Reading the catalog for that adds no shard to the transaction."""
        shard_map = self.sessions.map
        self._is_planning = True
        try:
            plan = self.router.plan(sql, parameters, self.planning_map(), self)
        finally:
            self._is_planning = False
            close_sessions(self._catalog_readers)
        SESSION_IS_IN_UTC.set(self.state.is_in_utc)
        if shard_map.schema_version != self._schema_version:
            self._schema_version = shard_map.schema_version
            plan.context.ids.forget_columns()
        if plan.context is not self._context:  # Also after SET ROLE, or DDL in this transaction.
            self._context = plan.context
            plan.context.ids.sequences.clear()
        return plan

    def _planning_session(self, shard: str) -> ShardSession:
        """Return the session on which the planner reads the catalog.

        A transaction's snapshot shows the catalog of its time, but its statements use the present
        definitions. If the two may differ, a second session is opened for the planner.
        """
        transaction = self.transaction
        if (
            shard not in transaction.participants
            or transaction.schema_version == self.sessions.map.schema_version
            or transaction.is_snapshot
            or transaction.schema_changes is not None
            or self._sees_latest_rows()
        ):
            return self.sessions[shard]
        if (session := self._catalog_readers.get(shard)) is None:
            session = self._catalog_readers[shard] = self.sessions.open(shard)
            session.begin()
            session.limit_lock_waits(CATALOG_LOCK_WAIT_S)
            for step in transaction.steps:
                if step.is_setting:
                    session.execute(step.sql, step.parameters)
        return session

    def _effects_of(self, plan: Statement) -> Effects | None:
        try:
            return self._effects[plan]
        except KeyError:
            pass
        effects = self._effects[plan] = effects_of(plan.context, plan.template.text)
        return effects

    def planning_map(self) -> ShardMap:
        """The map, with any schema changes of the open transaction."""
        changes = self.transaction.schema_changes
        return changes.map(self.sessions.map) if changes else self.sessions.map

    def execute_many(self, sql: str, rows: list[Parameters]) -> Result:
        effects = self._effects_of(plan := self.plan(sql, rows[0])) if rows else None
        self.transaction.is_open |= self.begins_at_write
        try:
            with self.atomic():
                if effects is None or (plan.writes and not effects.needs_one_shard):
                    result = self.router.run_many(sql, rows, self.planning_map(), self)
                else:
                    counts = [self.execute(sql, each, stream=False).rowcount for each in rows]
                    result = api.Result(rowcount=sum(max(each, 0) for each in counts))
        except PartlyApplied as error:
            raise error.cause from None
        return self._with_last_rowid(from_query_layer(result))

    def on_shard(
        self, shard: str, sql: str, parameters: Parameters, *, write: bool, stream: bool = False
    ) -> Result:
        if write:
            self.sessions[shard].last_rowid = self.last_rowid
        version = self.sessions.map.version
        return self._call(
            shard,
            lambda each: each.execute(sql, parameters, version=version, write=write, stream=stream),
            write=write,
        )

    def last_rows(self, shard: str, statements: Sequence[str]) -> list[Row]:
        """On PostgreSQL, send statements that change no rows in one request."""
        version = self.sessions.map.version
        return self._call(
            shard,
            lambda each: cast("PostgresSession", each).last_rows(statements, version),
            write=False,
        )

    def _call[T](self, shard: str, request: Callable[[ShardSession], T], *, write: bool) -> T:
        """Make a request on a shard's session, as part of the transaction if there is one."""
        if self.transaction.is_open and not self._is_planning:
            with self.transaction.using(shard, write=write) as session:
                return request(session)
        try:
            session = self._planning_session(shard) if self._is_planning else self.sessions[shard]
            return request(session)
        except exceptions.Error as error:
            name_shard(error, shard)
            raise

    def change_password(self, password: str) -> None:
        self.sessions.change_password(password)

    # The `Shards` interface. `query/api.py` describes its methods.

    def read(self, requests: Sequence[api.Request], *, stream: bool = False) -> list[api.Result]:
        """Run one query on each shard, in parallel unless the order of locks matters."""
        send = partial(self._send, write=False, stream=stream)
        if self.transaction.is_open and not (self._is_planning or self.transaction.is_snapshot):
            if DIALECTS[self.sessions.url.engine].locks_whole_shard:  # Even to read.
                return in_shard_order(send, requests)
            for request in requests:
                self.transaction.enlist(request.shard)
        return self.sessions.in_parallel(send, requests)

    def write(self, requests: Sequence[api.Request]) -> list[api.Result]:
        return in_shard_order(partial(self._send, write=True, stream=False), requests)

    def _send(self, request: api.Request, *, write: bool, stream: bool) -> api.Result:
        result = self.on_shard(*request, write=write, stream=stream)
        return _to_query_layer(result, stream=stream)

    def on_one_snapshot(self, query: Callable[[], api.Result]) -> api.Result:
        """Run the reads of a writing statement. Subclasses may give them one snapshot."""
        return query()

    def on_one_version(
        self, _reads: api.SideReads, statement: Callable[[], api.Result], /
    ) -> api.Result:
        """Run a statement whose shards should read one version. Here it runs as it is."""
        return statement()

    def check_complete(self, _is_complete: Callable[[], bool], /) -> None:
        """Do nothing, as `on_one_version` repeats nothing here."""

    def locking_reads(self) -> AbstractContextManager[object]:
        return nullcontext()

    def joined(self) -> Collection[str]:
        return self.transaction.participants

    def aside(self, request: api.Request) -> api.Result:
        """Run a query without making its shard join the transaction."""
        self._is_planning = request.shard not in self.transaction.participants
        try:
            return self._send(request, write=False, stream=False)
        finally:
            self._is_planning = False

    def bookkeeping(self) -> AbstractContextManager[object]:
        """Enclose requests that do not count as a use of a shard's rows. Only subclasses care."""
        return nullcontext()

    @contextmanager
    def setting(self, shard: str, assign: str, reset: str) -> Iterator[None]:
        """Run the SQL `assign` on a shard's session before the block, and `reset` after it."""
        self.on_shard(shard, assign, None, write=False)
        session = self.sessions[shard]
        if session.engine == "postgresql":  # After an error, the rollback undoes it.
            yield
            session.query(reset)
            return
        is_outermost = shard not in self._changed_sessions
        self._changed_sessions.add(shard)
        try:
            yield
        finally:
            try:
                session.query(reset)
            except exceptions.Error:
                session.close()
            if is_outermost:  # The application may have given it a value of its own.
                self._changed_sessions.remove(shard)
                # The session runs the connection's settings again before its next statement.
                session.is_configured = False

    def atomic(self) -> AbstractContextManager[object]:
        self.transaction.is_open |= self.transaction.is_explicit  # After BEGIN DEFERRED.
        return self.transaction.atomic()

    def ddl_sessions(self) -> dict[str, ShardSession]:
        """Commit any open transaction, and return the sessions of all shards."""
        self.transaction.commit()
        return {name: self.sessions[name] for name in self.sessions.map.shards}

    def commit_schema_change(self, names: list[str]) -> None:
        self.transaction.commit_sessions(names)

    def schema_transaction(self, *, begins: bool) -> SchemaTransaction | None:
        """Return the open transaction's schema changes, or None if it has none.

        With `begins`, an explicit transaction starts to collect them.
        """
        transaction = self.transaction
        if begins and transaction.is_explicit and transaction.schema_changes is None:
            self.check_may_change_schema()
            has_begun = bool(transaction.participants)
            is_behind = transaction.schema_version != self._maps.current.schema_version
            if has_begun and is_behind and not self._sees_latest_rows():
                raise TransactionConflict("the schema has changed since the transaction's snapshot")
            transaction.schema_changes = SchemaTransaction(
                self, self.sessions.map, self.router.forget, has_begun=has_begun
            )
        return transaction.schema_changes

    def check_may_change_schema(self) -> None:
        user = self.sessions.url.user
        if user and not self.sessions[self.sessions.map.first_shard].may_raise_fence():
            raise NotSchemaOwner(user)

    def user(self) -> str:
        return self.sessions.url.user

    def distribute(self, table: Table) -> None:
        self.with_store(lambda store: distribute(store, self.sessions.url, table))
        self.sessions.adopt(self._maps.refresh(self.sessions.timeout_s))

    def schema_changed(self, *, is_in_doubt: bool = False) -> None:
        """Record the schema in the map, and make the shards refuse older maps.

        With `is_in_doubt`, first wait for all transactions, since one may be changing the schema.
        """
        self.with_store(partial(publish_schema, url=self.sessions.url, is_in_doubt=is_in_doubt))
        self.sessions.adopt(self._maps.refresh(self.sessions.timeout_s))

    def with_store[T](self, action: Callable[[Any], Awaitable[T]]) -> T:
        return self._maps.with_store(action)


def can_follow(ours: ShardMap, latest: ShardMap, joined: Collection[str]) -> bool:
    """Whether a transaction that has snapshots on the shards `joined` can change to `latest`.

    A snapshot may lack rows that have moved in since, and still hold those that have moved out.
    """
    existing = [each for each in ours.tables.values() if each.columns]
    tables = [(old, latest.tables.get(old.name, old)) for old in existing]
    keyspaces = {each.keyspace for each in existing if each.is_sharded}
    return (
        ours.shards == latest.shards
        and all(ours.keyspaces[name] == latest.keyspaces.get(name) for name in keyspaces)
        and all((old.scheme, old.keyspace) == (new.scheme, new.keyspace) for old, new in tables)
        # During a move, `hidden` gives the keys that a shard holds but does not own.
        and all(ours.hidden.get(name) in (None, latest.hidden.get(name)) for name in joined)
    )


def in_shard_order[T](send: Callable[[api.Request], T], requests: Sequence[api.Request]) -> list[T]:
    """Taking locks in the order of the shards' names cannot deadlock."""
    order = sorted(range(len(requests)), key=lambda index: requests[index].shard)
    results = {index: send(requests[index]) for index in order}
    return [results[index] for index in range(len(requests))]


def _continued(first: list[Row], source: Result) -> Iterator[Row]:
    with closing(source):
        yield from ((), *first)
        yield from source.rows


def _to_query_layer(result: Result, *, stream: bool = False) -> api.Result:
    rows = result.rows if stream else list(result.rows)
    return api.Result(result.description, rows, result.rowcount, result.lastrowid)


def from_query_layer(result: api.Result) -> Result:
    description = result.description
    return Result(iter(result.rows), lambda: description, result.rowcount, result.lastrowid)


def as_database_error(error: BaseException) -> BaseException:
    """Give an error of the store or the map its class from PEP 249."""
    if isinstance(error, exceptions.Error) or not isinstance(error, errors.PrimacyError):
        return error
    for kind, converted in (
        (errors.Unavailable, exceptions.Unavailable),
        (errors.OutcomeUnknown, exceptions.OutcomeUnknown),
        (errors.Conflict, exceptions.Conflict),
    ):
        if isinstance(error, kind):
            return converted(error.what, hint=error.hint)
    return exceptions.ProgrammingError(error.what, hint=error.hint)
