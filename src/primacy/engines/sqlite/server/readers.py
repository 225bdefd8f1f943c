"""Runs queries on read-only connections, in threads beside the writer.

A query sees one snapshot from its first row to its last. An open cursor or read-only transaction
keeps a connection but no thread, so idle clients never delay others. At most `count` queries run
at once, and the rest wait in order. Call everything from the event loop.

A connection that has taken on a client's functions, temporary tables or LIKE never serves another
client. A query that calls its client has a thread of its own, so that a slow client delays nobody.

Such a connection is *private*, and is *reserved* for its session between queries. `ClientContext`
is the client's state on a connection, in which `stubs` stand in for the client's functions and
forward each call through `ClientCalls`. An `Image` is a copy of the client's temporary tables.
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path

import apsw
import msgspec

from primacy.engines.sqlite.quick_reads import QuickReader
from primacy.engines.sqlite.server.calls import ClientCalls
from primacy.engines.sqlite.server.directives import FenceReader
from primacy.engines.sqlite.server.failures import timed_out
from primacy.engines.sqlite.storage.authorizer import Authorizer, Guarded
from primacy.engines.sqlite.storage.client_context import ClientContext
from primacy.engines.sqlite.storage.connection import StorageSettings, open_own_reader, open_reader
from primacy.engines.sqlite.storage.failures import opening
from primacy.engines.sqlite.storage.guards import GuardedTables
from primacy.engines.sqlite.storage.lost_tables import explain_loss
from primacy.engines.sqlite.storage.prepare import describe, prepare
from primacy.engines.sqlite.storage.results import is_explanation, weight_of
from primacy.engines.sqlite.storage.temporary import EMPTY, Image
from primacy.errors import Rejected, Unavailable
from primacy.sqlwire.commands import SeveralStatements
from primacy.sqlwire.keywords import is_blank
from primacy.sqlwire.protocol import (
    PAGE_BYTES,
    PAGE_ROWS_MAX,
    ConnectionState,
    Description,
    Parameters,
    Row,
    Run,
)
from primacy.sqlwire.shards import ONE_SHARD

RESERVED_MAX = 32
RESERVED_S = 10.0
"""How many idle connections are kept for the clients that they belong to, and for how long."""

_CHECK_SCHEMA = "SELECT 1 FROM sqlite_schema LIMIT 0"
"""Notices schema changes, which EXPLAIN, PRAGMA index_list and others do not do by themselves."""


class Page(msgspec.Struct, gc=False):
    """Some rows of a result. Only the first page names the columns."""

    rows: list[Row]
    is_last: bool = True
    columns: list[str] | None = None
    types: list[str | None] | None = None
    description: Description | None = None


class Reader:
    """One read-only connection. `run` and `more` block; see `Readers.call`."""

    def __init__(
        self,
        path: Path,
        settings: StorageSettings,
        guarded: Guarded = lambda _: {},
    ) -> None:
        self._rules = Authorizer(guarded)
        with opening(path):
            self.connection = open_reader(path, settings, rules=self._rules)
        self.client = ClientContext(self.connection, self._rules, settings, is_reader=True)
        self._cursor: apsw.Cursor | None = None
        self.work: Future[Page] | None = None
        """The query that is queued or running in a thread, if any."""
        self.busy_since_s = 0.0
        self.stopped_by: Exception | None = None
        """Why the work is being interrupted. SQLite misses an interruption that comes before the
        statement starts, so it is repeated."""
        self.owner: object = None
        """The session that has last taken this connection."""
        self.calls: ClientCalls | None = None
        self.own_thread: ThreadPoolExecutor | None = None

    @property
    def is_private(self) -> bool:
        """Whether the connection has state of one client, so that no other may use it."""
        client = self.client
        return bool(self.own_thread or client.temporary.is_in_use or client.stubs.like.is_replaced)

    def enter(
        self,
        state: ConnectionState,
        data_version: int,
        calls: ClientCalls | None,
        *,
        is_in_transaction: bool,
    ) -> None:
        """Prepare for a client's request."""
        self.close_cursor()
        self.calls = calls
        if calls is not None and self.own_thread is None:
            self.own_thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="reader")
        self.client.enter(state, data_version, calls, is_in_transaction=is_in_transaction)

    def run(self, run: Run, temporary: Image = EMPTY) -> Page:
        """Return the first page of the last statement."""
        try:
            if not self.client.temporary.holds(temporary):
                self.client.temporary.load(temporary)
            return self._run(run)
        except apsw.SQLError as error:
            explain_loss(error, self.client.temporary)
            raise
        except apsw.CorruptError as error:
            is_function = "non-deterministic" in str(error) or "unsafe use" in str(error)
            if not (self.is_private and is_function):
                raise
            raise Rejected(
                f"this connection has changed a function that the schema uses: {error}",
                hint="Turn PRAGMA case_sensitive_like off, or give the function another name.",
            ) from error

    def _run(self, run: Run) -> Page:
        if self.client.is_in_transaction and not self.connection.in_transaction:
            self.connection.execute("BEGIN")
        if run.describe:
            self.connection.execute(_CHECK_SCHEMA)
            sql = run.statements[0].sql
            return Page([], description=describe(self.connection, self._rules, sql))
        page = Page([])
        for statement in run.statements:
            if len(statement.rows) > 1:
                raise Rejected("a query takes one row of parameters", hint="Use execute().")
            for parameters in statement.rows:
                self.close_cursor()
                page = self._execute(statement.sql, parameters)
        return page

    def open_snapshot(self) -> None:
        self.connection.execute("BEGIN")
        self.connection.execute(_CHECK_SCHEMA)

    def more(self, rows_max: int = PAGE_ROWS_MAX) -> Page:
        """Return the next page of the open result."""
        rows: list[Row] = []
        size = 0
        rows_max = min(rows_max, PAGE_ROWS_MAX)
        if self._cursor is not None:
            for row in self._cursor:
                rows.append(row)
                size += weight_of(row)
                if size >= PAGE_BYTES or len(rows) >= rows_max:
                    return Page(rows, is_last=False)
        self._cursor = None
        return Page(rows)

    def begin_work(self, work: Future[Page], now_s: float) -> None:
        self.work = work
        self.busy_since_s = now_s
        self.stopped_by = None

    def interrupt(self, reason: Exception) -> None:
        """Cancel the queued work, or interrupt it if it runs. `Readers.call` raises `reason`."""
        if self.work is not None:
            self.stopped_by = reason
            if not self.work.cancel():
                self.connection.interrupt()
                if self.calls is not None:
                    self.calls.abort(reason)

    def close_cursor(self) -> None:
        if self._cursor is not None:
            self.client.stubs.callbacks = None  # The client is not waiting for calls.
            self._cursor.close(force=True)
            self.client.stubs.callbacks = self.calls
            self._cursor = None

    def close(self) -> None:
        self.work = None  # Its session may still interrupt it.
        self.close_cursor()
        self.connection.close(force=True)
        self.client.temporary.image = EMPTY  # It would count towards the limit until collected.
        if self.own_thread is not None:
            self.own_thread.shutdown(wait=False)

    def reset(self) -> None:
        """End the snapshot."""
        self.close_cursor()
        while self.connection.in_transaction:
            with contextlib.suppress(apsw.InterruptError):  # Meant for the previous statement.
                self.connection.execute("ROLLBACK")

    def _execute(self, sql: str, parameters: Parameters) -> Page:
        """Start one statement and return its first page. The cursor stays open for `more`."""
        is_pragma, is_explain = "pragma" in sql.lower(), is_explanation(sql)
        if is_pragma and (reply := self.client.run_pragma(sql)) is not None:
            return Page(list(reply.rows), columns=list(reply.columns) or None)
        if is_pragma or is_explain:
            self.connection.execute(_CHECK_SCHEMA)

        is_prepared = False

        def check_alone(_cursor: apsw.Cursor, text: str, _bindings: object) -> bool:
            nonlocal is_prepared
            is_prepared = True
            if not is_blank(text) and not is_blank(sql[len(text) :]):
                raise SeveralStatements
            return True

        self._cursor = cursor = self.connection.cursor()
        cursor.exec_trace = check_alone
        self._rules.refusal = None
        try:
            try:
                cursor.execute(sql, parameters, can_cache=not is_explain)
            except apsw.SQLError:
                if is_prepared:
                    raise
                # SQLite suspects its cached schema only if the error is an unknown name.
                self.connection.execute(_CHECK_SCHEMA)
                cursor.execute(sql, parameters, can_cache=not is_explain)
            described: Sequence[tuple[str, str | None]] = cursor.get_description()
        except apsw.AuthError as error:
            raise self._rules.explain(error) from None
        except apsw.ExecutionCompleteError:  # There are no rows to take the columns from.
            facts = prepare(self.connection, self._rules, sql, parameters)
            described = list(zip(facts.columns, facts.types, strict=True))
        page = self.more()
        if described:
            page.columns = [name for name, _ in described]
            page.types = [declared for _, declared in described]
        return page


