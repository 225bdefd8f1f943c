"""The gateway's database connections, and the batons that identify streams between requests.

In libSQL's protocol, a *stream* is a database session that spans HTTP requests. Each response has a
*baton*, a token that the client sends with the stream's next request.

A stream with an open transaction, stored SQL or temporary tables keeps its connection, and gets a
random baton. Any other stream returns its connection to the pool. Its baton then contains the
session's pragmas and counters, so it never expires and is valid on every node. It needs no
signature, because clients may set those values anyway.
"""

import secrets
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import NamedTuple

import msgspec

from primacy import driver
from primacy.clock import Clock
from primacy.driver.aio import AsyncConnection
from primacy.errors import Rejected
from primacy.gateway.libsql.messages import HttpError
from primacy.gateway.libsql.stream import Stream
from primacy.sqlwire.protocol import ConnectionState

STREAMS_MAX = 256
POOLED_MAX = 32
STREAM_IDLE_S = 30.0
TRANSACTION_IDLE_S = 300.0
"""The idle limit of a stream in a transaction. The server ends one that blocks others sooner."""
POOLED_S = 10.0
"""How long after its login a connection is reused, and so how long a changed password works."""

_PORTABLE = "state-"
"""The prefix of a baton that contains the session's state."""


class Login(NamedTuple):
    user: str
    password: str


class Pool:
    """Lends streams. Every `take` is followed by `put_back` or `discard`."""

    def __init__(
        self,
        connect: Callable[[Login], Awaitable[AsyncConnection]],
        clock: Clock,
        baton_prefix: str = "",
    ) -> None:
        self._baton_prefix = baton_prefix
        self._connect = connect
        self._clock = clock
        self._reuse_until_s: dict[AsyncConnection, float] = {}
        """Every open connection, whether in use, pooled or waiting, with the end of its reuse."""
        self._pooled: dict[AsyncConnection, Login] = {}
        """The connections that no stream is using, each with its login."""
        self._waiting: dict[tuple[Login, str], tuple[Stream, float]] = {}
        """By login and baton, the streams that keep their connection, each with its deadline."""
        self._connecting = 0

    @property
    def has_streams(self) -> bool:
        """Whether a request is running, or a stream waits for its next one."""
        return len(self._reuse_until_s) + self._connecting > len(self._pooled)

    def has_expired(self, login: Login, baton: str) -> bool:
        """Whether the baton belongs to a stream that had its own connection, and that is gone."""
        names_a_connection = bool(baton) and not baton.startswith(_PORTABLE)
        return names_a_connection and (login, baton) not in self._waiting

    async def take(self, login: Login, baton: str) -> Stream:
        """Return the stream that waits under this baton, or else a new one with the baton's state.

        An empty baton begins a new session.
        """
        if waiting := self._waiting.pop((login, baton), None):
            return waiting[0]
        state = _state_in(baton)
        connection = await self._connection(login)
        connection.reset_session(state)
        return Stream(connection)

    async def put_back(self, login: Login, stream: Stream) -> str | None:
        """Return the baton for the stream's next request, or None if it is closed."""
        connection = stream.connection
        is_reusable = stream.is_autocommit and not connection.session_state.temporary
        if not stream.is_closed and (stream.stored_sql or not is_reusable):
            baton = self._baton_prefix + secrets.token_hex(24)
            is_open = connection.in_transaction and not connection.is_aborted
            idle_s = TRANSACTION_IDLE_S if is_open else STREAM_IDLE_S
            self._waiting[login, baton] = (stream, self._clock.now_s() + idle_s)
            return baton
        state = msgspec.msgpack.encode(connection.session_state)
        if is_reusable and len(self._pooled) < POOLED_MAX:
            self._pooled[connection] = login
        else:
            await self.discard(connection)
        return None if stream.is_closed else _PORTABLE + state.hex()

    async def discard(self, connection: AsyncConnection) -> None:
        """Close a connection, which rolls back its transaction."""
        del self._reuse_until_s[connection]
        await connection.close()

    async def expire(self) -> None:
        """Close abandoned streams and old connections, until cancelled."""
        while True:
            await self._clock.sleep(POOLED_S / 2)
            now_s = self._clock.now_s()
            expired = [each for each in self._pooled if self._reuse_until_s[each] < now_s]
            for connection in expired:
                del self._pooled[connection]
            abandoned = [key for key, (_, until_s) in self._waiting.items() if until_s < now_s]
            expired += [self._waiting.pop(key)[0].connection for key in abandoned]
            for connection in expired:
                await self.discard(connection)

    async def _connection(self, login: Login) -> AsyncConnection:
        while pooled := next((c for c, owner in self._pooled.items() if owner == login), None):
            del self._pooled[pooled]
            if self._clock.now_s() < self._reuse_until_s[pooled]:
                return pooled
            await self.discard(pooled)
        if len(self._reuse_until_s) + self._connecting >= STREAMS_MAX:
            raise driver.Unavailable(f"{STREAMS_MAX} streams are open", hint="Try again later.")
        self._connecting += 1
        try:
            connection = await self._connect(login)
        except Rejected as error:
            message = f"{error.what}. Send USER:PASSWORD of a SQL user as the bearer token."
            raise HttpError(HTTPStatus.UNAUTHORIZED, "UNAUTHORIZED", message) from error
        finally:
            self._connecting -= 1
        self._reuse_until_s[connection] = self._clock.now_s() + POOLED_S
        return connection


def _state_in(baton: str) -> ConnectionState:
    if not baton:
        return ConnectionState()
    try:
        state = bytes.fromhex(baton.partition(_PORTABLE)[2])
        return msgspec.msgpack.decode(state, type=ConnectionState)
    except (ValueError, msgspec.DecodeError) as error:
        message = "The stream has expired or belongs to another node. Run the transaction again."
        raise HttpError(HTTPStatus.BAD_REQUEST, "STREAM_EXPIRED", message) from error
