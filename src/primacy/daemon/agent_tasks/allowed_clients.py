"""The agent's part in `router.allow` and `cluster.unix_users`: it writes a file for each.

`primacy.net.allowed` and `primacy.net.unix_users` read them. The first lists the configured
networks and the addresses of all nodes, or contains `null` if every client is allowed.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_address

import msgspec

from primacy.clock import Clock
from primacy.config import Config
from primacy.model import NodeId
from primacy.net.allowed import FILE_NAME
from primacy.net.names import known
from primacy.net.threads import refresh
from primacy.net.unix_users import UNIX_USERS_FILE
from primacy.runtime.files import replace_file
from primacy.telemetry import Event, Sink

REFRESH_S = 5.0
"""How often the nodes' names are resolved again, and a lost file is restored."""


class AllowedClientsFile:
    """Keeps the files equal to the running configuration."""

    def __init__(self, config: Config, node: NodeId, clock: Clock, events: Sink) -> None:
        self._config = config
        self._directory = config.state_dir(node)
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
        """Write the files that differ, and return whether they are now current."""
        async with self._writing:
            lists = {FILE_NAME: self._networks(), UNIX_USERS_FILE: self._config.listed_unix_users}
            try:
                await asyncio.to_thread(self._replace, lists)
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

    def _replace(self, lists: Mapping[str, object]) -> None:
        for name, listed in lists.items():
            path, content = self._directory / name, msgspec.json.encode(listed)
            with suppress(FileNotFoundError):
                if path.read_bytes() == content:
                    continue
            replace_file(path, [content], mode=0o644)
