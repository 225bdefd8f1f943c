"""Runs queries over several shards on one snapshot, unless the connection has `reads=per_shard`.

`transactions/snapshots.py` has the protocols and their terms. This module chooses one:

- A query for one shard needs none, and neither does one in a transaction whose snapshots already
  agree, which is called *aligned*.
- A query outside a transaction gets snapshots of its own, which stay open while its rows arrive. A
  `db.snapshot()` block keeps them for all its queries.
- A transaction on SQLite needs none, because it holds the lock of each shard that it has used.
- A transaction at REPEATABLE READ or above is aligned at its first statement. At the default level
  of MariaDB and MySQL, that waits until it reads a second shard.
- At READ COMMITTED, the query holds the commit barrier. If the transaction has done nothing yet,
  the query gets snapshots of its own instead, which holds up no commits while it runs.

The *barrier* holds back all commits, so snapshots that are taken under it agree.
Each shard's part of it is a *gate*, and `snapshots.gate` also describes the engine's behaviour.
`snapshots.interrupted` is set to cancel a wait, and is cleared before each new one.

A transaction's `participants` are the shards that it has used, and its `steps` are its savepoints
and local settings. While `_is_planning`, requests serve the planner and do not make their shard a
participant.
"""

import re
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import cast

from primacy.driver.connection import monotonic_s
from primacy.driver.exceptions import Error, StatementRefused, TransactionStateError, Unavailable
from primacy.sharding.client.executor import Executor, from_query_layer, in_shard_order
from primacy.sharding.client.found_rows import asks_for_count, locks_rows
from primacy.sharding.client.maps import MapWatcher
from primacy.sharding.client.options import Options
from primacy.sharding.client.versions import OneVersion, VersionsDiffer
from primacy.sharding.engines import DIALECTS
from primacy.sharding.query import api
from primacy.sharding.query.context import Context, Run
from primacy.sharding.query.reads.copies_read import copies_read
from primacy.sharding.query.reads.plan import ReadPlan
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.router import Statement
from primacy.sharding.query.routines.keyed import KeyedCalls
from primacy.sharding.query.sql.lexer import with_shared_locks, without_comments
from primacy.sharding.sessions import LockTimeout, Result, ShardSession, StaleMap
from primacy.sharding.sessions.errors import Deadlock
from primacy.sharding.sessions.results import BATCH_ROWS, Parameters, Row
from primacy.sharding.transactions.coordinator import Participant
from primacy.sharding.transactions.snapshots import Snapshots, TableRewritten, TooSlow
from primacy.sqlwire.lexer import first_word

QUICK_S = 0.1
"""A query that is faster than this may be run twice (`_run_outside_transaction`)."""
_ONLY_LOCKS = re.compile(
    r"(?is)\s*(?:INSERT|UPDATE|DELETE|REPLACE|SELECT(?!.*\bSELECT\b).*\b(?:UPDATE|SHARE)\b)"
)
"""The statements for which InnoDB takes no snapshot."""
_LOCKING_CLAUSES = (" LOCK IN SHARE MODE", " FOR UPDATE")


@dataclass(slots=True)
class OpenQuery:
    """A query whose snapshot stays open while its rows arrive."""

    rows: Callable[[], Iterator[Row] | None] = lambda: None
    """A weak reference, so that dropping the cursor discards the rows."""
    error: Error | None = None
    """Why its rows cannot be trusted, which is known only when the snapshot has ended."""


