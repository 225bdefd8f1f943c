"""The asyncio connection of a sharded database. Each runs a blocking connection in its own thread.

Cancelling a statement interrupts it and rolls back the open transaction. Cancelling `commit` does
not stop the commit.
"""

import asyncio
import sys
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Self

from primacy.driver.exceptions import ConnectionClosed, InterfaceError
from primacy.sharding.client.connection import ShardedConnection, ShardedCursor, Source
from primacy.sharding.sessions.results import BATCH_ROWS, Parameters


def _forwarded(name: str) -> Any:
    """A property that stands for the same attribute of the blocking object."""
    return property(
        lambda self: getattr(self.blocking, name),
        lambda self, value: setattr(self.blocking, name, value),
    )


class AsyncShardedConnection:
    """Has the methods of `ShardedConnection` as coroutines. Use it from one task at a time."""

    engine = _forwarded("engine")
    shard_map = _forwarded("shard_map")
    row_factory = _forwarded("row_factory")
    autocommit = _forwarded("autocommit")
    isolation_level = _forwarded("isolation_level")
    in_transaction = _forwarded("in_transaction")
    is_aborted = _forwarded("is_aborted")

    def __init__(self, blocking: ShardedConnection, thread: ThreadPoolExecutor) -> None:
        self.blocking = blocking
        self._thread = thread
        self._is_busy = self._is_closed = False

    def cursor(self, *, stream: bool = False) -> AsyncShardedCursor:
        cursor = ShardedCursor(self.blocking)
        cursor.stream = stream
        return AsyncShardedCursor(self, cursor)

    async def execute(self, sql: str, parameters: Parameters = None) -> AsyncShardedCursor:
        return await self.cursor().execute(sql, parameters)

    async def executemany(self, sql: str, rows: Iterable[Parameters]) -> AsyncShardedCursor:
        return await self.cursor().executemany(sql, rows)

    async def executescript(self, script: str) -> AsyncShardedCursor:
        return await self.cursor().executescript(script)

    async def batch(self, statements: Sequence[tuple[str, Parameters]]) -> AsyncShardedCursor:
        cursor = await self.call(self.blocking.batch, statements, is_statement=True)
        return AsyncShardedCursor(self, cursor)

    async def copy_from(self, sql: str, source: Source) -> int:
        """Run `COPY table FROM STDIN`. `source` is read in the connection's thread."""
        return await self.call(self.blocking.copy_from, sql, source, is_statement=True)

    async def begin(self, *, read_only: bool = False) -> None:
        await self.call(partial(self.blocking.begin, read_only=read_only))

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[Self]:
        """Run the queries of an `async with` block on one snapshot of all shards."""
        abandon = partial(self.blocking.end_snapshot, check=False)
        try:
            await self.call(self.blocking.begin_snapshot, is_statement=True)
        except asyncio.CancelledError:
            if not self._is_closed:
                self._thread.submit(abandon)
            raise
        try:
            yield self
        except BaseException:
            if not self._is_closed:
                await self.call(abandon)
            raise
        if not self._is_closed:
            await self.call(self.blocking.end_snapshot)

    async def commit(self) -> None:
        await self.call(self.blocking.commit)

    async def rollback(self) -> None:
        await self.call(self.blocking.rollback)

    async def next_id(self) -> int:
        return await self.call(self.blocking.next_id)

    async def explain(self, sql: str, parameters: Parameters = None) -> Any:
        return await self.call(self.blocking.explain, sql, parameters)

    async def claim_receipt(self, receipt: str) -> bool:
        return await self.call(self.blocking.claim_receipt, receipt)

    async def close(self) -> None:
        if not self._is_closed:
            self._is_closed, closed = True, self._thread.submit(self.blocking.close)
            self._thread.shutdown(wait=False)
            await asyncio.shield(asyncio.wrap_future(closed))

    async def __aenter__(self) -> Self:
        await self.call(self.blocking.__enter__)
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        await self.call(self.blocking.__exit__, kind)

    async def call[T](
        self, work: Callable[..., T], *arguments: Any, is_statement: bool = False
    ) -> T:
        """Run `work` in the connection's thread.

        With `is_statement`, cancelling the caller also interrupts it and aborts the transaction.
        """
        if self._is_closed:
            raise ConnectionClosed("the connection is closed", hint="Open another one.")
        if self._is_busy:
            raise InterfaceError(
                "another task is using this connection", hint="Open one for each task."
            )
        self._is_busy, running = True, self._thread.submit(work, *arguments)
        waiting = asyncio.wrap_future(running)
        try:
            return await asyncio.shield(waiting)
        except asyncio.CancelledError:
            # Retrieve a late error, or asyncio would log that nobody has seen it.
            waiting.add_done_callback(lambda done: done.cancelled() or done.exception())
            if is_statement and not self._is_closed:
                self._cancel(running)
            raise
        finally:
            self._is_busy = False

    def _cancel(self, running: Future[Any]) -> None:
        """Interrupt the statement if it has started, and queue the abort of its transaction."""
        if not (running.cancel() or running.done()):
            interrupting = threading.Thread(target=self.blocking.interrupt, daemon=True)
            interrupting.start()
            self._thread.submit(interrupting.join)  # It must not hit a later statement.
        self._thread.submit(self.blocking.abort)


class AsyncShardedCursor:
    description = _forwarded("description")
    rowcount = _forwarded("rowcount")
    lastrowid = _forwarded("lastrowid")
    arraysize = _forwarded("arraysize")
    row_factory = _forwarded("row_factory")

    def __init__(self, connection: AsyncShardedConnection, blocking: ShardedCursor) -> None:
        self.connection = connection
        self.blocking = blocking
        self._rows: deque[Any] = deque()
        self._has_more = True

    async def execute(self, sql: str, parameters: Parameters = None) -> Self:
        return await self._start(self.blocking.execute, sql, parameters)

    async def executemany(self, sql: str, rows: Iterable[Parameters]) -> Self:
        return await self._start(self.blocking.executemany, sql, rows)

    async def executescript(self, script: str) -> Self:
        return await self._start(self.blocking.executescript, script)

    async def _start(self, execute: Callable[..., object], *arguments: Any) -> Self:
        def run() -> None:
            self._rows.clear()
            execute(*arguments)
            self._fetch()

        await self.connection.call(run, is_statement=True)
        return self

    def _fetch(self) -> None:
        batch = self.blocking.fetchmany(BATCH_ROWS)
        self._rows.extend(batch)
        self._has_more = len(batch) == BATCH_ROWS

    async def fetchone(self) -> Any:
        return next(iter(await self.fetchmany(1)), None)

    async def fetchmany(self, size: int | None = None) -> list[Any]:
        size = self.arraysize if size is None else size
        while self._has_more and len(self._rows) < size:
            await self.connection.call(self._fetch)
        return [self._rows.popleft() for _ in range(min(size, len(self._rows)))]

    async def fetchall(self) -> list[Any]:
        return await self.fetchmany(sys.maxsize)

    async def __aiter__(self) -> AsyncIterator[Any]:
        while rows := await self.fetchmany(1):
            yield rows[0]

    async def close(self) -> None:
        self._rows.clear()
        self._has_more = True  # So that a further fetch reports the closed cursor.
        await self.connection.call(self.blocking.close)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


async def connect_async(url: str, **options: Any) -> AsyncShardedConnection:
    thread = ThreadPoolExecutor(1, thread_name_prefix="primacy-connection")
    blocking = await asyncio.wrap_future(thread.submit(ShardedConnection, url, **options))
    return AsyncShardedConnection(blocking, thread)
