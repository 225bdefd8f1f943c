"""Opens psycopg connections that read and send any name, in the form that `text` defines.

The server converts text to UTF-8 where it knows the encoding. It does not in a SQL_ASCII database,
and it would take the names of shared objects for text of the current database. Connections for
those cases ask for the stored bytes.
"""

import asyncio
import json
import select
from collections.abc import Mapping
from typing import Any

import psycopg
from psycopg import pq
from psycopg.abc import Buffer
from psycopg.adapt import AdaptersMap, Dumper, Loader
from psycopg.pq.abc import PGconn

from primacy.engines.postgresql.config_file import conninfo
from primacy.engines.postgresql.text import decoded, encoded

LOGIN_STEP_S = 10
_UNCONVERTED = {"client_encoding": "SQL_ASCII"}

Connection = psycopg.AsyncConnection[tuple[Any, ...]]
BlockingConnection = psycopg.Connection[tuple[Any, ...]]


class _TextLoader(Loader):
    def load(self, data: Buffer) -> str:
        return decoded(bytes(data))


class _JsonLoader(Loader):
    def load(self, data: Buffer) -> Any:
        return json.loads(decoded(bytes(data)))


class _TextDumper(Dumper):
    def dump(self, obj: str) -> bytes:
        if "\0" in obj:
            raise psycopg.DataError("text cannot contain a NUL character")
        return encoded(obj)


def _adapt(adapters: AdaptersMap) -> None:
    """Make a connection convert all text with `text.decoded` and `text.encoded`."""
    for kind in (0, "text", "name", "varchar", "bpchar"):  # 0 stands for types without a loader.
        adapters.register_loader(kind, _TextLoader)
    adapters.register_loader("json", _JsonLoader)
    adapters.register_dumper(str, _TextDumper)


async def connect(parameters: Mapping[str, str], *, is_for_shared: bool) -> Connection:
    """Open a connection in autocommit mode.

    `is_for_shared` means that it will read shared catalogs, and not the objects of its database.
    The server's encoding is known only after the login, so a second login may be needed.
    """
    connection = await _open(parameters)
    if _needs_bytes(connection.pgconn, is_for_shared=is_for_shared):
        connection.pgconn.finish()
        connection = await _open({**parameters, **_UNCONVERTED})
    _adapt(connection.adapters)
    return connection


def connect_blocking(parameters: Mapping[str, str], *, is_for_shared: bool) -> BlockingConnection:
    connection = _open_blocking(parameters)
    if _needs_bytes(connection.pgconn, is_for_shared=is_for_shared):
        connection.close()
        connection = _open_blocking({**parameters, **_UNCONVERTED})
    _adapt(connection.adapters)
    return connection


def _needs_bytes(server: PGconn, *, is_for_shared: bool) -> bool:
    encoding = server.parameter_status(b"server_encoding")
    return encoding == b"SQL_ASCII" or (is_for_shared and encoding != b"UTF8")


async def _open(parameters: Mapping[str, str]) -> Connection:
    if _is_utf8(text := conninfo(parameters)):
        return await psycopg.AsyncConnection.connect(text, autocommit=True)
    connection: Connection = psycopg.AsyncConnection(await asyncio.to_thread(_log_in, text))
    await connection.set_autocommit(True)
    return connection


def _open_blocking(parameters: Mapping[str, str]) -> BlockingConnection:
    if _is_utf8(text := conninfo(parameters)):
        return psycopg.connect(text, autocommit=True)
    connection: BlockingConnection = psycopg.Connection(_log_in(text))
    connection.autocommit = True
    return connection


def _is_utf8(text: str) -> bool:
    """Whether the text stands for valid UTF-8, and so has no escaped bytes."""
    return encoded(text) == text.encode(errors="replace")


def _log_in(text: str) -> PGconn:
    """Log in through libpq itself, because psycopg accepts only parameters in UTF-8."""
    server = pq.PGconn.connect_start(encoded(text))
    status: int = pq.PollingStatus.WRITING
    while server.status != pq.ConnStatus.BAD and status != pq.PollingStatus.OK:
        poller = select.poll()
        is_reading = status == pq.PollingStatus.READING
        poller.register(server.socket, select.POLLIN if is_reading else select.POLLOUT)
        if not poller.poll(1000 * LOGIN_STEP_S):
            break
        status = server.connect_poll()
    if status != pq.PollingStatus.OK:
        reason = decoded(server.error_message) or "connection timeout expired"
        server.finish()
        raise psycopg.OperationalError(reason)
    server.nonblocking = 1
    return server
