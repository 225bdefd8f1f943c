"""Which client addresses a node's SQL ports admit: `router.allow`, and the cluster's own hosts.

The agent writes the list to a file in the state directory. The router, the SQLite server and the
HTTP process look at that file for each new connection, so a change needs no restart.
"""

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from pathlib import Path

import msgspec

from primacy.net.proxy import Ends

FILE_NAME = "allowed-clients.json"
"""Holds an array of networks, or null if every address is admitted."""

HINT = "Add the address to router.allow, and run `primacy config apply`."


def parse_network(text: str) -> IPv4Network | IPv6Network:
    """Read an address or a network in CIDR notation. Raises `ValueError` with the rule."""
    try:
        network = ip_network(text, strict=False)
    except ValueError:
        raise ValueError("must be an IP address, or a network such as 10.0.0.0/24") from None
    if ip_address(text.partition("/")[0]) != network.network_address:
        raise ValueError(f"has bits set beyond its prefix; write {network}, or leave out the /")
    if isinstance(network, IPv6Network) and network.network_address.ipv4_mapped:
        raise ValueError("must be written as an IPv4 address")
    return network


def refusal_for(host: str) -> str:
    return f"connections from {host} are not allowed by router.allow"


class AllowedClients:
    """Follows the agent's file. While it is missing or damaged, the last list stays in force."""

    def __init__(self, path: Path | None, networks: Iterable[str] | None = None) -> None:
        """`networks` apply until the file has been read. None admits every address."""
        self._path = path
        self._stamp: object = None
        self._networks = None if networks is None else [*map(parse_network, networks)]

    def admits(self, ends: Ends) -> bool:
        """Whether the client may connect. Those on this host always may, as primacy's own do."""
        self._reload()
        client = ends.client[0]
        if self._networks is None or client in (ends.server[0], "127.0.0.1", "::1"):
            return True
        # An IPv6 address may end with a scope, such as `%eth0`.
        address = ip_address(client.partition("%")[0])
        if isinstance(address, IPv6Address):
            address = address.ipv4_mapped or address
        return any(address in each for each in self._networks)

    def _reload(self) -> None:
        if self._path is None:
            return
        with suppress(OSError, ValueError):
            status = self._path.stat()
            if self._stamp != (stamp := (status.st_ino, status.st_ctime_ns)):
                listed = msgspec.json.decode(self._path.read_bytes(), type=list[str] | None)
                self._networks = None if listed is None else [*map(parse_network, listed)]
                self._stamp = stamp
