"""The agent's part in `router.allow`: it writes the file that `primacy.net.allowed` describes.

The file lists the configured networks and the addresses of all nodes. It contains `null` if every
client is allowed.
"""

import asyncio
from contextlib import suppress
from ipaddress import ip_address

import msgspec

from primacy.clock import Clock
from primacy.config import Config
from primacy.model import NodeId
from primacy.net.allowed import FILE_NAME
from primacy.net.names import known
from primacy.net.threads import refresh
from primacy.runtime.files import replace_file
from primacy.telemetry import Event, Sink

REFRESH_S = 5.0
"""How often the nodes' names are resolved again, and a lost file is restored."""


class AllowedClientsFile:
    """Keeps the file equal to the running configuration."""

    def __init__(self, config: Config, node: NodeId, clock: Clock, events: Sink) -> None:
        self._config = config
        self._path = config.state_dir(node) / FILE_NAME
        self._clock = clock
        self._events = events
        self._writing = asyncio.Lock()
        self._problem = ""

    async def run(self) -> None:
        while True:
            if self._config.router.allow is not None:
                await refresh(each.host for each in self._config.nodes.values())
            await self.write()
            await self._clock.sleep(REFRESH_S)

    async def write(self) -> bool:
        """Write the file if it differs, and return whether it is now current."""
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
        addresses = (address for host in hosts for address in known(host).looked_up)
        # An IPv6 address can end in a zone, such as `%eth0`, which is left out.
        node_ips = {str(ip_address(each.partition("%")[0])) for each in addresses}
        return [*allowed, *sorted(node_ips)]

    def _replace(self, content: bytes) -> None:
        with suppress(FileNotFoundError):
            if self._path.read_bytes() == content:
                return
        replace_file(self._path, [content], mode=0o644)
