"""Connection sharing among the tasks of one store client.

A member accepts 1,000 connections in total. Watches share one, so that a process waiting for many
locks cannot crowd out lease renewals.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from primacy.coordination.embedded.connection import Connection, Credentials, connected
from primacy.errors import PrimacyError, Unavailable
from primacy.model import Address, NodeId


def address_of(addresses: Mapping[NodeId, Address], node: NodeId) -> Address:
    address = addresses.get(node)
    if address is None:
        raise Unavailable(f"{node} is not a member of the store", hint="Ask another member.")
    return address


class InTurn:
    """A lock whose waiters all fail when its holder fails.

    Otherwise the timeouts of callers queued for an unresponsive member would add up.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._failure: PrimacyError | None = None

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        known = self._failure
        async with self._lock:
            if self._failure is not None and self._failure is not known:
                raise Unavailable(self._failure.what, hint=self._failure.hint)
            try:
                yield
            except PrimacyError as error:
                self._failure = error
                raise


class WatchConnections:
    """One connection per member, shared by the watches that keep up and closed with the last."""

    def __init__(
        self, addresses: Mapping[NodeId, Address], *, within_s: float, credentials: Credentials
    ) -> None:
        self._credentials = credentials
        self._addresses = addresses
        self._within_s = within_s
        self._opening: dict[NodeId, InTurn] = defaultdict(InTurn)
        self._shared: dict[NodeId, Connection] = {}
        self._watch_counts: Counter[Connection] = Counter()

    @asynccontextmanager
    async def connection(self, node: NodeId, *, is_shared: bool) -> AsyncIterator[Connection]:
        """Yield a connection to `node`. Raises `Unavailable` if it cannot be reached."""
        connection = await (self._joined(node) if is_shared else self._opened(node))
        self._watch_counts[connection] += 1
        try:
            yield connection
        finally:
            self._watch_counts[connection] -= 1
            if self._watch_counts[connection] == 0:
                del self._watch_counts[connection]
                connection.close()

    async def _joined(self, node: NodeId) -> Connection:
        async with self._opening[node].turn():
            connection = self._shared.get(node)
            if connection is None or connection.is_lost:
                connection = self._shared[node] = await self._opened(node, is_shared=True)
            return connection

    async def _opened(self, node: NodeId, *, is_shared: bool = False) -> Connection:
        address = address_of(self._addresses, node)
        return await connected(
            address, within_s=self._within_s, is_shared=is_shared, credentials=self._credentials
        )
