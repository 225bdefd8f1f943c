"""What the gateway's main process passes to a worker."""

import socket
from dataclasses import dataclass

from primacy.net.tls import Tls
from primacy.telemetry import Sink

SESSIONS_MAX = 500
SESSIONS_LIMIT = 20_000
"""The highest value that `sessions_max` can be given."""
WORKERS_MAX = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    url: str
    """The URL of the sharded database. Its key or password is not used."""
    workers: int
    sessions_max: int = SESSIONS_MAX
    tls: Tls | None = None


@dataclass(frozen=True, slots=True)
class Place:
    """What a worker process inherits. `index` is its place in `counts` and `inboxes`."""

    settings: Settings
    listener: socket.socket
    index: int
    counts: memoryview
    """The number of sessions of each worker, in shared memory."""
    inboxes: list[tuple[socket.socket, socket.socket]]
    """For each worker, the receiving and the sending end of its cancel requests."""
    events: Sink