class Readers:
    """The read-only connections of a server, and the threads that run their queries."""

    def __init__(self, path: Path, settings: StorageSettings, *, count: int) -> None:
        self._path = path
        self._settings = settings
        self._count = count
        self._threads = ThreadPoolExecutor(max_workers=count, thread_name_prefix="reader")
        self._guarded = GuardedTables(partial(open_own_reader, path, settings))
        self._free = [Reader(path, settings, self._guarded)]
        self._all = set(self._free)
        self._reserved: dict[object, Reader] = {}
        self.fence = FenceReader(path, settings)
        """Reads the shard's fence, against which a sharded client's version of the map is
        checked."""
        self.quick = self._quick_reader(is_one_shard=False)
        """For the event loop. Its limits keep a result within one message."""
        self._quick_for_one_shard: QuickReader | None = None

    def _quick_reader(self, *, is_one_shard: bool) -> QuickReader:
        rules = Authorizer(self._guarded, is_one_shard=is_one_shard)
        connection = open_reader(self._path, self._settings, rules=rules)
        return QuickReader(connection, budget_s=0.001, value_bytes_max=16 << 10, values_max=1000)

    def quick_for(self, state: ConnectionState) -> QuickReader:
        """Statements are authorized once, so clients that pass the guards cannot share `quick`."""
        if not state.pragmas.get(ONE_SHARD):
            return self.quick
        if self._quick_for_one_shard is None:
            self._quick_for_one_shard = self._quick_reader(is_one_shard=True)
        return self._quick_for_one_shard

    def take(self, owner: object = None) -> Reader:
        """A connection for one session, until `release`."""
        free = self._free
        reader = self._reserved.pop(owner, None)
        if reader is None:
            reader = free.pop() if free else Reader(self._path, self._settings, self._guarded)
        reader.owner = owner
        self._all.add(reader)
        return reader

    async def call(self, reader: Reader, work: Callable[[], Page], *, within_s: float) -> Page:
        """Run `work` in a thread. Raises `Unavailable` if none is free within `within_s`.

        Cancelling the caller does not stop the query; call `Reader.interrupt` for that.
        """
        loop = asyncio.get_running_loop()
        finished = asyncio.Event()
        # A query that may call its client's functions uses the connection's own thread.
        future = ((reader.calls and reader.own_thread) or self._threads).submit(work)
        reader.begin_work(future, loop.time())
        future.add_done_callback(lambda _: loop.call_soon_threadsafe(finished.set))
        timer = loop.call_later(within_s, future.cancel)
        try:
            await finished.wait()
        finally:
            timer.cancel()
        reader.work = None
        if len(self._all) - len(self._reserved) > self._count:
            reader.connection.release_memory()  # Many open cursors must not each keep a cache.
        if future.cancelled() or isinstance(future.exception(), apsw.InterruptError):
            raise reader.stopped_by or Unavailable(
                f"all {self._count} readers were busy for {within_s:.1f} s",
                hint="Try again, or raise sqlite.readers.",
            )
        page = future.result()
        if reader.stopped_by is not None and not page.is_last:
            raise reader.stopped_by  # SQLite would interrupt the next page.
        return page

    def release(self, reader: Reader) -> None:
        """End the reader's snapshot, as soon as its thread has finished with it."""
        if reader.work is not None and not reader.work.done():
            loop = asyncio.get_running_loop()
            reader.work.add_done_callback(lambda _: loop.call_soon_threadsafe(self.release, reader))
        elif reader in self._all:
            reader.work = None
            reader.reset()
            if reader.is_private:
                self._reserve(reader)
            else:
                self._free.append(reader)

    def _reserve(self, reader: Reader) -> None:
        """Keep a private connection for its session's next query, or close it."""
        like = reader.client.stubs.like
        if reader.owner in self._reserved or (like.is_replaced and not like.is_case_sensitive):
            self._discard(reader)
            return
        self._reserved[reader.owner] = reader
        if len(self._reserved) > RESERVED_MAX:
            self.forget(next(iter(self._reserved)))

    def forget(self, owner: object) -> None:
        """Close the connection that is kept for a session, if there is one."""
        if (reader := self._reserved.pop(owner, None)) is not None:
            self._discard(reader)

    def _discard(self, reader: Reader) -> None:
        self._all.discard(reader)
        reader.close()

    def interrupt_older(self, limit_s: float) -> None:
        """Stop overdue and abandoned queries, and close a few spare connections."""
        now_s = asyncio.get_running_loop().time()
        for reader in self._all:
            if reader.work is not None and (
                reader.stopped_by is not None or now_s - reader.busy_since_s > limit_s
            ):
                reader.interrupt(reader.stopped_by or timed_out(limit_s))
        # Keep `count` free connections, and close at most as many of the rest.
        for reader in self._free[: -self._count][: self._count]:
            self._free.remove(reader)
            self._discard(reader)
        for reader in list(self._reserved.values()):
            if now_s - reader.busy_since_s > RESERVED_S:
                self.forget(reader.owner)

    def close(self) -> None:
        readers, self._all = self._all, set()
        for reader in readers:
            while reader.work is not None and not reader.work.done():
                reader.interrupt(Unavailable("the server is stopping", hint="Connect again."))
                wait([reader.work], timeout=0.01)
            reader.close()
        self.fence.close()
        for quick in filter(None, (self.quick, self._quick_for_one_shard)):
            quick.close()
        self._guarded.close()
        self._threads.shutdown()
