"""The agent's SQL connections, with deadlines that hold even if the server is frozen."""

import asyncio
import os
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any

import psycopg

from primacy.engines.postgresql.config_file import conninfo
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.errors import Unavailable
from primacy.model import NodeId

APPLICATION = "primacy-agent"
IDLE_MAX = 3
QUERY_S = 10.0
SESSION = {
    "application_name": APPLICATION,
    "client_encoding": "UTF8",
    "target_session_attrs": "any",
    "options": "-c synchronous_commit=local -c statement_timeout=0 -c idle_session_timeout=0"
    " -c search_path=pg_catalog -c default_transaction_read_only=off -c jit=off"
    r" -c default_transaction_isolation=read\ committed",
}

Connection = psycopg.AsyncConnection[tuple[Any, ...]]


@contextmanager
def socket_login(settings: PostgresSettings) -> Iterator[dict[str, str]]:
    """Yield libpq parameters for the superuser on this node's Unix socket.

    The directory is named by a descriptor, because its path may be too long for a socket.
    """
    fd = os.open(settings.layout.sockets, os.O_PATH | os.O_CLOEXEC)
    try:
        yield {
            "host": f"/proc/self/fd/{fd}",
            "port": str(settings.peer(settings.node).port),
            "user": settings.superuser,
            "dbname": "postgres",
        }
    finally:
        os.close(fd)


class Pool:
    """Connections to one server, opened on demand. Commits do not wait for standbys."""

    def __init__(self, login: Callable[[], AbstractContextManager[Mapping[str, str]]]) -> None:
        self._login = login
        self._idle: list[Connection] = []

    async def value(self, statement: str, *values: object, within_s: float | None = QUERY_S) -> Any:
        """Run a statement and return its first value, if any. Failures raise `Unavailable`."""
        try:
            async with asyncio.timeout(within_s):
                connection = self._idle.pop() if self._idle else await self._connect()
                result = await _interruptible(connection, statement, values)
        except TimeoutError as error:
            raise Unavailable(
                f"PostgreSQL did not answer within {within_s} s", hint="Check the server log."
            ) from error
        except (psycopg.Error, OSError) as error:
            self.close()
            reason = " ".join(str(error).split())
            raise Unavailable(f"PostgreSQL: {reason}", hint="Check the server log.") from error
        if len(self._idle) < IDLE_MAX:
            self._idle.append(connection)
        else:
            connection.pgconn.finish()
        return result

    def close(self) -> None:
        """Close the idle connections. The pool remains usable."""
        while self._idle:
            connection = self._idle.pop()
            connection.pgconn.finish()

    async def _connect(self) -> Connection:
        with self._login() as login:
            return await psycopg.AsyncConnection.connect(
                conninfo({**login, **SESSION}), autocommit=True, prepare_threshold=2
            )


@contextmanager
def peer_pool(
    settings: PostgresSettings, node: NodeId, database: str = "postgres"
) -> Iterator[Pool]:
    """Yield a temporary pool for another node's server."""
    pool = Pool(lambda: nullcontext(settings.login(node) | {"dbname": database}))
    try:
        yield pool
    finally:
        pool.close()


async def _interruptible(connection: Connection, statement: str, values: tuple[object, ...]) -> Any:
    """A cancelled psycopg call would wait for the server, so shut its socket down instead."""

    async def fetch() -> Any:
        cursor = await connection.execute(statement.encode(), values or None)
        row = await cursor.fetchone() if cursor.description else None
        return row[0] if row else None

    def discard(done: "asyncio.Task[Any]") -> None:
        if not done.cancelled():
            done.exception()
        connection.pgconn.finish()

    task = asyncio.get_running_loop().create_task(fetch())
    try:
        return await asyncio.shield(task)
    except BaseException:
        task.add_done_callback(discard)
        with (
            suppress(OSError, psycopg.Error),
            socket.socket(fileno=os.dup(connection.fileno())) as s,
        ):
            s.shutdown(socket.SHUT_RDWR)
        raise
