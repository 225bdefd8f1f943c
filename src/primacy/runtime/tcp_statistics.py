"""Reads the kernel's counters of TCP connections.

Those of other processes come from sock_diag(7), which needs no privileges. The kernel filters by
port, so connections to other ports cost little.
"""

import ipaddress
import os
import socket
import struct
from collections.abc import Iterator
from typing import NamedTuple

LOSS_SHARE = 0.1
"""A link that loses this share of its packets counts as faulty.

Congestion control keeps the losses of a link that is merely saturated well below this.
"""

_NETLINK_SOCK_DIAG = 4
_TCPDIAG_GETSOCK = 18
"""The older form of the request. It covers IPv4 and IPv6 in one walk over the kernel's table of
connections, and that walk takes a millisecond or more however empty the table is."""
_DUMP_REQUEST = 0x301
_ERROR, _DONE = 2, 3
_INET_DIAG_INFO = 2
_SENDING_STATES = sum(1 << state for state in (1, 4, 8, 9, 11))
"""ESTABLISHED, FIN_WAIT1, CLOSE_WAIT, LAST_ACK and CLOSING, which can all have data to deliver."""

_HEADER = struct.Struct("=IHH8x")
"""Of `nlmsghdr`: the length, type and flags."""
_REQUEST = struct.Struct("=3xBH46xI4x")
"""Of `inet_diag_req`: the extensions, local port and states."""
_SOCKET = struct.Struct("=B23x16s4xQ20x")
"""Of `inet_diag_msg`: the family, remote address and cookie."""
_ENDS = struct.Struct("!B5xH16s16s")
"""Of the same: the family, remote port, local address and remote address."""
_ATTRIBUTE = struct.Struct("=HH")
_TCP_INFO = struct.Struct("=2xB97xI16xQ28xI56xI")
"""Of `tcp_info`: retransmits, total_retrans, bytes_acked, data_segs_out and dsack_dups."""


class TcpStatistics(NamedTuple):
    """The counters of one connection since it was opened."""

    cookie: int
    """Identifies the connection until the next boot."""
    peer: str
    timeouts: int = 0
    """Consecutive retransmission timeouts. It is 0 if the peer is merely slow to read."""
    delivered_bytes: int = 0
    sent_packets: int = 0
    lost_packets: int = 0
    """Retransmissions, without those that the peer has reported as unnecessary."""


def host_key(address: str | bytes) -> str:
    """Return one spelling for an IP address. All loopback addresses are the same host."""
    parsed = ipaddress.ip_address(address)
    if isinstance(parsed, ipaddress.IPv6Address) and parsed.ipv4_mapped:
        parsed = parsed.ipv4_mapped
    return "localhost" if parsed.is_loopback else str(parsed)


def sent_and_lost_packets(sock: socket.socket) -> tuple[int, int] | None:
    """Return the counters of one of this process's sockets, if it is open and has them."""
    if sock.fileno() < 0:  # uvloop's sockets then raise `ValueError`.
        return None
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        _, resent, _, sent, unnecessary = _TCP_INFO.unpack(info)
    except OSError, struct.error:
        return None
    return sent, resent - unnecessary


def accepted_connections(port: int) -> list[TcpStatistics]:
    """List the connections to a local port. Blocks, and raises `OSError` if it is not supported."""
    return [each for each in map(_parse, _dump(port)) if each is not None]


def remote_ends(port: int) -> list[tuple[str, int]]:
    """Like `accepted_connections`, but list the addresses and ports of those from other hosts."""
    ends = (
        (host_key(remote[:4] if family == socket.AF_INET else remote), remote_port)
        for family, remote_port, local, remote in map(_ENDS.unpack_from, _dump(port))
        if remote != local
    )
    return [each for each in ends if each[0] != "localhost"]


def _dump(port: int) -> Iterator[bytes]:
    """Ask the kernel for the sockets on a local port, and yield its message about each."""
    extensions = 1 << (_INET_DIAG_INFO - 1)
    request = _REQUEST.pack(extensions, socket.htons(port), _SENDING_STATES)
    header = _HEADER.pack(_HEADER.size + len(request), _TCPDIAG_GETSOCK, _DUMP_REQUEST)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(1.0)
        kernel.send(header + request)
        while data := kernel.recv(1 << 16):
            offset = 0
            while offset < len(data):
                length, kind, _ = _HEADER.unpack_from(data, offset)
                body = data[offset + _HEADER.size : offset + length]
                if kind in (_DONE, _ERROR):
                    # The last message holds 0 or a negated errno.
                    if code := -struct.unpack_from("=i", body)[0]:
                        raise OSError(code, os.strerror(code))
                    return
                yield body
                offset += length + -length % 4  # Messages are padded to four bytes.


def _parse(message: bytes) -> TcpStatistics | None:
    """Parse the message about one socket. Return None if it has no complete `tcp_info`."""
    family, address, cookie = _SOCKET.unpack_from(message)
    offset = _SOCKET.size
    while offset < len(message):
        length, kind = _ATTRIBUTE.unpack_from(message, offset)
        if kind == _INET_DIAG_INFO and length >= _ATTRIBUTE.size + _TCP_INFO.size:
            info = _TCP_INFO.unpack_from(message, offset + _ATTRIBUTE.size)
            timeouts, resent, delivered_bytes, sent, unnecessary = info
            peer = host_key(address[:4] if family == socket.AF_INET else address)
            lost = resent - unnecessary
            return TcpStatistics(cookie, peer, timeouts, delivered_bytes, sent, lost)
        offset += length + -length % 4
    return None
