"""Passes a request to the process of this node that holds its stream.

While the gateway is being replaced, two processes serve. The next request of an open transaction
can reach either, so a baton names its process, and each process has a private Unix socket.

A *stream* is a database session that spans HTTP requests, and a *baton* is the token by which a
client continues it.
"""

import asyncio
import math
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import msgspec

from primacy import driver
from primacy.clock import SystemClock
from primacy.errors import MAY_STILL_APPLY
from primacy.runtime import unixsockets
from primacy.runtime.freezes import freeze_watch


class Call(msgspec.Struct, frozen=True):
    """The parts of an HTTP request that decide its answer."""

    is_cursor: bool
    authorization: str
    idempotency_key: str | None
    body: bytes
    relayed_s: float = math.inf
    """When another process passed it on, in boot time."""


class Reply(msgspec.Struct, frozen=True):
    status: int
    body: bytes


class Relay:
    """The sockets of a node's gateway processes, in `run_dir`."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self.baton_prefix = f"{os.getpid()}-"

    def _path(self, pid: str) -> Path:
        return self._run_dir / f"streams-{pid}.sock"

    @asynccontextmanager
    async def listening(self, answer: Callable[[Call], Awaitable[Reply]]) -> AsyncIterator[None]:
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer), suppress(OSError, msgspec.DecodeError):
                call = msgspec.msgpack.decode(await reader.read(), type=Call)
                # After a freeze, the client may have given up, and its write must not run late.
                if freeze_watch().was_frozen_since(call.relayed_s):
                    return
                writer.write(msgspec.msgpack.encode(await answer(call)))
                await writer.drain()

        path = self._path(str(os.getpid()))
        try:
            listener = unixsockets.listener(path)
        except OSError:  # The disk is full. Open streams then end when this process is replaced.
            yield
            return
        try:
            with closing(await asyncio.start_unix_server(serve, sock=listener)):
                yield
        finally:
            path.unlink(missing_ok=True)

    async def forward(self, baton: str, call: Call) -> Reply | None:
        """Return the answer of the baton's process, or None if that is this one or has exited."""
        # The baton of a stream with its own connection starts with `PID-`.
        pid, dash, _ = baton[:12].partition("-")
        if not (dash and pid.isascii() and pid.isdigit()) or baton.startswith(self.baton_prefix):
            return None
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            unixsockets.connect(connection, self._path(pid))
        except OSError:
            connection.close()
            return None
        reader, writer = await asyncio.open_unix_connection(sock=connection)
        try:
            with closing(writer):
                relayed = msgspec.structs.replace(call, relayed_s=SystemClock().boottime_s())
                writer.write(msgspec.msgpack.encode(relayed))
                writer.write_eof()
                return msgspec.msgpack.decode(await reader.read(), type=Reply)
        except (OSError, msgspec.DecodeError) as error:
            raise driver.OutcomeUnknown(
                "the process that held this stream has ended or was frozen",
                hint=MAY_STILL_APPLY,
            ) from error
