"""A replica whose primary stops reading acknowledgements, as in a network partition."""

import ctypes
import os
import signal
import socket
from collections.abc import Iterator

import pytest
from tests.freezing import freeze
from tests.integration.mariadb.conftest import A, B, Node, Trio

from primacy.engines.mariadb.follower import Follower
from primacy.engines.mariadb.relay_control import RelayControl
from primacy.runtime.pidfd import pidfd_open

pytestmark = pytest.mark.soak

COMMITS = 300
"""Enough acknowledgements, at about 27 bytes each, to overflow the smallest socket buffers."""
PIDFD_GETFD = 438
LIBC = ctypes.CDLL(None, use_errno=True)


def sockets_of(node: Node) -> Iterator[socket.socket]:
    """Yield duplicates of the server's sockets, to inspect and configure them."""
    pidfd = pidfd_open(node.pid)
    for number in os.listdir(f"/proc/{node.pid}/fd"):  # noqa: PTH208 -- names of numbers
        copy = LIBC.syscall(PIDFD_GETFD, pidfd, int(number), 0)
        if copy < 0:
            continue  # Closed meanwhile.
        try:
            found = socket.socket(fileno=copy)
        except OSError:  # Not a socket.
            os.close(copy)
            continue
        with found:
            if found.family in {socket.AF_INET, socket.AF_INET6}:
                yield found
    os.close(pidfd)


def take_little(primary: Node) -> None:
    """Shrink the primary's receive buffer for new connections."""
    for each in sockets_of(primary):
        if each.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            each.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)


def hold_little(replica: Node, port: int) -> None:
    """Shrink the send buffers of the replica's connections to `port`."""
    for each in sockets_of(replica):
        is_listening = each.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
        if not is_listening and each.getpeername()[1] == port:
            each.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)


async def test_stalled_receiver_is_not_reported_as_receiving(trio: Trio, monkeypatch) -> None:
    """Without a relay, the receiver would block on the full socket for a minute."""
    monkeypatch.setattr(RelayControl, "address", None)
    monkeypatch.setattr(Follower, "_may_acknowledge", lambda *_: True)  # As MySQL's does.
    async with trio:
        await trio.up()
        take_little(trio[A])
        await trio[B].sql("STOP SLAVE IO_THREAD")
        await trio[B].sql("START SLAVE IO_THREAD")
        await trio[B].until(lambda seen: seen.replication.is_receiving)
        hold_little(trio[B], trio[A].settings.port)
        await freeze(trio[B].pid)
        for number in range(COMMITS):
            await trio[A].app(f"INSERT INTO shop.t VALUES ({number}, 1)")
        await freeze(trio[A].pid)
        trio[B].signal_server(signal.SIGCONT)
        await trio[B].until(lambda seen: not seen.replication.is_receiving)
        assert "receiver-cut" in [event.name for event in trio[B].events]
        trio[A].signal_server(signal.SIGCONT)
        await trio[B].until(lambda seen: seen.replication.is_receiving)
        await trio.caught_up(A, B)
