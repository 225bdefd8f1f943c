"""The agent's part in `router.allow`: it writes the file that `primacy.net.allowed` describes.

The file lists the configured networks and the addresses of all nodes. It contains `null` if every
client is allowed.
"""

import asyncio
import socket
from contextlib import suppress
from ipaddress import ip_address

import msgspec

from primacy.clock import Clock
from primacy.config import Config
from primacy.model import NodeId
from primacy.net.allowed import FILE_NAME
from primacy.runtime.files import replace_file
from primacy.telemetry import Event, Sink

REFRESH_S = 5.0
"""How often the nodes' names are resolved again, and a lost file is restored."""
RESOLVE_S = 2.0


class AllowedClientsFile:
    """Keeps the file equal to the running configuration."""

    def __init__(self, config: Config, node: NodeId, clock: Clock, events: Sink) -> None:
        self._config = config
        self._path = config.state_dir(node) / FILE_NAME
        self._clock = clock
        self._events = events
        self._addresses: dict[str, list[str]] = {}
        """Of each node's host. A failed lookup keeps the earlier ones."""
        self._writing = asyncio.Lock()
        self._problem = ""

    async def run(self) -> None:
        while True:
            await self._resolve_hosts()
            await self.write()
            await self._clock.sleep(REFRESH_S)

    async def write(self) -> bool:
        """Return whether the file is now current."""
        async with self._writing:
            try:
                await asyncio.to_thread(self._replace, msgspec.json.encode(self._networks()))
            except OSError as error:
                if str(error) != self._problem:
                    self._events(Event("security-not-applied", {"reason": str(error)}))
                self._problem = str(error)
                return False
            return True

    def _networks(self) -> list[str] | None:
        if (allowed := self._config.router.allow) is None:
            return None
        hosts = (each.host for each in self._config.nodes.values())
        node_ips = {
            address for host in hosts for address in self._addresses.get(host) or _literal(host)
        }
        return [*allowed, *sorted(node_ips)]

    def _replace(self, content: bytes) -> None:
        with suppress(FileNotFoundError):
            if self._path.read_bytes() == content:
                return
        replace_file(self._path, [content], mode=0o644)

    async def _resolve_hosts(self) -> None:
        if self._config.router.allow is None:
            return
        loop = asyncio.get_running_loop()
        for host in {each.host for each in self._config.nodes.values() if not _literal(each.host)}:
            with suppress(OSError, UnicodeError):
                async with asyncio.timeout(RESOLVE_S):
                    entries = await loop.getaddrinfo(host, None, type=socket.SOCK_STREAM)
                self._addresses[host] = [
                    each for entry in entries for each in _literal(entry[4][0])
                ]


def _literal(host: object) -> list[str]:
    """Return a list with `host` if it is an IP address, and an empty list if it is a name."""
    try:
        return [str(ip_address(str(host).partition("%")[0]))]
    except ValueError:
        return []
