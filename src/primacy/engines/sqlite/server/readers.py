"""Queries: snapshots of what is committed, in threads of their own, beside the writer.

Promises  At most `count` queries, cursors and read-only transactions at a time; more wait, in
          order, until their deadline. Each sees one state of the database from first row to last.
Assumes   One event loop owns it.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

import apsw

from primacy.engines.sqlite.storage.authorizer import Authorizer
from primacy.engines.sqlite.storage.connection import StorageSettings, open_reader
from primacy.engines.sqlite.storage.runner import weight_of
from primacy.errors import Rejected, Unavailable
from primacy.sqlwire.keywords import is_blank
from primacy.sqlwire.protocol import PAGE_BYTES, PAGE_ROWS_MAX, Parameters, Row, Run

T = TypeVar("T")

_LOOK = "SELECT 1 FROM sqlite_schema LIMIT 0"
"""Has the writer changed the schema? Most statements ask for it by themselves, but not PRAGMA
index_list, index_info and foreign_key_list: they would know nothing of a new table."""


class Page:
    """Some rows of a result."""

    __slots__ = ("columns", "is_last", "rows")

    def __init__(self, columns: list[str] | None, rows: list[Row], *, is_last: bool) -> None:
        self.columns = columns
        self.rows = rows
        self.is_last = is_last


class Reader:
    """One connection and its thread. Whoever has leased it is its only user."""

    def __init__(self, path: Path, settings: StorageSettings, *, name: str) -> None:
        self._threads = ThreadPoolExecutor(max_workers=1, thread_name_prefix=name)
        self._rules = Authorizer()
        opening = self._threads.submit(open_reader, path, settings, rules=self._rules)
        self._connection = opening.result()
        self._cursor: apsw.Cursor | None = None
        self._columns: list[str] | None = None
        self.busy_since_s: float | None = None
        """On the loop's clock; None: nothing runs in its thread."""
        self.is_unwanted = False
        """What runs was interrupted. One that comes before the statement does is lost: it is done
        again, else an endless query would keep the reader for ever."""

    async def run(self, run: Run) -> Page:
        """The first page of the last statement."""
        return await self._in_thread(lambda: self._run(run))

    async def more(self, rows_max: int) -> Page:
        return await self._in_thread(lambda: self._page(rows_max))

    async def begin(self) -> None:
        """One snapshot until `reset`: taken by the first read."""
        await self._in_thread(lambda: self._execute("BEGIN", []))

    async def reset(self) -> None:
        """Let go of the snapshot."""
        await self._in_thread(self._reset)

    def reset_then(self, done: Callable[[], None]) -> None:
        """The same without waiting: `done` is called in the event loop."""
        loop = asyncio.get_running_loop()
        future = self._threads.submit(self._reset)
        future.add_done_callback(lambda _: loop.call_soon_threadsafe(done))

    def interrupt(self) -> None:
        self.is_unwanted = True
        self._connection.interrupt()

    def close(self) -> None:
        self._connection.interrupt()
        self._threads.submit(self._connection.close, True).result()  # noqa: FBT003 - by force.
        self._threads.shutdown()

    async def _in_thread(self, work: Callable[[], T]) -> T:
        """Whoever waits may go; what runs goes on until it is interrupted."""
        self.busy_since_s, self.is_unwanted = asyncio.get_running_loop().time(), False
        running = self._threads.submit(work)
        running.add_done_callback(self._on_idle)
        return await asyncio.wrap_future(running)

    def _on_idle(self, _done: Future[T]) -> None:
        self.busy_since_s = None

    # ---- in its thread ---------------------------------------------------------------------

    def _run(self, run: Run) -> Page:
        page = Page(None, [], is_last=True)
        for statement in run.statements:
            if len(statement.rows) > 1:
                raise Rejected(
                    "a query is run once, not for many rows of parameters", hint="Send it alone."
                )
            for parameters in statement.rows:
                self._finish_cursor()
                self._execute(statement.sql, parameters)
                page = self._page(PAGE_ROWS_MAX)
        return page

    def _execute(self, sql: str, parameters: Parameters) -> None:
        cursor = self._connection.cursor()
        count = 0

        def note(_cursor: apsw.Cursor, text: str, _bindings: object) -> bool:
            nonlocal count
            count += not is_blank(text)  # A remark behind the semicolon is no statement.
            if count > 1:
                raise Rejected("more than one statement in one query", hint="Send them one by one.")
            return True

        cursor.exec_trace = note
        if "pragma" in sql.lower():
            self._connection.execute(_LOOK)
        self._rules.refusal = None
        try:
            cursor.execute(sql, parameters)
        except apsw.AuthError as error:
            refusal = self._rules.refusal
            if refusal is None:
                raise
            raise Rejected(refusal.what, hint=refusal.hint) from error
        self._cursor = cursor
        self._columns = self._names(cursor, sql, parameters) or None

    def _names(self, cursor: apsw.Cursor, sql: str, parameters: Parameters) -> list[str]:
        """Of the columns, once it runs: SQLite prepares it anew where the schema has changed."""
        try:
            return [str(each[0]) for each in cursor.get_description()]
        except apsw.ExecutionCompleteError:  # No rows. By now the connection knows the schema.
            found: list[str] = []

        def stop(cursor: apsw.Cursor, _text: str, _bindings: object) -> bool:
            found.extend(str(each[0]) for each in cursor.get_description())
            return False

        other = self._connection.cursor()
        other.exec_trace = stop
        with contextlib.suppress(apsw.ExecTraceAbort):
            other.execute(sql, parameters, can_cache=False)
        other.close(True)  # noqa: FBT003 - by force: it was only prepared.
        return found

    def _page(self, rows_max: int) -> Page:
        cursor = self._cursor
        columns, self._columns = self._columns, None
        rows: list[Row] = []
        if cursor is None:
            return Page(columns, rows, is_last=True)
        size = 0
        for row in cursor:
            rows.append(row)
            size += weight_of(row)
            if size >= PAGE_BYTES or len(rows) >= min(rows_max, PAGE_ROWS_MAX):
                return Page(columns, rows, is_last=False)
        self._cursor = None
        return Page(columns, rows, is_last=True)

    def _finish_cursor(self) -> None:
        if self._cursor is not None:
            self._cursor.close(True)  # noqa: FBT003 - by force: its rows are not wanted.
            self._cursor = None

    def _reset(self) -> None:
        self._finish_cursor()
        while not self._connection.get_autocommit():
            with contextlib.suppress(apsw.InterruptError):  # Meant for what ran before.
                self._connection.execute("ROLLBACK")


