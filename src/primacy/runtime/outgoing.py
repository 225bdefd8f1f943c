"""Shut down another process's outgoing TCP connections.

This wakes a program that would wait too long for an unresponsive host. Its descriptors stay open,
and incoming connections are untouched. It uses pidfd_getfd(2), which needs Linux 5.6 and permission
to ptrace the process.

The sockets are found by their inodes in /proc/PID/net/tcp, and then among the process's
descriptors. Each is copied into this process and shut down, which ends the connection for both. A
`Watched` is a process with an open pidfd.
"""

import ctypes
import errno
import ipaddress
import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from primacy.model import Address
from primacy.runtime.processes import Watched

_LIBC = ctypes.CDLL(None, use_errno=True)
_PIDFD_GETFD = 438
"""The system call number, which is the same on all architectures that have Linux wheels."""
_WAITING_STATES = (0x01, 0x02, 0x04, 0x05, 0x08)
"""The states in which a reply may be awaited: ESTABLISHED, SYN_SENT, FIN_WAIT1/2, CLOSE_WAIT."""
_LOCAL, _REMOTE, _STATE, _QUEUES, _INODE = 1, 2, 3, 4, 9
"""Columns of /proc/PID/net/tcp."""


class TcpSocket(NamedTuple):
    """One entry of the kernel's TCP socket table."""

    local_port: int
    host: ipaddress.IPv4Address | ipaddress.IPv6Address
    port: int
    state: int
    undelivered_bytes: int
    """Bytes written but not yet acknowledged by the other host."""
    inode: int


def cut_outgoing(
    process: Watched, to: Address, *, own_port: int, only_undelivered: bool = False
) -> int:
    """Shut down the connections from `process` to `to`, and return how many there were.

    This blocks for milliseconds, so keep it off the event loop. It returns 0 if the process has
    exited, and raises `OSError` if the kernel does not permit it.

    Connections on `own_port`, where the process listens, are incoming and are skipped. If `to` is a
    host name, any host matches at that port, since the process may have resolved it differently.
    `only_undelivered` selects only connections with unacknowledged data.
    """
    try:
        wanted = {
            each.inode
            for each in _sockets(process.name.pid)
            if _is_to(each, to, own_port) and (each.undelivered_bytes or not only_undelivered)
        }
        return sum(_shut(process, number, wanted) for number in _descriptors(process, wanted))
    except FileNotFoundError, ProcessLookupError:
        return 0  # It has exited meanwhile.


def _is_to(found: TcpSocket, to: Address, own_port: int) -> bool:
    """Whether the socket is an outgoing connection to `to` on which a reply may be awaited."""
    if found.state not in _WAITING_STATES or found.local_port == own_port or found.port != to.port:
        return False
    try:
        return found.host == ipaddress.ip_address(to.host)
    except ValueError:
        return True  # A host name matches any address.


def _sockets(pid: int) -> Iterator[TcpSocket]:
    """List all TCP sockets in the process's network namespace, including other processes'."""
    for name in ("tcp", "tcp6"):
        try:
            text = Path(f"/proc/{pid}/net/{name}").read_text()
        except FileNotFoundError:
            continue  # A kernel without IPv6.
        yield from (parsed(line) for line in text.splitlines()[1:])


def parsed(line: str) -> TcpSocket:
    """Parse one line of /proc/PID/net/tcp or tcp6."""
    columns = line.split()
    _, local_port = columns[_LOCAL].split(":")
    host, port = columns[_REMOTE].split(":")
    # The address is in hexadecimal, as 32-bit words in host byte order: on x86, `0100007F` is
    # 127.0.0.1.
    words = (int(host[start : start + 8], 16) for start in range(0, len(host), 8))
    packed = b"".join(word.to_bytes(4, sys.byteorder) for word in words)
    return TcpSocket(
        local_port=int(local_port, 16),
        host=_host(packed),
        port=int(port, 16),
        state=int(columns[_STATE], 16),
        undelivered_bytes=int(columns[_QUEUES].partition(":")[0], 16),
        inode=int(columns[_INODE]),
    )


def _host(packed: bytes) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an address. An IPv4 address that is mapped into IPv6 is returned as IPv4."""
    found = ipaddress.ip_address(packed)
    mapped = found.ipv4_mapped if isinstance(found, ipaddress.IPv6Address) else None
    return mapped or found


def _descriptors(process: Watched, inodes: set[int]) -> Iterator[int]:
    """Yield the process's descriptors that refer to these sockets."""
    if not inodes:
        return
    links = {f"socket:[{inode}]" for inode in inodes}
    folder = f"/proc/{process.name.pid}/fd"
    for name in os.listdir(folder):  # noqa: PTH208 -- a server has hundreds of them
        try:
            is_wanted = os.readlink(f"{folder}/{name}") in links  # noqa: PTH115 -- as above
        except FileNotFoundError:
            continue  # Closed meanwhile.
        if is_wanted:
            yield int(name)


def _shut(process: Watched, number: int, inodes: set[int]) -> bool:
    """Shut down the socket of the process's descriptor `number`. Return whether it did."""
    copy = _LIBC.syscall(_PIDFD_GETFD, process.fileno(), number, 0)
    if copy < 0:
        error = OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        if isinstance(error, ProcessLookupError) or error.errno == errno.EBADF:
            return False
        raise error
    if os.fstat(copy).st_ino not in inodes:  # The descriptor was closed and reused.
        os.close(copy)
        return False
    with socket.socket(fileno=copy) as found:
        try:
            found.shutdown(socket.SHUT_RDWR)
        except OSError:
            return False  # The connection has already ended.
    return True