class ConsistentExecutor(Executor):
    """An `Executor` that arranges snapshots before it passes requests on to the shards."""

    def __init__(self, options: Options, maps: MapWatcher) -> None:
        super().__init__(options, maps)
        self.snapshots = Snapshots(self.sessions, options.deadlock_timeout_s)
        self.open_query: OpenQuery | None = None
        self.is_in_block = False
        """Between `begin_snapshot` and `end_snapshot`."""
        self._quick_queries: weakref.WeakSet[Statement] = weakref.WeakSet()
        """The queries whose last run was quick, and sent each shard at most one request."""
        self._shards_read: list[str] = []
        """The shards that the latest query has read, up to the first that it has read again."""
        self._checked: set[tuple[str, int]] | None = None
        """The shards and statement hashes for which a block has ruled out rewritten tables.

        On PostgreSQL, a table that is truncated or rewritten looks empty to an older snapshot. It
        is None outside a block and on other engines.
        """
        self._is_on_one_version = False
        """Whether `on_one_version` is running, so that a nested call adds nothing."""
        self._locks_reads = False
        """Whether the reads of a write are running, and take InnoDB's shared locks."""
        self._is_consistent = options.reads == "consistent"
        # A transaction that locks each shard that it reads cannot see half of another one.
        self._locks_shards = DIALECTS[options.url.engine].locks_whole_shard
        self._tracks_early_snapshots = (
            self._is_consistent and not self.snapshots.gate.writes_take_snapshot
        )

    def run[T](self, work: Callable[[], T]) -> T:
        transaction = self.transaction
        if self.is_in_block and not transaction.is_snapshot:
            transaction.check_not_aborted()
            raise TransactionStateError("the snapshot has ended", hint="Leave its `with` block.")
        return super().run(work)

    def execute(self, sql: str, parameters: Parameters, *, stream: bool) -> Result:
        """Run a statement. SQL_CALC_FOUND_ROWS makes two queries, which get one snapshot."""
        if not (self._tracks_early_snapshots and asks_for_count(sql)):
            return super().execute(sql, parameters, stream=stream)
        transaction = self.transaction
        shard = next(iter(transaction.participants), self.sessions.map.first_shard)
        if not (transaction.is_snapshot or self.snapshots.is_repeatable(transaction, shard)):
            raise refused(
                "SQL_CALC_FOUND_ROWS needs REPEATABLE READ", "Count with a query of its own."
            )
        transaction.is_open |= self.begins_at_write and locks_rows(sql)
        if transaction.is_open:
            return super().execute(sql, parameters, stream=stream)
        with self.atomic():
            result = super().execute(sql, parameters, stream=False)
            result.rows = iter(list(result.rows))
        return result

    def change_password(self, password: str) -> None:
        super().change_password(password)
        self.snapshots.pool = None

    def _sees_latest_rows(self) -> bool:
        """Whether the next statement is not bound to an older snapshot. False if unsure."""
        transaction = self.transaction
        if self._locks_shards or not transaction.participants:
            return True
        with suppress(Error):
            shard = next(iter(transaction.participants))
            return not (transaction.is_aligned or self.snapshots.is_repeatable(transaction, shard))
        return False

    def _before_first_request(self, shard: str) -> None:
        """The first statement of a repeatable transaction fixes its snapshot, wherever it runs."""
        self.snapshots.early_snapshots.clear()
        if not self._is_planning:
            self._note_level(shard)
        if not self._is_consistent or self._locks_shards or self._is_planning:
            return
        self.snapshots.interrupted.clear()
        if self.snapshots.starts_with_snapshot(self.transaction, shard):
            self.snapshots.align(self.transaction, shard)

    def _note_level(self, shard: str) -> None:
        """Record whether the transaction needs tickets (`tickets.py`) to be serializable.

        Only PostgreSQL does. The other engines are serializable across shards by their locks.
        """
        if self.sessions.url.engine == "postgresql" and len(self.sessions.map.shards) > 1:
            level = self.snapshots.level(self.transaction, shard)
            self.transaction.needs_tickets = level == "SERIALIZABLE"

    def _record_rows_used(self, shard: str, sql: str) -> None:
        """Record, for the tickets, whether `sql` reads only reference tables or other rows too."""
        participant = self.transaction.enlist(shard)
        if not participant.has_used_own_rows:
            tables = copies_read(cast("Context", self._context), sql) if self._context else set()
            participant.has_used_own_rows = tables is None
            participant.has_read_copies |= bool(tables)

    def _before_second_shard(self, shard: str, sql: str) -> None:
        """Align a repeatable transaction before a query takes its snapshot on a second shard.

        Two queries for one shard each must agree, as the parts of one query do.
        """
        early_snapshots = self.snapshots.early_snapshots
        is_second = (
            early_snapshots and shard not in early_snapshots and not self.transaction.is_aligned
        )
        if (
            is_second
            and self.transaction.is_open
            and not self._is_planning
            and first_word(sql, self.sessions.url.engine) in ("SELECT", "WITH")
            and not self._sees_latest_rows()
        ):
            self.snapshots.interrupted.clear()
            self.snapshots.align_late(self.transaction)

    def _before_read(self, shard: str) -> None:
        """Record an *early snapshot*, which a shard takes by itself when it is first read.

        That happens at the default level of MariaDB and MySQL.
        """
        transaction = self.transaction
        if transaction.is_aligned or shard in self.snapshots.early_snapshots:
            return
        if self._is_planning and shard not in transaction.participants:
            return
        if transaction.is_open and len(self.sessions.map.shards) > 1:
            self.snapshots.before_early_snapshot(transaction, shard)

    def run_plan(self, plan: Statement, parameters: Parameters) -> Result:
        """Run a planned statement, on snapshots that agree if it is a query of several shards."""
        query = partial(super().run_plan, plan, parameters)
        if (
            not self._is_consistent
            or self.transaction.is_aligned
            or not self._spans_shards(plan, parameters)
        ):
            return query()
        self.snapshots.interrupted.clear()
        if not self.transaction.is_open:
            return self._run_outside_transaction(plan, query)
        only_queries = not self.transaction.participants or self.transaction.has_only_table_locks
        result = self._run_consistently(query)
        if not self.transaction.participants:
            self._lock_tables(plan, parameters)
        self.transaction.has_only_table_locks = only_queries
        return result

    def _lock_tables(self, statement: Statement, parameters: Parameters) -> None:
        """Give the transaction the table locks of a query that has run on its own snapshot.

        One shard is enough, because schema changes and LOCK TABLE need them all.
        """
        run = Run(statement.context, self, statement.template.values(parameters))
        run.on_coordinator(f"EXPLAIN {statement.template.text}")

    def on_one_snapshot(self, query: Callable[[], api.Result]) -> api.Result:
        """Run the reads of a writing statement as a consistent query. They may be repeated."""
        transaction = self.transaction
        is_ensured = transaction.is_aligned or transaction.holds_barrier or self._locks_reads
        if is_ensured or not self._is_consistent:
            return query()
        self.snapshots.interrupted.clear()
        result = self._run_consistently(lambda: from_query_layer(query()))
        return api.Result(result.description, result.rows)

    @contextmanager
    def locking_reads(self) -> Iterator[None]:
        """At REPEATABLE READ and above, InnoDB locks the rows that a write reads.

        The write changes the latest rows, with which those of a snapshot might not agree.
        """
        transaction, was_locking = self.transaction, self._locks_reads
        if self._tracks_early_snapshots and transaction.is_open:
            shard = next(iter(transaction.participants), self.sessions.map.first_shard)
            self._locks_reads = self.snapshots.is_repeatable(transaction, shard)
        try:
            yield
        finally:
            self._locks_reads = was_locking

    def check_complete(self, is_complete: Callable[[], bool], /) -> None:
        if self._is_on_one_version and not self.transaction.holds_barrier:
            self.snapshots.wait_for_decided()
            if not is_complete():
                raise VersionsDiffer

    def on_one_version(
        self, reads: api.SideReads, statement: Callable[[], api.Result], /
    ) -> api.Result:
        """Run a statement that writes or locks rows, on one version of its tables.

        It runs on its shards in turn, and each may read reference tables and co-located tables for
        it, in a join, a subquery or a function.

        - On SQLite, the statement holds the lock of each shard that it has used.
        - On PostgreSQL at REPEATABLE READ and above, the transaction has one snapshot of all
          shards.
        - On MariaDB and MySQL at those levels, a write locks the rows that it reads. A locking
          query or a function uses the transaction's snapshots, which are aligned first.
        - At READ COMMITTED, `OneVersion` checks afterwards whether the tables may have changed.
        """
        transaction = self.transaction
        is_ensured = self._locks_shards or transaction.is_aligned or self._is_on_one_version
        if is_ensured or not self._is_consistent or len(self.sessions.map.shards) == 1:
            return statement()
        self.snapshots.interrupted.clear()
        shard = next(iter(transaction.participants), self.sessions.map.first_shard)
        if self.snapshots.is_repeatable(transaction, shard):
            if self.snapshots.gate.writes_take_snapshot or reads.are_named_by_write:
                return statement()
            with self.atomic():
                self.snapshots.align_late(transaction)
                return statement()
        self._is_on_one_version = True
        try:
            return OneVersion(self, self.snapshots, reads.tables).run(statement)
        finally:
            self._is_on_one_version = False

    def _run_consistently(self, query: Callable[[], Result]) -> Result:
        """Run a query on snapshots that agree, and leave the sessions free for writing.

        - A transaction that locks whole shards needs nothing more.
        - A repeatable transaction is aligned.
        - Any other transaction that has done something holds the barrier during the query. If it
          has only table locks to lose and the query is too slow for that, it is restarted instead.
        - After such a restart, or if nothing has been done yet, the query gets its own snapshots.
        """
        transaction = self.transaction
        if was_open := transaction.is_open:
            if self._locks_shards:
                return query()
            shard = next(iter(transaction.participants), self.sessions.map.first_shard)
            if self.snapshots.is_repeatable(transaction, shard):
                self._note_level(shard)
                self.snapshots.align_late(transaction)
                return query()
            if transaction.participants or transaction.steps:
                if transaction.steps or not transaction.has_only_table_locks:
                    return self.snapshots.run_holding_barrier(transaction, query)
                with suppress(TooSlow):
                    return self.snapshots.run_holding_barrier(transaction, query, overruns_max=1)
                transaction.restart()
        transaction.is_open = False  # It has done nothing that the query could depend on.
        try:
            result = self._on_own_snapshot(query)
        finally:
            transaction.is_open = was_open
        self.end_query()
        return result

    def _spans_shards(self, statement: Statement, parameters: Parameters) -> bool:
        """Whether it only reads, and no single shard can answer it."""
        effects = self._effects_of(statement)
        if statement.writes or (effects is not None and effects.writes):
            return False
        template = statement.template
        plan = statement.context.plan(template.text)
        is_query = isinstance(plan, ReadPlan | KeyedCalls)
        return is_query and plan.single_shard(template.values(parameters)) is None

    # A snapshot for one query.

    def _run_outside_transaction(self, plan: Statement, query: Callable[[], Result]) -> Result:
        """Run a query outside a transaction, if possible without the barrier.

        While nothing commits, it is enough to check that afterwards. That suits only
        a quick query, which may be run twice, with one request to each shard.
        """
        pool = self.snapshots.pool
        # `pool.quiet` has the shards' stamps, which change with every commit, if they were the same
        # at the last two barriers.
        if plan in self._quick_queries and pool is not None and (stamps := pool.quiet) is not None:
            result = self._run_and_classify(plan, query)
            if self._has_one_request_each() and self.snapshots.is_unchanged(stamps):
                return result
            result.close()
        return self._on_own_snapshot(partial(self._run_and_classify, plan, query))

    def _run_and_classify(self, plan: Statement, query: Callable[[], Result]) -> Result:
        """Run the query, and record whether it belongs in `_quick_queries`."""
        began_s = monotonic_s()
        self._shards_read = []
        self._quick_queries.discard(plan)
        result = query()
        if self._has_one_request_each() and monotonic_s() - began_s < QUICK_S:
            self._quick_queries.add(plan)
        return result

    def _has_one_request_each(self) -> bool:
        """Whether the latest query has read at least one shard, and none twice."""
        return 0 < len(self._shards_read) == len(set(self._shards_read))

    def read(self, requests: Sequence[api.Request], *, stream: bool = False) -> list[api.Result]:
        """Take or record the snapshots that the requests need, and then send them."""
        if requests and self.transaction.is_open and not self.transaction.participants:
            self._before_first_request(requests[0].shard)
        if self._locks_reads and not self._is_planning:
            engine = self.sessions.url.engine
            locking = [each._replace(sql=with_shared_locks(each.sql, engine)) for each in requests]
            return in_shard_order(partial(self._send, write=False, stream=stream), locking)
        if self._tracks_early_snapshots:
            snapshot_reads = [each for each in requests if not self._needs_no_snapshot(each.sql)]
            for each in snapshot_reads:
                self._before_second_shard(each.shard, each.sql)
            for each in snapshot_reads:
                self._before_read(each.shard)
        # Once a shard has been read twice, further requests need not be recorded.
        if len(self._shards_read) == len(set(self._shards_read)):
            self._shards_read += [each.shard for each in requests]
        return super().read(requests, stream=stream)

    def _needs_no_snapshot(self, sql: str) -> bool:
        """Whether `sql` is a locking read, which sees the latest rows, after a write.

        Before any write it counts as an ordinary read, so that no restart drops its locks.
        """
        if not (sql.endswith(_LOCKING_CLAUSES) and _ONLY_LOCKS.match(sql)):
            return False
        *_, last = without_comments(sql, self.sessions.url.engine)
        participants = self.transaction.participants.values()
        return last.end == len(sql) and any(each.has_written for each in participants)

    def _on_own_snapshot(self, query: Callable[[], Result]) -> Result:
        """Run a query on new snapshots, and again after a failover unless rows have left."""
        deadline_s = monotonic_s() + self.sessions.timeout_s
        while True:
            self.snapshots.open(is_block=False)
            try:
                return self._start(query)
            except BaseException as error:
                is_lost = isinstance(error, Unavailable) and self._is_disconnected()
                self.snapshots.abandon()
                if not isinstance(error, Error) or self.snapshots.interrupted.is_set():
                    raise
                is_outdated = self.snapshots.gate.is_outdated(error)
                if is_outdated or isinstance(error, LockTimeout | TableRewritten):
                    raise Deadlock(f"a schema change holds up the query: {error.what}") from error
                if not is_lost or monotonic_s() > deadline_s:
                    self._check_map(error)
                    raise

    def _start(self, query: Callable[[], Result]) -> Result:
        """Run the query. Its snapshot ends now, unless the result is long and still arriving."""
        result = query()
        first_batch = list(islice(result.rows, BATCH_ROWS))
        if len(first_batch) < BATCH_ROWS:
            self.snapshots.close()
            result.rows = iter(first_batch)
        else:
            source = Result(result.rows)
            self.open_query = OpenQuery()
            result.rows = self._rows(first_batch, source, self.open_query)
            self.open_query.rows = weakref.ref(result.rows)
            next(result.rows)  # A generator that has not started would not close its source.
        return result

    def _rows(self, first_batch: list[Row], source: Result, query: OpenQuery) -> Iterator[Row]:
        """Yield a long result. At its end, close its snapshot and raise any error of the query."""
        with closing(source):
            # `_start` consumes this empty row to start the generator.
            yield ()
            yield from first_batch
            try:
                yield from source.rows
            except Error as error:
                query.error = error
        if self.open_query is query:
            self.end_query()
        if query.error is not None:
            raise query.error

    def end_query(self) -> None:
        """End the snapshot of the open query. The sessions keep the rows that are still wanted."""
        query, self.open_query = self.open_query, None
        if query is not None:
            try:
                self.snapshots.close()
            except Error as error:
                query.error = query.error or error

    def _is_disconnected(self) -> bool:
        """Whether a shard has lost the transaction that held its snapshot."""
        return any(not session.has_begun for session in self.sessions.values())

    def _check_map(self, error: Error) -> None:
        """Raise `StaleMap` if the end of a move may have caused `error`.

        `hidden` names the shards with temporary lists of moving keys. Queries read those lists, and
        the move drops them when it ends.
        """
        current = self.sessions.map
        for name in current.hidden:
            with suppress(Unavailable):
                # A fence above this map's version shows that the shard has a newer map.
                if self.sessions[name].fence() <= current.version:
                    continue
            stale = StaleMap()
            stale.shard = name
            raise stale from error

    # A snapshot for several queries.

    def begin_snapshot(self) -> None:
        transaction = self.transaction
        if transaction.is_open or self.is_in_block:
            raise TransactionStateError(
                "a snapshot cannot begin inside a transaction or another snapshot",
                hint="Commit or roll back first.",
            )
        self.snapshots.interrupted.clear()
        self.run(partial(self.snapshots.open, is_block=True))
        transaction.is_open = True
        transaction.modes = "READ ONLY"
        self._checked = set() if self.snapshots.gate.shows_rewrites else None
        transaction.is_snapshot = transaction.is_aligned = self.is_in_block = True
        for name in self.sessions.map.shards:
            transaction.participants[name] = Participant(self.sessions[name])

    def _checked_on_shard(
        self, shard: str, sql: str, parameters: Parameters, *, stream: bool
    ) -> Result:
        """Run a query of a block, and raise `TableRewritten` if it has read such a table.

        A table cannot be rewritten once the snapshot has used it, so one check is enough.
        """
        run = partial(super().on_shard, shard, parameters=parameters, write=False)
        # A stream occupies its connection, so EXPLAIN locks its tables beforehand.
        explains_first = stream and first_word(sql, self.sessions.url.engine) in ("SELECT", "WITH")
        result = run(f"EXPLAIN {sql}" if explains_first else sql)
        if self.snapshots.gate.has_read_rewritten(self.sessions[shard]):
            raise TableRewritten
        if self._checked is not None:
            self._checked.add((shard, hash(sql)))
        return run(sql, stream=True) if explains_first else result

    def on_shard(
        self, shard: str, sql: str, parameters: Parameters, *, write: bool, stream: bool = False
    ) -> Result:
        """Run SQL on one shard, after preparing the transaction's snapshots for it.

        In a snapshot block, a new query is also checked for rewritten tables.
        """
        if self.transaction.is_open and not self.transaction.participants:
            self._before_first_request(shard)
        if self.transaction.needs_tickets and self.transaction.is_open and not self._is_planning:
            self._record_rows_used(shard, sql)
        only_locks = _ONLY_LOCKS.match if write else self._needs_no_snapshot
        if self._tracks_early_snapshots and not (self._locks_reads or only_locks(sql)):
            if not write:
                self._before_second_shard(shard, sql)
            self._before_read(shard)
        if self._checked is None or write or (shard, hash(sql)) in self._checked:
            return super().on_shard(shard, sql, parameters, write=write, stream=stream)
        return self._checked_on_shard(shard, sql, parameters, stream=stream)

    def end_snapshot(self, *, check: bool) -> None:
        """With `check`, raise an error if a schema change has falsified the results."""
        self.is_in_block = False
        self._checked = None
        try:
            if check and self.transaction.is_snapshot:
                self.snapshots.close()
        finally:
            self.transaction.rollback()

    def ddl_sessions(self) -> dict[str, ShardSession]:
        if self.is_in_block:
            raise StatementRefused("the transaction is read-only", hint="End it before writing.")
        return super().ddl_sessions()
