"""The socket options with which the kernel notices a peer that has gone silent."""

import math
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

SILENT_S = 10.0
"""How long a server may be silent if its client has another to go to."""
PATIENT_SILENT_S = 30.0
"""The same for long work and interactive sessions, which would have to start again."""
PROBES = 6
LIBPQ_NAMES = ("keepalives_idle", "keepalives_interval", "keepalives_count", "tcp_user_timeout")


class Keepalive(NamedTuple):
    """When a connection is given up. A value of 0 keeps the system's default."""

    idle_s: int
    interval_s: int
    probes: int
    user_timeout_ms: int = 0
    """The limit for unacknowledged data, during which no probes are sent.

    It also ends the connection to a healthy peer that does not read for this long.
    """


def keepalive_within(silent_s: float, *, limits_sending: bool = False) -> Keepalive:
    """Return the settings that give up an idle connection after `silent_s` without an answer.

    With `limits_sending`, they also give up one whose data stays unacknowledged for that long.
    """
    # The probes take up to about half of the time, and the wait before them the rest.
    interval_s = max(1, int(silent_s / (2 * PROBES)))
    idle_s = max(1, math.ceil(silent_s) - PROBES * interval_s)
    return Keepalive(idle_s, interval_s, PROBES, int(1000 * silent_s) if limits_sending else 0)


def libpq_keepalive(silent_s: float = PATIENT_SILENT_S, *, is_bulk: bool = False) -> dict[str, str]:
    """Return the connection parameters with which libpq gives up a silent server.

    With `is_bulk`, sending has no limit. A bulk job may send more than the server reads while it
    waits for a lock or a disk.
    """
    values = keepalive_within(silent_s, limits_sending=not is_bulk)
    return dict(zip(LIBPQ_NAMES, map(str, values), strict=True))


@contextmanager
def sending_in_bulk(descriptor: int) -> Iterator[None]:
    """Lift `user_timeout_ms` meanwhile from a connection that a library owns."""
    with socket.socket(fileno=os.dup(descriptor)) as sock:
        if sock.family == socket.AF_UNIX or not hasattr(socket, "TCP_USER_TIMEOUT"):
            yield
            return
        option = (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        before_ms = sock.getsockopt(*option)
        sock.setsockopt(*option, 0)
        try:
            yield
        finally:
            sock.setsockopt(*option, before_ms)


def set_keepalive(sock: socket.socket, keepalive: Keepalive) -> None:
    """Enable keepalive on a TCP socket, leaving out the options that this system lacks."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"  # macOS
    names = (idle, "TCP_KEEPINTVL", "TCP_KEEPCNT", "TCP_USER_TIMEOUT")
    for name, value in zip(names, keepalive, strict=True):
        if value and hasattr(socket, name):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
