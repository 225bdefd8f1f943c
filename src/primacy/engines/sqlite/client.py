"""The agent's client for the control socket of its SQLite server.

Every request has a timeout and is never retried. It raises `Unavailable` if it had no effect, and
`OutcomeUnknown` if the reply was lost. Concurrent `observe` or `beat` calls share one request, so
that they do not pile up at a frozen server. A change of role completes even if its caller gives up,
so a repeated request is sent only after the reply to the earlier one.
"""

import asyncio
import itertools
import socket
from pathlib import Path
from typing import cast

from primacy.engines.sqlite.control import (
    REPLY_BYTES_MAX,
    Beat,
    BecomePrimary,
    Copied,
    Cut,
    Demote,
    Done,
    Failed,
    Follow,
    Observe,
    Reply,
    Request,
    Shown,
    Snapshot,
    Sums,
    TableSums,
    raised,
    reply_in,
    request_frame,
)
from primacy.errors import Corrupt, OutcomeUnknown, Rejected, Unavailable
from primacy.runtime.unixsockets import connect
from primacy.wire import FrameDecoder

_OBSERVE_FIRST = "Observe, then decide."
# Concurrent callers of these requests share one reply.
_SHARED = (Observe, Beat)
_ROLE_CHANGES = (Follow, BecomePrimary, Demote, Cut)


class _Connection(asyncio.Protocol):
    """One control connection, which matches replies to requests by number."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._frames = FrameDecoder(size_max=REPLY_BYTES_MAX)
        self._numbers = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[Reply]] = {}

    @property
    def is_open(self) -> bool:
        return self._transport is not None and not self._transport.is_closing()

    def send(self, request: Request) -> asyncio.Future[Reply]:
        future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        if self._transport is None or self._transport.is_closing():
            future.set_exception(_connection_lost_error())
            return future
        number = next(self._numbers)
        self._waiting[number] = future
        future.add_done_callback(lambda _: self._waiting.pop(number, None))
        future.add_done_callback(_retrieve_exception)
        self._transport.write(request_frame(number, request))
        return future

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # The cast is needed because uvloop's transport is not a subclass of `asyncio.Transport`.
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        try:
            replies = [reply_in(payload) for payload in self._frames.feed(data)]
        except Corrupt as error:
            self._fail(error)
            self.close()
            return
        for number, reply in replies:
            future = self._waiting.get(number)
            if future is not None and not future.done():
                future.set_result(reply)

    def connection_lost(self, _error: Exception | None) -> None:
        self._fail(None)

    def _fail(self, error: Corrupt | None) -> None:
        for future in list(self._waiting.values()):
            if not future.done():
                future.set_exception(error or _connection_lost_error())


class ControlClient:
    """Connects and reconnects on demand. Use it from one event loop."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection: _Connection | None = None
        self._connecting = asyncio.Lock()
        self._latest_replies: dict[type[Request], asyncio.Future[Reply]] = {}

    async def observe(self, *, within_s: float) -> Shown:
        """Return the server's status, a `Shown` message. Raises `Unavailable` on a timeout."""
        try:
            reply = await self._ask(Observe(), within_s)
        except OutcomeUnknown as error:
            raise Unavailable(error.what, hint="Look again.") from error
        if not isinstance(reply, Shown):
            raise _unexpected(reply)
        return reply

    async def do(self, request: Request, *, within_s: float) -> int:
        """Run a request, and return the log index that its type defines, or else 0.

        Raises the server's error if it has failed.
        """
        reply = await self._ask(request, within_s)
        if not isinstance(reply, Done):
            raise _unexpected(reply)
        return reply.index

    async def copied(self, request: Snapshot, *, within_s: float) -> Copied:
        """Have the server copy its database, and return its description of the copy."""
        reply = await self._ask(request, within_s)
        if not isinstance(reply, Copied):
            raise _unexpected(reply)
        return reply

    async def sums(self, request: TableSums, *, within_s: float) -> Sums:
        """Return the checksums of the server's tables."""
        reply = await self._ask(request, within_s)
        if not isinstance(reply, Sums):
            raise _unexpected(reply)
        return reply

    def forget(self) -> None:
        """Disconnect from a server that is stopping or has stopped. Pending requests fail."""
        connection, self._connection = self._connection, None
        self._latest_replies.clear()
        if connection is not None:
            connection.close()

    async def _ask(self, request: Request, within_s: float) -> Reply:
        """Send a request and return its reply, or raise the error that the server reports."""
        future: asyncio.Future[Reply] | None = None
        try:
            async with asyncio.timeout(within_s):
                future = await self._send(request)
                await asyncio.wait([future])
        except TimeoutError as error:
            raise OutcomeUnknown(
                f"the server has not answered within {within_s:.1f} s", hint=_OBSERVE_FIRST
            ) from error
        finally:
            # A shared request or a role change stays pending, because later calls wait for it.
            if future is not None and not isinstance(request, _SHARED + _ROLE_CHANGES):
                future.cancel()  # Has no effect if the reply has arrived.
        reply = future.result()
        if isinstance(reply, Failed):
            raise raised(reply)
        return reply

    async def _send(self, request: Request) -> asyncio.Future[Reply]:
        if isinstance(request, _ROLE_CHANGES) and (earlier := self._unanswered(request)):
            await asyncio.wait([earlier])
        async with self._connecting:
            if isinstance(request, _SHARED) and (earlier := self._unanswered(request)):
                return earlier
            connection = self._connection
            if connection is None or not connection.is_open:
                connection = self._connection = await self._connect()
            future = connection.send(request)
            if isinstance(request, _SHARED + _ROLE_CHANGES):
                self._latest_replies[type(request)] = future
            return future

    def _unanswered(self, request: Request) -> asyncio.Future[Reply] | None:
        """Return the pending reply to an earlier request of the same type, if there is one."""
        future = self._latest_replies.get(type(request))
        return None if future is None or future.done() else future

    async def _connect(self) -> _Connection:
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            connect(sock, self._path)
        except OSError as error:
            sock.close()
            raise Unavailable(
                f"the server's socket {self._path} does not answer: {error}",
                hint="The server is down, or has just been started.",
            ) from error
        _, connection = await asyncio.get_running_loop().create_unix_connection(
            _Connection, sock=sock
        )
        return connection


def _connection_lost_error() -> OutcomeUnknown:
    """Return the error for a request whose connection has ended."""
    return OutcomeUnknown("the server ended the control connection", hint=_OBSERVE_FIRST)


def _unexpected(reply: Reply) -> Rejected:
    return Rejected(
        f"the server answered with {type(reply).__name__}",
        hint="Run the same release on both ends: restart the older one.",
    )


def _retrieve_exception(future: asyncio.Future[Reply]) -> None:
    """Retrieve the exception, so that asyncio does not log it for an abandoned request."""
    if not future.cancelled():
        future.exception()
