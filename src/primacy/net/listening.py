"""Listen on a port before the server that will answer on it has been loaded."""

import asyncio
import socket
from contextlib import suppress
from ipaddress import ip_address

from primacy.model import Address
from primacy.net.names import addresses_of

BACKLOG_MAX = 128
OWN_NAME_REMEDY = "Set the node's `listen` to 0.0.0.0, or correct the name in /etc/hosts"
"""For a host that maps its own name to a loopback address, as Debian and Ubuntu often do."""


def family_of(ip: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in ip else socket.AF_INET


def listen(address: Address) -> socket.socket:
    """Open a listening socket. Raises `OSError` if the port is taken."""
    host = addresses_of(address.host)[0]
    listener = socket.socket(family_of(host))
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((host, address.port))
        listener.listen(BACKLOG_MAX)  # Clients queue here until the server has started.
    except BaseException:
        listener.close()
        raise
    return listener


async def wait_for_client(listener: socket.socket, *, within_s: float | None = None) -> None:
    """Wait until a connection is queued or `within_s` have passed, without accepting it."""
    loop = asyncio.get_running_loop()
    has_client = asyncio.Event()
    loop.add_reader(listener.fileno(), has_client.set)
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await has_client.wait()
    finally:
        loop.remove_reader(listener.fileno())


def listens_on(listener: socket.socket, address: Address) -> bool:
    """Whether the socket is bound to one of the addresses that `address` resolves to. Blocks."""
    with suppress(OSError):
        host, port, *_ = listener.getsockname()
        return port == address.port and ip_address(host) in map(
            ip_address, addresses_of(address.host)
        )
    return False
