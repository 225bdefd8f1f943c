"""The Unix socket on which a router reports its status as JSON, for metrics and the watchdog.

A router that does not answer in time counts as down.
"""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec

from primacy.replication.records import SessionCounts
from primacy.runtime.answering import answering
from primacy.runtime.unixsockets import connect

ANSWER_WITHIN_S = 0.5
ANSWER_BYTES_MAX = 64 * 1024


class RouterStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state and counters that a router reports."""

    node: str
    is_rw_open: bool
    primary: str | None
    epoch: int
    confirmed_age_s: float | None
    open_connections: int
    held_connections: int
    opened: int
    held: int
    refused: int
    cut: int
    from_clients_bytes: int
    to_clients_bytes: int
    sessions: SessionCounts = SessionCounts()
    unreachable: str = ""
    """Why it cannot reach the router on the primary's host, if that has lasted."""


@asynccontextmanager
async def serving_status(path: Path, status: Callable[[], RouterStatus]) -> AsyncIterator[None]:
    """Serve the status during the block. Raises `OSError` if the socket cannot be created."""
    async with answering(path, lambda: msgspec.json.encode(status())):
        yield


async def read_router_status(path: Path) -> RouterStatus | None:
    """Read the local router's status. Return None if it is not running or does not respond."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.settimeout(0)  # Connecting to a stalled router must not block.
    try:
        connect(sock, path)
        async with asyncio.timeout(ANSWER_WITHIN_S):
            reader, writer = await asyncio.open_unix_connection(sock=sock)
            with contextlib.closing(writer):
                return msgspec.json.decode(await reader.read(ANSWER_BYTES_MAX), type=RouterStatus)
    except (OSError, TimeoutError, msgspec.DecodeError):
        sock.close()
        return None
