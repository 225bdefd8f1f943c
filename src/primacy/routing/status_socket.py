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
    """The time since the store last confirmed the router's view, or None if it never has."""
    open_connections: int
    # The connections that are waiting for a database now. The next six fields are totals since the
    # start, and `cut` counts the established connections that the router has ended.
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
    processes: int = 1
    busy: float = 0.0
    """The share of a core that its busiest process has used in the last few seconds."""
    was_saturated: bool = False
    """Whether a process has been the limit for its clients within the last day."""
    held_replies: int = 0
    """The connections whose replies wait at the reply gate."""
    is_listening: bool = True


_SUMMED_FIELDS = (
    *("open_connections", "held_connections", "opened", "held", "refused", "cut"),
    *("from_clients_bytes", "to_clients_bytes", "sessions", "held_replies"),
)
"""The fields that are summed over the router's processes."""


def socket_of_process(path: Path, index: int) -> Path:
    """Each process of a router has a socket, and the first has `path` itself."""
    return path.with_suffix(f".{index}.sock") if index else path


@asynccontextmanager
async def serving_status(path: Path, status: Callable[[], RouterStatus]) -> AsyncIterator[None]:
    """Serve the status during the block. Raises `OSError` if the socket cannot be created."""
    async with answering(path, lambda: msgspec.json.encode(status())):
        yield


async def read_router_status(path: Path) -> RouterStatus | None:
    """Read the local router's status. Return None if any of its processes does not respond."""
    if (total := await _read(path)) is None:
        return None
    for index in range(1, total.processes):
        if (other := await _read(socket_of_process(path, index))) is None:
            return None
        ages_s = (total.confirmed_age_s, other.confirmed_age_s)
        total = msgspec.structs.replace(
            total,
            is_rw_open=total.is_rw_open and other.is_rw_open,
            is_listening=total.is_listening and other.is_listening,
            confirmed_age_s=None if None in ages_s else max(each or 0.0 for each in ages_s),
            unreachable=total.unreachable or other.unreachable,
            busy=max(total.busy, other.busy),
            was_saturated=total.was_saturated or other.was_saturated,
            **{name: getattr(total, name) + getattr(other, name) for name in _SUMMED_FIELDS},
        )
    return total


async def _read(path: Path) -> RouterStatus | None:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.settimeout(0)  # Connecting to a stalled router must not block.
    try:
        connect(sock, path)
        async with asyncio.timeout(ANSWER_WITHIN_S):
            reader, writer = await asyncio.open_unix_connection(sock=sock)
            with contextlib.closing(writer):
                return msgspec.json.decode(await reader.read(ANSWER_BYTES_MAX), type=RouterStatus)
    except OSError, TimeoutError, msgspec.DecodeError:
        sock.close()
        return None
