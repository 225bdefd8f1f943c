"""The Unix socket on which the agent controls its server.

Requests run concurrently, and each is answered once. A malformed message closes only its own
connection. Access is limited by the permissions of the socket and its directory.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import cast

from primacy.engines.sqlite.control import (
    REQUEST_BYTES_MAX,
    ErrorBranch,
    Failed,
    Reply,
    Request,
    reply_frame,
    request_in,
)
from primacy.engines.sqlite.server.control_handler import ControlHandler
from primacy.errors import Corrupt, Rejected
from primacy.runtime.unixsockets import listener
from primacy.telemetry import Event, Sink
from primacy.wire import FrameDecoder

REQUESTS_MAX = 64
"""The limit on concurrent requests across all connections. An agent needs only a few."""


class _Connection(asyncio.Protocol):
    """One connection from an agent."""

    def __init__(self, listener: ControlListener) -> None:
        self._listener = listener
        self._decoder = FrameDecoder(size_max=REQUEST_BYTES_MAX)
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is not a subclass.
        self._listener.lines.add(self)

    def connection_lost(self, _error: Exception | None) -> None:
        self._transport = None
        self._listener.lines.discard(self)

    def data_received(self, data: bytes) -> None:
        try:
            for payload in self._decoder.feed(data):
                number, request = request_in(payload)
                if isinstance(request, Failed):
                    self.reply(number, request)
                else:
                    self._listener.take(self, number, request)
        except Corrupt as error:
            self._listener.note("sql-control-refused", error.what)
            self.close()

    def reply(self, number: int, reply: Reply) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(reply_frame(number, reply))

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()


class ControlListener:
    """Listens inside `async with`. On exit it waits for running requests."""

    def __init__(
        self, path: Path, handler: ControlHandler, *, on_broken: Callable[[str], None], events: Sink
    ) -> None:
        self.lines: set[_Connection] = set()
        """The open connections."""
        self._path = path
        self._handler = handler
        self._on_broken = on_broken
        self._events = events
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def take(self, line: _Connection, number: int, request: Request) -> None:
        """Start a task that answers a request on the connection `line`, unless too many run."""
        if len(self._tasks) >= REQUESTS_MAX:
            what = f"{len(self._tasks)} requests are under way, which is the limit"
            line.reply(number, Failed(ErrorBranch.UNAVAILABLE, what, "Wait for their answers."))
            return
        task = asyncio.get_running_loop().create_task(self._answer(line, number, request))
        self._tasks.add(task)
        task.add_done_callback(self._on_done)

    def note(self, name: str, reason: str) -> None:
        """Log an event with its reason."""
        self._events(Event(name, {"why": reason[:300]}))

    async def _answer(self, connection: _Connection, number: int, request: Request) -> None:
        connection.reply(number, await self._handler.answer(request))

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:  # This is a bug, so report it and stop the process.
            self._on_broken(f"a request of the agent: {type(error).__name__}: {error}")

    async def __aenter__(self) -> ControlListener:
        try:
            sock = listener(self._path)
            self._server = await asyncio.get_running_loop().create_unix_server(
                lambda: _Connection(self), sock=sock
            )
        except OSError as error:
            raise Rejected(
                f"cannot listen on {self._path}: {error.strerror or error}",
                hint="Check that its directory exists and belongs to this user.",
            ) from error
        return self

    async def __aexit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        if self._server is not None:
            self._server.close()
        self._handler.release_copies()
        if self._tasks:
            await asyncio.wait(self._tasks)
        for connection in list(self.lines):
            connection.close()
        self._path.unlink(missing_ok=True)
