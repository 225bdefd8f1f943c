"""The asyncio driver. It runs the same session logic as the blocking one.

That logic is in `Session`, whose methods return generators that yield their I/O. `run` performs it
on the event loop.
"""

from collections.abc import AsyncIterator, Iterable, Sequence
from types import TracebackType
from typing import Any, Literal, Self

from primacy.driver.async_sockets import READ_AHEAD_MAX as READ_AHEAD_MAX
from primacy.driver.async_sockets import AsyncRunner as AsyncRunner
from primacy.driver.attributes import (
    LEGACY_TRANSACTION_CONTROL,
    ConnectionAttributes,
    CursorAttributes,
)
from primacy.driver.connection import monotonic_s, nonce
from primacy.driver.parameters import Given
from primacy.driver.session import Session, checked_level
from primacy.driver.target import Target, target_of
from primacy.net.threads import wait_for_first
from primacy.sqlwire.protocol import Access, Description, Value


class AsyncConnection(ConnectionAttributes):
    """A connection to the cluster, for one task at a time.

    As a context manager it commits, or rolls back after an error, and stays open. Cancelling a call
    closes the socket and aborts an open transaction; the next call reconnects.
    """

    def __init__(self, target: Target, *, isolation_level: str | None = "") -> None:
        """Create an unopened connection. Applications should use `connect_async`."""
        self._runner = AsyncRunner()
        self._sql_session = Session(
            target,
            isolation_level=isolation_level,
            now_s=monotonic_s,
            nonce=nonce,
            send_nowait=self._runner.send_nowait,
        )
        self.run = self._runner.run
        """For cursors: execute the steps of one call."""

    async def open(self) -> None:
        await wait_for_first(each.host for each in self._sql_session.core.target.hosts)
        await self.run(self._sql_session.open())

    def cursor(self) -> AsyncCursor:
        self._sql_session.core.check_open()
        return AsyncCursor(self, self._sql_session)

    async def execute(
        self, sql: str, parameters: Given = (), *, idempotency_key: str = ""
    ) -> AsyncCursor:
        cursor = AsyncCursor(self, self._sql_session)
        return await cursor.execute(sql, parameters, idempotency_key=idempotency_key)

    async def executemany(
        self, sql: str, rows: Iterable[Given], *, idempotency_key: str = ""
    ) -> AsyncCursor:
        return await self.cursor().executemany(sql, rows, idempotency_key=idempotency_key)

    async def executescript(self, script: str) -> AsyncCursor:
        return await self.cursor().executescript(script)

    async def describe(self, sql: str) -> Description:
        """The parameters, result columns and declared types of a statement, without running it."""
        return await self.run(self._sql_session.describe(sql))

    async def batch(
        self, statements: Sequence[tuple[str, Given]], *, idempotency_key: str = ""
    ) -> AsyncCursor:
        """Run statements atomically in one round trip. The cursor has the last one's rows."""
        cursor = self.cursor()
        await cursor.take_batch(statements, idempotency_key)
        return cursor

    async def begin(self, *, read_only: bool = False) -> None:
        await self.run(self._sql_session.begin(Access.READ if read_only else Access.WRITE))

    async def commit(self) -> None:
        await self.run(self._sql_session.commit())

    async def rollback(self) -> None:
        await self.run(self._sql_session.rollback())

    async def close(self) -> None:
        await self.run(self._sql_session.close())

    @property
    def isolation_level(self) -> str | None:
        """As in sqlite3, but a transaction must be committed before it is set to None."""
        return self._sql_session.isolation_level

    @isolation_level.setter
    def isolation_level(self, level: str | None) -> None:
        if level is None and self._has_begun_work:
            self._commit_now()
        self._sql_session.isolation_level = checked_level(level)

    async def __aenter__(self) -> Self:
        self._sql_session.enter_block()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> Literal[False]:
        await self.run(self._sql_session.leave_block(is_success=kind is None))
        return False


class AsyncCursor(CursorAttributes):
    """A cursor that fetches rows in pages, with `async for` or the fetch methods."""

    def __init__(self, connection: AsyncConnection, session: Session) -> None:
        super().__init__(session, connection.row_factory)
        self.connection: AsyncConnection = connection

    async def execute(self, sql: str, parameters: Given = (), *, idempotency_key: str = "") -> Self:
        session, results = self._sql_session, self._sql_results
        # With the option `local`, a short query may be answered from this host's file.
        if not (session.local and session.read_locally(results, sql, parameters)):
            await self.connection.run(
                session.execute(results, sql, parameters, key=idempotency_key)
            )
        return self

    async def executemany(
        self, sql: str, rows: Iterable[Given], *, idempotency_key: str = ""
    ) -> Self:
        await self.connection.run(
            self._sql_session.execute_many(self._sql_results, sql, rows, key=idempotency_key)
        )
        return self

    async def executescript(self, script: str) -> Self:
        await self.connection.run(self._sql_session.execute_script(self._sql_results, script))
        return self

    async def take_batch(self, statements: Sequence[tuple[str, Given]], key: str) -> None:
        done = await self.connection.run(self._sql_session.batch(statements, key=key))
        self._sql_session.take(self._sql_results, done)
        self._sql_results.rowcount = done.rows_affected
        self._sql_results.lastrowid = self._sql_session.core.state.last_rowid

    async def fetchone(self) -> Any:
        if (rows := self._sql_results.rows) and not self._sql_session.core.is_closed:
            return self._made_row(rows.popleft())
        row = await self.connection.run(self._sql_session.row(self._sql_results))
        return None if row is None else self._made_row(row)

    async def fetchmany(self, size: int | None = None) -> list[Any]:
        return await self._fetch(self.arraysize if size is None else size)

    async def fetchall(self) -> list[Any]:
        return await self._fetch(-1)

    async def _fetch(self, size: int) -> list[Any]:
        """Return up to `size` rows, or all of them if it is negative."""
        rows: list[Any] = []
        while len(rows) != size:
            if (row := await self.connection.run(self._sql_session.row(self._sql_results))) is None:
                break
            self._take_rows(row, rows, size)
        return rows

    async def __aiter__(self) -> AsyncIterator[Any]:
        while (
            row := await self.connection.run(self._sql_session.row(self._sql_results))
        ) is not None:
            yield self._made_row(row)

    async def close(self) -> None:
        if not self._sql_results.is_closed:
            await self.connection.run(self._sql_session.discard(self._sql_results))
            self._sql_results.is_closed = True


async def connect_async(
    url: str,
    *,
    isolation_level: str | None = "",
    detect_types: int = 0,
    autocommit: int = LEGACY_TRANSACTION_CONTROL,
    **options: Value,
) -> AsyncConnection:
    """Open an asyncio connection. See `connect` for the URL and options."""
    connection = AsyncConnection(target_of(url, **options), isolation_level=isolation_level)
    connection.detect_types = detect_types
    connection.autocommit = autocommit
    await connection.open()
    return connection
