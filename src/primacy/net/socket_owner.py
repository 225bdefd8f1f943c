"""Ask the kernel which Unix user has the other end of a TCP connection within this host.

`NETLINK_SOCK_DIAG` finds a socket by its addresses. Where a kernel or a sandbox lacks it, the same
facts come from `/proc/net/tcp`, which lists every socket and is therefore slower. Both see only
this network namespace. Four of their answers would name the wrong user:

- If no connection has the addresses, netlink describes a listener on the client's port instead.
- A socket that its process has closed may be shown as root's. It has no inode.
- A user without an ID in this user namespace is shown with the overflow ID, which is `nobody`'s.
- After a reset, another user's new connection can have the same addresses.
"""

import errno
import socket
import struct
from functools import cache
from pathlib import Path

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_ALL_BITS = 0xFFFF_FFFF
"""Selects all states, and stands for no cookie. It is also the number of possible user IDs."""
_REQUEST = struct.Struct("=IHH8xBB2xI36s4xII")
"""`nlmsghdr` and `inet_diag_req_v2`. The 36 bytes are the two ports and the two addresses."""
_REPLY = struct.Struct("=4xH14x4s56xII")
"""Of `nlmsghdr` the type, and of `inet_diag_msg` the two ports, the user ID and the inode."""
_REPLY_BYTES_MAX = 8192
_MAPPED = bytes(10) + b"\xff\xff"
"""The start of an IPv4 address in the form of IPv6."""
_READINGS_MAX = 3
"""A reading of `/proc/net/tcp` can miss a socket while others are opened or closed."""

End = tuple[bytes, int]
"""An IP address in 4 or 16 bytes, and a port."""


def owner_of_peer(connected: socket.socket) -> int:
    """Return the user ID of the other end.

    Raises `ConnectionError` if that end has been closed, and `OSError` if its user is unknown.
    """
    client, server = _peer_of(connected), _end(connected.getsockname())
    try:
        uid, inode = _ask_netlink(client, server)
    except OSError:
        _peer_of(connected)
        uid, inode = _read_proc(client, server)
    _peer_of(connected)
    if not inode:
        raise ConnectionAbortedError
    if uid == _unmapped_uid():
        raise OSError("it may belong to another user namespace")
    return uid


def _peer_of(connected: socket.socket) -> End:
    try:
        return _end(connected.getpeername())
    except OSError as error:
        if error.errno in (errno.ENOTCONN, errno.EBADF):
            raise ConnectionResetError from None
        raise


def _end(name: tuple[str, int]) -> End:
    family = socket.AF_INET6 if ":" in name[0] else socket.AF_INET
    return socket.inet_pton(family, name[0].partition("%")[0]).removeprefix(_MAPPED), name[1]


def _ask_netlink(client: End, server: End) -> tuple[int, int]:
    """Return the user ID and the inode of the client's socket."""
    family = socket.AF_INET if len(client[0]) == 4 else socket.AF_INET6
    ends = struct.pack("!HH16s16s", client[1], server[1], client[0], server[0])
    header = _REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST
    body = family, socket.IPPROTO_TCP, _ALL_BITS, ends, _ALL_BITS, _ALL_BITS
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_REQUEST.pack(*header, *body))
        reply = kernel.recv(_REPLY_BYTES_MAX, socket.MSG_DONTWAIT)  # `send` has queued it.
    kind, ports, uid, inode = _REPLY.unpack_from(reply.ljust(_REPLY.size))
    if kind != _SOCK_DIAG_BY_FAMILY or not ends.startswith(ports):
        raise OSError("netlink has not found the socket")
    return uid, inode


def _read_proc(client: End, server: End) -> tuple[int, int]:
    """Like `_ask_netlink`. An IPv4 connection can also come from an IPv6 socket."""
    tables = {"tcp6": f" {_in_proc(client, 16)} {_in_proc(server, 16)} "}
    if len(client[0]) == 4:
        tables = {"tcp": f" {_in_proc(client, 4)} {_in_proc(server, 4)} "} | tables
    for name, ends in [*tables.items()] * _READINGS_MAX:
        path = Path("/proc/net", name)
        if path.exists() and (rest := path.read_text().partition(ends)[2]):
            _state, _queues, _timer, _retries, uid, _probes, inode, _ = rest.split(maxsplit=7)
            return int(uid), int(inode)
    raise OSError("neither sock_diag nor /proc/net/tcp shows its socket")


def _in_proc(end: End, size: int) -> str:
    """Write an end as `/proc` does, in words of the host's byte order."""
    address = (_MAPPED + end[0])[-size:]
    return (
        "".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", address)) + f":{end[1]:04X}"
    )


@cache
def _unmapped_uid() -> int | None:
    """The ID that stands for all users who have none in this user namespace, if there are any."""
    try:
        counts = Path("/proc/self/uid_map").read_text().split()[2::3]
    except FileNotFoundError:  # The kernel has no user namespaces.
        return None
    if sum(map(int, counts)) == _ALL_BITS:
        return None
    return int(Path("/proc/sys/kernel/overflowuid").read_text())
