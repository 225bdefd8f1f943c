"""End a TCP connection without delivering what the kernel still has to send."""

import socket
import struct
from contextlib import suppress

_NO_LINGER = struct.pack("ii", 1, 0)
"""`struct linger`: enabled, with a timeout of zero."""


def reset_on_close(sock: socket.socket | None) -> None:
    """Make closing the socket discard its unsent data and send a reset. A closed one is ignored."""
    if sock is not None and sock.fileno() >= 0:
        with suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
