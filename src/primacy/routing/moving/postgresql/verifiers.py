"""Finds the stored password of a role, from which the router derives a client's login key.

PostgreSQL stores a SCRAM or MD5 hash of the password, which is called the *verifier*.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

from primacy.engines.postgresql.settings import DATABASES
from primacy.errors import Rejected, Unavailable
from primacy.model import NodeId
from primacy.routing.moving.postgresql.inspector import Agent, Connect
from primacy.routing.pgwire import messages
from primacy.routing.pgwire.backend import ServerError, refusal
from primacy.routing.remote.client import RemoteCluster

ROLES_KEPT = 10_000

_QUERY = b"SELECT rolpassword FROM pg_authid WHERE rolname = $1::name"


class Verifiers(ABC):
    """Reads a stored password from the server that the client is logging in to.

    A remembered value is used only if the client's proof matches it. The server then still checks
    the key, so an old password is of no use. Reads take turns, so that wrong passwords cannot use
    up the connections that are reserved for superusers.
    """

    def __init__(self) -> None:
        self._by_role: dict[bytes, bytes] = {}
        self.turn: AbstractAsyncContextManager[None] = asyncio.Lock()

    async def find(
        self, role: bytes, is_right: Callable[[bytes], object], node: NodeId, connect: Connect
    ) -> bytes | None:
        """Return the role's stored password if `is_right` accepts it. Raises `OSError`."""
        if (cached := self._by_role.get(role)) and is_right(cached):
            return cached
        async with self.turn:
            if (cached := self._by_role.get(role)) and is_right(cached):
                return cached
            stored = await self.read(role, node, connect)
            if len(self._by_role) >= ROLES_KEPT:
                self._by_role.clear()
            if stored:
                self._by_role[role] = stored
        return stored if stored and is_right(stored) else None

    @abstractmethod
    async def read(self, role: bytes, node: NodeId, connect: Connect) -> bytes:
        """Return the role's stored password, which is empty if it has none."""


class RemoteVerifiers(Verifiers):
    """Serves a router on an application's host, by asking the router beside the server.

    That one answers only for the roles that `primacy app-router add` has listed.
    """

    def __init__(self, cluster: RemoteCluster) -> None:
        super().__init__()
        self._cluster = cluster

    async def read(self, role: bytes, node: NodeId, _connect: Connect) -> bytes:
        try:
            return await self._cluster.verifier(role, node)
        except Rejected as error:
            raise refusal("28000", f"primacy: {error}") from None
        except Unavailable as error:
            raise ConnectionRefusedError(error.what) from None


class AgentVerifiers(Verifiers):
    """Reads `pg_authid` with the agents' role."""

    def __init__(self, agent: Agent) -> None:
        super().__init__()
        self._agent = agent

    async def read(self, role: bytes, _node: NodeId, connect: Connect) -> bytes:
        problem = ""
        # `pg_authid` is the same in all databases, so any that accepts the login will do.
        for database in DATABASES:
            try:
                return await self._ask(connect, database, role)
            except ServerError as error:
                problem = error.report.text
        raise ConnectionRefusedError(f"the router cannot read the role's password: {problem}")

    async def _ask(self, connect: Connect, database: str, role: bytes) -> bytes:
        async with self._agent.session(connect, database.encode()) as backend:
            result = await backend.run(messages.parse(b"", _QUERY) + messages.execute(b"", role))
        # Class 22 means that the name is invalid, so that no such role exists.
        if result.error is not None and not result.error.sqlstate.startswith("22"):
            raise ConnectionRefusedError(f"pg_authid cannot be read: {result.error.text}")
        return result.rows[0][0] if result.rows else b""