class Readers:
    """All readers of a server."""

    def __init__(self, path: Path, settings: StorageSettings, *, count: int) -> None:
        self._all = [Reader(path, settings, name=f"reader-{place}") for place in range(count)]
        self._free = deque(self._all)
        self._waiting: deque[asyncio.Future[Reader]] = deque()

    async def lease(self, *, within_s: float) -> Reader:
        """`Unavailable`: all are busy for so long. Give it back with `release`."""
        if self._free:
            return self._free.popleft()
        future: asyncio.Future[Reader] = asyncio.get_running_loop().create_future()
        self._waiting.append(future)
        try:
            async with asyncio.timeout(within_s):
                return await future
        except (TimeoutError, asyncio.CancelledError) as error:
            if future.done() and not future.cancelled():  # It came at the very moment.
                self._give(future.result())
            if isinstance(error, asyncio.CancelledError):
                raise
            raise Unavailable(
                f"all {len(self._all)} readers were busy for {within_s:.1f} s",
                hint="Fetch cursors to their end or close them, or raise limits.readers.",
            ) from error

    def release(self, reader: Reader) -> None:
        """The next may have it once its snapshot has ended."""
        reader.reset_then(lambda: self._give(reader))

    def interrupt_older(self, limit_s: float) -> None:
        """Queries that have run for so long, or that nobody wants."""
        now_s = asyncio.get_running_loop().time()
        for reader in self._all:
            since_s = reader.busy_since_s
            if since_s is not None and (reader.is_unwanted or now_s - since_s > limit_s):
                reader.interrupt()

    def close(self) -> None:
        for reader in self._all:
            reader.close()

    def _give(self, reader: Reader) -> None:
        while self._waiting:
            future = self._waiting.popleft()
            if not future.done():
                future.set_result(reader)
                return
        self._free.append(reader)
