"""Unix sockets whose path may be longer than the 107 bytes that the kernel takes."""

import os
import socket
from pathlib import Path


def connect(sock: socket.socket, path: Path) -> None:
    """Connect through a directory descriptor, to keep the address short. May raise `OSError`."""
    folder = os.open(path.parent, os.O_PATH | os.O_CLOEXEC)
    try:
        sock.connect(f"/proc/self/fd/{folder}/{path.name}")
    finally:
        os.close(folder)


def listener(path: Path) -> socket.socket:
    """Bind a socket with mode 0600, replacing any existing file. May raise `OSError`."""
    path.unlink(missing_ok=True)
    folder = os.open(path.parent, os.O_PATH | os.O_CLOEXEC)
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        os.fchmod(sock.fileno(), 0o600)  # Set before binding, so the file never has another mode.
        sock.bind(f"/proc/self/fd/{folder}/{path.name}")
    except BaseException:
        sock.close()
        raise
    finally:
        os.close(folder)
    return sock
